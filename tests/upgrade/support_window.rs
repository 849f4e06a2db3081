//! A member that meets a release before the previous one names the missing upgrade step. The old members are mocks
//! that send the first messages of those releases (docs/formats/peer.md); `older_releases` uses the real ones.

use base::codec::{put_bytes, put_varint};
use base::{ClusterVersion, Reader};
use node::{PeerMessage, SnapshotId};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use crate::support::client::put;
use crate::support::cluster::Cluster;
use crate::support::environment::has_partitions;
use crate::support::peers::frame;
use crate::support::releases::advice;
use crate::support::scenario::{eventually, run, skip};
use crate::support::versions::check_format;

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

    let messages = match old {
        ClusterVersion::FIRST => vec![PeerMessage::SnapshotRefused { id: SnapshotId(1) }],
        // A list of one start, then the announcement.
        _ => vec![PeerMessage::Host(1 << 8 | 1), PeerMessage::Host(1 << 60 | 7), PeerMessage::Understands(old)],
    };
    for message in messages {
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
    for old in (ClusterVersion::FIRST.0..ClusterVersion::PREVIOUS.0).map(ClusterVersion) {
        run(async {
            let mut cluster = Cluster::prepare(3, &[]);
            mock(&cluster, 2, old).await;
            cluster.restart(0);
            cluster.restart(1);
            cluster.wait_ready().await;
            eventually("the old member is reported", || async {
                let output = cluster.output(0);
                if output.contains(&advice(old)) { Ok(()) } else { Err(output) }
            })
            .await;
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
