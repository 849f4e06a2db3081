//! The flags about certificates, and what is served because of them. Names, meaning and defaults are etcd's.
//!
//! Invariant: a URL decides whether TLS is spoken there, never a certificate. So certificates may be in place before
//! the URLs change from `http://` to `https://`.

use std::path::{Path, PathBuf};

use clap::Args;
use connect::flags::any_file;
use tls::{Allowed, Certificate, Pair, Settings, Suites};

use super::urls::Url;

/// Days of one unit of `--self-signed-cert-validity`.
const DAYS_PER_YEAR: u32 = 365;

/// Flags about certificates.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Certificates (PEM files; read again when they change)")]
pub(crate) struct TlsFlags {
    /// Certificate for https:// URLs of clients
    #[arg(long, value_name = "FILE", value_parser = any_file())]
    pub(crate) cert_file: Option<PathBuf>,
    /// Its key
    #[arg(long, value_name = "FILE", value_parser = any_file())]
    pub(crate) key_file: Option<PathBuf>,
    /// Clients need a certificate
    #[arg(long)]
    pub(crate) client_cert_auth: bool,
    /// Whose signatures count for clients' certificates; clients need one then
    #[arg(long, value_name = "FILE", value_parser = any_file())]
    pub(crate) trusted_ca_file: Option<PathBuf>,
    /// Clients' certificates that do not count any more (CRL)
    #[arg(long, value_name = "FILE", value_parser = any_file())]
    pub(crate) client_crl_file: Option<PathBuf>,
    /// Only certificates for one of these hosts
    #[arg(long, value_name = "HOST,...", value_delimiter = ',')]
    pub(crate) client_cert_allowed_hostname: Vec<String>,
    /// Make a certificate for clients that signs itself: the traffic is secret, but nobody can verify this member
    #[arg(long)]
    pub(crate) auto_tls: bool,

    /// Certificate for https:// URLs of members
    #[arg(long, value_name = "FILE", value_parser = any_file())]
    pub(crate) peer_cert_file: Option<PathBuf>,
    /// Its key
    #[arg(long, value_name = "FILE", value_parser = any_file())]
    pub(crate) peer_key_file: Option<PathBuf>,
    /// Members need a certificate
    #[arg(long)]
    pub(crate) peer_client_cert_auth: bool,
    /// Whose signatures count for members' certificates; members need one then
    #[arg(long, value_name = "FILE", value_parser = any_file())]
    pub(crate) peer_trusted_ca_file: Option<PathBuf>,
    /// Members' certificates that do not count any more (CRL)
    #[arg(long, value_name = "FILE", value_parser = any_file())]
    pub(crate) peer_crl_file: Option<PathBuf>,
    /// Only members whose certificate has one of these common names
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    pub(crate) peer_cert_allowed_cn: Vec<String>,
    /// Only members whose certificate is for one of these hosts
    #[arg(long, value_name = "HOST,...", value_delimiter = ',')]
    pub(crate) peer_cert_allowed_hostname: Vec<String>,
    /// Make a certificate for members that signs itself: the traffic is secret, but members cannot verify each other
    #[arg(long)]
    pub(crate) peer_auto_tls: bool,
    /// Certificate shown when connecting to other members, if it is not the same
    #[arg(long, value_name = "FILE", value_parser = any_file(), hide = true)]
    pub(crate) peer_client_cert_file: Option<PathBuf>,
    #[arg(long, value_name = "FILE", value_parser = any_file(), hide = true)]
    pub(crate) peer_client_key_file: Option<PathBuf>,

    /// Lowest version: TLS1.2 or TLS1.3
    #[arg(long, value_name = "VERSION", default_value = "TLS1.2")]
    pub(crate) tls_min_version: String,
    /// Highest version [default: the newest]
    #[arg(long, value_name = "VERSION", default_value = "", hide_default_value = true)]
    pub(crate) tls_max_version: String,
    /// Cipher suites for TLS 1.2, under Go's names [default: all that are safe]
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    pub(crate) cipher_suites: Vec<String>,
    /// For how many years --auto-tls and --peer-auto-tls make certificates
    #[arg(long, value_name = "YEARS", default_value_t = 1)]
    pub(crate) self_signed_cert_validity: u32,
}

