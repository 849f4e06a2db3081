//! Full and corrupted disks: the error is clear, no data is lost, and the node recovers once it can.

use std::ffi::OsStr;
use std::fs::{self, OpenOptions};
use std::os::unix::fs::FileExt;
use std::time::Duration;

use test_machine::SmallDisk;

use crate::support::client::prefix_request;
use crate::support::cluster::Cluster;
use crate::support::damage::{BLOCK, invert, last_written, limit_address_space, segments, written};
use crate::support::environment::is_reference;
use crate::support::scenario::{eventually, run, run_also_on_etcd};

/// Writes of [`LARGE`] bytes that overflow any free space left in files that exist already.
const LARGE_WRITES_MAX: usize = 800;
const LARGE: usize = 1_000_000;

#[test]
fn full_disk_is_reported_loses_nothing_and_recovers_when_space_is_freed() {
    run_also_on_etcd(async {
        let mut cluster = Cluster::prepare(1, &[]);
        let data_dir = cluster.nodes[0].data_dir.clone();
        let Some(disk) = SmallDisk::mount(&data_dir) else { return };
        cluster.restart(0);
        cluster.wait_ready().await;
        let node = cluster.client(0).with_timeout(Duration::from_secs(20));
        node.put("full/0", "before").await.expect("a put");

        let ballast = disk.fill();
        let mut acknowledged = 1;
        let mut said = None;
        for at in 1..=LARGE_WRITES_MAX {
            match node.put(&format!("full/{at}"), vec![b'x'; LARGE]).await {
                Ok(_) => acknowledged += 1,
                Err(status) => {
                    said = Some(status);
                    break;
                }
            }
        }
        let said = said.unwrap_or_else(|| panic!("{acknowledged} large writes fitted on a full disk"));
        // The reference stops when it cannot write its log; either way the node says why.
        eventually("the node names the cause", || async {
            let words = format!("{said} {}", cluster.output(0)).to_lowercase();
            if words.contains("no space left") || words.contains("space exceeded") { Ok(()) } else { Err(words) }
        })
        .await;
        let stopped = cluster.exited(0);
        if !is_reference() {
            assert_eq!(stopped, None, "it can still serve reads");
            assert_eq!(node.get("full/0").await.expect("a read").count, 1);
            let warning = |line: &&str| line.contains("no space left") && line.contains(&*data_dir.to_string_lossy());
            assert!(cluster.output(0).lines().find(warning).is_some(), "the message must name the place");
        }
        if let Some(status) = stopped {
            assert!(!status.success(), "stopping for want of space is a failure: {status}");
        }

        fs::remove_file(ballast).expect("giving the space back");
        if stopped.is_none() {
            cluster.kill(0);
        }
        cluster.restart(0);
        cluster.wait_ready().await;
        let node = cluster.client(0);
        let response = node.range(prefix_request("full/")).await.expect("a range");
        let stored = usize::try_from(response.count).expect("a count");
        // The write that failed may have reached the log before the space ran out.
        assert!(stored == acknowledged || stored == acknowledged + 1, "{stored} stored, {acknowledged} acknowledged");
        for pair in &response.kvs {
            let expected: &[u8] = if pair.key == "full/0".as_bytes() { b"before" } else { &[b'x'; LARGE] };
            assert!(pair.value == expected, "{:?} came back changed", pair.key);
        }
        eventually("a large write after the space is back", || async {
            node.put("full/after", vec![b'x'; LARGE]).await.map_err(|status| status.to_string())
        })
        .await;
    });
}

