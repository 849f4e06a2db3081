//! Random transactions against a model, each with a concurrent write. `python/tests/test_serializability.py` is the
//! same test.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

use base::Prng;
use sinew_client::{Bytes, Client, Consistency, Error, Isolation, Scan, Transaction};

use crate::support::client::compact;
use crate::support::cluster::Cluster;
use crate::support::library::connect;
use crate::support::scenario::{run, seed};

const KEYS: [Key; 8] = ["ma/", "ma/1", "ma/1\0", "ma/2", "mb/", "mb/1", "mb/1\0", "mb/2"];
const ROUNDS: usize = 200;

type Key = &'static str;
type Pairs = Vec<(Bytes, Bytes)>;

#[derive(Debug, Clone, Copy)]
enum Action {
    Get([Key; 2]),
    Scan { from: Key, end: Key, limit: usize, is_reverse: bool },
    Put(Key),
    Delete(Key),
    Clear(Key),
}

#[derive(Debug, Clone, Copy)]
struct Step {
    action: Action,
    is_guarded: bool,
}

#[derive(Debug)]
struct Round {
    state: BTreeMap<Key, &'static str>,
    steps: Vec<Step>,
    isolation: Isolation,
    /// Another client writes or deletes this key before one step of the first attempt, and may then compact.
    changed: Key,
    changes_at: usize,
    deletes: bool,
    compacts: bool,
    /// The planted defect: a scan guards the keys that it returns, but not the gaps between them.
    has_defect: bool,
}

/// A transaction that runs alone.
#[derive(Default)]
struct Model {
    state: BTreeMap<Key, &'static str>,
    written: BTreeSet<Key>,
    cleared: BTreeSet<Key>,
    /// The keys that any read has covered, those of guarded reads, and those among them whose stored state was visible.
    observed: BTreeSet<Key>,
    covered: BTreeSet<Key>,
    needed: BTreeSet<Key>,
}

impl Model {
    fn execute(&mut self, step: Step) -> Pairs {
        let mut pairs = Vec::new();
        match step.action {
            Action::Get(keys) => pairs.extend(keys.into_iter().filter_map(|key| self.read(step, key))),
            Action::Scan { from, end, limit, is_reverse } => {
                let mut keys: Vec<_> = KEYS.into_iter().filter(|key| (from..end).contains(key)).collect();
                if is_reverse {
                    keys.reverse();
                }
                pairs.extend(keys.into_iter().filter_map(|key| self.read(step, key)).take(limit));
            }
            Action::Put(key) => {
                self.state.insert(key, "own");
                self.written.insert(key);
            }
            Action::Delete(key) => {
                self.state.remove(key);
                self.written.insert(key);
            }
            Action::Clear(prefix) => {
                self.state.retain(|key, _| !key.starts_with(prefix));
                self.cleared.extend(KEYS.into_iter().filter(|key| key.starts_with(prefix)));
            }
        }
        pairs
    }

    fn read(&mut self, step: Step, key: Key) -> Option<(Bytes, Bytes)> {
        if !self.cleared.contains(key) {
            self.observed.insert(key);
            if step.is_guarded {
                self.covered.insert(key);
            }
            if step.is_guarded && !self.written.contains(key) {
                self.needed.insert(key);
            }
        }
        self.state.get(key).map(|value| (Bytes::from(key), Bytes::from(*value)))
    }
}

impl Round {
    fn random(prng: &mut Prng, has_defect: bool) -> Self {
        let mut state = BTreeMap::new();
        for key in KEYS {
            if prng.below(5) < 3 {
                state.insert(key, "stored");
            }
        }
        let step_count = 1 + prng.below(7);
        let changed = choose(prng, &KEYS);
        Self {
            steps: (0..step_count).map(|_| random_step(prng)).collect(),
            isolation: if prng.below(4) == 0 { Isolation::Snapshot } else { Isolation::Serializable },
            changes_at: prng.below(step_count) as usize,
            deletes: state.contains_key(changed) && prng.below(2) == 0,
            compacts: prng.below(4) == 0,
            state,
            changed,
            has_defect,
        }
    }

