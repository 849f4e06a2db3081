//! Tests of the map: pinned hashes, rules, and ranges checked against every key in them.

use proptest::prelude::*;

use super::*;

fn map(count: u16, rules: &[&str]) -> PartitionMap {
    let rules = rules.iter().map(|rule| rule.parse().unwrap()).collect();
    PartitionMap::new(PartitionCount::new(count).unwrap(), rules).unwrap()
}

fn refused(count: u16, rules: &[&str]) -> String {
    let rules = rules.iter().map(|rule| rule.parse().unwrap()).collect();
    PartitionMap::new(PartitionCount::new(count).unwrap(), rules).unwrap_err().to_string()
}

/// These hashes determine where data is stored, so they must never change.
#[test]
fn hashes_are_pinned() {
    for (directory, hash) in [
        ("", 0x2d06_8005_38d3_94c2),
        ("/registry/", 0xa41c_d3f9_c390_26ab),
        ("users/", 0x27db_0a2c_eb2e_7b5f),
        ("sinew-jobs/0000/", 0x8fb3_5fca_fc10_71e6),
        ("a key that is on its own, and longer than a few words of eight bytes", 0x1afb_357c_8b46_1a95),
    ] {
        assert_eq!(xxh3_64(directory.as_bytes()), hash, "{directory:?}: {:#x}", xxh3_64(directory.as_bytes()));
    }
    let places = |count: u16| -> Vec<u16> {
        let keys =
            ["/registry/pods/a", "/machines/m1", "users/7", "counter", "sinew-jobs/0001/x", "sinew-jobs/-/job/x"];
        keys.iter().map(|key| map(count, &[]).partition_of(key.as_bytes()).0).collect()
    };
    assert_eq!(places(1), [0; 6]);
    assert_eq!(places(4), [4, 1, 4, 2, 1, 2]);
    assert_eq!(places(256), [172, 69, 96, 30, 53, 66]);
}

#[test]
fn a_key_belongs_to_the_directory_of_its_first_part() {
    let map = map(8, &[]);
    for (key, directory) in [
        ("/registry/pods/a", Some("/registry/")),
        ("users/7/name", Some("users/")),
        ("counter", None),
        ("/counter", None),
        ("sinew-jobs/003f/j/open", Some("sinew-jobs/003f/")),
    ] {
        assert_eq!(map.directory_of(key.as_bytes()), directory.map(str::as_bytes), "{key}");
    }
}

#[test]
fn a_rule_that_is_added_moves_no_lane() {
    let founded = map(256, &["/machines/=2"]);
    let added = ["/machines/old/=keys", "tools/=2"].map(|rule| rule.parse().unwrap());
    let map = founded.with_added(added).unwrap();
    assert_ne!(map.partition_of(b"tools/a/1"), founded.partition_of(b"tools/a/1"));
    for directory in ["/machines/old/", "tools/", "tools/a/"] {
        let task = [b"sinew-jobs/", &crate::lane_beside(directory.as_bytes())[..], b"/job/t/1"].concat();
        assert_eq!(map.partition_of(&task), founded.partition_of(&task), "{directory}");
    }
    assert!(map.with_added(["tools/=3".parse().unwrap()]).is_err(), "there is one for these keys");
}

#[test]
fn the_longest_prefix_wins() {
    let map = map(8, &["=keys", "/registry/=2", "/registry/events/=3"]);
    for (key, directory, rule) in [
        ("users/7", None, "=keys"),
        ("/registry/pods/default/a", Some("/registry/pods/"), "/registry/=2"),
        ("/registry/events/default/a", Some("/registry/events/default/"), "/registry/events/=3"),
        ("/registry/lonely", None, "/registry/=2"),
        ("sinew-jobs/-/job/x", Some("sinew-jobs/-/"), "sinew-jobs/=2"),
    ] {
        assert_eq!(map.directory_of(key.as_bytes()), directory.map(str::as_bytes), "{key}");
        assert_eq!(map.rule_of(key.as_bytes()).to_string(), rule, "{key}");
    }
}

#[test]
fn a_lane_beside_a_directory_lies_where_its_keys_lie() {
    for rules in [&[][..], &["/machines/=2"], &["/machines/=keys"]] {
        let map = map(256, rules);
        for directory in ["/machines/", "/machines/rack 7%/", "tools/", "plain", "sinew-jobs/@tools%2F/"] {
            let task = [b"sinew-jobs/", &crate::lane_beside(directory.as_bytes())[..], b"/job/t/1"].concat();
            let place = map.partition_of(&task);
            if !directory.starts_with("sinew-jobs/") {
                assert_eq!(place, map.partition_of(directory.as_bytes()), "{directory} {rules:?}");
            }
            if rules.is_empty() && directory.ends_with('/') && !directory.starts_with("sinew-jobs/") {
                assert_eq!(place, map.partition_of(format!("{directory}key").as_bytes()), "{directory}");
            }
        }
    }
}