#[test]
fn torn_tail_of_the_log_is_dropped_and_the_node_starts() {
    // etcd takes a half-written record for damage.
    run(async {
        let mut cluster = Cluster::start(1).await;
        limit_address_space(&mut cluster);
        for at in 0..100 {
            cluster.client(0).put(&format!("torn/{at:03}"), vec![b'v'; 500]).await.expect("a put");
        }
        cluster.kill(0);
        // A write that the power cut short: the last bytes of the log are still zero.
        let segment = last_written(&cluster.nodes[0].data_dir);
        let end = written(&segment);
        let handle = OpenOptions::new().write(true).open(&segment).expect("a segment");
        handle.write_all_at(&[0; 16], end - 16).expect("a torn segment");
        cluster.restart(0);
        cluster.wait_ready().await;
        let node = cluster.client(0);
        let response = node.range(prefix_request("torn/")).await.expect("a range");
        // Only what stood in the torn write may be gone, and it was the last one.
        assert!(response.count >= 99, "{} of 100 left", response.count);
        node.put("torn/after", "1").await.expect("a put behind the tear");

        // The tear is behind us: another crash finds a log without one.
        cluster.kill(0);
        cluster.restart(0);
        cluster.wait_ready().await;
        let again = cluster.client(0).range(prefix_request("torn/")).await.expect("a range");
        assert_eq!(again.count, response.count + 1);
    });
}

/// Garbage that a torn write left behind the last whole record is not a record.
#[test]
fn garbage_behind_the_end_of_the_log_is_ignored() {
    run(async {
        let mut cluster = Cluster::start(1).await;
        limit_address_space(&mut cluster);
        for at in 0..50 {
            cluster.client(0).put(&format!("tail/{at:03}"), "v").await.expect("a put");
        }
        cluster.kill(0);
        let segment = last_written(&cluster.nodes[0].data_dir);
        let next_block = written(&segment).div_ceil(BLOCK) * BLOCK;
        let handle = OpenOptions::new().write(true).open(&segment).expect("a segment");
        let garbage: Vec<u8> = (0..3_000u32).map(|at| (at.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
        handle.write_all_at(&garbage, next_block).expect("garbage behind the end");
        cluster.restart(0);
        cluster.wait_ready().await;
        let response = cluster.client(0).range(prefix_request("tail/")).await.expect("a range");
        assert_eq!(response.count, 50);
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn damaged_log_is_refused_by_name_and_the_undamaged_one_starts() {
        run_also_on_etcd(async {
            let mut cluster = Cluster::start(1).await;
            limit_address_space(&mut cluster);
            for at in 0..200 {
                cluster.client(0).put(&format!("rot/{at:03}"), vec![b'v'; 500]).await.expect("a put");
            }
            cluster.kill(0);

            let segment = segments(&cluster.nodes[0].data_dir).remove(0);
            let offset = written(&segment) / 2 / BLOCK * BLOCK;
            assert!(offset >= BLOCK, "the log is too short for this test");
            let good = invert(&segment, offset, 256);
            cluster.restart(0);
            let status = cluster.wait_exit(0).await;
            assert!(!status.success(), "a node with a damaged log must not start: {status}");
            if !is_reference() {
                let output = cluster.output(0);
                let file = segment.file_name().and_then(OsStr::to_str).expect("a file name");
                let complaint = output.lines().find(|line| line.contains(file) && line.contains("damaged"));
                let complaint = complaint.unwrap_or_else(|| panic!("no complaint names {file}:\n{output}"));
                let named = complaint.split("at byte ").nth(1).and_then(|rest| {
                    let digits = rest.chars().take_while(char::is_ascii_digit).collect::<String>();
                    digits.parse::<u64>().ok()
                });
                let named = named.unwrap_or_else(|| panic!("no offset in {complaint}"));
                assert!(
                    named <= offset + 256 && offset <= named + (4 << 20),
                    "damage at {offset}, complaint about {named}"
                );
                assert!(complaint.contains("data directory"), "no advice in {complaint}");
            }

            let handle = OpenOptions::new().write(true).open(&segment).expect("a segment");
            handle.write_all_at(&good, offset).expect("the segment as it was");
            cluster.restart(0);
            cluster.wait_ready().await;
            let response = cluster.client(0).range(prefix_request("rot/")).await.expect("a range");
            assert_eq!(response.count, 200, "refusing to start must not have changed anything");
        });
    }
}
