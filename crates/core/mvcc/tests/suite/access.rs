//! Random commands from a user with random permissions: a permitted command changes and reveals nothing else.
//!
//! Two stores differ only in the values of keys that the user may not read. A permitted command must have the same
//! outcome on both, return only keys that the user may read, and change only keys that the user may write. The test
//! must detect every gap in the permission check.

use base::LeaseId;
use bytes::Bytes;
use mvcc::{
    Auth, AuthChange, Command, Engine as _, Identity, LeaseGrant, Need, Op, OpResult, Outcome, OutcomeResult,
    Permission, Put, Right, Secret, Span, Txn, TxnResult,
};
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};

use crate::generate;
use crate::store::Store;

const KEYS: [&[u8]; 10] = [b"\0", b"\0\0", b"\0\xff", b"a", b"a\0", b"a\0\x01", b"a\0b", b"ab", b"b", b"\xff\xff"];
/// Those that random commands name.
const LEASES: [i64; 2] = [7, -1];

/// Something that a permission check could overlook: the command without it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Hole {
    None,
    Nested,
    Failure,
    Compares,
    PreviousPairs,
    OpenEnds,
    /// Keys that hang on a lease.
    Leases,
    /// A permission that was taken away since the request came.
    Past,
}

impl Hole {
    fn end(self, end: &Bytes) -> Bytes {
        if self == Self::OpenEnds && end[..] == [0] { Bytes::new() } else { end.clone() }
    }

    fn command(self, command: &Command) -> Command {
        match command {
            Command::Put(put) => Command::Put(self.put(put)),
            Command::DeleteRange(delete) => Command::DeleteRange(self.delete(delete)),
            Command::Txn(txn) => Command::Txn(self.txn(txn)),
            other => other.clone(),
        }
    }

    fn put(self, put: &Put) -> Put {
        Put { prev_kv: put.prev_kv && self != Self::PreviousPairs, ..put.clone() }
    }

    fn delete(self, delete: &mvcc::DeleteRange) -> mvcc::DeleteRange {
        let prev_kv = delete.prev_kv && self != Self::PreviousPairs;
        mvcc::DeleteRange { key: delete.key.clone(), range_end: self.end(&delete.range_end), prev_kv }
    }

    fn txn(self, txn: &Txn) -> Txn {
        let ops = |ops: &[Op]| {
            let seen = ops.iter().filter(|op| self != Self::Nested || !matches!(op, Op::Txn(_)));
            seen.map(|op| match op {
                Op::Range(range) => {
                    Op::Range(mvcc::RangeRequest { range_end: self.end(&range.range_end), ..range.clone() })
                }
                Op::Put(put) => Op::Put(self.put(put)),
                Op::DeleteRange(delete) => Op::DeleteRange(self.delete(delete)),
                Op::Txn(nested) => Op::Txn(self.txn(nested)),
                Op::Record(_) => unreachable!("commit records have tests of their own"),
                Op::Empty => Op::Empty,
            })
            .collect()
        };
        Txn {
            compares: if self == Self::Compares { Vec::new() } else { txn.compares.clone() },
            success: ops(&txn.success),
            failure: if self == Self::Failure { Vec::new() } else { ops(&txn.failure) },
        }
    }
}

/// Enables authentication; user `u` has these permissions.
fn users(permissions: Vec<Permission>) -> Store {
    let mut store = Store::new();
    let name = |name: &str| name.to_owned();
    let mut changes = vec![
        AuthChange::UserAdd(name("root"), Some(Secret::default())),
        AuthChange::UserAdd(name("u"), Some(Secret::default())),
        AuthChange::RoleAdd(name("r")),
        AuthChange::UserGrant(name("root"), name("root")),
        AuthChange::UserGrant(name("u"), name("r")),
    ];
    changes.extend(permissions.into_iter().map(|permission| AuthChange::RoleGrant(name("r"), permission)));
    changes.push(AuthChange::Enable);
    for change in changes {
        // Some random permissions are for no key.
        store.apply(&Command::Auth(change));
    }
    store
}

/// A store with every key; those that the user may not read have this value.
fn filled(auth: &Auth, hidden: &'static str) -> Store {
    let mut store = Store::new();
    for id in LEASES {
        store.apply(&Command::LeaseGrant(LeaseGrant { id: LeaseId(id), ttl_s: 60 }));
    }
    for (at, key) in KEYS.into_iter().enumerate() {
        let value = if may(auth, Right::Read, key) { "x" } else { hidden };
        let lease = LeaseId(LEASES.get(at % 4).copied().unwrap_or(0));
        let put = Put { key: Bytes::from_static(key), value: value.into(), lease, ..Put::default() };
        store.apply(&Command::Put(put));
    }
    store
}

