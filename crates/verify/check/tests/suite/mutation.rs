//! Generated histories are accepted; corrupted ones are refused, and the test reports how many.

use std::collections::BTreeMap;

use check::history::{History, KeyValue, Level, Numbering, Operation, Outcome, Range, Request, Response};
use check::{Options, Property, Verdict, check_all};

use crate::generate::{Shape, history};
use crate::random::Random;

/// Shapes, how many histories of each, and how many of them may be undecided.
fn shapes() -> [(Shape, u64, usize); 5] {
    let plain = Shape::default();
    [
        (plain, 30, 0),
        (Shape { numbering: Numbering::Rising, ..plain }, 30, 0),
        (Shape { numbering: Numbering::Sparse, ..plain }, 30, 0),
        (Shape { keys: 40, clients: 3, unknown_one_in: 100, operations: 1000, ..plain }, 8, 0),
        // Two keys, and one response in six is lost: far beyond what a test of a real cluster meets.
        (Shape { keys: 2, clients: 8, unknown_one_in: 6, ..plain }, 10, 1),
    ]
}

#[test]
fn generated_histories_are_possible() {
    for (shape, seeds, undecided_max) in shapes() {
        let mut undecided = Vec::new();
        let mut all_judged: BTreeMap<Property, usize> = BTreeMap::new();
        for seed in 0..seeds {
            let history = history(seed, shape);
            for (property, verdict) in check_all(&history, &Options::default()) {
                match verdict {
                    Verdict::Possible { judged } => *all_judged.entry(property).or_insert(0) += judged,
                    Verdict::Undecided { why } => undecided.push(format!("seed {seed}, {property}: {why}")),
                    Verdict::Impossible(impossible) => {
                        panic!("seed {seed} {shape:?}, {property}: {}", impossible.explain(&history))
                    }
                }
            }
        }
        // The generator has clients that ask and wait. Watches, leases and locks are the simulator's.
        let not_generated = [Property::Watch, Property::Lease, Property::Lock];
        let idle = all_judged.iter().filter(|(property, judged)| **judged == 0 && !not_generated.contains(property));
        let idle: Vec<_> = idle.collect();
        assert!(idle.is_empty(), "nothing was judged: {idle:?}");
        assert!(undecided.len() <= undecided_max, "{shape:?}: {undecided:#?}");
    }
}

#[test]
fn verdicts_are_deterministic() {
    let history = history(3, Shape { keys: 2, clients: 8, unknown_one_in: 6, ..Shape::default() });
    let options = Options::default();
    assert_eq!(check_all(&history, &options), check_all(&history, &options));
}

/// A corruption; `None` if there is nothing to corrupt.
type Mutation = fn(&mut History, &mut Random) -> Option<()>;

const MUTATIONS: [(&str, Mutation); 14] = [
    ("values of two pairs swapped", swap_values),
    ("acknowledged write reported as failed", fail_a_write),
    ("acknowledged write missing", drop_a_write),
    ("strict read answered from before", stale_read),
    ("old pair under a new header", old_pair),
    ("two writes at one revision", duplicate_revision),
    ("revisions of two writes exchanged", exchange_revisions),
    ("count of deleted keys wrong", wrong_count),
    ("pair missing from a response", lose_pair),
    ("value nobody wrote", ghost_value),
    ("version off by one", wrong_version),
    ("write answered long after it could be", late_write),
    ("revision of a read too great", future_read),
    ("transaction acknowledged twice", twice_done),
];

