//! Tests handshakes between two endpoints of this crate: which certificates are rejected, and the error on each side.

use std::path::{Path, PathBuf};

use sinew_tls::issue::{Authority, Subject, write};
use sinew_tls::{Allowed, Certificate, Pair, Refreshed, Settings, Tls};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

/// Certificates in a folder that goes away.
struct Folder(tempfile::TempDir);

impl Folder {
    fn new() -> Self {
        Self(tempfile::tempdir().expect("a folder"))
    }

    fn file(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn authority(&self, name: &str) -> Authority {
        let authority = Authority::new(name, 1).expect("made");
        let own = authority.own();
        write(&self.pair(name), &own.certificate, &own.key).expect("written");
        authority
    }

    fn pair(&self, name: &str) -> Pair {
        Pair { certificate: self.file(&format!("{name}.crt")), key: self.file(&format!("{name}.key")) }
    }

    fn issue(&self, authority: &Authority, name: &str, host: &str, days: i32) -> Pair {
        let subject = Subject { common_name: name.to_owned(), hosts: vec![host.to_owned()], days };
        let issued = authority.issue(&subject).expect("made");
        write(&self.pair(name), &issued.certificate, &issued.key).expect("written");
        self.pair(name)
    }
}

fn settings(pair: &Pair, trusted: &Path) -> Settings {
    Settings { certificate: Certificate::Files(pair.clone()), trusted: Some(trusted.to_owned()), ..Settings::default() }
}

/// What the accepting and the connecting side are told, if one of them refuses. With TLS 1.3 the second may learn it
/// only when it reads.
async fn meet(accepting: &Tls, dialling: &Tls) -> Result<String, (String, String)> {
    meet_as("127.0.0.1", accepting, dialling).await
}

/// Like [`meet`], but the accepting side must have a certificate for `host`.
async fn meet_as(host: &str, accepting: &Tls, dialling: &Tls) -> Result<String, (String, String)> {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("bound");
    let accept = async {
        let (stream, _) = listener.accept().await.expect("somebody connects");
        match accepting.accept(stream, &[]).await {
            Ok(mut socket) => {
                socket.write_all(b"x").await.expect("written");
                socket.flush().await.expect("sent");
                Ok(socket.shown().map_or_default(|shown| shown.common_name))
            }
            Err(refused) => Err(refused.reason),
        }
    };
    let connect = async {
        let stream = TcpStream::connect(address).await.expect("somebody listens");
        let mut socket = dialling.connect(stream, host, &[]).await?;
        let read = socket.read_u8().await;
        read.map(drop).map_err(|error| error.to_string())
    };
    match tokio::join!(accept, connect) {
        (Ok(name), Ok(())) => Ok(name),
        (accepted, connected) => Err((accepted.err().unwrap_or_default(), connected.err().unwrap_or_default())),
    }
}

#[tokio::test]
async fn an_untrusted_peer_is_refused_and_both_sides_report_the_reason() {
    let folder = Folder::new();
    let (ca, other) = (folder.authority("ca"), folder.authority("other"));
    let trusted = folder.file("ca.crt");
    let server = folder.issue(&ca, "server", "127.0.0.1", 1);
    let good = settings(&folder.issue(&ca, "good", "a.example", 1), &trusted);
    let accepting = Tls::load(settings(&server, &trusted)).expect("fine");
    assert_eq!(meet(&accepting, &load(good.clone())).await, Ok("good".to_owned()));

    let expired = settings(&folder.issue(&ca, "expired", "a.example", -1), &trusted);
    let stranger = settings(&folder.issue(&other, "stranger", "a.example", 1), &trusted);
    let nobody = Settings { certificate: Certificate::None, ..good.clone() };
    for (client, here, there) in [
        (expired, "certificate expired (serial ", "refuses our certificate: expired"),
        (stranger, "not signed by a trusted authority", "does not trust the authority"),
        (nobody, "presented no certificate", "requires a client certificate"),
    ] {
        let (accepted, connected) = meet(&accepting, &load(client)).await.expect_err(here);
        assert!(accepted.contains(here) && connected.contains(there), "{accepted} / {connected}");
    }
    let elsewhere = load(settings(&folder.issue(&ca, "elsewhere", "10.0.0.1", 1), &trusted));
    let (accepted, connected) = meet(&elsewhere, &load(good.clone())).await.expect_err("another host");
    assert!(connected.contains("it is for 10.0.0.1, not for 127.0.0.1"), "{connected}");
    assert!(accepted.contains("refuses the certificate of this port"), "{accepted}");

    let allowed = Settings { allowed: Allowed::CommonNames(vec!["else".into()]), ..settings(&server, &trusted) };
    let (accepted, _) = meet(&load(allowed), &load(good.clone())).await.expect_err("not allowed");
    assert!(accepted.contains("not in the allowed list"), "{accepted}");
    let allowed = Settings { allowed: Allowed::CommonNames(vec!["else".into()]), ..good.clone() };
    let (_, connected) = meet(&accepting, &load(allowed)).await.expect_err("not allowed either");
    assert!(connected.contains("not in the allowed list"), "{connected}");
    let certificate = sinew_tls::files::certificates(&folder.file("good.crt")).expect("read").remove(0);
    std::fs::write(folder.file("crl"), ca.revoke(&[certificate]).expect("made")).expect("written");
    let revoking = Settings { revoked: Some(folder.file("crl")), ..settings(&server, &trusted) };
    let (accepted, _) = meet(&load(revoking), &load(good)).await.expect_err("revoked");
    assert!(accepted.contains("revocation list"), "{accepted}");
}

#[tokio::test]
async fn new_files_are_loaded_once_certificate_and_key_match() {
    let folder = Folder::new();
    let ca = folder.authority("ca");
    let server = folder.issue(&ca, "server", "127.0.0.1", 1);
    let accepting = Tls::load(settings(&server, &folder.file("ca.crt"))).expect("fine");
    assert_eq!(accepting.refresh(), Refreshed::Unchanged);
    let serial = || accepting.kept()[0].facts.serial.clone();
    let before = serial();
    let new = ca.issue(&Subject { common_name: "new".into(), hosts: vec!["127.0.0.1".into()], days: 1 });
    let new = new.expect("made");
    std::fs::write(&server.certificate, &new.certificate).expect("written");
    let Refreshed::Failed(reason) = accepting.refresh() else { panic!("the key is missing") };
    assert!(reason.contains("is not the key of"), "{reason}");
    assert_eq!(accepting.refresh(), Refreshed::Unchanged, "said once");
    assert_eq!(serial(), before);
    std::fs::write(&server.key, &new.key).expect("written");
    assert_eq!(accepting.refresh(), Refreshed::Renewed);
    assert_ne!(serial(), before);
    let dialling = Tls::load(settings(&folder.issue(&ca, "one", "a.example", 1), &folder.file("ca.crt")));
    assert_eq!(meet(&accepting, &dialling.expect("fine")).await, Ok("one".to_owned()));
}

#[tokio::test]
async fn a_certificate_that_signed_itself_is_trusted_where_it_is_named() {
    let folder = Folder::new();
    let made = |directory| Certificate::SelfSigned { directory, hosts: vec!["127.0.0.1".into()], days: 365 };
    let accepting = Tls::load(Settings { certificate: made(folder.file("auto")), ..Settings::default() });
    let accepting = accepting.expect("made");
    let again = Tls::load(Settings { certificate: made(folder.file("auto")), ..Settings::default() }).expect("read");
    assert_eq!(accepting.kept(), again.kept(), "it is kept");
    let knows = Settings { trusted: Some(folder.file("auto/cert.pem")), ..Settings::default() };
    assert_eq!(meet(&accepting, &Tls::load(knows).expect("fine")).await, Ok(String::new()));
    let believes = Settings { skip_verify: true, ..Settings::default() };
    assert_eq!(meet(&accepting, &Tls::load(believes).expect("fine")).await, Ok(String::new()));
}

/// A file that `certificates/make.sh` made.
fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/certificates/{name}.pem"))
}