    /// Returns the violation, if there is one.
    async fn run(&self, cluster: &Cluster, db: &Client, peer: &Client) -> Result<Option<&'static str>, Error> {
        let reset = db.transact(async |tx| {
            for key in KEYS {
                match self.state.get(key) {
                    Some(value) => tx.put(key, value),
                    None => tx.delete(key),
                }
            }
            Ok::<_, Error>(())
        });
        reset.await?;
        let attempts = Cell::new(0);
        let isolated = db.with_isolation(self.isolation);
        let committed = isolated.transact_with_revision(async |tx| {
            attempts.set(attempts.get() + 1);
            tx.get("anchor").await?;
            tx.put("anchor", "");
            let mut results = Vec::new();
            for (number, step) in self.steps.iter().enumerate() {
                if number == self.changes_at && attempts.get() == 1 {
                    self.disturb(cluster, peer).await?;
                }
                results.push(self.execute(tx, *step).await?);
            }
            Ok::<_, Error>(results)
        });
        let (results, revision) = committed.await?;
        let stored = db.with_consistency(Consistency::Snapshot(revision)).list("m").await?;
        let stored = stored.into_iter().map(|pair| (pair.key, pair.value)).collect();
        Ok(self.violation(&results, stored, attempts.get()))
    }

    async fn disturb(&self, cluster: &Cluster, db: &Client) -> Result<(), Error> {
        if self.deletes {
            db.delete(self.changed).await?;
        } else {
            db.put(self.changed, "concurrent").await?;
        }
        if self.compacts {
            compact(&cluster.client(0), db.session_revision()).await;
        }
        Ok(())
    }

    async fn execute(&self, tx: &mut Transaction, step: Step) -> Result<Pairs, Error> {
        match step.action {
            Action::Get(keys) => {
                let values =
                    if step.is_guarded { tx.get_many(&keys).await? } else { tx.snapshot().get_many(&keys).await? };
                return Ok(keys
                    .into_iter()
                    .zip(values)
                    .filter_map(|(key, value)| Some((Bytes::from(key), value?)))
                    .collect());
            }
            Action::Scan { from, end, limit, is_reverse } => {
                let scan = Scan::range(from, end).limit(limit);
                let scan = if is_reverse { scan.reverse() } else { scan };
                if step.is_guarded && !self.has_defect {
                    return tx.scan(scan).await;
                }
                let pairs = tx.snapshot().scan(scan).await?;
                if step.is_guarded {
                    tx.get_many(&pairs.iter().map(|(key, _)| key).collect::<Vec<_>>()).await?;
                }
                return Ok(pairs);
            }
            Action::Put(key) => tx.put(key, "own"),
            Action::Delete(key) => tx.delete(key),
            Action::Clear(prefix) => tx.delete_prefix(prefix),
        }
        Ok(Vec::new())
    }

    fn violation(&self, results: &[Pairs], stored: Pairs, attempts: u32) -> Option<&'static str> {
        let mut early = Model { state: self.state.clone(), ..Model::default() };
        let mut late = Model { state: self.state.clone(), ..Model::default() };
        if self.deletes {
            late.state.remove(self.changed);
        } else {
            late.state.insert(self.changed, "concurrent");
        }
        let early_results: Vec<_> = self.steps.iter().map(|step| early.execute(*step)).collect();
        let late_results: Vec<_> = self.steps.iter().map(|step| late.execute(*step)).collect();
        if results != early_results && results != late_results {
            return Some("the reads show no single revision");
        }
        if late.state.into_iter().map(|(key, value)| (Bytes::from(key), Bytes::from(value))).ne(stored) {
            return Some("wrong writes");
        }
        let is_stale = |at: usize| self.steps[at].is_guarded && results[at] != late_results[at];
        if self.isolation == Isolation::Serializable && (0..results.len()).any(is_stale) {
            return Some("not serializable");
        }
        let has = |keys: &BTreeSet<Key>| keys.contains(self.changed);
        let (is_required, is_allowed) = match self.isolation {
            Isolation::Serializable => (has(&early.needed), has(&early.covered)),
            Isolation::Snapshot if has(&early.cleared) => (!self.deletes || has(&early.needed), true),
            Isolation::Snapshot => (has(&early.written), has(&early.written)),
        };
        if attempts == 1 {
            return (is_required && !self.compacts).then_some("a conflict was missed");
        }
        let may_restart = self.compacts && has(&early.observed);
        (!is_allowed && !may_restart).then_some("a needless conflict")
    }
}

fn choose<T: Copy>(prng: &mut Prng, choices: &[T]) -> T {
    choices[prng.below(choices.len() as u64) as usize]
}

fn random_step(prng: &mut Prng) -> Step {
    let key = choose(prng, &KEYS);
    let other = choose(prng, &KEYS);
    let action = match prng.below(8) {
        0 => Action::Get([key, other]),
        1 | 2 => Action::Put(key),
        3 => Action::Delete(key),
        4 => Action::Clear(key),
        _ => Action::Scan {
            from: choose(prng, &["m", key]),
            end: choose(prng, &["mc", other]),
            limit: choose(prng, &[usize::MAX, 0, 1, 1, 2, 3]),
            is_reverse: prng.below(2) == 0,
        },
    };
    Step { action, is_guarded: prng.below(4) != 0 }
}

/// The first violation, with its round.
async fn check(rounds: usize, has_defect: bool) -> Option<String> {
    let cluster = Cluster::start_with(1, &["--partitions=4", "--unsafe-no-fsync"]).await;
    let db = connect(&cluster.endpoints()).await;
    let peer = connect(&cluster.endpoints()).await;
    let mut prng = seed(0);
    for _ in 0..rounds {
        let round = Round::random(&mut prng, has_defect);
        let violation = round.run(&cluster, &db, &peer).await.unwrap_or_else(|error| panic!("{error}: {round:?}"));
        if let Some(violation) = violation {
            return Some(format!("{violation}: {round:?}"));
        }
    }
    None
}

#[test]
fn the_check_finds_unguarded_ranges() {
    run(async {
        let violation = check(10 * ROUNDS, true).await.expect("a violation");
        assert!(violation.starts_with("not serializable"), "{violation}");
    });
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn random_transactions_are_serializable() {
        run(async { assert_eq!(check(ROUNDS, false).await, None) });
    }
}