fn may(auth: &Auth, right: Right, key: &[u8]) -> bool {
    auth.may(auth.user("u").expect("made before"), right, &Span::Key(Bytes::copy_from_slice(key)))
}

/// Every key that a response contains.
fn shown(outcome: &Outcome) -> Vec<Bytes> {
    fn of_txn(txn: &TxnResult, keys: &mut Vec<Bytes>) {
        for op in &txn.responses {
            match &op.result {
                OpResult::Range(range) => keys.extend(range.kvs.iter().map(|kv| kv.key.clone())),
                OpResult::Put(put) => keys.extend(put.prev_kv.iter().map(|kv| kv.key.clone())),
                OpResult::DeleteRange(delete) => keys.extend(delete.prev_kvs.iter().map(|kv| kv.key.clone())),
                OpResult::Txn(nested) => of_txn(nested, keys),
            }
        }
    }
    let mut keys = Vec::new();
    match &outcome.result {
        OutcomeResult::Put(put) => keys.extend(put.prev_kv.iter().map(|kv| kv.key.clone())),
        OutcomeResult::DeleteRange(delete) => keys.extend(delete.prev_kvs.iter().map(|kv| kv.key.clone())),
        OutcomeResult::Txn(txn) => of_txn(txn, &mut keys),
        _ => {}
    }
    keys
}

/// Applies a command; returns its outcome and the keys that it changed.
fn run(store: &mut Store, command: &Command) -> (Outcome, Vec<Bytes>) {
    let mut apply = store.machine.begin(store.engine.view()).unwrap();
    apply.keep_changes();
    let outcome = apply.execute(command, true).unwrap().unwrap();
    let (_, changes) = apply.finish(Bytes::new());
    (outcome, changes.into_iter().flat_map(|change| change.events).map(|event| event.kv.key).collect())
}

/// What is wrong with a command that was allowed. Else whether it was allowed.
fn leak(mut permissions: Vec<Permission>, command: &Command, hole: Hole) -> Result<bool, String> {
    let past = users(permissions.clone());
    if hole == Hole::Past {
        permissions.pop();
    }
    let guard = users(permissions);
    let auth = guard.machine.auth();
    let judge = if hole == Hole::Past { past.machine.auth() } else { auth };
    let (mut one, mut other) = (filled(auth, "y"), filled(auth, "z"));
    let who = Identity { user: "u".to_owned(), revision: judge.revision() };
    let mut needs = hole.command(command).needs();
    needs.retain(|need| hole != Hole::Leases || !matches!(need, Need::Attached(..)));
    if judge.check(Some(&who), &needs, &*one.engine.view()).is_err() {
        return Ok(false);
    }
    let (outcome, changed) = run(&mut one, command);
    if let Some(key) = shown(&outcome).into_iter().find(|key| !may(auth, Right::Read, key)) {
        return Err(format!("{key:?} was shown"));
    }
    if let Some(key) = changed.into_iter().find(|key| !may(auth, Right::Write, key)) {
        return Err(format!("{key:?} was changed"));
    }
    let (elsewhere, _) = run(&mut other, command);
    if outcome == elsewhere { Ok(true) } else { Err(format!("{outcome:?} depends on what is hidden: {elsewhere:?}")) }
}

/// Runs until the first leak; returns how many commands were allowed, or after how many runs it leaked.
fn hunt(hole: Hole, runs: usize) -> Result<usize, (usize, String)> {
    let rng = TestRng::deterministic_rng(RngAlgorithm::ChaCha);
    let mut runner = TestRunner::new_with_rng(Config::default(), rng);
    let permission = (generate::key(), generate::end(), 1u8..4).prop_map(|(key, range_end, rights)| Permission {
        key,
        range_end,
        read: rights & 1 != 0,
        write: rights & 2 != 0,
    });
    let case = (prop::collection::vec(permission, 1..6), generate::command());
    let mut allowed = 0;
    for number in 0..runs {
        let (permissions, command) = case.new_tree(&mut runner).expect("a case").current();
        match leak(permissions, &command, hole) {
            Ok(ran) => allowed += usize::from(ran),
            Err(what) => return Err((number, format!("{what}: {command:?}"))),
        }
    }
    Ok(allowed)
}

#[test]
fn an_allowed_command_touches_and_reveals_only_permitted_keys() {
    let allowed = hunt(Hole::None, 4000).expect("no leak");
    assert!(allowed > 400, "only {allowed} commands were allowed");
}

#[test]
fn every_planted_hole_in_the_permission_check_is_noticed() {
    for hole in
        [Hole::Nested, Hole::Failure, Hole::Compares, Hole::PreviousPairs, Hole::OpenEnds, Hole::Leases, Hole::Past]
    {
        assert!(hunt(hole, 4000).is_err(), "{hole:?} was not noticed");
    }
}