impl TlsFlags {
    /// Whether there is a certificate for the ports of clients.
    pub(super) fn has_client_port_certificate(&self) -> bool {
        self.auto_tls || self.cert_file.as_ref().is_some_and(|file| !file.as_os_str().is_empty())
    }
}

/// The flags of one kind of port, without their prefix.
struct Group<'a> {
    /// `--` and the prefix of the flags.
    flag: &'static str,
    pair: (&'a Option<PathBuf>, &'a Option<PathBuf>),
    when_dialling: (&'a Option<PathBuf>, &'a Option<PathBuf>),
    asks_for_certificate: bool,
    trusted: &'a Option<PathBuf>,
    revoked: &'a Option<PathBuf>,
    allowed: Allowed,
    is_automatic: bool,
    /// The folder of certificates that are made.
    folder: &'static str,
}

/// Where TLS is to be spoken.
pub(super) struct Urls<'a> {
    /// Where clients are served.
    pub(super) client: &'a [Url],
    /// Where health and metrics alone are served, with the certificates for clients.
    pub(super) probes: &'a [Url],
    /// Where members are served.
    pub(super) peer: &'a [Url],
    /// Where others reach this member: its own certificates are made for these hosts as well.
    pub(super) advertised: &'a [Url],
}

/// The certificates for clients and for members, if they are needed.
pub(super) fn settings(
    flags: &TlsFlags,
    urls: &Urls<'_>,
    data_dir: &Path,
) -> Result<(Option<Settings>, Option<Settings>), String> {
    let names = |names: &[String]| names.iter().filter(|name| !name.is_empty()).cloned().collect::<Vec<_>>();
    let hosts = |given: &[String]| match names(given) {
        hosts if hosts.is_empty() => Allowed::All,
        hosts => Allowed::Hosts(hosts),
    };
    let common_names = names(&flags.peer_cert_allowed_cn);
    if !common_names.is_empty() && !names(&flags.peer_cert_allowed_hostname).is_empty() {
        return Err("--peer-cert-allowed-cn and --peer-cert-allowed-hostname exclude each other; keep one".to_owned());
    }
    let parsed = Suites::parse(&flags.tls_min_version, &flags.tls_max_version, &names(&flags.cipher_suites));
    let (suites, weak) = parsed.clone().unwrap_or_default();
    if !weak.is_empty() {
        tracing::warn!("--cipher-suites: not offered, because they are weak: {}", weak.join(", "));
    }
    let client = Group {
        flag: "--",
        pair: (&flags.cert_file, &flags.key_file),
        // Members speak to each other at their peer ports only.
        when_dialling: (&None, &None),
        asks_for_certificate: flags.client_cert_auth,
        trusted: &flags.trusted_ca_file,
        revoked: &flags.client_crl_file,
        allowed: hosts(&flags.client_cert_allowed_hostname),
        is_automatic: flags.auto_tls,
        folder: "fixtures/client",
    };
    let peer = Group {
        flag: "--peer-",
        pair: (&flags.peer_cert_file, &flags.peer_key_file),
        when_dialling: (&flags.peer_client_cert_file, &flags.peer_client_key_file),
        asks_for_certificate: flags.peer_client_cert_auth,
        trusted: &flags.peer_trusted_ca_file,
        revoked: &flags.peer_crl_file,
        allowed: if common_names.is_empty() {
            hosts(&flags.peer_cert_allowed_hostname)
        } else {
            Allowed::CommonNames(common_names)
        },
        is_automatic: flags.peer_auto_tls,
        folder: "fixtures/peer",
    };
    let days = flags.self_signed_cert_validity.max(1).saturating_mul(DAYS_PER_YEAR);
    let made = |group: &Group<'_>, listened: &[Url]| Certificate::SelfSigned {
        directory: data_dir.join(group.folder),
        hosts: hosts_of(listened.iter().chain(urls.advertised)),
        days,
    };
    let clients = group_settings(&client, urls.client, made(&client, urls.client), &suites)?;
    let members = group_settings(&peer, urls.peer, made(&peer, urls.peer), &suites)?;
    // A member dials others with TLS as soon as their URLs say so, whatever it speaks itself.
    let dials_members = peer.trusted.is_some() || members.certificate != Certificate::None;
    let serves_clients = urls.client.iter().chain(urls.probes).any(Url::is_secure);
    match parsed {
        Err(problem) if serves_clients || dials_members => return Err(problem),
        Err(problem) => tracing::warn!("ignored, because this member does not use TLS: {problem}"),
        Ok(_) => {}
    }
    Ok((serves_clients.then_some(clients), dials_members.then_some(members)))
}

