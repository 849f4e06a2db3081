//! A certificate authority for one scenario, and the flags and clients that use its certificates.

use std::path::PathBuf;
use std::sync::Arc;

use ::tls::issue::{Authority, Subject, write};
use ::tls::{Certificate, Pair, Settings, Socket, Tls};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tonic::codegen::http::Uri;
use tonic::transport::Endpoint;

use crate::support::background::Ran;
use crate::support::cli::Cli;
use crate::support::client::Client;

pub(crate) const CLIENT_URLS: [&str; 2] = ["--listen-client-urls", "--advertise-client-urls"];
pub(crate) const PEER_URLS: [&str; 2] = ["--listen-peer-urls", "--initial-advertise-peer-urls"];

/// An authority with the certificates that it has signed.
pub(crate) struct Certificates {
    folder: tempfile::TempDir,
    pub(crate) authority: Authority,
}

impl Certificates {
    pub(crate) fn new() -> Self {
        let made = Self {
            folder: tempfile::tempdir().expect("a folder"),
            authority: Authority::new("test authority", 1).expect("made"),
        };
        let own = made.authority.own();
        write(&made.pair("ca"), &own.certificate, &own.key).expect("written");
        made.issue("server", 1);
        made.issue("client", 1);
        made
    }

    pub(crate) fn file(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    pub(crate) fn pair(&self, name: &str) -> Pair {
        Pair { certificate: self.file(&format!("{name}.crt")), key: self.file(&format!("{name}.key")) }
    }

    /// A certificate for this machine, under this name.
    pub(crate) fn issue(&self, name: &str, days: i32) -> Pair {
        let subject = Subject { common_name: name.to_owned(), hosts: vec!["127.0.0.1".to_owned()], days };
        let issued = self.authority.issue(&subject).expect("made");
        write(&self.pair(name), &issued.certificate, &issued.key).expect("written");
        self.pair(name)
    }

    /// The flags of a member: `prefix` is empty for its clients, or `peer-`.
    pub(crate) fn flags(&self, prefix: &str) -> Vec<String> {
        let flag = |name: &str, file: &str| format!("--{prefix}{name}={}", self.file(file).display());
        vec![flag("cert-file", "server.crt"), flag("key-file", "server.key"), flag("trusted-ca-file", "ca.crt")]
    }

    /// Runs a verb with this certificate.
    pub(crate) fn verb(&self, words: &[&str], endpoint: &str, name: &str) -> Ran {
        let Pair { certificate, key } = self.pair(name);
        Cli::new(words)
            .env("ETCDCTL_ENDPOINTS", endpoint)
            .env("ETCDCTL_CACERT", self.file("ca.crt"))
            .env("ETCDCTL_CERT", certificate)
            .env("ETCDCTL_KEY", key)
            .run_split()
    }

    /// A connection that stays.
    pub(crate) async fn client(&self, address: &str) -> Result<Client, String> {
        self.client_as("client", address).await
    }

    /// The same, with this certificate.
    pub(crate) async fn client_as(&self, name: &str, address: &str) -> Result<Client, String> {
        let settings = Settings {
            certificate: Certificate::None,
            client_certificate: Some(self.pair(name)),
            trusted: Some(self.file("ca.crt")),
            ..Settings::default()
        };
        let tls = Arc::new(Tls::load(settings)?);
        let connect = tower::service_fn(move |uri: Uri| {
            let tls = Arc::clone(&tls);
            async move {
                let stream = TcpStream::connect(uri.authority().expect("an address").as_str()).await?;
                let socket: Result<Socket, String> = tls.connect(stream, "127.0.0.1", &[b"h2"]).await;
                socket.map(TokioIo::new).map_err(std::io::Error::other)
            }
        });
        let endpoint = Endpoint::from_shared(format!("https://{address}")).expect("an address");
        let channel = endpoint.connect_with_connector(connect).await.map_err(|error| format!("{error:?}"))?;
        Ok(Client::over(channel))
    }
}

/// Puts `https://` into the flags of a node that begin with one of `names`.
pub(crate) fn with_tls(flags: &mut [String], names: &[&str]) {
    for at in 1..flags.len() {
        if names.contains(&flags[at - 1].as_str()) {
            flags[at] = flags[at].replace("http://", "https://");
        }
    }
}