fn showing(name: &str) -> Settings {
    settings(&Pair { certificate: fixture(name), key: fixture(name) }, &fixture("trusted"))
}

fn load(settings: Settings) -> Tls {
    Tls::load(settings).expect("usable files")
}

#[tokio::test]
async fn certificates_that_etcd_accepts_work_on_both_sides() {
    for version in ["TLS1.2", "TLS1.3"] {
        let (suites, _) = sinew_tls::Suites::parse(version, version, &[]).expect("a version");
        let end = |name| load(Settings { suites: suites.clone(), ..showing(name) });
        for name in
            ["ca-true", "any-usage", "critical-policy", "mislabelled", "of-v1-ca", "of-short-path-ca", "of-renewed-ca"]
        {
            assert_eq!(meet(&end(name), &end(name)).await, Ok(name.to_owned()), "{version}");
        }
        // Version 1 cannot name a host, so only a client can use it.
        assert_eq!(meet(&end("plain"), &end("v1")).await, Ok("v1".to_owned()), "{version}");
    }
}

#[tokio::test]
async fn a_wildcard_may_be_followed_by_a_single_label() {
    let folder = Folder::new();
    let pair = folder.issue(&folder.authority("ca"), "pod", "*.store", 1);
    let pod = load(settings(&pair, &folder.pair("ca").certificate));
    assert_eq!(meet_as("m1.store", &pod, &pod).await, Ok("pod".to_owned()));
    let (_, reason) = meet_as("a.m1.store", &pod, &pod).await.expect_err("two labels");
    assert!(reason.contains("not for a.m1.store"), "{reason}");
}