fn group_settings(group: &Group<'_>, urls: &[Url], made: Certificate, suites: &Suites) -> Result<Settings, String> {
    let flag = group.flag;
    let own = pair(group.pair, &format!("{flag}cert-file"), &format!("{flag}key-file"))?;
    let other = pair(group.when_dialling, &format!("{flag}client-cert-file"), &format!("{flag}client-key-file"))?;
    let is_automatic = group.is_automatic && own.is_none();
    let plain = urls.iter().find(|url| !url.is_secure());
    if group.is_automatic && own.is_some() {
        tracing::warn!("{flag}auto-tls has no effect, since {flag}cert-file is given");
    }
    if is_automatic && (group.asks_for_certificate || group.trusted.is_some()) {
        tracing::warn!(
            "{flag}auto-tls lets in everybody: {flag}client-cert-auth and {flag}trusted-ca-file count with {flag}cert-file"
        );
    }
    if let (Some(url), true) = (plain, own.is_some() || is_automatic || group.asks_for_certificate) {
        tracing::warn!("{url} is served without TLS, in spite of the certificates: only https:// URLs speak it");
    }
    let certificate = match own {
        Some(own) => Certificate::Files(own),
        None if is_automatic => made,
        None => match urls.iter().find(|url| url.is_secure()) {
            Some(url) => {
                return Err(format!(
                    "{url} needs a certificate: give {flag}cert-file and {flag}key-file, or {flag}auto-tls"
                ));
            }
            None => Certificate::None,
        },
    };
    // As in etcd, nothing of the other flags counts for a certificate that signed itself.
    let given = |file: &Option<PathBuf>| file.clone().filter(|file| !is_automatic && !file.as_os_str().is_empty());
    Ok(Settings {
        certificate,
        when_dialling: other,
        trusted: given(group.trusted),
        asks_for_certificate: group.asks_for_certificate && !is_automatic,
        revoked: given(group.revoked),
        allowed: group.allowed.clone(),
        believes_all: is_automatic,
        suites: suites.clone(),
    })
}

/// A certificate and its key: both or none.
fn pair(
    (certificate, key): (&Option<PathBuf>, &Option<PathBuf>),
    certificate_flag: &str,
    key_flag: &str,
) -> Result<Option<Pair>, String> {
    let given = |file: &Option<PathBuf>| file.clone().filter(|file| !file.as_os_str().is_empty());
    match (given(certificate), given(key)) {
        (Some(certificate), Some(key)) => Ok(Some(Pair { certificate, key })),
        (None, None) => Ok(None),
        (Some(_), None) => Err(format!("{certificate_flag} needs {key_flag}")),
        (None, Some(_)) => Err(format!("{key_flag} needs {certificate_flag}")),
    }
}

/// The hosts for which a certificate is made, this machine's own names included.
fn hosts_of<'a>(urls: impl Iterator<Item = &'a Url>) -> Vec<String> {
    let named = urls.filter(|url| !url.is_wildcard()).map(|url| url.host().to_owned());
    let mut hosts: Vec<String> = named.chain(["localhost", "127.0.0.1", "::1"].map(str::to_owned)).collect();
    hosts.sort();
    hosts.dedup();
    hosts
}

