//! A node's use of system resources: file permissions, disk space, and the limits on open files and connections.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use api::etcdserverpb::{CompactionRequest, DefragmentRequest, RangeRequest, SnapshotRequest};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::support::cli::Cli;
use crate::support::client::{get_request, put, revision};
use crate::support::cluster::Cluster;
use crate::support::environment::binary;
use crate::support::scenario::{eventually, random_value, run, seed, skip_for_lack_of};

/// What a client of HTTP/2 says first, with empty settings: a connection that says it stays open.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
const LARGE: usize = 1_000_000;
/// Several times what the engine buffers.
const LARGE_WRITES: usize = 25;

/// Runs a program after a line of shell.
fn after(line: &str) -> Vec<String> {
    ["sh", "-c", &format!("{line} && exec \"$@\""), "sh"].map(str::to_owned).to_vec()
}

/// Everything in a directory and the directory itself.
fn everything(path: &Path) -> Vec<PathBuf> {
    let mut found = vec![path.to_owned()];
    if path.is_dir() {
        found.extend(
            fs::read_dir(path).expect("a directory").flat_map(|entry| everything(&entry.expect("entry").path())),
        );
    }
    found
}

/// What others than the owner may do something with.
fn open_to_others(path: &Path) -> Vec<PathBuf> {
    let is_open = |path: &PathBuf| fs::metadata(path).is_ok_and(|found| found.permissions().mode() & 0o077 != 0);
    everything(path).into_iter().filter(is_open).collect()
}

fn tables(data_dir: &Path) -> usize {
    let is_table = |path: &PathBuf| path.parent().is_some_and(|parent| parent.ends_with("tables"));
    everything(data_dir).iter().filter(|path| is_table(path)).count()
}

/// Writes so much that the engine must write tables, and waits for the first.
async fn write_tables(cluster: &Cluster) {
    let client = cluster.client(0).with_timeout(Duration::from_secs(60));
    for number in 0..LARGE_WRITES {
        client.put(&format!("files/{number}"), vec![b'x'; LARGE]).await.expect("a put");
    }
    eventually("tables", || async {
        if tables(&cluster.nodes[0].data_dir) > 0 { Ok(()) } else { Err(String::from("there are none")) }
    })
    .await;
}

#[test]
fn each_large_version_has_one_file_until_it_is_compacted() {
    run(async {
        let mut cluster = Cluster::start(1).await;
        let directory = cluster.nodes[0].data_dir.join("engine/00000001/large");
        let blobs = || fs::read_dir(&directory).expect("the directory of blobs").count();
        let mut revisions = Vec::new();
        for fill in 0..4 {
            if fill == 2 {
                cluster.kill(0);
                cluster.restart(0);
                cluster.wait_ready().await;
            }
            let put = cluster.client(0).put("large", vec![fill; LARGE]).await.expect("a put");
            revisions.push(revision(put.header.as_ref()));
            // This flushes, so that the next put replaces a version on disk.
            cluster.client(0).maintenance().defragment(DefragmentRequest {}).await.expect("a defragmentation");
        }
        assert_eq!(blobs(), revisions.len());
        let client = cluster.client(0);
        for (fill, &revision) in (0u8..).zip(&revisions) {
            let past = client.range(RangeRequest { revision, ..get_request("large") }).await.expect("a read");
            assert!(past.kvs[0].value == vec![fill; LARGE], "the value at revision {revision} has changed");
        }
        client.kv().compact(CompactionRequest { revision: revisions[3], physical: true }).await.expect("a compaction");
        eventually("one blob", || async { if blobs() == 1 { Ok(()) } else { Err(format!("{} blobs", blobs())) } })
            .await;
    });
}

#[test]
fn a_new_node_is_small() {
    run(async {
        let cluster = Cluster::start(1).await;
        let data_dir = &cluster.nodes[0].data_dir;
        // The log's first segment, the next one, and the reserve, which is made last.
        let prepared = || fs::read_dir(data_dir.join("wal")).expect("the log").count();
        eventually("the reserve", || async { if prepared() == 3 { Ok(()) } else { Err(String::from("not yet")) } })
            .await;
        let bytes: u64 =
            everything(data_dir).iter().map(|path| fs::metadata(path).map_or(0, |found| found.blocks() * 512)).sum();
        assert!(bytes < 70 << 20, "{bytes} bytes");
    });
}

#[test]
fn clients_cannot_exhaust_the_file_descriptors_of_the_node() {
    run(async {
        let mut cluster = Cluster::prepare(1, &[]);
        // Too few for all that come, and fewer still unless the node asks for more.
        cluster.nodes[0].wrapper = after("ulimit -Sn 100 && ulimit -Hn 300");
        cluster.restart(0);
        cluster.wait_ready().await;
        let client = cluster.client(0);
        client.put("files/first", "1").await.expect("a put");

        let mut idle = Vec::new();
        for _ in 0..400 {
            let mut stream =
                TcpStream::connect(("127.0.0.1", cluster.nodes[0].client_port)).await.expect("a connection");
            // One that is refused may be closed already.
            drop(stream.write_all(PREFACE).await);
            idle.push(stream);
        }
        // The node speaks to those whom it takes in.
        let mut taken = Vec::new();
        for mut stream in idle {
            if matches!(stream.read(&mut [0; 64]).await, Ok(1..)) {
                taken.push(stream);
            }
        }
        assert!((100..=150).contains(&taken.len()), "{} connections of 300 descriptors", taken.len());

        for number in 0..LARGE_WRITES {
            client.put(&format!("files/{number}"), vec![b'x'; LARGE]).await.expect("a put");
        }
        let data_dir = cluster.nodes[0].data_dir.clone();
        eventually("tables", || async {
            if tables(&data_dir) > 0 { Ok(()) } else { Err(String::from("there are none")) }
        })
        .await;
        assert!(cluster.exited(0).is_none(), "the node ended");
        assert!(cluster.output(0).contains("open_files=300 client_connections=150"), "{}", cluster.output(0));

        drop(taken);
        eventually("room for a new client", || async {
            cluster.client(0).get("files/first").await.map_err(|status| status.to_string())
        })
        .await;
    });
}

