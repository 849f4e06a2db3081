//! The stored form of the topology and the wire form of a report.

use std::time::Duration;

use base::{Code, GroupId, Index, NodeId, Reader, ReplicaId, Revision};
use bytes::Bytes;
use fuzz::Fuzz;
use placement::{
    Auto, Cut, Division, Factor, Growth, Halving, Intent, JoinToken, LeaderReport, Measure, Measures, NodeRecord,
    PartitionCount, PartitionId, PartitionMap, Recovery, Replica, ReplicaReport, Report, Row, Topology,
};

const fn replica(id: u64, node: u64, is_voter: bool) -> Replica {
    Replica { id: ReplicaId(id), node: NodeId(node), is_voter }
}

fn topology() -> Topology {
    let mut row = Row::recovered(
        Index(9),
        ReplicaId(7),
        NodeId(1),
        Recovery { survivor: Some(ReplicaId(1)), revision: Revision(5) },
    );
    row.give_order(vec![replica(7, 1, true), replica(8, 2, false)]);
    row.cancel_order();
    row.is_leader_by_load = true;
    let record = NodeRecord { zone: "a".into(), intent: Intent::Drain, incarnation: Some(6), ..NodeRecord::default() };
    let mut topology = Topology::default().next();
    (topology.is_managed, topology.factor) = (true, Some(Factor::Three));
    topology.nodes.insert(NodeId(1), record);
    topology.rows.insert(GroupId(3), row);
    topology.tokens.push(JoinToken { hash: [0xAA; 32], expires_unix_ms: 300 });
    topology
}

/// One finished split, one aborted attempt, and one in progress.
fn growing_topology() -> Topology {
    let holders = [vec![NodeId(1)], vec![NodeId(1)]];
    let mut topology = Topology::default();
    topology.growth = Some(Growth::new(2, vec![PartitionId(0)], 2, Division::Hash(vec!["a/=2".parse().unwrap()])));
    topology.start_attempt(&holders);
    topology = topology.switched(1).unwrap();
    topology.growth = Some(Growth::new(3, vec![PartitionId(2)], 2, Division::Prefix("b/=keys".parse().unwrap())));
    topology.start_attempt(&holders);
    topology = topology.aborted(2, "x").unwrap();
    topology.start_attempt(&holders);
    topology
}

fn encoded_report() -> (Report, Vec<u8>) {
    let membership = Some((Index(9), vec![replica(7, 1, true)]));
    let leadership = Some(LeaderReport { membership, missing: vec![NodeId(2)], requests: 11 });
    let replicas =
        vec![ReplicaReport { partition: GroupId(3), id: ReplicaId(7), bytes: 20, last: (2, Index(10)), leadership }];
    let report = Report {
        zone: "a".into(),
        weight: 100,
        is_healthy: true,
        topology_version: 4,
        quota_bytes: 300,
        used_bytes: 30,
        free_bytes: Some(99),
        replicas,
        measures: None,
        is_condition_unknown: false,
    };
    let mut bytes = Vec::new();
    report.put(&mut bytes);
    (report, bytes)
}

fn measured_report() -> (Report, Vec<u8>) {
    let measure = |amount, cut| [(GroupId(3), Measure { amount, cut })].into();
    let (data, load) = (measure(9, Cut::At("m".into())), measure(5, Cut::Appends));
    let measures =
        Some(Measures { data, load, unused: vec![GroupId(2)], copy_bytes_per_second: 7, ..Measures::default() });
    let report = Report { measures, ..encoded_report().0 };
    let mut bytes = Vec::new();
    report.put(&mut bytes);
    (report, bytes)
}

fn report_with_halvings() -> (Report, Vec<u8>) {
    let mut report = measured_report().0;
    let steps = [(9, "m"), (5, "t")].map(|(bytes, bound)| Halving { bytes, bound: bound.into() });
    report.measures.as_mut().unwrap().halvings.insert(GroupId(3), steps.into());
    let mut bytes = Vec::new();
    report.put(&mut bytes);
    (report, bytes)
}

