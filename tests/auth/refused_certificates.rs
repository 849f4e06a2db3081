//! Every kind of invalid certificate is rejected on every port, and the log identifies it and gives the reason.

use ::tls::issue::{Issued, Subject, write};
use ::tls::{Certificate, Pair, Settings, Tls};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};

use crate::support::certificates::{CLIENT_URLS, Certificates, PEER_URLS, with_tls};
use crate::support::cluster::Cluster;
use crate::support::ports::free_port;
use crate::support::scenario::{TIMEOUT, eventually, run};

/// A certificate by its name, and what the log says about it.
const WRONG: [(&str, &str); 6] = [
    ("expired", "it expired on"),
    ("revoked", "it is on the revocation list"),
    ("sinew", "it is not signed by a trusted authority"),
    ("foreign", "it is not signed by a trusted authority"),
    ("elsewhere", "its name is not in the allowed list"),
    ("server-only", "it is not meant for this side of a connection"),
];

const HTTP: &[&[u8]] = &[b"http/1.1"];
const REQUEST: &[u8] = b"GET /version HTTP/1.1\r\nHost: localhost\r\n\r\n";

fn subject(name: &str, host: &str, days: i32) -> Subject {
    Subject { common_name: name.to_owned(), hosts: vec![host.to_owned()], days }
}

/// Makes all of them, and the list of those revoked.
fn make(certificates: &Certificates) {
    let keep = |name: &str, issued: &Issued| {
        write(&certificates.pair(name), &issued.certificate, &issued.key).expect("written");
    };
    let authority = &certificates.authority;
    keep("good", &authority.issue(&subject("good", "127.0.0.1", 1)).expect("made"));
    keep("expired", &authority.issue(&subject("expired", "127.0.0.1", -1)).expect("made"));
    let revoked = authority.issue(&subject("revoked", "127.0.0.1", 1)).expect("made");
    keep("revoked", &revoked);
    std::fs::write(certificates.file("list"), authority.revoke(&[revoked.der()]).expect("made")).expect("written");
    keep("foreign", &Certificates::new().authority.issue(&subject("foreign", "127.0.0.1", 1)).expect("made"));
    keep("elsewhere", &authority.issue(&subject("elsewhere", "10.9.8.7", 1)).expect("made"));
    keep("server-only", &authority.issue_for_server(&subject("server-only", "127.0.0.1", 1)).expect("made"));
    // One that signed itself is made when a port asks for it.
    let (directory, hosts) = (certificates.file("itself"), vec!["127.0.0.1".to_owned()]);
    let itself = Certificate::SelfSigned { directory: directory.clone(), hosts, days: 1 };
    Tls::load(Settings { certificate: itself, ..Settings::default() }).expect("made");
    let own = Pair { certificate: directory.join("cert.pem"), key: directory.join("key.pem") };
    std::fs::copy(own.certificate, certificates.pair("sinew").certificate).expect("copied");
    std::fs::copy(own.key, certificates.pair("sinew").key).expect("copied");
}

/// Connects with this certificate and says `words`; whether there is an answer.
async fn has_response(certificates: &Certificates, name: &str, port: u16, protocol: &[&[u8]], words: &[u8]) -> bool {
    let settings = Settings {
        client_certificate: Some(certificates.pair(name)),
        trusted: Some(certificates.file("ca.crt")),
        ..Settings::default()
    };
    let tls = Tls::load(settings).expect("files that can be read");
    let stream = TcpStream::connect(("127.0.0.1", port)).await.expect("a connection");
    let Ok(mut socket) = tls.connect(stream, "127.0.0.1", protocol).await else { return false };
    // With TLS 1.3 a client learns only from the answer that it was refused.
    let mut response = [0; 16];
    let requested = async {
        socket.write_all(words).await?;
        socket.flush().await?;
        socket.read(&mut response).await
    };
    let requested = tokio::time::timeout(TIMEOUT, requested).await.expect("an answer, or the end of the connection");
    requested.is_ok_and(|bytes| bytes > 0)
}

