//! The current certificates of one kind of port, or of one client, read again when their files change.
//!
//! Invariant: unreadable or mismatched files never replace a working configuration. A certificate and its key are two
//! files, so they are briefly mismatched during every renewal.

use std::fmt;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::RwLock;
use rustls::client::Resumption;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::NoServerSessionStorage;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, ClientConnection, ServerConfig, StreamOwned};
use tokio::sync::watch;
use tokio_rustls::{TlsAcceptor, TlsConnector};
use x509_parser::prelude::{FromDer as _, X509Certificate};

use crate::certificate::CertificateInfo;
use crate::chain::Authorities;
use crate::messages::{Side, explain};
use crate::rejection::Rejection;
use crate::rules::Rules;
use crate::session::Session;
use crate::settings::{Allowed, Certificate, Pair, Settings};
use crate::socket::Socket;
use crate::stream::Stream;
use crate::verify::{ClientVerifier, PeerCertificate, ServerVerifier};
use crate::{files, issue};

/// The error for a port that requires a certificate, and restricts neither its issuer nor its name.
const ANY_PUBLIC_CERTIFICATE: &str = "a certificate from any public CA would be accepted: name your CA with \
                                      --trusted-ca-file for clients, and with --peer-trusted-ca-file for members";

/// The TLS configuration of one kind of port or of one client, which can be reloaded from its files.
pub struct Tls {
    settings: Settings,
    /// The files of its own certificate.
    own: Option<Pair>,
    state: RwLock<State>,
    /// The current rules, for the connections that are open.
    rules: watch::Sender<Arc<Rules>>,
}

struct State {
    current: Arc<Material>,
    /// The files when they were last read, successfully or not.
    last_read: Vec<Stamp>,
}

/// What was read, ready for use.
struct Material {
    own: Option<Arc<CertifiedKey>>,
    client_certificate: Option<Arc<CertifiedKey>>,
    /// Verifies clients; without it, they need no certificate.
    of_clients: Option<Arc<Authorities>>,
    /// Verifies servers; without it, any server is accepted.
    of_servers: Option<Arc<Authorities>>,
    rules: Arc<Rules>,
    kept: Vec<LoadedCertificate>,
}

/// A certificate in use, and its file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoadedCertificate {
    /// The file.
    pub file: PathBuf,
    /// Of all certificates in the file, the one that expires first.
    pub facts: CertificateInfo,
}

/// What [`Tls::refresh`] did.
#[derive(Debug, PartialEq, Eq)]
pub enum Refreshed {
    /// The files are the same.
    Unchanged,
    /// New connections use the new files, and open ones the new revocation list.
    Renewed,
    /// The new files are unusable for this reason; the old certificates stay in use.
    Failed(String),
}

/// An incoming connection whose handshake failed.
#[derive(Debug)]
pub struct Refused {
    /// What was wrong.
    pub reason: String,
    /// The connection, on which a final message may still have to be sent.
    pub stream: Stream,
}

/// File metadata that changes when the file is replaced or modified.
type Stamp = Option<(u64, u64, u64, i64, i64, i64, i64)>;

impl fmt::Debug for Tls {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Tls").field("settings", &self.settings).finish_non_exhaustive()
    }
}

impl Tls {
    /// Reads all files, after generating a self-signed certificate if the settings require one.
    ///
    /// # Errors
    /// Which file cannot be used, and why.
    pub fn load(settings: Settings) -> Result<Self, String> {
        let own = match &settings.certificate {
            Certificate::None => None,
            Certificate::Files(pair) => Some(pair.clone()),
            Certificate::SelfSigned { directory, hosts, days } => Some(issue::self_signed(directory, hosts, *days)?),
        };
        let last_read = stamps(&settings, own.as_ref());
        let current = Arc::new(Material::read(&settings, own.as_ref())?);
        let rules = watch::Sender::new(Arc::clone(&current.rules));
        Ok(Self { settings, own, state: RwLock::new(State { current, last_read }), rules })
    }

    /// Reads the files again if they have changed. This blocks.
    pub fn refresh(&self) -> Refreshed {
        let last_read = stamps(&self.settings, self.own.as_ref());
        if self.state.read().last_read == last_read {
            return Refreshed::Unchanged;
        }
        let read = Material::read(&self.settings, self.own.as_ref());
        let mut state = self.state.write();
        state.last_read = last_read;
        match read {
            Ok(material) => {
                state.current = Arc::new(material);
                self.rules.send_replace(Arc::clone(&state.current.rules));
                Refreshed::Renewed
            }
            Err(reason) => Refreshed::Failed(reason),
        }
    }

    /// The certificates in use.
    #[must_use]
    pub fn kept(&self) -> Vec<LoadedCertificate> {
        self.current().kept.clone()
    }