/// Three ranges, of which the first two have been merged.
fn merged_topology() -> Topology {
    let auto = Auto { split_bytes: 1024, split_rate: 2, spread_bytes: 3, merge_after: Duration::from_secs(1) };
    let map = PartitionMap::ordered(vec!["m".into(), "z".into()]).unwrap();
    let mut topology = Topology::first([NodeId(1)], &map, Some(Factor::One), Some(auto)).unwrap();
    topology.growth = Some(Growth::merge(2, [PartitionId(1), PartitionId(2)]));
    let attempt = topology.start_attempt(&[vec![NodeId(1)]]).unwrap().number;
    topology.switched(attempt).unwrap()
}

#[test]
fn a_topology_has_golden_bytes() {
    let golden = [
        &[1, 1, 1, 0, 1, 1, 0xC0, 0xCF, 0x24, 0x80, 0x80, 0x40][..],
        &[1, 1, 1, b'a', 100, 2, 1, 0, 1, 6],
        &[1, 3, 9, 1, 7, 1, 1, 1, 1, 7, 1, 1, 1, 8, 2, 0, 1, 1, 1, 10, 1, 1, 1, 1],
        &[1],
        &[0xAA; 32],
        &[0xAC, 2],
    ]
    .concat();
    assert_eq!(topology().encode(), golden);
    assert_eq!(Topology::decode(golden.into()), Ok(topology()));
}

#[test]
fn splits_and_a_growth_have_golden_bytes() {
    let golden = [
        &[3, 1, 7][..],
        &[1, 0, 2, 1, 2, 0, 1, 2, b'a', b'/', 2],
        &[1, 3, 0, 2, 1, 1, 2, 1, 2, b'b', b'/', 0],
        &[1, 3, 2, 2, 5, 6, 1, 2, b'b', b'/', 0],
        &[1, b'x'],
    ]
    .concat();
    let encoded = growing_topology().encode();
    assert_eq!((encoded[0], &encoded[encoded.len() - golden.len()..]), (2, &golden[..]));
    assert_eq!(Topology::decode(encoded), Ok(growing_topology()));
}

#[test]
fn bounds_have_golden_bytes_and_a_format_of_their_own() {
    let growth = Some(Growth::new(2, vec![PartitionId(0)], 2, Division::Bounds(vec!["m".into()])));
    let mut topology = Topology::default();
    topology.growth = growth;
    let (encoded, golden) = (topology.encode(), [1, 2, 0, 2, 0, 1, 0, 2, 1, 1, b'm', 0, 0, 0, 0, 0, 0]);
    assert_eq!((encoded[0], &encoded[encoded.len() - golden.len()..]), (3, &golden[..]));
    assert_eq!(Topology::decode(encoded), Ok(topology));
}

#[test]
fn a_report_has_golden_bytes() {
    let (report, bytes) = encoded_report();
    assert_eq!(bytes, [1, b'a', 1, 100, 4, 0xAC, 2, 30, 1, 99, 1, 3, 7, 20, 2, 10, 1, 1, 9, 1, 7, 1, 1, 1, 2, 11]);
    assert_eq!(Report::read(&mut Reader::new(bytes.into()), "report"), Ok(report));
}

#[test]
fn a_merge_and_the_settings_of_automatic_splits_have_golden_bytes() {
    let golden = [2, 1, 5, 1, 0, 2, 4, 3, 2, 1, 1, b'z', 0, 2, 1, 1, 2, 1, 2, 1, 4, 1, 0x80, 8, 2, 3, 0xE8, 7];
    let encoded = merged_topology().encode();
    assert_eq!((encoded[0], &encoded[encoded.len() - golden.len()..]), (3, &golden[..]));
    assert_eq!(Topology::decode(encoded), Ok(merged_topology()));
}

fn zoned_topology() -> Topology {
    let mut topology = merged_topology();
    topology.leader_zones = ["b", "a"].map(String::from).into();
    topology
}

