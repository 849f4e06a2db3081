//! Compares the settings that the members report, which `member::shared::settings` lists.
//!
//! Invariant: a member that does not report a setting, because it is down or of the previous release, is not compared.

use std::collections::BTreeMap;

use api::sinew::v1::Node;

const QUOTA: &str = "--quota-backend-bytes";

/// A flag on which the members disagree.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Difference<'a> {
    /// Its name.
    pub flag: &'a str,
    /// Each value with its members, the rarest first.
    pub values: Vec<(&'a str, Vec<u64>)>,
}

/// The differences that matter in a cluster with this many partitions.
pub(super) fn differences(nodes: &[Node], partitions: usize) -> Vec<Difference<'_>> {
    let mut flags = BTreeMap::<&str, BTreeMap<&str, Vec<u64>>>::new();
    for node in nodes {
        for (flag, value) in node.settings.iter().filter_map(|setting| setting.split_once('=')) {
            flags.entry(flag).or_default().entry(value).or_default().push(node.id);
        }
    }
    let known = || nodes.iter().filter(|node| !node.settings.is_empty());
    if !known().any(|node| known().any(|other| fills_earlier(node, other, partitions))) {
        flags.remove(QUOTA);
    }
    let mut differences = Vec::new();
    for (flag, values) in flags.into_iter().filter(|(_, values)| values.len() > 1) {
        let mut values = Vec::from_iter(values);
        values.sort_by_key(|(_, members)| members.len());
        differences.push(Difference { flag, values });
    }
    differences
}

/// Whether a node has less than four fifths of another's quota, and no smaller share of the data that explains it.
fn fills_earlier(node: &Node, other: &Node, partitions: usize) -> bool {
    let quota = |node: &Node| if node.quota_bytes == 0 { f64::INFINITY } else { node.quota_bytes as f64 };
    let holds_less = node.weight < other.weight && (node.replicas as usize) < partitions;
    let share = if holds_less { f64::from(node.weight) / f64::from(other.weight) } else { 1.0 };
    quota(node) < 0.8 * share * quota(other)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(id: u64, settings: &str) -> Node {
        Node { id, settings: settings.split_whitespace().map(str::to_owned).collect(), ..Node::default() }
    }

    #[test]
    fn only_reported_settings_are_compared() {
        let nodes = [node(1, "--a=1 --b=1"), node(2, "--a=1"), node(3, ""), node(4, "--a=x=2 --b=1 --c")];
        assert_eq!(differences(&nodes[..3], 1), []);
        let values = vec![("x=2", vec![4]), ("1", vec![1, 2])];
        assert_eq!(differences(&nodes, 1), [Difference { flag: "--a", values }]);
    }

    #[test]
    fn a_quota_may_differ_slightly_or_with_the_share_of_the_data() {
        let sized = |id, (quota_bytes, weight, replicas)| {
            let node = node(id, &format!("{QUOTA}={quota_bytes}"));
            Node { quota_bytes, weight, replicas, ..node }
        };
        for (second, count) in [
            ((90, 100, 4), 0),
            ((50, 100, 4), 1),
            ((0, 100, 4), 1),
            ((50, 50, 2), 0),
            ((20, 50, 2), 1),
            ((50, 50, 8), 1),
            ((200, 200, 8), 0),
        ] {
            assert_eq!(differences(&[sized(1, (100, 100, 4)), sized(2, second)], 8).len(), count, "{second:?}");
        }
    }
}