#[test]
fn ranges_inside_a_directory_reach_one_partition() {
    let map = map(256, &["/registry/=2", "users/admins/=keys"]);
    let one = |key: &str| Reach::One(map.partition_of(key.as_bytes()));
    for (key, end, reach) in [
        ("/registry/pods/", "/registry/pods0", one("/registry/pods/a")),
        ("/registry/pods/a", "/registry/pods/b", one("/registry/pods/a")),
        ("/registry/", "/registry0", Reach::All),
        ("/registry/pods/", "/registry/pods1", Reach::All),
        ("locks/a/", "locks/a0", one("locks/b")),
        ("counter", "", one("counter")),
        ("counter", "counter\0", one("counter")),
        ("counter", "counter1", Reach::All),
        // An empty range.
        ("counter", "counter", one("counter")),
        ("counter", "a", one("counter")),
        ("counter", "\0", Reach::All),
        ("\0", "\0", Reach::All),
        ("locks/a", "\0", Reach::All),
        // A rule inside the directory.
        ("users/", "users0", Reach::All),
        ("users/admin", "users/admins/", one("users/a")),
        ("users/b", "users/c", one("users/a")),
        ("users/admins/a", "users/admins/b", Reach::All),
    ] {
        assert_eq!(map.partitions_of(key.as_bytes(), end.as_bytes()), reach, "{key:?} to {end:?}");
    }
}

#[test]
fn rules_that_cannot_stand_together_are_refused() {
    for (error, says) in [
        (refused(4, &["users/=keys", "a/=1", "users/=2"]), "users/=keys and users/=2"),
        (refused(4, &["sinew-jobs/=keys"]), "where jobs are kept"),
        (refused(1, &["users/=keys"]), "with one partition"),
    ] {
        assert!(error.contains(says), "{error}");
    }
    let many: Vec<String> = (0..=RULES_MAX).map(|n| format!("{n}/=keys")).collect();
    assert!(refused(4, &many.iter().map(String::as_str).collect::<Vec<_>>()).contains("at most 64"));
}

/// Keys of few letters, so that ranges, directories and rules meet.
fn key() -> impl Strategy<Value = Vec<u8>> {
    proptest::collection::vec(prop_oneof![Just(b'/'), Just(b'/'), Just(b'a'), Just(b'b'), Just(b'0'), Just(0)], 1..7)
}

fn rule() -> impl Strategy<Value = Rule> {
    ("[ab/]{0,3}", 1..5u8, any::<bool>()).prop_filter_map("no rule", |(prefix, parts, keys)| {
        let prefix = if prefix.is_empty() { prefix } else { prefix + "/" };
        Rule::new(prefix, if keys { Split::Keys } else { Split::Parts(parts) }).ok()
    })
}

/// A key of the range from `from` to `end` that is not within its reach.
fn outside<'a>(map: &PartitionMap, reach: Reach, from: &[u8], end: &[u8], keys: &'a [Vec<u8>]) -> Option<&'a Vec<u8>> {
    let mut inside = keys.iter().filter(|key| key.as_slice() >= from && (key.as_slice() < end || end == [0]));
    inside.find(|key| !reach.contains(map.partition_of(key)))
}

#[test]
fn a_reach_that_is_too_small_is_noticed() {
    let map = map(256, &["a/b/=keys"]);
    let keys = [b"a/a".to_vec(), b"a/b/1".to_vec()];
    let without_the_rule = Reach::One(map.partition_of(b"a/a"));
    assert_eq!(outside(&map, without_the_rule, b"a/", b"a0", &keys), Some(&keys[1]));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn no_key_of_a_range_lies_outside_its_reach(
        rules in proptest::collection::vec(rule(), 0..4),
        ends in (key(), key()),
        keys in proptest::collection::vec(key(), 1..60),
    ) {
        // Rules for the same keys are refused, and that is not what this is about.
        let Ok(map) = PartitionMap::new(PartitionCount::new(256).unwrap(), rules) else { return Ok(()) };
        let (from, end) = ends;
        let reach = map.partitions_of(&from, &end);
        prop_assert_eq!(outside(&map, reach, &from, &end, &keys), None);
    }
}
