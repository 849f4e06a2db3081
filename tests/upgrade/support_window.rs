//! A member that meets a release which is too old for it names the missing upgrade step. Those before the previous one
//! are mocks that send their first messages (docs/formats/peer.md); `older_releases` uses the real ones.

use std::fs;

use base::codec::{put_bytes, put_varint};
use base::{ClusterVersion, Reader};
use node::PeerMessage;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use crate::support::client::put;
use crate::support::cluster::Cluster;
use crate::support::environment::has_partitions;
use crate::support::peers::frame;
use crate::support::releases::{FIFTH, advice, program, refusal, wait_for_output};
use crate::support::scenario::{run, skip};
use crate::support::versions::{check_format, wait_for_format};

/// Accepts a member's hello, and sends what the release `old` sends first.
async fn greet(stream: &mut TcpStream, old: ClusterVersion) -> std::io::Result<()> {
    let mut hello = vec![0; stream.read_u32_le().await? as usize];
    let _checksum = stream.read_u32_le().await?;
    stream.read_exact(&mut hello).await?;
    let mut hello = Reader::new(hello.into());
    // Those releases close a connection with one of the checks that a starting member makes.
    if hello.take(6, "magic").expect("a request") != b"SINEW\x01"[..] {
        return Err(std::io::ErrorKind::InvalidData.into());
    }
    let [cluster, from, to] = ["cluster", "from", "to"].map(|what| hello.varint(what).expect("a hello"));
    let mut welcome = b"\x01SINEW\x01".to_vec();
    [cluster, to, from].into_iter().for_each(|id| put_varint(&mut welcome, id));
    welcome.push(hello.u8("protocol").expect("a hello"));
    welcome.extend(to.to_le_bytes());
    put_bytes(&mut welcome, b"old");
    put_varint(&mut welcome, 0);
    stream.write_all(&frame(&welcome)).await?;

    // A list of one start, then the announcement.
    for message in [PeerMessage::Host(1 << 8 | 1), PeerMessage::Host(1 << 60 | 7), PeerMessage::Understands(old)] {
        let mut body = Vec::new();
        message.encode(&mut body);
        stream.write_all(&frame(&body)).await?;
    }
    Ok(())
}

/// Runs a mock of the release `old` in the place of a member.
async fn mock(cluster: &Cluster, at: usize, old: ClusterVersion) {
    let listener = TcpListener::bind(("127.0.0.1", cluster.nodes[at].peer_port)).await.expect("the peer port");
    tokio::spawn(async move {
        let mut open = Vec::new();
        while let Ok((mut stream, _)) = listener.accept().await {
            // A member that stops closes its connections at any point.
            if greet(&mut stream, old).await.is_ok() {
                open.push(stream);
            }
        }
    });
}

#[test]
fn a_member_stops_if_older_releases_leave_no_majority_and_continues_otherwise() {
    if has_partitions() {
        return skip("it needs one partition");
    }
    for old in (ClusterVersion::SECOND.0..ClusterVersion::PREVIOUS.0).map(ClusterVersion) {
        run(async {
            let mut cluster = Cluster::prepare(3, &[]);
            mock(&cluster, 2, old).await;
            cluster.restart(0);
            cluster.restart(1);
            cluster.wait_ready().await;
            wait_for_output(&cluster, &[0], &refusal(old)).await;
            put(&cluster.client(0), "key", "value").await;

            let mut cluster = Cluster::prepare(3, &[]);
            mock(&cluster, 1, old).await;
            mock(&cluster, 2, old).await;
            cluster.restart(0);
            assert_eq!(cluster.wait_exit(0).await.code(), Some(1));
            assert!(cluster.output(0).contains(&advice(old)), "{}", cluster.output(0));
            cluster.nodes.truncate(1);
            assert_eq!(check_format(&cluster, ClusterVersion::FIRST), Ok(()));
        });
    }
}

#[test]
fn a_member_whose_directory_no_older_release_can_use_waits_for_their_upgrade() {
    if has_partitions() {
        return skip("it needs one partition");
    }
    run(async {
        let mut cluster = Cluster::prepare(3, &[]);
        cluster.restart(0);
        cluster.restart(1);
        cluster.wait_ready().await;
        (0..2).for_each(|at| cluster.kill(at));
        // Otherwise the member would refuse the mock for having lost its data.
        for file in ["PEERS", "STARTS"] {
            fs::remove_file(cluster.nodes[0].data_dir.join(file)).expect("a file");
        }
        mock(&cluster, 1, FIFTH).await;
        mock(&cluster, 2, FIFTH).await;
        cluster.restart(0);
        for name in ["n1", "n2"] {
            wait_for_output(&cluster, &[0], &format!("member {name} {}", refusal(FIFTH))).await;
        }
        cluster.client(0).status().await.expect("the member runs");
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn a_late_founder_of_the_previous_release_is_refused_until_it_is_upgraded() {
        for flags in [&["--partitions=1"][..], &["--partitions=4"], &["--partitions=4", "--replication-factor=3"]] {
            run(async {
                let mut cluster = Cluster::prepare(3, flags);
                cluster.restart(0);
                cluster.restart(1);
                cluster.wait_ready().await;
                let client = cluster.client(0);
                put(&client, "before", "").await;

                cluster.nodes[2].program = Some(program(ClusterVersion::PREVIOUS));
                // The second start finds the raise in its own log.
                for start in 1..=2 {
                    cluster.restart(2);
                    assert_eq!(cluster.wait_exit(2).await.code(), Some(1));
                    let output = cluster.output(2);
                    let reason = "the cluster version is 7, but this release supports cluster versions up to 6";
                    assert!(output.lines().last().is_some_and(|line| line.contains(reason)), "{start}: {output}");
                    put(&client, "after", "").await;
                }
                let report = "member n2 runs Sinew 0.6, but the cluster has version 7: start it with 0.7, or remove it";
                wait_for_output(&cluster, &[0, 1], report).await;

                cluster.nodes[2].program = None;
                cluster.restart(2);
                cluster.wait_ready().await;
                wait_for_format(&cluster, ClusterVersion::LATEST).await;
                assert_eq!(cluster.client(2).get("before").await.expect("a read").count, 1);
            });
        }
    }
}
