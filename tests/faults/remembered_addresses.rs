//! Callers that cannot recognize their server use no remembered address while lookups fail.
//!
//! The mocks here count the lookups of a process, and so show that it has retried without connecting. `names` has the
//! tests with real clusters.

use std::fs;
use std::net::Ipv4Addr;
use std::time::Duration;

use tempfile::TempDir;
use test_machine::{probe, skip_for_lack_of};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::time::timeout;

use crate::support::archive::TestArchive;
use crate::support::cli::Cli;
use crate::support::ports::free_port;
use crate::support::scenario::run;

const HOSTS: &str = "127.0.0.1 store.test\n";
const WITH_RESOLVER: &str =
    r#"for file in hosts resolv.conf nsswitch.conf; do mount --bind "$0/$file" "/etc/$file" || exit; done; exec "$@""#;
/// A temporary failure for the client of a bucket. A joining node retries after it too.
const RESPONSE: &[u8] = b"HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\nConnection: close\r\n\r\n";
const TIMEOUT: Duration = Duration::from_secs(60);

/// The server `store.test`, which only a hosts file knows, and a name server that fails every query.
struct Mocks {
    server: TcpListener,
    port: u16,
    name_server: UdpSocket,
    folder: TempDir,
}

impl Mocks {
    /// Returns `None` if the test must be skipped, which has then been reported.
    async fn start() -> Option<Self> {
        if !probe(&["unshare", "--mount", "true"]) {
            skip_for_lack_of("root, to give a process its own resolver");
            return None;
        }
        let server = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let port = server.local_addr().expect("an address").port();
        // The resolver knows only port 53, so concurrent tests need different addresses.
        let [high, low] = port.to_be_bytes();
        let address = Ipv4Addr::new(127, 53, high, low);
        let name_server = UdpSocket::bind((address, 53)).await.expect("a port for the name server");
        let folder = tempfile::tempdir().expect("a temporary folder");
        let mocks = Self { server, port, name_server, folder };
        mocks.write("hosts", HOSTS);
        mocks.write("nsswitch.conf", "hosts: files dns\n");
        // Without `ndots`, a failed query would be repeated for the search list, and count as another lookup.
        mocks.write("resolv.conf", &format!("nameserver {address}\nsearch .\noptions timeout:30 attempts:1 ndots:2\n"));
        Some(mocks)
    }

    fn write(&self, file: &str, text: &str) {
        fs::write(self.folder.path().join(file), text).expect("a file");
    }

    /// The next connection, or `None` for a failed lookup.
    async fn next(&self) -> Option<TcpStream> {
        let mut message = [0; 512];
        loop {
            let (length, client) = tokio::select! {
                biased;
                accepted = self.server.accept() => return Some(accepted.expect("a connection").0),
                received = self.name_server.recv_from(&mut message) => received.expect("a query"),
            };
            // These flags turn a query into a server failure; see RFC 1035, section 4.1.1.
            message[2..4].copy_from_slice(&[0x85, 0x82]);
            self.name_server.send_to(&message[..length], client).await.expect("a response");
            // A lookup has one query for each family. This is the type and class of IPv4.
            if message[..length].ends_with(&[0, 1, 0, 1]) {
                return None;
            }
        }
    }

    /// Runs a command that keeps connecting to the server, and lets its lookups fail for a while.
    async fn check(&self, command: Cli) {
        let folder = self.folder.path().to_str().expect("a path in UTF-8");
        let process = command.wrapped_in(&["unshare", "--mount", "sh", "-c", WITH_RESOLVER, folder]).spawn();
        let next = async || timeout(TIMEOUT, self.next()).await.unwrap_or_else(|_| panic!("{}", process.output()));
        let first = next().await.expect("the hosts file has the name");
        self.write("hosts", "");
        fail(first).await;
        let mut lookups = 0;
        while lookups < 3 {
            let Some(connection) = next().await else {
                lookups += 1;
                continue;
            };
            // A slow lookup may stay current until the next one has ended.
            assert!(lookups < 2, "it has connected to the remembered address: {}", process.output());
            fail(connection).await;
        }
        self.write("hosts", HOSTS);
        while next().await.is_none() {}
    }
}

async fn fail(mut connection: TcpStream) {
    let mut request = Vec::with_capacity(64 * 1024);
    connection.read_buf(&mut request).await.expect("a request");
    connection.write_all(RESPONSE).await.expect("a response");
}

#[test]
fn the_client_of_a_bucket_without_tls_waits_for_a_lookup() {
    run(async {
        let Some(mocks) = Mocks::start().await else { return };
        let archive = TestArchive::in_bucket(mocks.port, "secret");
        let list = Cli::new(["backup", "list", &archive.url]).envs(archive.variables.clone()).env("NO_PROXY", "*");
        mocks.check(list.env("AWS_ENDPOINT_URL_S3", format!("http://store.test:{}", mocks.port))).await;
    });
}

#[test]
fn a_joining_node_waits_for_a_lookup() {
    run(async {
        let Some(mocks) = Mocks::start().await else { return };
        let mut serve = Cli::new(["serve", "--join-token=secret", &format!("--join=http://store.test:{}", mocks.port)]);
        for flags in [["listen-peer", "initial-advertise-peer"], ["listen-client", "advertise-client"]] {
            let port = free_port();
            serve = serve.args(flags.map(|flag| format!("--{flag}-urls=http://127.0.0.1:{port}")));
        }
        mocks.check(serve.arg("--data-dir").arg(mocks.folder.path().join("data"))).await;
    });
}