#[cfg(test)]
mod tests {
    use clap::{Command, FromArgMatches as _};

    use super::*;
    use crate::serve::urls;

    /// What is served to clients and to members, in a few words.
    fn served(client: &str, peer: &str, words: &[&str]) -> Result<(String, String), String> {
        let command = connect::flags::go_style(TlsFlags::augment_args(Command::new("serve").no_binary_name(true)));
        let matches = command.try_get_matches_from(words).map_err(|error| error.to_string())?;
        let flags = TlsFlags::from_arg_matches(&matches).map_err(|error| error.to_string())?;
        let (client, peer) = (urls::parse_list("c", client)?, urls::parse_list("p", peer)?);
        let urls = Urls { client: &client, probes: &[], peer: &peer, advertised: &[] };
        let (client, peer) = settings(&flags, &urls, Path::new("/data"))?;
        let show = |settings: Option<Settings>| {
            let Some(settings) = settings else { return "nothing".to_owned() };
            let certificate = match settings.certificate {
                Certificate::None => "no certificate",
                Certificate::Files(_) => "files",
                Certificate::SelfSigned { .. } => "made",
            };
            let asks = if settings.asks_for_certificate || settings.trusted.is_some() { ", asks" } else { "" };
            let believes = if settings.believes_all { ", believes all" } else { "" };
            format!("{certificate}{asks}{believes}")
        };
        Ok((show(client), show(peer)))
    }

    #[test]
    fn urls_and_flags_decide_what_is_served() {
        let (plain, secure) = ("http://127.0.0.1:1", "https://127.0.0.1:1");
        let own = ["--cert-file=a", "--key-file=b"];
        let peer = ["--peer-cert-file=a", "--peer-key-file=b"];
        // What kubeadm writes into its static pod.
        let kubeadm = [
            "--cert-file=/etc/kubernetes/pki/etcd/server.crt",
            "--client-cert-auth=true",
            "--key-file=/etc/kubernetes/pki/etcd/server.key",
            "--peer-cert-file=/etc/kubernetes/pki/etcd/peer.crt",
            "--peer-client-cert-auth=true",
            "--peer-key-file=/etc/kubernetes/pki/etcd/peer.key",
            "--peer-trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt",
            "--trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt",
        ];
        for (client_url, peer_url, words, client, members) in [
            (plain, plain, &[][..], "nothing", "nothing"),
            (secure, secure, &kubeadm, "files, asks", "files, asks"),
            (plain, plain, &own, "nothing", "nothing"),
            (secure, plain, &own, "files", "nothing"),
            (plain, plain, &peer, "nothing", "files"),
            (plain, plain, &["--peer-trusted-ca-file=c"], "nothing", "no certificate, asks"),
            (secure, plain, &["--auto-tls", "--client-cert-auth"], "made, believes all", "nothing"),
            (secure, secure, &["--auto-tls", "--peer-auto-tls"], "made, believes all", "made, believes all"),
            (secure, plain, &["--auto-tls", own[0], own[1]], "files", "nothing"),
            (secure, plain, &[own[0], own[1], "--trusted-ca-file="], "files", "nothing"),
        ] {
            let expected = Ok((client.to_owned(), members.to_owned()));
            assert_eq!(served(client_url, peer_url, words), expected, "{client_url} {peer_url} {words:?}");
        }
        for (client_url, words, expected) in [
            (secure, &[][..], "give --cert-file and --key-file, or --auto-tls"),
            (plain, &["--cert-file=a"], "--cert-file needs --key-file"),
            (plain, &["--peer-key-file=a"], "--peer-key-file needs --peer-cert-file"),
            (plain, &["--peer-cert-allowed-cn=a", "--peer-cert-allowed-hostname=b"], "exclude each other"),
            (secure, &["--auto-tls", "--tls-min-version=TLS1.0"], "--tls-min-version"),
        ] {
            let error = served(client_url, plain, words).expect_err(expected);
            assert!(error.contains(expected), "{error}");
        }
    }
}
