//! `sinew cert`: generates a certificate authority and certificates for members and clients.
//!
//! Invariant: an existing authority is reused and never replaced, so certificates issued earlier stay valid.

use std::io::{IsTerminal, Write};
use std::path::{Path, PathBuf};

use clap::Args;
use connect::Failure;
use connect::flags::list_item;
use tls::Pair;
use tls::certificate::date;
use tls::issue::{Authority, Subject, write};

/// The authority outlives the certificates that it signs.
const AUTHORITY_DAYS: i32 = 3650;
/// Hosts that every member certificate is valid for.
const THIS_MACHINE: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// The files for the peer port, which has an authority of its own: any certificate from it can act as a member.
const PEER_CA: &str = "peer-ca";
const PEER_SERVER: &str = "peer-server";

/// Arguments of `cert`.
#[derive(Debug, Args)]
#[command(after_help = "\
Writes these files to FOLDER:
  ca.crt, ca.key           The certificate authority (CA) of the client port.
  server.crt, server.key   For the client port of members.
  client.crt, client.key   For clients. Use --client NAME to add more.
  peer-ca.*, peer-server.* The same for the peer port, so that no client's
                           certificate can act as a member.

Anyone who can read the key of a CA can sign certificates. Run the command again
to renew the other certificates; the CAs are reused. Members reload the new
files without a restart. In production, use your organisation's CA instead.

Examples:
  sinew cert
      Generate certificates for a cluster on this machine.
  sinew cert --host 10.0.0.1,10.0.0.2,one.example
      Generate certificates for members on other hosts.
  sinew cert --client alice
      Add a client certificate for alice.")]
pub(crate) struct CertArgs {
    /// Directory to write the certificates to
    #[arg(default_value = "certs", value_name = "FOLDER")]
    folder: PathBuf,
    /// Host names and IP addresses of the members; localhost is always included
    #[arg(long, value_delimiter = ',', value_parser = list_item(), value_name = "HOST,...")]
    host: Vec<String>,
    /// Generate only client certificates, one for each name; the name identifies the client
    #[arg(long, value_delimiter = ',', value_parser = list_item(), value_name = "NAME,...")]
    client: Vec<String>,
    /// Validity period of the certificates, in days
    #[arg(long, default_value_t = 365, value_name = "DAYS", value_parser = clap::value_parser!(i32).range(1..=3650))]
    days: i32,
}

/// Paths of the generated files.
pub(crate) struct Made {
    /// Certificate of the authority.
    pub(crate) ca: PathBuf,
    /// For members.
    pub(crate) server: Pair,
    /// For clients.
    pub(crate) client: Pair,
}

/// Generates certificates and prints how to use them.
///
/// # Errors
/// Fails if a file cannot be read or written, or if a name is not valid in a certificate.
pub(crate) fn run(arguments: &CertArgs, out: &mut dyn Write) -> Result<(), Failure> {
    let folder = &arguments.folder;
    let reserved = ["", "ca", "server", PEER_CA, PEER_SERVER];
    if let Some(name) = arguments.client.iter().find(|name| name.contains('/') || reserved.contains(&&***name)) {
        return Err(Failure::Usage(format!(
            "--client: '{name}' is not a valid client name; it must not be empty, 'ca' or 'server', or contain '/'; \
             '{PEER_CA}' and '{PEER_SERVER}' are reserved too"
        )));
    }
    if !arguments.client.is_empty() {
        let authority = authority(folder, "ca").map_err(Failure::Request)?;
        for name in &arguments.client {
            let pair = issue(&authority, folder, name, &[], arguments.days).map_err(Failure::Request)?;
            writeln!(out, "{}\n{}", pair.certificate.display(), pair.key.display())?;
        }
        return Ok(());
    }
    let made = make(folder, &arguments.host, arguments.days).map_err(Failure::Request)?;
    authority(folder, PEER_CA)
        .and_then(|authority| {
            issue(&authority, folder, PEER_SERVER, &with_this_machine(&arguments.host), arguments.days)
        })
        .map_err(Failure::Request)?;
    let ends = tls::certificate::now() + i64::from(arguments.days) * 24 * 3600;
    writeln!(out, "{}", instructions(folder, &made, &date(ends), std::io::stdout().is_terminal()))?;
    Ok(())
}

/// Generates a certificate for members at `hosts`, and one for a client.
///
/// # Errors
/// As [`run`].
pub(crate) fn make(folder: &Path, hosts: &[String], days: i32) -> Result<Made, String> {
    let authority = authority(folder, "ca")?;
    Ok(Made {
        ca: pair(folder, "ca").certificate,
        server: issue(&authority, folder, "server", &with_this_machine(hosts), days)?,
        client: issue(&authority, folder, "client", &[], days)?,
    })
}