#[test]
fn every_port_refuses_every_wrong_certificate_by_name() {
    run(async {
        let certificates = Certificates::new();
        make(&certificates);
        let mut cluster = Cluster::prepare(1, &[]);
        let (probes, node) = (free_port(), &mut cluster.nodes[0]);
        with_tls(&mut node.flags, &CLIENT_URLS);
        with_tls(&mut node.flags, &PEER_URLS);
        with_tls(&mut node.flags, &["--initial-cluster"]);
        node.flags.extend([certificates.flags(""), certificates.flags("peer-")].concat());
        node.flags.push(format!("--listen-metrics-urls=https://127.0.0.1:{probes}"));
        for (side, host) in [("client", "client-cert"), ("peer", "peer-cert")] {
            node.flags.push(format!("--{side}-crl-file={}", certificates.file("list").display()));
            node.flags.push(format!("--{host}-allowed-hostname=127.0.0.1"));
        }
        let (clients, peers) = (node.client_port, node.peer_port);
        cluster.restart(0);
        eventually("the ports are open", || async {
            let reached =
                TcpStream::connect(("127.0.0.1", probes)).await.and(TcpStream::connect(("127.0.0.1", clients)).await);
            reached.map(drop).map_err(|error| error.to_string())
        })
        .await;
        for (port, who) in [(clients, "clients"), (probes, "health and metrics"), (peers, "members")] {
            let is_peer = port == peers;
            // Members greet each other in frames; of what is none the log says so.
            let (protocol, words) = if is_peer { (&[][..], &[0xff; 64][..]) } else { (HTTP, REQUEST) };
            let is_served = has_response(&certificates, "good", port, protocol, words).await;
            assert_eq!(is_served, !is_peer, "{who}: a good certificate");
            for (name, reason) in WRONG {
                assert!(!has_response(&certificates, name, port, protocol, words).await, "{who}: {name}");
                let named = |line: &str| {
                    line.contains("refused a connection")
                        && line.contains(who)
                        && line.contains(&format!("its certificate {name} (serial"))
                        && line.contains(reason)
                };
                eventually("the log names it", || async {
                    let log = cluster.output(0);
                    if log.lines().any(named) { Ok(()) } else { Err(format!("{who}: no {name}, {reason} in {log}")) }
                })
                .await;
            }
        }
        let log = cluster.output(0);
        assert!(!log.contains("certificate good"), "{log}");
        assert!(
            log.contains("does not speak the peer protocol"),
            "a good certificate comes as far as the greeting: {log}"
        );
    });
}

/// Connections that begin a handshake and never go on: more than a port shakes hands with at a time.
const HALF_OPEN: usize = 200;

/// A connection from one of the addresses of this machine.
async fn connect_from(source: [u8; 4], address: &str) -> TcpStream {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.bind((source, 0).into()).expect("an address of this machine");
    socket.connect(address.parse().expect("an address")).await.expect("a connection")
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn half_open_handshakes_hold_up_no_other_machine_and_are_ended() {
        run(async {
            let certificates = Certificates::new();
            let mut cluster = Cluster::prepare(1, &[]);
            with_tls(&mut cluster.nodes[0].flags, &CLIENT_URLS);
            cluster.nodes[0].flags.extend(certificates.flags(""));
            cluster.restart(0);
            let address = cluster.nodes[0].endpoint();
            let client = eventually("a client", || certificates.client_as("client", &address)).await;
            let mut open = Vec::new();
            for _ in 0..HALF_OPEN {
                let mut stream = connect_from([127, 0, 0, 2], &address).await;
                // A record of 512 bytes is announced, and does not come.
                stream.write_all(&[0x16, 3, 1, 2, 0]).await.expect("sent");
                open.push(stream);
            }
            certificates.client_as("client", &address).await.expect("a client of another machine");
            let log = cluster.output(0);
            assert!(!log.contains("no TLS handshake within"), "it did not wait for them: {log}");
            eventually("a put", || async { client.put("a", "1").await.map_err(|status| status.to_string()) }).await;
            let mut rest = Vec::new();
            // Closed or reset: both end it.
            drop(tokio::time::timeout(TIMEOUT, open[0].read_to_end(&mut rest)).await.expect("the server ends it"));
            eventually("a word about them", || async {
                let log = cluster.output(0);
                if log.contains("no TLS handshake within") { Ok(()) } else { Err(log) }
            })
            .await;
        });
    }
}
