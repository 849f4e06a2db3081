//! The checks of a call connection. The test calls in the name of a stopped member (docs/formats/peer.md).

use std::fs;
use std::path::Path;

use base::codec::{put_bytes, put_varint};
use base::{ClusterVersion, Reader};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::support::cluster::Cluster;
use crate::support::environment::has_partitions;
use crate::support::peers::{CONNECT, call_all_members, frame};
use crate::support::scenario::{run, skip};
use crate::support::versions::wait_for_format;

/// The values of the lines of a file that begin with this word.
fn values(file: &Path, word: &str) -> Vec<String> {
    let text = fs::read_to_string(file).expect("a file of the data directory");
    text.lines().filter_map(|line| line.strip_prefix(word)?.strip_prefix(' ')).map(str::to_owned).collect()
}

fn hex(text: &str) -> u64 {
    u64::from_str_radix(text, 16).expect("a number")
}

fn identity(cluster: &Cluster, at: usize, word: &str) -> String {
    values(&cluster.nodes[at].data_dir.join("IDENTITY"), word).remove(0)
}

/// The encoded starts of member 0, which has had only a few.
fn starts(cluster: &Cluster) -> Vec<u8> {
    let ids: Vec<u64> = values(&cluster.nodes[0].data_dir.join("STARTS"), "start").iter().map(|id| hex(id)).collect();
    let mut out = Vec::new();
    base::put!(&mut out, ids.len(), ids);
    out
}

/// The hello of member 0 to member 1.
fn hello(cluster: &Cluster) -> Vec<u8> {
    let mut out = b"SINEW\x01".to_vec();
    for (at, word) in [(0, "cluster"), (0, "node"), (1, "node")] {
        put_varint(&mut out, hex(&identity(cluster, at, word)));
    }
    out.push(identity(cluster, 0, "replica").split(' ').nth(1).expect("a protocol").parse().expect("a number"));
    out.extend(hex(&identity(cluster, 0, "incarnation")).to_le_bytes());
    put_bytes(&mut out, b"n0");
    put_varint(&mut out, 0);
    out
}

fn single_call(cluster: &Cluster, method: &[u8], message: &[u8]) -> Vec<u8> {
    let mut out = b"SINEWC\x01".to_vec();
    put_varint(&mut out, hex(&identity(cluster, 0, "cluster")));
    put_bytes(&mut out, method);
    put_bytes(&mut out, message);
    out
}

/// Sends the first frame of a connection to member 1.
async fn send(cluster: &Cluster, body: &[u8]) -> TcpStream {
    let mut stream = TcpStream::connect(("127.0.0.1", cluster.nodes[1].peer_port)).await.expect("a connection");
    stream.write_all(&frame(body)).await.expect("a request");
    stream
}

/// Like [`send`], and returns the response.
async fn exchange(cluster: &Cluster, body: &[u8]) -> Reader {
    let mut stream = send(cluster, body).await;
    let mut response = vec![0; stream.read_u32_le().await.expect("a length") as usize];
    let _checksum = stream.read_u32_le().await.expect("a checksum");
    stream.read_exact(&mut response).await.expect("a response");
    Reader::new(response.into())
}

/// Opens a call connection with these starts, and returns the reason if it is refused.
async fn connect(cluster: &Cluster, starts: &[u8]) -> Result<(), String> {
    let mut response = exchange(cluster, &single_call(cluster, CONNECT, &[starts, &hello(cluster)].concat())).await;
    assert_eq!(response.u8("tag"), Ok(1));
    let mut message = Reader::new(response.bytes("message").expect("a message"));
    message.read::<(u64, Vec<u64>)>("starts").expect("the starts of member 1");
    match message.u8("welcome").expect("a welcome") {
        1 => Ok(()),
        _ => Err(message.text("reason").expect("a reason")),
    }
}

#[test]
fn a_member_with_a_stale_data_directory_cannot_call_another() {
    if has_partitions() {
        return skip("it needs one partition");
    }
    run(async {
        let mut cluster = Cluster::start(3).await;
        wait_for_format(&cluster, ClusterVersion::LATEST).await;
        let stale = starts(&cluster);
        cluster.kill(0);
        cluster.restart(0);
        call_all_members(&cluster, 0).await;
        cluster.kill(0);

        assert_eq!(connect(&cluster, &starts(&cluster)).await, Ok(()));
        let refusal = connect(&cluster, &stale).await.expect_err("the starts are those of an old copy");
        assert!(refusal.contains("old copy of its data"), "{refusal}");

        // The calls of release 0.3 have no starts, so they must not be served any more.
        let for_holders = [b"SINEWR\x02", &hello(&cluster)[..]].concat();
        assert_eq!(send(&cluster, &for_holders).await.read(&mut [0]).await.expect("a closed connection"), 0);
        let method = single_call(&cluster, b"/etcdserverpb.Maintenance/Status", b"");
        assert_eq!(exchange(&cluster, &method).await.u8("error"), Ok(3));
    });
}