fn with_this_machine(hosts: &[String]) -> Vec<String> {
    let others = hosts.iter().filter(|host| !THIS_MACHINE.contains(&host.as_str())).cloned();
    THIS_MACHINE.map(str::to_owned).into_iter().chain(others).collect()
}

fn pair(folder: &Path, name: &str) -> Pair {
    Pair { certificate: folder.join(format!("{name}.crt")), key: folder.join(format!("{name}.key")) }
}

fn authority(folder: &Path, name: &str) -> Result<Authority, String> {
    let own = pair(folder, name);
    if own.certificate.exists() || own.key.exists() {
        return Authority::read(&own);
    }
    let subject = if name == PEER_CA { "sinew test authority for peers" } else { "sinew test authority" };
    let authority = Authority::new(subject, AUTHORITY_DAYS)?;
    write(&own, &authority.own().certificate, &authority.own().key)?;
    Ok(authority)
}

fn issue(authority: &Authority, folder: &Path, name: &str, hosts: &[String], days: i32) -> Result<Pair, String> {
    let subject = Subject { common_name: name.to_owned(), hosts: hosts.to_vec(), days };
    let issued = authority.issue(&subject)?;
    let pair = pair(folder, name);
    write(&pair, &issued.certificate, &issued.key)?;
    Ok(pair)
}

/// Scripts parse redirected output, so it keeps the flags of release 0.3, and has the better ones at its end.
fn instructions(folder: &Path, made: &Made, ends: &str, is_terminal: bool) -> String {
    let flags = |side: &str, own: &Pair, ca: &Path| {
        let (certificate, key, ca) = (own.certificate.display(), own.key.display(), ca.display());
        format!("--{side}cert-file={certificate} --{side}key-file={key} --{side}trusted-ca-file={ca}")
    };
    let separate = flags("peer-", &pair(folder, PEER_SERVER), &pair(folder, PEER_CA).certificate);
    let (peer, advice) = match is_terminal {
        true => (separate, String::new()),
        false => (
            flags("peer-", &made.server, &made.ca),
            format!(
                "\n\nSo that no client's certificate can act as a member, use these flags for peers:\n\n  {separate}"
            ),
        ),
    };
    format!(
        "Valid until {ends}. Run the same command again to renew the certificates.\n\n\
         For each member, with https:// instead of http:// in its URLs:\n\n  {} \\\n  {peer}\n\n\
         For clients:\n\n{}{advice}",
        flags("", &made.server, &made.ca),
        for_clients(&made.ca, &made.client)
    )
}

/// Shell commands that configure a client, using variables that etcdctl also reads.
pub(crate) fn for_clients(ca: &Path, client: &Pair) -> String {
    // Absolute paths work from any directory.
    let whole = |path: &Path| std::path::absolute(path).unwrap_or_else(|_| path.to_owned()).display().to_string();
    format!(
        "  export ETCDCTL_CACERT={}\n  export ETCDCTL_CERT={}\n  export ETCDCTL_KEY={}",
        whole(ca),
        whole(&client.certificate),
        whole(&client.key)
    )
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn the_same_command_renews_and_keeps_the_authority() {
        let folder = tempfile::tempdir().expect("a folder");
        let folder = folder.path().join("certs");
        let serial = |file: &Path| {
            tls::CertificateInfo::read(&tls::files::certificates(file).expect("read")[0]).expect("valid").serial
        };
        let first = make(&folder, &["one.example".to_owned()], 1).expect("made");
        let before = (serial(&first.ca), serial(&first.server.certificate));
        let second = make(&folder, &[], 1).expect("made");
        assert_eq!(serial(&second.ca), before.0);
        assert_ne!(serial(&second.server.certificate), before.1);
        let arguments = CertArgs { folder: folder.clone(), host: vec![], client: vec!["alice".into()], days: 1 };
        run(&arguments, &mut Vec::new()).expect("made");
        let alice = tls::files::certificates(&folder.join("alice.crt")).expect("read");
        assert_eq!(tls::CertificateInfo::read(&alice[0]).expect("valid").common_name, "alice");
        let arguments = CertArgs { client: vec!["ca".into()], ..arguments };
        assert_matches!(run(&arguments, &mut Vec::new()), Err(Failure::Usage(_)));
    }

    #[test]
    fn the_peer_port_has_its_own_authority_and_redirected_output_keeps_its_flags() {
        let folder = Path::new("c");
        let made = Made { ca: "c/ca.crt".into(), server: pair(folder, "server"), client: pair(folder, "client") };
        let trusted = |is_terminal| {
            let text = instructions(folder, &made, "then", is_terminal);
            let files = text.split_whitespace().filter_map(|word| word.strip_prefix("--peer-trusted-ca-file="));
            files.collect::<Vec<_>>().join(" ")
        };
        assert_eq!([true, false].map(trusted), ["c/peer-ca.crt", "c/ca.crt c/peer-ca.crt"]);
    }
}