    /// Whether TLS can be served, which requires a certificate.
    #[must_use]
    pub fn serves(&self) -> bool {
        self.own.is_some()
    }

    /// Performs the server handshake on an incoming connection, offering `protocols` through ALPN.
    ///
    /// # Errors
    /// Why the handshake failed.
    pub async fn accept(&self, stream: impl Into<Stream>, protocols: &[&[u8]]) -> Result<Socket, Refused> {
        let stream = stream.into();
        let rules = self.rules.subscribe();
        let (config, shown) = match self.accepting(protocols) {
            Ok(ready) => ready,
            Err(reason) => return Err(Refused { reason, stream }),
        };
        match TlsAcceptor::from(Arc::new(config)).accept(stream).into_fallible().await {
            Ok(stream) => Ok(Socket::Secure(Box::new(Session::new(stream, rules)))),
            Err((error, stream)) => {
                Err(Refused { reason: explain(&error, shown.take().as_ref(), Side::Accepting), stream })
            }
        }
    }

    /// Performs the client handshake. The server's certificate must be valid for `host`, a name or an IP address.
    ///
    /// # Errors
    /// Why the handshake failed.
    pub async fn connect(&self, stream: impl Into<Stream>, host: &str, protocols: &[&[u8]]) -> Result<Socket, String> {
        let rules = self.rules.subscribe();
        let (config, shown) = self.dialling(protocols)?;
        match TlsConnector::from(Arc::new(config)).connect(server_name(host)?, stream.into()).await {
            Ok(stream) => Ok(Socket::Secure(Box::new(Session::new(stream, rules)))),
            Err(error) => Err(explain(&error, shown.take().as_ref(), Side::Dialling)),
        }
    }

    /// Like [`Self::connect`], but blocking.
    ///
    /// # Errors
    /// Why the handshake failed.
    pub fn connect_blocking<S: std::io::Read + std::io::Write>(
        &self,
        mut stream: S,
        host: &str,
    ) -> Result<StreamOwned<ClientConnection, S>, String> {
        let (config, shown) = self.dialling(&[])?;
        let connection = ClientConnection::new(Arc::new(config), server_name(host)?);
        let mut connection = connection.map_err(|error| error.to_string())?;
        while connection.is_handshaking() {
            let done = connection.complete_io(&mut stream);
            done.map_err(|error| explain(&error, shown.take().as_ref(), Side::Dialling))?;
        }
        Ok(StreamOwned::new(connection, stream))
    }

    fn current(&self) -> Arc<Material> {
        Arc::clone(&self.state.read().current)
    }

    fn accepting(&self, protocols: &[&[u8]]) -> Result<(ServerConfig, Arc<PeerCertificate>), String> {
        let material = self.current();
        let own = material.own.clone().ok_or("there is no certificate for this port")?;
        let shown = Arc::<PeerCertificate>::default();
        let builder = ServerConfig::builder_with_provider(Arc::clone(&self.settings.suites.provider))
            .with_protocol_versions(&self.settings.suites.versions)
            .map_err(|error| error.to_string())?;
        let builder = match &material.of_clients {
            None => builder.with_no_client_auth(),
            Some(authorities) => builder.with_client_cert_verifier(Arc::new(ClientVerifier {
                authorities: Arc::clone(authorities),
                provider: Arc::clone(&self.settings.suites.provider),
                rules: Arc::clone(&material.rules),
                shown: Arc::clone(&shown),
            })),
        };
        let mut config = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(own)));
        config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
        // A resumed session is not verified again, so a revoked certificate would keep working.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok((config, shown))
    }

    fn dialling(&self, protocols: &[&[u8]]) -> Result<(ClientConfig, Arc<PeerCertificate>), String> {
        let material = self.current();
        let shown = Arc::<PeerCertificate>::default();
        let provider = Arc::clone(&self.settings.suites.provider);
        let verifier = ServerVerifier {
            authorities: material.of_servers.clone(),
            provider: Arc::clone(&provider),
            rules: Arc::clone(&material.rules),
            shown: Arc::clone(&shown),
        };
        let builder = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&self.settings.suites.versions)
            .map_err(|error| error.to_string())?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let mut config = match &material.client_certificate {
            Some(own) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(Arc::clone(own)))),
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
        config.resumption = Resumption::disabled();
        Ok((config, shown))
    }
}