#[test]
fn corrupted_histories_are_rejected() {
    const SEEDS: u64 = 20;
    let known = Shape { unknown_one_in: u64::MAX, ..Shape::default() };
    let sparse = Shape { numbering: Numbering::Sparse, ..known };
    // Where numbers may be missing, a write that nobody has seen leaves no trace.
    for (shape, per_cent_min) in [(known, 95), (sparse, 80), (Shape::default(), 80)] {
        for (name, mutation) in MUTATIONS {
            let (mut rejected, mut undecided, mut tried) = (0, 0, 0);
            for seed in 0..SEEDS {
                let mut history = history(seed, shape);
                let mut random = Random::new(seed ^ 0xbad);
                if mutation(&mut history, &mut random).is_none() || history.validate().is_err() {
                    continue;
                }
                tried += 1;
                let verdicts = check_all(&history, &Options::default());
                if verdicts.iter().any(|(_, verdict)| verdict.is_impossible()) {
                    rejected += 1;
                } else if verdicts.iter().any(|(_, verdict)| !verdict.is_possible()) {
                    undecided += 1;
                }
            }
            let unknown = if shape.unknown_one_in == u64::MAX { "none" } else { "some" };
            let numbering = shape.numbering;
            println!(
                "{name} ({numbering:?}, unknown outcomes: {unknown}): {rejected} of {tried}, {undecided} undecided"
            );
            assert!(tried >= SEEDS / 2, "{name}: could be tried only {tried} times");
            assert!(rejected * 100 >= tried * per_cent_min, "{name}: only {rejected} of {tried} rejected");
        }
    }
}

/// A random operation that `choose` wants.
fn choose(history: &History, random: &mut Random, wanted: impl Fn(&Operation) -> bool) -> Option<usize> {
    let fitting: Vec<usize> = (0..history.operations.len()).filter(|at| wanted(&history.operations[*at])).collect();
    if fitting.is_empty() { None } else { Some(*random.pick(&fitting)) }
}

fn pairs(operation: &mut Operation) -> Option<(&mut Vec<KeyValue>, &mut i64)> {
    match &mut operation.outcome {
        Outcome::Done { response: Response::Range { kvs, count, .. }, .. } => Some((kvs, count)),
        _ => None,
    }
}

fn shown(operation: &Operation) -> &[KeyValue] {
    match &operation.outcome {
        Outcome::Done { response: Response::Range { kvs, .. }, .. } => kvs,
        _ => &[],
    }
}

fn is_acked_put(operation: &Operation) -> bool {
    matches!(operation.request, Request::Put(_)) && operation.response().is_some()
}

fn set_revision(operation: &mut Operation, to: i64) {
    if let Outcome::Done { revision, .. } = &mut operation.outcome {
        *revision = to;
    }
}

fn swap_values(history: &mut History, random: &mut Random) -> Option<()> {
    let at = choose(history, random, |one| shown(one).len() > 1 && shown(one)[0].value != shown(one)[1].value)?;
    let (kvs, _) = pairs(&mut history.operations[at])?;
    let value = kvs[0].value.clone();
    kvs[0].value = std::mem::replace(&mut kvs[1].value, value);
    Some(())
}

fn fail_a_write(history: &mut History, random: &mut Random) -> Option<()> {
    let at = choose(history, random, is_acked_put)?;
    history.operations[at].outcome = Outcome::Failed { reason: "no".to_owned() };
    Some(())
}

fn drop_a_write(history: &mut History, random: &mut Random) -> Option<()> {
    let at = choose(history, random, is_acked_put)?;
    history.operations.remove(at);
    Some(())
}

/// A strict read that gets the response to the same question from before an acknowledged write.
fn stale_read(history: &mut History, random: &mut Random) -> Option<()> {
    let is_read = |one: &Operation| {
        matches!(&one.request, Request::Range(Range { revision: 0, level: Level::Strict, .. }))
            && one.response().is_some()
    };
    let at = choose(history, random, is_read)?;
    let read = &history.operations[at];
    let earlier = history.operations.iter().filter(|other| {
        is_read(other)
            && other.request == read.request
            && history.operations.iter().any(|write| {
                is_acked_put(write) && write.returned < Some(read.invoked) && write.revision() > other.revision()
            })
    });
    let outcome = earlier.max_by_key(|other| other.id)?.outcome.clone();
    history.operations[at].outcome = outcome;
    Some(())
}

