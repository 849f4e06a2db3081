//! When a cluster is advised to grow or to split, and by which rule.

use placement::Factor;
use placement::admin::{Remedy, Workload};

use crate::fake::{Fake, MIB};
use crate::growth::{finish, map};

/// 100 keys of this size for each pattern, in which `*` stands for a number.
fn stored(patterns: &[(&str, u64)]) -> Workload {
    let keys = patterns.iter().flat_map(|(pattern, bytes)| {
        (0..100).map(move |nth| (pattern.replace('*', &nth.to_string()).into_bytes(), *bytes))
    });
    Workload { sample: keys.collect(), ..Workload::default() }
}

fn busy(workload: Workload, rates: &[(&str, f64)]) -> Workload {
    let hot_prefixes = rates.iter().map(|(prefix, rate)| (prefix.as_bytes().to_vec(), *rate)).collect();
    Workload { hot_prefixes, request_rate: rates.iter().map(|(_, rate)| rate).sum(), ..workload }
}

/// Checks the command, and that no advice remains after a growth or a split.
#[track_caller]
fn check(nodes: usize, partitions: u16, workload: &Workload, expected: Option<&str>) {
    let (mut fake, map) = (Fake::settled(&vec![""; nodes], partitions, Factor::Three), map(partitions, &[]));
    let remedy = fake.cluster().advice(&map, workload).map(|advice| advice.remedy);
    let expected = expected.map(|arguments| format!("sinew partition {arguments}"));
    assert_eq!(remedy.as_ref().map(ToString::to_string), expected);
    match remedy {
        None => return,
        Some(Remedy::Grow(to, rule)) => fake.change(|cluster| cluster.grow(&map, to, rule.as_slice(), None)),
        Some(Remedy::Split(rule, into)) => fake.change(|cluster| cluster.split(&map, &rule, into, None)),
        Some(Remedy::Auto) => return,
        Some(other) => panic!("{other:?} is advice for automatic splits"),
    }
    assert_eq!(fake.cluster().advice(&map, workload), None, "during the growth");
    finish(&mut fake);
    assert_eq!(fake.cluster().advice(&map.with_splits(&fake.topology.splits).unwrap(), workload), None);
}

#[test]
fn spare_nodes_call_for_a_growth() {
    check(5, 1, &Workload::default(), Some("auto"));
    check(7, 2, &Workload::default(), Some("grow --to 32"));
    check(7, 2, &stored(&[("/registry/pods/*/x", MIB)]), Some("grow --to 32 --rule /registry/pods/=3"));
    check(6, 2, &Workload::default(), None);
    check(3, 1, &stored(&[("a/*", MIB)]), None);
}

#[test]
fn a_large_directory_gets_the_narrowest_rule_that_spreads_it() {
    for (patterns, expected) in [
        (&[("users/*", MIB)][..], Some("split --rule users/=keys --into 8")),
        (&[("users/*/name", MIB), ("other*", 9)], Some("split --rule users/=2 --into 8")),
        (&[("/registry/pods/*/x", MIB), ("/registry/nodes/*", 9)], Some("split --rule /registry/pods/=3 --into 8")),
        (&[("my files/*", MIB)], Some("split --rule 'my files/=keys' --into 8")),
        (&[("a,b/*", MIB)], None),
        (&[("sinew-jobs/0001/*", MIB)], None),
        (&[("users/*", 1000)], None),
        (&[("*/x", MIB)], None),
    ] {
        check(3, 8, &stored(patterns), expected);
    }
}

#[test]
fn a_busy_directory_is_split_but_a_busy_key_is_not() {
    let small = || stored(&[("q/jobs/*", 9), ("q/done/*", 9), ("*/x", 9)]);
    let split = Some("split --rule q/jobs/=keys --into 8");
    check(3, 8, &busy(small(), &[("q/jobs/", 900.0), ("q/done/", 50.0), ("1/", 50.0)]), split);
    check(3, 8, &busy(small(), &[("q/jobs/", 90.0)]), None);
    check(3, 8, &busy(small(), &[("counter", 900.0)]), None);
    check(3, 8, &Workload { request_rate: 5000.0, ..busy(small(), &[("q/jobs/", 900.0)]) }, None);
}