impl Material {
    fn read(settings: &Settings, own: Option<&Pair>) -> Result<Self, String> {
        let mut kept = Vec::new();
        let mut pair = |pair: &Pair| pair_of(pair, settings, &mut kept).map(Arc::new);
        let own = own.map(&mut pair).transpose()?;
        let client_certificate =
            settings.client_certificate.as_ref().map(&mut pair).transpose()?.or_else(|| own.clone());
        let trusted = settings.trusted.as_deref().map(files::certificates).transpose()?;
        if let (Some(file), Some(trusted)) = (&settings.trusted, &trusted) {
            kept.extend(first_to_end(file, trusted));
        }
        let revoked = settings.revoked.as_deref().map(files::revoked).transpose()?.unwrap_or_default();
        let requires = own.is_some() && (settings.requires_certificate || trusted.is_some());
        if requires && trusted.is_none() && settings.allowed == Allowed::All {
            return Err(ANY_PUBLIC_CERTIFICATE.to_owned());
        }
        let needs_roots = requires || !settings.skip_verify;
        let authorities = needs_roots.then(|| authorities(settings, trusted.as_deref())).transpose()?.map(Arc::new);
        let of_clients = authorities.clone().filter(|_| requires);
        let of_servers = authorities.filter(|_| !settings.skip_verify);
        let rules = Rules { trusted: trusted.unwrap_or_default(), revoked, allowed: settings.allowed.clone() };
        Ok(Self { own, client_certificate, of_clients, of_servers, rules: Arc::new(rules), kept })
    }
}

fn pair_of(pair: &Pair, settings: &Settings, kept: &mut Vec<LoadedCertificate>) -> Result<CertifiedKey, String> {
    let (certificate_file, key_file) = (pair.certificate.display(), pair.key.display());
    let chain = files::certificates(&pair.certificate)?;
    kept.extend(first_to_end(&pair.certificate, &chain));
    if let Some(rejection) = Rejection::of_key(&chain[0]) {
        return Err(format!("{certificate_file} cannot be used: {rejection}"));
    }
    let key = settings.suites.provider.key_provider.load_private_key(files::key(&pair.key)?);
    let key = key.map_err(|error| format!("{certificate_file} with {key_file} cannot be used: {error}"))?;
    // `CertifiedKey::from_der` compares the keys too, but refuses certificates that `normalize` has to rewrite.
    let (_, leaf) = X509Certificate::from_der(&chain[0])
        .map_err(|error| format!("{certificate_file} cannot be used: not a certificate: {error}"))?;
    if key.public_key().is_some_and(|public| public.as_ref() != leaf.public_key().raw) {
        return Err(format!("{key_file} is not the key of {certificate_file}"));
    }
    Ok(CertifiedKey::new(chain, key))
}

/// Loads the trusted authorities.
fn authorities(settings: &Settings, trusted: Option<&[CertificateDer<'static>]>) -> Result<Authorities, String> {
    let mut authorities = Authorities::new(settings.suites.provider.signature_verification_algorithms.all);
    match (trusted, &settings.trusted) {
        (Some(trusted), Some(file)) => {
            for certificate in trusted {
                let added = authorities.add(certificate.clone());
                added.map_err(|error| format!("{}: a certificate in it cannot be used: {error}", file.display()))?;
            }
        }
        _ => {
            // A system's store may hold certificates that cannot be parsed; the others still count.
            let found = rustls_native_certs::load_native_certs().certs;
            if found.into_iter().filter_map(|certificate| authorities.add(certificate).ok()).count() == 0 {
                return Err("the system has no trusted certificate authorities (package ca-certificates); specify a \
                 file with your CA certificate: --cacert for clients, --trusted-ca-file and \
                 --peer-trusted-ca-file for members"
                    .to_owned());
            }
        }
    }
    Ok(authorities)
}

fn first_to_end(file: &Path, chain: &[CertificateDer<'static>]) -> Option<LoadedCertificate> {
    let facts = chain.iter().filter_map(|certificate| CertificateInfo::read(certificate).ok());
    facts.min_by_key(|facts| facts.not_after).map(|facts| LoadedCertificate { file: file.to_owned(), facts })
}

fn server_name(host: &str) -> Result<ServerName<'static>, String> {
    let host = host.trim_start_matches('[').trim_end_matches(']');
    ServerName::try_from(host.to_owned()).map_err(|_| format!("'{host}' is neither a host name nor an IP address"))
}

fn stamps(settings: &Settings, own: Option<&Pair>) -> Vec<Stamp> {
    let pairs = own.into_iter().chain(&settings.client_certificate).flat_map(|pair| [&pair.certificate, &pair.key]);
    pairs.chain(&settings.trusted).chain(&settings.revoked).map(|file| stamp(file)).collect()
}

/// Follows links, as Kubernetes replaces a folder of secrets by changing one.
fn stamp(file: &Path) -> Stamp {
    let found = std::fs::metadata(file).ok()?;
    let times = (found.mtime(), found.mtime_nsec(), found.ctime(), found.ctime_nsec());
    Some((found.dev(), found.ino(), found.size(), times.0, times.1, times.2, times.3))
}