#[test]
fn cert_syncs_each_file_before_its_rename_and_the_directory_afterwards() {
    run(async {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let strace = || {
            // With -y, each file descriptor is followed by its path in angle brackets.
            Cli::program("strace")
                .args(["-f", "-qqq", "-y", "-e", "trace=/^(fsync|rename.*)$", "-o", "trace"])
                .current_dir(folder.path())
        };
        if !strace().arg("true").as_std_mut().output().is_ok_and(|output| output.status.success()) {
            return skip_for_lack_of("strace, and permission to trace");
        }
        let ended = strace().arg(binary()).args(["cert", "certs"]).run();
        assert!(ended.status.success(), "{}", ended.output);

        let trace = fs::read_to_string(folder.path().join("trace")).expect("a trace");
        let calls: Vec<&str> = trace.lines().collect();
        for file in ["ca.key", "ca.crt", "server.key", "server.crt", "client.key", "client.crt"] {
            let target = format!("\"certs/{file}\"");
            let is_published = |calls: &[&str]| {
                calls[0].contains("/certs/") && calls[1].contains(&target) && calls[2].contains("/certs>")
            };
            assert!(calls.windows(3).any(is_published), "{file} is not durable: {trace}");
        }
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn stored_files_are_private_to_their_owner() {
        run(async {
            let folder = tempfile::tempdir().expect("a temporary folder");
            let path = |name: &str| folder.path().join(name).to_str().expect("a path in UTF-8").to_owned();
            let (log, backup) = (path("log"), path("backup"));
            let mut cluster = Cluster::prepare(1, &["--log-outputs", &log]);
            cluster.nodes[0].wrapper = after("umask 0");
            cluster.restart(0);
            cluster.wait_ready().await;
            write_tables(&cluster).await;
            let data_dir = cluster.nodes[0].data_dir.clone();
            assert_eq!(open_to_others(&data_dir), Vec::<PathBuf>::new());

            fs::write(folder.path().join("backup.part"), "left by an older version").expect("a file");
            let endpoint = format!("--endpoints={}", cluster.nodes[0].endpoint());
            let (restored, history, report) = (path("restored"), path("history"), path("report"));
            for words in [
                ["snapshot", "save", &backup, &endpoint].as_slice(),
                &["snapshot", "restore", &backup, "--data-dir", &restored],
                &["sim", "--seed", "1", "--duration", "2s", "--history", &history, "--report", &report],
            ] {
                Cli::program("sh").args(&after("umask 0")[1..]).arg(binary()).args(words).succeeds();
            }
            for made in [log, backup, restored, history, report] {
                assert_eq!(open_to_others(Path::new(&made)), Vec::<PathBuf>::new(), "{made}");
            }

            // As an older version has left it.
            cluster.kill(0);
            for found in everything(&data_dir) {
                let mode = if found.is_dir() { 0o755 } else { 0o644 };
                fs::set_permissions(&found, Permissions::from_mode(mode)).expect("permissions");
            }
            cluster.restart(0);
            cluster.wait_ready().await;
            assert_eq!(open_to_others(&data_dir), Vec::<PathBuf>::new());
        });
    }

    #[test]
    #[ignore = "slow"]
    fn a_download_keeps_only_the_tables_that_existed_at_its_start() {
        const VALUES: u64 = 200;
        const VALUE_BYTES: u64 = 100_000;
        run(async {
            let cluster = Cluster::start(1).await;
            let (client, mut prng) = (cluster.client(0), seed(650));
            for number in 0..VALUES {
                // Tables are compressed.
                let value = random_value(&mut prng, VALUE_BYTES);
                put(&client, &format!("directory{number}/key"), value).await;
            }
            let rewrite = async || client.maintenance().defragment(DefragmentRequest {}).await.expect("a rewrite");
            rewrite().await;
            // The store is larger than the buffers on the way, so the download stays unfinished.
            let mut download = cluster.client(0).maintenance().snapshot(SnapshotRequest {}).await.expect("a download");
            let mut received = download.get_mut().message().await.expect("a chunk").expect("a chunk").blob.len();
            for _ in 0..4 {
                rewrite().await;
            }
            let files = everything(&cluster.nodes[0].data_dir.join("engine"));
            let stored: u64 = files.iter().filter_map(|path| Some(path.metadata().ok()?.len())).sum();
            assert!(stored < 4 * VALUES * VALUE_BYTES, "{stored} bytes in the tables");
            while let Some(chunk) = download.get_mut().message().await.expect("the download continues") {
                received += chunk.blob.len();
            }
            assert!(received as u64 > VALUES * VALUE_BYTES, "{received} bytes");
        });
    }
}