#[test]
fn leader_zones_have_golden_bytes() {
    let encoded = zoned_topology().encode();
    assert_eq!(encoded, [&[4], &merged_topology().encode()[1..], &[2, 1, b'a', 1, b'b']].concat());
    assert_eq!(Topology::decode(encoded), Ok(zoned_topology()));
    assert_eq!(zoned_topology().since(), base::ClusterVersion(6));
}

#[test]
fn the_measures_of_a_report_have_golden_bytes() {
    let (report, mut bytes) = measured_report();
    assert_eq!(bytes.split_off(encoded_report().1.len()), [1, 3, 9, 0, 1, b'm', 1, 3, 5, 2, 1, 2, 7]);
    let (_, bytes) = measured_report();
    assert_eq!(Report::read(&mut Reader::new(bytes.into()), "report"), Ok(report));
}

#[test]
fn halvings_follow_the_other_measures() {
    let (report, bytes) = report_with_halvings();
    assert_eq!(bytes, [&measured_report().1[..], &[1, 3, 2, 9, 1, b'm', 5, 1, b't']].concat());
    assert_eq!(Report::read(&mut Reader::new(bytes.into()), "report"), Ok(report));
}

#[test]
fn sizes_on_disk_have_golden_bytes() {
    let (mut report, earlier) = measured_report();
    assert_eq!(report.disk_bytes(&report.replicas[0]), 20);
    report.measures.as_mut().unwrap().disk_bytes.insert(GroupId(3), 2);
    assert_eq!(report.disk_bytes(&report.replicas[0]), 2);
    let mut bytes = Vec::new();
    report.put(&mut bytes);
    assert_eq!(bytes, [&earlier[..], &[0, 1, 3, 2]].concat());
    assert_eq!(Report::read(&mut Reader::new(bytes.into()), "report"), Ok(report));
}

#[test]
fn damaged_replicas_have_golden_bytes() {
    let (mut report, earlier) = measured_report();
    report.measures.as_mut().unwrap().damaged.extend([GroupId::META, GroupId(3)]);
    let mut bytes = Vec::new();
    report.put(&mut bytes);
    assert_eq!(bytes, [&earlier[..], &[0, 0, 2, 0, 3]].concat());
    assert_eq!(Report::read(&mut Reader::new(bytes.into()), "report"), Ok(report));
}

#[test]
fn the_founding_table_never_changes() {
    let topology = Topology::founding((1..=6).map(NodeId), PartitionCount::new(8).unwrap(), Factor::Three);
    let digits = |row: &Row| row.holders().iter().fold(0, |digits, node| digits * 10 + node.0);
    assert_eq!(topology.rows.values().map(digits).collect::<Vec<u64>>(), [213, 645, 123, 546, 312, 456, 246, 315]);
}

#[test]
fn no_bytes_crash_the_decoder_of_topologies() {
    Fuzz::new("topology", env!("CARGO_MANIFEST_DIR"))
        .seed(topology().encode())
        .seed(merged_topology().encode())
        .seed(growing_topology().encode())
        .seed(zoned_topology().encode())
        .run(|bytes| {
            if let Ok(topology) = Topology::decode(Bytes::copy_from_slice(bytes)) {
                assert_eq!(Topology::decode(topology.encode()), Ok(topology));
            }
        });
}

#[test]
fn no_bytes_crash_the_decoder_of_reports() {
    let fuzz = Fuzz::new("report", env!("CARGO_MANIFEST_DIR")).seed(encoded_report().1).seed(measured_report().1);
    fuzz.seed(report_with_halvings().1).run(|bytes| {
        if let Ok(report) = Report::read(&mut Reader::new(Bytes::copy_from_slice(bytes)), "report") {
            let mut again = Vec::new();
            report.put(&mut again);
            assert_eq!(Report::read(&mut Reader::new(again.into()), "report"), Ok(report));
        }
    });
}
