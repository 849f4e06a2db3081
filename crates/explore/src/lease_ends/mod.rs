//! Model checker for the ends of leases that lock nothing or only their keys, in a partition with cross-partition
//! transactions.
//!
//! Invariant: the locks are those of `txn::Participant`, and the store is the state machine of `mvcc`. `world` has the
//! transitions and the invariants, and this file the searches.
//!
//! The log is that of `crate::groups`. The other partitions of a transaction are reduced to their effect: it aborts, or
//! commits at its revision here or at any later one, at any time. Not modelled: time (an end takes no locks whether or
//! not a transaction is stalled), followers, and group 0.

mod world;

use base::LeaseId;
use bytes::Bytes;
use mvcc::{
    Command, Compare, CompareResult, CompareTarget, DeleteRange, LeaseInstance, LeaseStep, Op, Put, RangeRequest, Txn,
};

use crate::breadth;
pub use world::Situation;
use world::State;

const NO_LEASE: LeaseId = LeaseId(0);
const FIRST: LeaseId = LeaseId(1);
const SECOND: LeaseId = LeaseId(2);
/// The partition has a copy of each of these.
const COPIES: [LeaseInstance; 2] =
    [LeaseInstance { id: FIRST, instance: 1 }, LeaseInstance { id: SECOND, instance: 2 }];
/// The keys at the start. The keys `a` and `d` do not exist.
const KEYS: [(&str, LeaseId); 3] = [("b", FIRST), ("c", FIRST), ("e", SECOND)];
/// A search with more states has lost a bound.
const STATES_MAX: usize = 1_000_000;

/// The bounds of a search.
#[derive(Clone, Debug)]
pub struct Config {
    /// The name of the search.
    pub name: String,
    requests: Vec<Request>,
    /// With at most one, logs match as in Raft, and locks are released when the outcome is appended.
    elections: u8,
}

#[derive(Clone, Debug)]
struct Request {
    name: &'static str,
    kind: Kind,
    /// Several are a batch.
    commands: Vec<Command>,
    /// The leases that may outlast an end while this transaction is open.
    uses: &'static [LeaseId],
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    Write,
    UnlockedEnd,
    Transaction,
    /// A joint end that locks the keys that its seal has listed.
    SealedEnd,
}

/// The result of a search. Its coverage goals are all situations, which only the searches together reach.
pub type Report = breadth::Report<Situation>;

/// Searches until the state space is exhausted or an invariant is violated.
#[must_use]
pub fn run(config: &Config) -> Report {
    breadth::run::<State>(config, STATES_MAX).report(Situation::ALL, Situation::is_in)
}

/// The searches. In each, an end of both leases races with a transaction and with one more thing.
#[must_use]
pub fn small() -> Vec<Config> {
    let end = Request { name: "end", kind: Kind::UnlockedEnd, commands: vec![end(&COPIES)], uses: &[] };
    let search = |others: &[&Request], elections| Config {
        name: format!("{:?}, {elections} elections", others.iter().map(|it| it.name).collect::<Vec<_>>()),
        requests: others.iter().copied().chain([&end]).cloned().collect(),
        elections,
    };
    // It moves a key from one lease to the other, and so changes what a transaction uses.
    let commands = vec![Command::Put(put("e", FIRST))];
    let (write, all) = (Request { name: "put", kind: Kind::Write, commands, uses: &[] }, transactions());
    let mut searches: Vec<_> = all.iter().flat_map(|txn| [search(&[txn, &write], 0), search(&[txn], 1)]).collect();
    let [unrelated, attach, fence, ..] = &all;
    searches.extend([search(&[unrelated, fence], 0), search(&[attach], 2)]);
    searches
}

/// The searches in which a joint end of the first lease, with its seal, races with one or two other requests.
#[must_use]
pub fn sealed() -> Vec<Config> {
    let request = |name, kind, command, uses| Request { name, kind, commands: vec![command], uses };
    // If its keys cannot be listed, it locks those of both leases.
    let sealed = request("sealed-end", Kind::SealedEnd, end(&COPIES[..1]), &[FIRST, SECOND]);
    let writes = [
        request("put-attach", Kind::Write, Command::Put(put("e", FIRST)), &[]),
        request("put-detach", Kind::Write, Command::Put(put("b", NO_LEASE)), &[]),
        request("end", Kind::UnlockedEnd, end(&COPIES), &[]),
    ];
    let search = |others: &[&Request], elections| Config {
        name: format!("{:?}, {elections} elections", others.iter().map(|it| it.name).collect::<Vec<_>>()),
        requests: others.iter().copied().chain([&sealed]).cloned().collect(),
        elections,
    };
    let all = transactions();
    let mut searches: Vec<_> = all.iter().map(|txn| search(&[txn], 0)).collect();
    searches.extend(writes.iter().map(|write| search(&[write], 1)));
    let [_, attach, ..] = &all;
    searches.extend([search(&[attach], 1), search(&[attach, &writes[0]], 0)]);
    searches
}

/// One transaction for each way to use a lease.
fn transactions() -> [Request; 9] {
    let request = |name, commands, uses| Request { name, kind: Kind::Transaction, commands, uses };
    let only = |op| Command::Txn(Txn { success: vec![op], ..Txn::default() });
    let choice = |key: &'static str, success, failure| {
        let (result, target) = (CompareResult::Greater, CompareTarget::Version(0));
        let compares = vec![Compare { key: key.into(), range_end: Bytes::new(), result, target }];
        Command::Txn(Txn { compares, success: vec![Op::Put(success)], failure: vec![Op::Put(failure)] })
    };
    let range = RangeRequest { key: "bb".into(), range_end: "d".into(), ..RangeRequest::default() };
    let delete = DeleteRange { key: "d".into(), range_end: "\0".into(), prev_kv: false };
    let batch = vec![only(Op::Put(put("a", NO_LEASE))), only(Op::Put(put("d", SECOND)))];
    [
        request("unrelated", vec![only(Op::Put(put("a", NO_LEASE)))], &[]),
        request("attach", vec![only(Op::Put(put("d", FIRST)))], &[FIRST]),
        request("fence", vec![choice("c", put("d", NO_LEASE), put("f", NO_LEASE))], &[FIRST]),
        request("detach", vec![choice("f", put("d", NO_LEASE), put("b", NO_LEASE))], &[FIRST]),
        request("keep-lease", vec![only(Op::Put(Put { ignore_lease: true, ..put("b", NO_LEASE) }))], &[FIRST]),
        request("read-range", vec![only(Op::Range(range))], &[FIRST]),
        request("delete-range", vec![only(Op::DeleteRange(delete))], &[FIRST, SECOND]),
        request("batch", batch, &[SECOND]),
        request("joint-end", vec![end(&COPIES[..1])], &[FIRST, SECOND]),
    ]
}

fn put(key: &'static str, lease: LeaseId) -> Put {
    Put { key: key.into(), lease, ..Put::default() }
}

fn end(copies: &[LeaseInstance]) -> Command {
    Command::LeaseStep(LeaseStep::End(copies.to_vec()))
}
