//! The leader of group 0 loses its links to the other holders of one of its partitions. It still responds to the two
//! remaining nodes, but cannot serve their calls for that partition.

use std::cell::RefCell;
use std::time::Duration;

use base::planted::{Defect, plant};
use base::{GroupId, NodeId};
use bytes::Bytes;
use mvcc::{Command, Put, RangeRequest};
use placement::Factor;
use sim::{ClientReply, ClientRequest, Config, Testbed, TestbedClient};
use watch_hub::{Create, ResponseKind};

const NODES: u64 = 5;
const RANGES: usize = 8;
const INTERVAL: Duration = Duration::from_millis(100);
/// The leaders have moved by this time after the cut. An earlier write may have an unknown outcome.
const MOVED_AFTER: Duration = Duration::from_millis(4500);
/// The connected nodes have served all requests by this time after the cut.
const SERVED_AFTER: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Lost {
    Both,
    Sent,
    Received,
}

#[derive(Clone, Copy, Debug)]
struct Cut {
    /// Which messages of the stranded node are lost.
    lost: Lost,
    /// Whether it leads the partition.
    leads: bool,
    /// Whether the partition gets no write at the moment of the cut.
    is_idle: bool,
}

#[test]
fn the_connected_nodes_serve_lists_puts_and_watches_within_five_seconds() {
    check(1, Lost::Both, true);
}

#[test]
#[should_panic(expected = "the list from")]
fn a_call_that_waits_at_the_stranded_node_is_found() {
    plant(Some(Defect::LeaderlessCallWaits));
    check(1, Lost::Both, true);
}

/// Cuts the links of a busy partition, and then those of an idle one.
fn check(seed: u64, lost: Lost, leads: bool) {
    Testbed::with(Config { nodes: NODES, factor: Some(Factor::Three), ..Config::new(seed) }, INTERVAL, &|testbed| {
        let bounds: Vec<_> = (1..RANGES).map(key).collect();
        testbed.administer(&|cluster, map| cluster.split_at(map, &bounds, None));
        for is_idle in [false, true] {
            let late = late_requests(testbed, Cut { lost, leads, is_idle });
            assert!(late.is_empty(), "seed {seed}: {late:#?}");
        }
    });
}

fn late_requests(testbed: &Testbed<'_>, cut: Cut) -> Vec<String> {
    let stranded = testbed.leader(GroupId::META);
    let connected = (1..=NODES).map(NodeId).filter(|node| *node != stranded);
    let create = Create { key: key(0), range_end: key(RANGES), ..Create::default() };
    let watches: Vec<_> = connected.map(|node| (node, testbed.watch(node, create.clone()))).collect();
    testbed.run(vec![Box::pin(testbed.sleep(10 * INTERVAL))]);
    strand(testbed, stranded, cut);

    let start = testbed.now();
    let late = RefCell::new(Vec::new());
    let record = &|node: NodeId, what: String, is_served: bool| {
        let elapsed = testbed.now() - start;
        if !is_served || elapsed > SERVED_AFTER {
            late.borrow_mut().push(format!("{cut:?} of {stranded}: {what} at {node} ends after {elapsed:?}"));
        }
    };
    let mut clients: Vec<TestbedClient<'_>> = Vec::new();
    for (node, stream) in watches {
        for delay in (1..).map(|round| round * INTERVAL).take_while(|delay| *delay < MOVED_AFTER) {
            clients.push(Box::pin(async move {
                testbed.sleep(delay).await;
                let list = RangeRequest { key: key(0), range_end: key(RANGES), limit: 1, ..RangeRequest::default() };
                let reply = testbed.send(node, ClientRequest::Read(list)).await.response;
                record(node, format!("the list from {delay:?}"), matches!(reply, ClientReply::Range(_)));
            }));
        }
        clients.push(Box::pin(async move {
            testbed.sleep(MOVED_AFTER).await;
            for range in 0..RANGES {
                let reply = testbed.send(node, put(range, "after")).await.response;
                record(node, format!("a put in range {range}"), matches!(reply, ClientReply::Outcome(_)));
            }
            let is_last = |event: &mvcc::Event| event.kv.key == key(RANGES - 1) && event.kv.value == "after";
            loop {
                let kind = testbed.receive(stream).await.response.kind;
                if matches!(kind, ResponseKind::Events { events, .. } if events.iter().any(is_last)) {
                    break;
                }
            }
            record(node, "the watch".to_owned(), true);
            testbed.close(node, stream);
        }));
    }
    testbed.run(clients);
    testbed.heal();
    late.take()
}

fn strand(testbed: &Testbed<'_>, node: NodeId, cut: Cut) {
    let topology = testbed.topology();
    let mut rows = topology.live_rows().map(|(_, row)| row).enumerate();
    let found = rows.find(|(_, row)| row.target.contains(&node) && (row.leader == node) == cut.leads);
    let (range, row) = found.expect("every node leads a range, and follows in another");
    for other in row.voters().filter(|other| *other != node) {
        if cut.lost != Lost::Received {
            testbed.cut(node, other);
        }
        if cut.lost != Lost::Sent {
            testbed.cut(other, node);
        }
    }
    if !cut.is_idle {
        drop(testbed.send(row.leader, put(range, "during")));
    }
}

fn key(range: usize) -> Bytes {
    format!("s{range}").into()
}

fn put(range: usize, value: &'static str) -> ClientRequest {
    ClientRequest::Write(Command::Put(Put { key: key(range), value: value.into(), ..Put::default() }))
}

mod soak {
    use super::*;

    #[test]
    #[ignore = "soak"]
    fn the_connected_nodes_serve_after_every_kind_of_cut() {
        for seed in 0..2 {
            for lost in [Lost::Both, Lost::Sent, Lost::Received] {
                check(seed, lost, true);
                check(seed, lost, false);
            }
        }
    }
}