#[tokio::test]
async fn unsafe_chains_are_refused_on_both_sides_with_the_reason() {
    let plain = load(showing("plain"));
    for (name, reason) in [
        ("of-listed", "not an authority"),
        ("of-listed-v1", "not an authority"),
        ("of-no-sign-ca", "not an authority"),
        ("of-no-sign-intermediate", "not an authority"),
        ("of-v1-intermediate", "not an authority"),
        ("of-expired-ca", "an authority in its chain expired on"),
        ("of-deep-intermediate", "longer than the path length"),
        ("of-mail-ca", "the extended key usage of its authority"),
        ("of-constrained-ca", "name constraints"),
        ("of-rsa-1024-ca", "has only 1024 bits"),
        ("forged-v1", "not signed by a trusted authority"),
        ("unknown-critical", "critical extension"),
        ("sha-1", "SHA-1"),
    ] {
        let other = load(showing(name));
        let (as_client, _) = meet(&plain, &other).await.expect_err(name);
        let (_, as_server) = meet(&other, &plain).await.expect_err(name);
        assert!(as_client.contains(reason) && as_server.contains(reason), "{name}: {as_client} / {as_server}");
    }
    let short = Tls::load(showing("rsa-1024")).expect_err("a short key");
    assert!(short.contains("its RSA key has only 1024 bits"), "{short}");
}

#[tokio::test]
async fn every_revocation_list_of_a_file_counts() {
    let accepting = load(Settings { revoked: Some(fixture("revoked")), ..showing("plain") });
    assert_eq!(meet(&accepting, &load(showing("plain"))).await, Ok("plain".to_owned()));
    for name in ["ca-true", "any-usage"] {
        let (reason, _) = meet(&accepting, &load(showing(name))).await.expect_err(name);
        assert!(reason.contains("revocation list"), "{name}: {reason}");
    }
    let folder = Folder::new();
    let ca = folder.authority("ca");
    let list = |name| ca.revoke(&sinew_tls::files::certificates(&fixture(name)).expect("read")).expect("made");
    let binary = [list("plain"), list("v1")].concat();
    std::fs::write(folder.file("crl"), &binary).expect("written");
    assert_eq!(sinew_tls::files::revoked(&folder.file("crl")).expect("two lists").len(), 2);
    std::fs::write(folder.file("crl"), &binary[..binary.len() - 1]).expect("written");
    assert!(sinew_tls::files::revoked(&folder.file("crl")).is_err(), "the second list is damaged");
}
