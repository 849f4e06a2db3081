//! Tests of the map: pinned hashes, rules, and ranges checked against every key in them.

use proptest::prelude::*;

use super::*;

fn map(count: u16, rules: &[&str]) -> PartitionMap {
    let rules = rules.iter().map(|rule| rule.parse().unwrap()).collect();
    PartitionMap::new(PartitionCount::new(count).unwrap(), rules).unwrap()
}

/// `map` after one more split, whose targets have the next numbers.
fn split(map: &PartitionMap, source: PartitionId, targets: u16, division: Division) -> PartitionMap {
    let first = map.partitions().last().unwrap().0 + 1;
    let next = PartitionSplit { source, targets: (first..first + targets).map(PartitionId).collect(), division };
    map.with_splits(&[map.splits(), &[next]].concat()).unwrap()
}

fn split_at(map: &PartitionMap, key: &[u8]) -> PartitionMap {
    split(map, map.partition_of(key), 2, Division::Bounds(vec![key.to_vec().into()]))
}

fn by_prefix(rule: &str) -> Division {
    Division::Prefix(rule.parse().unwrap())
}

fn task_beside(directory: &[u8]) -> Vec<u8> {
    [b"sinew-jobs/", &crate::lane_beside(directory)[..], b"/job/t/1"].concat()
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

/// Like the hashes above, these determine where data is stored.
#[test]
fn the_targets_of_splits_are_pinned() {
    let places = |map: &PartitionMap| {
        ["/registry/pods/a/1", "/registry/pods/b/1", "/machines/m1", "users/7", "counter", "sinew-jobs/0001/x"]
            .map(|key| map.partition_of(key.as_bytes()).0)
    };
    let grown = split(&map(1, &[]), PartitionId(0), 100, Division::Hash(Vec::new()));
    let by_rule = split(&grown, grown.partition_of(b"/registry/"), 51, by_prefix("/registry/pods/=3"));
    let second_level = split(&map(4, &[]), PartitionId(4), 200, Division::Hash(vec!["users/=keys".parse().unwrap()]));
    assert_eq!(
        [&grown, &by_rule, &second_level].map(places),
        [[12, 12, 49, 74, 79, 97], [138, 149, 49, 74, 79, 97], [130, 130, 1, 112, 2, 1]]
    );
}

#[test]
fn every_level_spreads_evenly() {
    for founded in [1, 4] {
        let mut map = map(founded, &[]);
        for targets in [2, 3, 2] {
            for source in map.partitions().collect::<Vec<_>>() {
                map = split(&map, source, targets, Division::Hash(Vec::new()));
            }
        }
        let mut counts: BTreeMap<_, _> = map.partitions().map(|partition| (partition, 0)).collect();
        for key in 0..counts.len() * 300 {
            *counts.get_mut(&map.partition_of(key.to_string().as_bytes())).unwrap() += 1;
        }
        assert!(counts.values().all(|count| (230..370).contains(count)), "{counts:?}");
    }
}

#[test]
fn a_split_by_rule_keeps_the_other_keys_together() {
    let map = split(&map(1, &[]), PartitionId(0), 5, by_prefix("/registry/pods/=3"));
    let (rest, one) = (Reach::One(PartitionId(5)), |key: &str| Reach::One(map.partition_of(key.as_bytes())));
    for (key, end, reach) in [
        ("/registry/pods/", "/registry/pods0", Reach::All),
        ("/registry/", "/registry0", Reach::All),
        ("/registry/pods/a/", "/registry/pods/a0", one("/registry/pods/a/1")),
        ("/registry/nodes/", "/registry/nodes0", rest.clone()),
        ("/a", "/registry/pods/", rest.clone()),
        ("/registry/pods0", "b", rest.clone()),
        ("t", "\0", rest),
        // Lanes may follow the directories of the prefix.
        ("sinew-jobs/", "sinew-jobs0", Reach::All),
    ] {
        assert_eq!(map.partitions_of(key.as_bytes(), end.as_bytes()), reach, "{key:?} to {end:?}");
    }
    let used: BTreeSet<u16> = (0..50).map(|n| map.partition_of(format!("/registry/pods/{n}/x").as_bytes()).0).collect();
    assert_eq!(used, BTreeSet::from([1, 2, 3, 4]));
    assert_eq!(map.successors(&PartitionMap::default(), PartitionId(0)), map.partitions().collect::<Vec<_>>());
    assert_eq!(map.successors(&map, PartitionId(3)), [PartitionId(3)]);
}

#[test]
fn a_split_must_follow_from_the_map() {
    let check = |source, targets: &[u16]| {
        let targets = targets.iter().copied().map(PartitionId).collect();
        let split = PartitionSplit { source: PartitionId(source), targets, division: Division::Hash(Vec::new()) };
        map(4, &[]).with_splits(&[split]).is_ok()
    };
    assert!(check(2, &[5, 9]) && check(2, &(5..258).collect::<Vec<_>>()));
    assert!(!check(0, &[5, 6]) && !check(2, &[5]) && !check(2, &[4, 5]) && !check(2, &[6, 6]));
    assert!(!check(2, &(5..259).collect::<Vec<_>>()));
}

#[test]
fn added_rules_and_those_of_splits_commute_but_must_not_scatter_a_directory() {
    let added = || ["a/b/=2".parse::<Rule>().unwrap()];
    let early = map(4, &[]).with_added(added()).unwrap();
    let map = split(&early, early.partition_of(b"a/b/"), 3, by_prefix("a/b/=3"));
    assert_eq!(self::map(4, &[]).with_splits(map.splits()).unwrap().with_added(added()).unwrap(), map);
    assert_eq!(map.rules().map(ToString::to_string).collect::<Vec<_>>(), ["a/b/=3"]);
    let addable =
        ["a/=keys", "a/b/=4", "a/b/c/=keys", "b/=2"].map(|it| map.check_addition(&it.parse().unwrap()).is_ok());
    assert_eq!(addable, [false, false, true, true]);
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
fn a_lane_beside_a_directory_is_in_the_partition_of_its_keys() {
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
fn conflicting_rules_are_refused() {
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

/// A map with one to four founding partitions and up to five splits, whose rules only divide directories.
fn grown_map() -> impl Strategy<Value = PartitionMap> {
    let step = (key(), 2..5u16, proptest::option::of(rule()), 0..3);
    (0..3u16, proptest::option::of(rule()), proptest::collection::vec(step, 1..6)).prop_map(|(bits, founded, steps)| {
        let founded = founded.into_iter().filter(|_| bits > 0).collect();
        let mut map = PartitionMap::new(PartitionCount::new(1 << bits).unwrap(), founded).unwrap();
        for (key, targets, rule, kind) in steps {
            if kind == 2 {
                map = split_at(&map, &key);
                continue;
            }
            let division = match rule.filter(|rule| map.check_division(std::slice::from_ref(rule)).is_ok()) {
                Some(rule) if kind == 1 => Division::Prefix(rule),
                rule => Division::Hash(rule.into_iter().collect()),
            };
            map = split(&map, map.partition_of(&key), targets, division);
        }
        map
    })
}

/// A key of the range from `from` to `end` that is not within its reach.
fn outside<'a>(map: &PartitionMap, reach: &Reach, from: &[u8], end: &[u8], keys: &'a [Vec<u8>]) -> Option<&'a Vec<u8>> {
    let mut inside = keys.iter().filter(|key| key.as_slice() >= from && (key.as_slice() < end || end == [0]));
    inside.find(|key| !reach.contains(map.partition_of(key)))
}

#[test]
fn a_range_reaches_only_the_ordered_partitions_that_it_overlaps() {
    // Partition 3 is below "f", 4 below "m", 5 below "t", and 6 has the rest.
    let map = ["m", "f", "t"].into_iter().fold(map(1, &[]), |map, key| split_at(&map, key.as_bytes()));
    let lane = String::from_utf8(task_beside(b"g/")).unwrap();
    for (key, range_end, expected) in [
        ("f", "", &[4][..]),
        ("e", "f", &[3]),
        ("e", "f\0", &[3, 4]),
        ("g", "n", &[4, 5]),
        ("t", "\0", &[6]),
        ("z", "a", &[6]),
        (&lane, &format!("{lane}z"), &[4]),
        ("s", "t", &[3, 4, 5, 6]),
    ] {
        let reach = map.partitions_of(key.as_bytes(), range_end.as_bytes());
        let reached: Vec<_> = map.partitions().filter(|it| reach.contains(*it)).map(|it| it.0).collect();
        assert_eq!(reached, expected, "{key} to {range_end}");
    }
    assert_eq!(map.range_of(PartitionId(4)), Some(&KeyRange { start: "f".into(), end: Some("m".into()) }));
    assert_eq!((map.is_ordered(), map.placement_of(b"a/1")), (true, None));
}

#[test]
fn a_split_with_misordered_or_missing_bounds_is_rejected() {
    for bounds in [&["b", "a"][..], &["a", "a"], &["a"]] {
        let division = Division::Bounds(bounds.iter().map(|bound| bound.as_bytes().to_vec().into()).collect());
        let split = PartitionSplit { source: PartitionId(0), targets: [1, 2, 3].map(PartitionId).into(), division };
        assert_eq!(map(1, &[]).with_splits(&[split]), Err(BadSplit(PartitionId(0))), "{bounds:?}");
    }
}

#[test]
fn a_reach_that_is_too_small_is_noticed() {
    let map = map(256, &["a/b/=keys"]);
    let keys = [b"a/a".to_vec(), b"a/b/1".to_vec()];
    let without_the_rule = Reach::One(map.partition_of(b"a/a"));
    assert_eq!(outside(&map, &without_the_rule, b"a/", b"a0", &keys), Some(&keys[1]));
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
        prop_assert_eq!(outside(&map, &reach, &from, &end, &keys), None);
    }

    #[test]
    fn no_key_of_a_range_lies_outside_its_reach_after_splits(
        map in grown_map(),
        added in proptest::option::of(rule()),
        from in key(),
        end in prop_oneof![key(), Just(vec![0]), Just(b"t".to_vec())],
        mut keys in proptest::collection::vec(key(), 1..40),
    ) {
        let map = map.with_added(added).unwrap_or(map);
        keys.extend(keys.clone().iter().map(|key| task_beside(key)));
        let directory = map.directory_of(&from).map(|it| (it.to_vec(), [&it[..it.len() - 1], b"0"].concat()));
        for (from, end) in directory.into_iter().chain([(from.clone(), end)]) {
            prop_assert_eq!(outside(&map, &map.partitions_of(&from, &end), &from, &end, &keys), None);
        }
    }

    #[test]
    fn a_split_moves_only_its_source_and_keeps_directories_with_their_lanes(map in grown_map(), key in key()) {
        let (last, earlier) = map.splits().split_last().unwrap();
        let before = map.with_splits(earlier).unwrap();
        let (was, is) = (before.partition_of(&key), map.partition_of(&key));
        prop_assert_eq!(is, if was == last.source { before.divider(last).unwrap().target_of(&key) } else { was });
        prop_assert!(map.successors(&before, was).contains(&is));
        if let Some(KeyRange { start, end }) = map.range_of(is) {
            prop_assert!(*start <= key && end.as_ref().is_none_or(|end| key < *end));
        }
        if let Some(directory) = map.directory_of(&key) {
            let first = map.partition_of(directory);
            prop_assert_eq!(map.partition_of(&task_beside(directory)), first);
            // Only a bound can divide a directory.
            prop_assert!(first == is || map.range_of(is).is_some());
        }
    }

    #[test]
    fn a_map_without_splits_places_a_directory_by_the_low_bits_of_its_hash(
        rule in proptest::option::of(rule()),
        bits in 1..9u16,
        key in key(),
    ) {
        let map = PartitionMap::new(PartitionCount::new(1 << bits).unwrap(), rule.into_iter().collect()).unwrap();
        let hash = xxh3_64(map.directory_of(&key).unwrap_or(&key));
        prop_assert_eq!(map.partition_of(&key).group().0, 1 + hash % (1 << bits));
    }
}

#[test]
fn the_rule_of_an_unfinished_growth_applies_only_where_it_has_split() {
    let rule: Rule = "=keys".parse().unwrap();
    let grow = |map: &PartitionMap, source| split(map, PartitionId(source), 2, Division::Hash(vec![rule.clone()]));
    let half = grow(&map(2, &["a/=2"]), 1);
    let whole = grow(&half, 2);
    assert_eq!(half.scope_of(&rule), Some(vec![PartitionId(3), PartitionId(4)]));
    assert_eq!((half.scope_of(&"a/=2".parse().unwrap()), whole.scope_of(&rule)), (None, None));
    let mut seen = BTreeSet::new();
    for directory in (0..20).map(|number| format!("{number}/")) {
        let key = format!("{directory}key");
        let (placed_by, together) = half.placement_of(key.as_bytes()).unwrap();
        let is_split = half.partition_of(key.as_bytes()) != PartitionId(2);
        let expected = if is_split { ("=keys", None) } else { ("=1", Some(directory.as_bytes())) };
        assert_eq!((placed_by.to_string().as_str(), together), expected);
        assert_eq!(whole.placement_of(key.as_bytes()), Some((&rule, None)));
        seen.insert(is_split);
    }
    assert_eq!(seen.len(), 2);
    let (founded, own) = (map(2, &[]), "a/=keys".parse().unwrap());
    let spread = split(&founded, founded.partition_of(b"a/"), 3, by_prefix("a/=keys"));
    assert_eq!((spread.scope_of(&own), spread.placement_of(b"a/1")), (None, Some((&own, None))));
}
