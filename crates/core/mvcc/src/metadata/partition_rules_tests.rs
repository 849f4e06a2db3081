//! Explores every interleaving of adding a rule: two members write a key under its prefix, directly or in a
//! transaction, two others add the rule, and any of them may stop at any time.

use std::collections::{BTreeSet, VecDeque};

use super::*;
use crate::model::auth::Right;

fn add(number: u32, prefix: &'static str) -> RuleStep {
    RuleStep::Add { number, prefix: prefix.into(), text: Bytes::from_static(b"=keys") }
}

#[test]
fn a_write_routed_without_a_rule_cannot_write_below_its_prefix() {
    let mut rules = AddedRules::default();
    assert!(!rules.step(&add(2, "b/"), false) && rules.step(&add(1, "a/"), false));
    assert!(!rules.step(&add(1, "a/"), false), "it is there");
    let key = |key: &'static str| vec![Need::Keys(Right::Write, Span::Key(key.into()))];
    assert!(rules.have_moved(0, &key("a/1")) && !rules.have_moved(1, &key("a/1")));
    assert!(!rules.have_moved(0, &key("a")) && !rules.have_moved(0, &[Need::Root]));
    for (from, end, expected) in [("a", "b", true), ("a", "a/", false), ("a/5", "a/6", true), ("a0", "b", false)] {
        assert_eq!(meets(b"a/", &Span::Range(from.into(), end.into())), expected, "{from} to {end}");
    }
    assert!(meets(b"a/", &Span::From("a".into())) && !meets(b"a/", &Span::From("a0".into())));
}

#[test]
fn rules_are_decided_once_and_in_order() {
    let mut rules = AddedRules::default();
    assert!(rules.step(&add(1, "a/"), true) && !rules.step(&add(2, "b/"), true), "the first one is undecided");
    let decide = |number, since| RuleStep::Decide { number, since };
    assert!(rules.step(&decide(1, Some(Revision(7))), true) && !rules.step(&decide(1, None), true));
    assert!(rules.step(&add(2, "b/"), true) && rules.step(&decide(2, None), true));
    assert_eq!(rules.encode().as_ref(), b"\x02a/\x05=keys\x02\x0e\x02b/\x05=keys\x01");
    assert_eq!(AddedRules::decode(rules.encode()), Ok(rules));
    for bytes in [&b"\x02a"[..], b"\x01a\x01b\x03", b"\x01a\x01b"] {
        assert!(AddedRules::decode(Bytes::copy_from_slice(bytes)).is_err(), "{bytes:?}");
    }
}

/// What is wrong in a variant of the protocol.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Wrong {
    Nothing,
    /// Keys are counted before all partitions know the rule.
    CountedEarly,
    /// Partitions take writes by whatever rules.
    NobodyRefuses,
    /// Keys are counted beside a transaction that has prepared and will write.
    CountedBesidePrepared,
}

/// A write under way.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Write {
    /// The rules that its member knows.
    known: u32,
    /// The partition.
    to: usize,
    /// It is part of a transaction, and can be rejected no more.
    is_prepared: bool,
}

/// Old and new place of the key.
const PARTITIONS: usize = 2;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
struct World {
    home: AddedRules,
    partitions: [AddedRules; PARTITIONS],
    /// Where the key is.
    keys: [bool; PARTITIONS],
    /// What members who write know of group 0, and their write under way.
    writers: [(AddedRules, Option<Write>); 2],
    /// How far those are who add the rule, and whether they have found a key.
    adders: [(usize, bool); 2],
}

/// The partition of the key under these rules.
fn place(rules: &AddedRules) -> usize {
    usize::from(matches!(rules.0.first(), Some(AddedRule { fate: RuleFate::InForce(_), .. })))
}

impl World {
    /// Everything that can happen next.
    fn next(&self, wrong: Wrong) -> Vec<Self> {
        let mut next = Vec::new();
        let needs = [Need::Keys(Right::Write, Span::Key("a/1".into()))];
        for at in 0..self.writers.len() {
            let (known, write) = &self.writers[at];
            let mut then = self.clone();
            match write {
                None => {
                    then.writers[at].0 = self.home.clone();
                    next.push(then.clone());
                    let decided = known.count() - u32::from(known.proposed().is_some());
                    then = self.clone();
                    then.writers[at].1 = Some(Write { known: decided, to: place(known), is_prepared: false });
                }
                Some(Write { known, to, is_prepared }) => {
                    then.writers[at].1 = None;
                    let is_refused = self.partitions[*to].have_moved(*known, &needs)
                        && !is_prepared
                        && wrong != Wrong::NobodyRefuses;
                    then.keys[*to] |= !is_refused;
                    if !is_refused && !is_prepared {
                        let mut prepared = self.clone();
                        prepared.writers[at].1 = Some(Write { known: *known, to: *to, is_prepared: true });
                        next.push(prepared);
                    }
                }
            }
            next.push(then);
        }
        for at in 0..self.adders.len() {
            let (step, found) = self.adders[at];
            let mut then = self.clone();
            then.adders[at].0 += 1;
            let order = if wrong == Wrong::CountedEarly { [0, 3, 1, 2, 4] } else { [0, 1, 2, 3, 4] };
            match order.get(step) {
                // Completes a rule that the other member proposed.
                Some(0) if self.home.count() == 0 && self.keys == [false; 2] => {
                    _ = then.home.step(&add(1, "a/"), true);
                }
                Some(0) => {}
                Some(partition @ (1 | 2)) if self.home.proposed().is_some() => {
                    then.partitions[partition - 1].step(&add(1, "a/"), false);
                }
                // A read waits for what has prepared before it.
                Some(3) if self.has_prepared() && wrong != Wrong::CountedBesidePrepared => continue,
                Some(3) => then.adders[at].1 = self.keys != [false; 2],
                Some(4) if self.home.proposed().is_some() && self.partitions.iter().all(|known| known.count() == 1) => {
                    then.home.step(&RuleStep::Decide { number: 1, since: (!found).then_some(Revision(9)) }, true);
                }
                _ => continue,
            }
            next.push(then);
        }
        next
    }

    fn has_prepared(&self) -> bool {
        self.writers.iter().any(|(_, write)| write.is_some_and(|write| write.is_prepared))
    }

    /// Whether everybody who knows the rules finds the key.
    fn is_sound(&self) -> bool {
        !self.keys[1 - place(&self.home)]
    }
}

/// The number of states, or nothing if one of them is wrong.
fn explored(wrong: Wrong) -> Option<usize> {
    let mut seen = BTreeSet::from([World::default()]);
    let mut open = VecDeque::from([World::default()]);
    while let Some(world) = open.pop_front() {
        if !world.is_sound() {
            return None;
        }
        open.extend(world.next(wrong).into_iter().filter(|next| seen.insert(next.clone())));
    }
    Some(seen.len())
}

#[test]
fn adding_a_rule_leaves_no_key_unreachable() {
    let states = explored(Wrong::Nothing).expect("every state is sound");
    assert!(states > 1000, "{states} states are too few to say anything");
    assert_eq!(explored(Wrong::CountedEarly), None);
    assert_eq!(explored(Wrong::NobodyRefuses), None);
    assert_eq!(explored(Wrong::CountedBesidePrepared), None);
}