fn old_pair(history: &mut History, random: &mut Random) -> Option<()> {
    let at = choose(history, random, |one| shown(one).iter().any(|pair| pair.version > 1) && one.id > 50)?;
    let (key, version) = shown(&history.operations[at])
        .iter()
        .find(|pair| pair.version > 1)
        .map(|pair| (pair.key.clone(), pair.version))?;
    let old = history.operations.iter().flat_map(shown).find(|pair| pair.key == key && pair.version < version)?.clone();
    let (kvs, _) = pairs(&mut history.operations[at])?;
    *kvs.iter_mut().find(|pair| pair.key == key)? = old;
    Some(())
}

fn duplicate_revision(history: &mut History, random: &mut Random) -> Option<()> {
    let (one, two) = (choose(history, random, is_acked_put)?, choose(history, random, is_acked_put)?);
    let revision = history.operations[two].revision()?;
    set_revision(&mut history.operations[one], revision);
    (one != two).then_some(())
}

fn exchange_revisions(history: &mut History, random: &mut Random) -> Option<()> {
    let one = choose(history, random, is_acked_put)?;
    let returned = history.operations[one].returned?;
    let two = choose(history, random, |other| is_acked_put(other) && other.invoked > returned)?;
    let (first, second) = (history.operations[one].revision()?, history.operations[two].revision()?);
    set_revision(&mut history.operations[one], second);
    set_revision(&mut history.operations[two], first);
    Some(())
}

fn wrong_count(history: &mut History, random: &mut Random) -> Option<()> {
    let is_delete =
        |one: &Operation| matches!(one.response(), Some(Response::DeleteRange { prev_kvs, .. }) if prev_kvs.is_empty());
    let at = choose(history, random, is_delete)?;
    if let Outcome::Done { response: Response::DeleteRange { deleted, .. }, .. } = &mut history.operations[at].outcome {
        *deleted = 1 - *deleted;
    }
    Some(())
}

fn lose_pair(history: &mut History, random: &mut Random) -> Option<()> {
    let at = choose(history, random, |one| !shown(one).is_empty())?;
    let (kvs, count) = pairs(&mut history.operations[at])?;
    kvs.remove(0);
    *count -= 1;
    Some(())
}

fn ghost_value(history: &mut History, random: &mut Random) -> Option<()> {
    let at = choose(history, random, |one| !shown(one).is_empty())?;
    pairs(&mut history.operations[at])?.0[0].value = "ghost".into();
    Some(())
}

fn wrong_version(history: &mut History, random: &mut Random) -> Option<()> {
    let at = choose(history, random, |one| !shown(one).is_empty())?;
    pairs(&mut history.operations[at])?.0[0].version += 1;
    Some(())
}

fn late_write(history: &mut History, random: &mut Random) -> Option<()> {
    let at = choose(history, random, |one| is_acked_put(one) && one.id < 200)?;
    let end = history.operations.iter().filter_map(|one| one.returned).max()?;
    history.operations[at].invoked = end + 1;
    history.operations[at].returned = Some(end + 2);
    Some(())
}

fn future_read(history: &mut History, random: &mut Random) -> Option<()> {
    let is_read = |one: &Operation| {
        matches!(&one.request, Request::Range(range) if range.revision == 0) && one.response().is_some() && one.id < 200
    };
    let at = choose(history, random, is_read)?;
    let last = history.operations.iter().filter_map(Operation::revision).max()?;
    set_revision(&mut history.operations[at], last);
    Some(())
}

fn twice_done(history: &mut History, random: &mut Random) -> Option<()> {
    let is_txn = |one: &Operation| matches!(one.response(), Some(Response::Txn { succeeded: true, .. }));
    let at = choose(history, random, is_txn)?;
    let mut again = history.operations[at].clone();
    again.id = history.operations.len() as u64;
    let last = history.operations.iter().filter_map(Operation::revision).max()?;
    set_revision(&mut again, last + 1);
    history.operations.push(again);
    Some(())
}
