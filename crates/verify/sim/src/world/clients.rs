//! The simulated clients. Each sends one request at a time, with a timeout, and records the reply.

mod locking;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use base::{Consistency, GroupId, LeaseId, NodeId, Revision};
use bytes::Bytes;
use mvcc::{
    Command, Compact, Compare, CompareResult, CompareTarget, DeleteRange, KeyValue, LeaseGrant, LeaseRevoke, Op,
    OutcomeResult, Put, RangeRequest, Txn,
};

use super::START_US;
use crate::config::Config;
use crate::history::{ClientReply, ClientRequest, Operation};
use crate::locks::LockCall;
use crate::workload::{
    ACCOUNTS, BANK, FORKS, Intent, KEYS_MAX, LEASED, LISTS, LISTS_PREFIX, PAIRS, PlannedOperation, TOTAL, WIDE_KEYS,
    account_bytes, key_bytes, list_bytes, prefix_end,
};
use locking::{Holding, read_fence};

/// The sender of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Caller {
    Client(u64),
    /// The operator, for a leadership transfer, a partition rule, or a change of users or the fence.
    Operator,
    /// The operator, for the read that follows a revocation or a fence.
    AfterRestriction {
        called_at: u64,
    },
    /// The operator, for a membership change.
    Members,
    /// A job's worker or reaper.
    Job,
    /// A client of a standby.
    Importer,
    /// The node's lock service, with the index of the operation in the history.
    LockService(LockCall, usize),
    /// The node itself, for its watches.
    Hub,
    /// The node itself, for a step of a procedure.
    Procedure,
    /// The node itself, so that reads with bounded staleness need not wait.
    Refresh,
}

/// What a read reads.
#[derive(Clone, Debug)]
pub(crate) enum Reading {
    Range(RangeRequest),
    Txn(Txn),
}

/// A request at a node.
#[derive(Clone, Debug)]
pub(crate) struct Call {
    pub(crate) caller: Caller,
    /// The index of the node's machine.
    pub(crate) machine: usize,
    pub(crate) life: u64,
    /// The group that serves the request.
    pub(crate) group: GroupId,
    /// The request, if it is a read.
    pub(crate) read: Option<Reading>,
}

/// Operations that are overdue by more than this are skipped at the healing.
const OVERDUE_US: u64 = 4_000_000;

/// A client.
#[derive(Default)]
struct Client {
    /// Operations not begun.
    todo: VecDeque<usize>,
    /// The request it waits for.
    waiting: Option<u64>,
    /// The operation in the history it waits for, and the plan it belongs to.
    current: Option<(usize, usize)>,
    /// The step that follows the reply.
    then: Then,
    /// The highest revision that it has received.
    seen: Revision,
    /// Counts its writes, for unique values.
    writes: u64,
    /// The lease it has, as far as it knows.
    lease: Option<LeaseId>,
    /// The lease that it has revoked last.
    revoked: Option<LeaseId>,
    /// The lock that it requested last.
    wants: u64,
    /// The lock it holds, as far as it knows.
    holds: Option<Holding>,
}

/// The second step of what a client does.
#[derive(Clone, Copy, Default)]
enum Then {
    #[default]
    Nothing,
    /// The write of a read-modify-write.
    Write,
    /// This lock, now that there is a lease.
    Lock(u64),
}

/// All clients, and all requests in progress.
pub(crate) struct Clients {
    plan: Vec<PlannedOperation>,
    clients: Vec<Client>,
    /// See [`crate::Config::read_levels`].
    read_levels: bool,
    /// See [`crate::Config::overtakes`].
    overtakes: bool,
    /// Whether a third of the transactions have no failure branch, so that one false compare can end them.
    omits_failures: bool,
    pub(crate) calls: BTreeMap<u64, Call>,
    pub(crate) history: Vec<Operation>,
}

/// What a client does next.
pub(crate) enum Next {
    Nothing,
    /// Check again at this time.
    Wait(u64),
    /// Send this.
    Send {
        node: NodeId,
        request: ClientRequest,
        timeout_us: u64,
    },
}

impl Clients {
    pub(crate) fn new(plan: &[PlannedOperation], config: &Config) -> Self {
        let count = plan.iter().map(|operation| operation.client + 1).max().unwrap_or(0);
        let mut clients: Vec<Client> = (0..count).map(|_| Client::default()).collect();
        for (index, operation) in plan.iter().enumerate() {
            clients[operation.client as usize].todo.push_back(index);
        }
        Self {
            plan: plan.to_vec(),
            clients,
            read_levels: config.read_levels,
            overtakes: config.overtakes,
            omits_failures: config.mostly_transactions,
            calls: BTreeMap::new(),
            history: Vec::new(),
        }
    }

    pub(crate) fn count(&self) -> u64 {
        self.clients.len() as u64
    }

    /// Drops the operations that faults have delayed for too long.
    pub(crate) fn skip_overdue(&mut self, now: u64) {
        let plan = &self.plan;
        for client in &mut self.clients {
            client.todo.retain(|number| START_US + plan[*number].at + OVERDUE_US >= now);
        }
    }

    /// Whether no client waits or has anything left to do.
    pub(crate) fn are_idle(&self) -> bool {
        self.clients.iter().all(|client| client.todo.is_empty() && client.current.is_none())
    }

    /// Whether this client still waits for this request.
    pub(crate) fn waits_for(&self, client: u64, ticket: u64) -> bool {
        self.clients[client as usize].waiting == Some(ticket)
    }

    /// The next action of an idle client. `start` is the world time at which the plan starts.
    pub(crate) fn next(&mut self, client: u64, start: u64, now: u64) -> Next {
        let index = client as usize;
        if self.clients[index].current.is_some() {
            return Next::Nothing;
        }
        let Some(&number) = self.clients[index].todo.front() else { return Next::Nothing };
        let planned = self.plan[number].clone();
        if start + planned.at > now {
            return Next::Wait(start + planned.at);
        }
        self.clients[index].todo.pop_front();
        self.clients[index].then = match planned.intent {
            Intent::Swap { .. } | Intent::Append { .. } | Intent::AppendSeveral { .. } | Intent::Transfer { .. } => {
                Then::Write
            }
            _ => Then::Nothing,
        };
        let request = match self.first_step(client, &planned.intent) {
            ClientRequest::Read(request) if request.serializable && self.read_levels => {
                ClientRequest::ReadAt(self.level(number), request)
            }
            request => request,
        };
        self.begin(client, number, now, request)
    }

    /// Rotates through the consistency levels. A session continues from the highest revision that any client has seen,
    /// as if the clients had shared their revisions.
    fn level(&self, number: usize) -> Consistency {
        match number % 4 {
            0 => Consistency::Session(self.clients.iter().map(|client| client.seen).max().unwrap_or_default()),
            1 => Consistency::Bounded(Duration::from_millis(300)),
            2 => Consistency::Bounded(Duration::from_secs(1)),
            _ => Consistency::Eventual,
        }
    }

    fn begin(&mut self, client: u64, number: usize, now: u64, mut request: ClientRequest) -> Next {
        if let ClientRequest::Write(Command::Txn(txn)) = &mut request
            && self.omits_failures
            && number.is_multiple_of(3)
        {
            txn.failure.clear();
        }
        let planned = &self.plan[number];
        let operation = Operation {
            client,
            node: planned.node,
            connection: 0,
            called_at: now,
            returned_at: None,
            request: request.clone(),
            reply: ClientReply::Unknown,
        };
        self.clients[client as usize].current = Some((self.history.len(), number));
        self.history.push(operation);
        Next::Send { node: planned.node, request, timeout_us: planned.timeout_us }
    }

    pub(crate) fn sent(&mut self, client: u64, ticket: u64) {
        self.clients[client as usize].waiting = Some(ticket);
    }

    /// Records the node and life at which the request arrived, if the client still waits for it.
    pub(crate) fn arrived(&mut self, client: u64, ticket: u64, (node, life): (NodeId, u64)) {
        if let Some((operation, _)) = self.clients[client as usize].current.filter(|_| self.waits_for(client, ticket)) {
            (self.history[operation].node, self.history[operation].connection) = (node, life);
        }
    }

    /// Records the reply to the client's request. Returns its next action.
    pub(crate) fn on_reply(&mut self, client: u64, now: u64, reply: ClientReply) -> Next {
        let index = client as usize;
        self.clients[index].waiting = None;
        let Some((operation, number)) = self.clients[index].current.take() else { return Next::Nothing };
        let seen = match &reply {
            ClientReply::Outcome(outcome) => outcome.revision,
            ClientReply::Range(response) => response.revision,
            ClientReply::Lock(Some(held)) => held.revision,
            ClientReply::Lease(_)
            | ClientReply::Lock(None)
            | ClientReply::Rejected(_)
            | ClientReply::NotApplied
            | ClientReply::Unknown => Revision(0),
        };
        self.clients[index].seen = self.clients[index].seen.max(seen);
        if matches!(reply, ClientReply::Lease(None)) {
            self.clients[index].lease = None;
        }
        self.learn_of_lock(client, operation, &reply);
        let second = match (std::mem::take(&mut self.clients[index].then), &reply) {
            (Then::Write, ClientReply::Range(response)) => Some(self.second_step(client, number, &response.result.kvs)),
            (Then::Lock(lock), ClientReply::Outcome(_)) => Some(self.lock(client, lock, 0)),
            _ => None,
        };
        let entry = &mut self.history[operation];
        entry.returned_at = (reply != ClientReply::Unknown).then_some(now);
        entry.reply = reply;
        match second {
            Some(request) => self.begin(client, number, now, request),
            // The checkers take a request at the very time of a reply for concurrent with it.
            None => Next::Wait(now + u64::from(self.overtakes)),
        }
    }

    fn first_step(&mut self, client: u64, intent: &Intent) -> ClientRequest {
        let seen = self.clients[client as usize].seen.0;
        match *intent {
            Intent::Put { key, padding } => {
                let value = self.value(client, padding);
                ClientRequest::Write(Command::Put(put(key_bytes(key), value)))
            }
            Intent::Delete { key } => ClientRequest::Write(Command::DeleteRange(delete(key, None))),
            Intent::DeleteRange { from, until } => {
                ClientRequest::Write(Command::DeleteRange(delete(from, Some(until))))
            }
            Intent::Get { key, serializable } => ClientRequest::Read(read(key_bytes(key), None, serializable)),
            Intent::Range { from, until, serializable } => {
                ClientRequest::Read(read(key_bytes(from), Some(key_bytes(until)), serializable))
            }
            Intent::GetPast { key, back } => {
                let revision = Revision((seen - back as i64).max(0));
                ClientRequest::Read(RangeRequest { revision, ..read(key_bytes(key), None, false) })
            }
            Intent::Swap { key } => ClientRequest::Read(read(key_bytes(key), None, client.is_multiple_of(2))),
            Intent::Append { list } => ClientRequest::Read(read(list_bytes(list), None, false)),
            Intent::AppendSeveral { .. } => ClientRequest::Read(read_prefix(LISTS_PREFIX, false)),
            Intent::Transfer { serializable, .. } | Intent::Accounts { serializable } => {
                ClientRequest::Read(read_prefix(BANK, serializable))
            }
            Intent::Forks { serializable } => ClientRequest::Read(read_prefix(FORKS, serializable)),
            Intent::Fork => {
                let value = self.value(client, 0);
                // Each key has a directory of its own, so that a partition rule can be added for it.
                ClientRequest::Write(Command::Put(put(format!("{FORKS}{value}/key"), value)))
            }
            Intent::Pair { pair, second } => self.create_of_pair(client, pair, second),
            Intent::Unpair { pair } => {
                let prefix = format!("{PAIRS}{pair}/");
                let range_end = prefix_end(&prefix).into();
                ClientRequest::Write(Command::DeleteRange(DeleteRange { key: prefix.into(), range_end, prev_kv: true }))
            }
            Intent::PutBoth { first, second } => {
                let (one, two) = (self.value(client, 0), self.value(client, 0));
                let mut success = vec![Op::Put(put(key_bytes(first), one))];
                if first != second {
                    success.push(Op::Put(put(key_bytes(second), two)));
                }
                let target = CompareTarget::Version(0);
                let compares = vec![compare(key_bytes(first), CompareResult::Greater, target)];
                let failure = vec![Op::Range(read(key_bytes(second), None, false))];
                ClientRequest::Write(Command::Txn(Txn { compares, success, failure }))
            }
            Intent::PutHot { other, prev_kv } => self.put_hot(client, other, prev_kv),
            Intent::PutMany { deletes } => self.put_many(client, deletes),
            Intent::Grant { ttl_s } => self.grant(client, ttl_s),
            Intent::KeepAlive => match self.clients[client as usize].lease {
                Some(lease) => ClientRequest::KeepAlive(lease),
                None => self.grant(client, 3),
            },
            Intent::KeepAliveRevoked => match self.clients[client as usize].revoked {
                Some(lease) => ClientRequest::KeepAlive(lease),
                None => self.grant(client, 3),
            },
            Intent::Attach { key } => {
                let Some(lease) = self.clients[client as usize].lease else { return self.grant(client, 5) };
                let (key, value) = (format!("{LEASED}{key}/{client}"), self.value(client, 0));
                ClientRequest::Write(Command::Put(Put { lease, ..put(key, value) }))
            }
            Intent::AttachAndPut { key, other } => {
                let Some(lease) = self.clients[client as usize].lease else { return self.grant(client, 5) };
                let leased = Put { lease, ..put(format!("{LEASED}{key}/{client}"), self.value(client, 0)) };
                let success = vec![Op::Put(leased), Op::Put(put(key_bytes(other), self.value(client, 0)))];
                ClientRequest::Write(Command::Txn(Txn { success, ..Txn::default() }))
            }
            Intent::Revoke => match self.clients[client as usize].lease.take() {
                Some(id) => {
                    self.clients[client as usize].revoked = Some(id);
                    ClientRequest::Write(Command::LeaseRevoke(LeaseRevoke { id }))
                }
                None => self.grant(client, 2),
            },
            Intent::Lock { lock, ttl_s } => self.lock(client, lock, ttl_s),
            Intent::Guarded { lock } => self.write_guarded(client).unwrap_or_else(|| read_fence(lock)),
            Intent::Unlock { lock } => self.unlock(client).unwrap_or_else(|| read_fence(lock)),
            Intent::Compact { back } => {
                ClientRequest::Write(Command::Compact(Compact { revision: Revision((seen - back as i64).max(1)) }))
            }
        }
    }

    /// A lease id that was never used before.
    fn grant(&mut self, client: u64, ttl_s: i64) -> ClientRequest {
        let state = &mut self.clients[client as usize];
        state.writes += 1;
        let id = LeaseId(((client + 1) * 1_000_000 + state.writes) as i64);
        state.lease = Some(id);
        ClientRequest::Write(Command::LeaseGrant(LeaseGrant { id, ttl_s }))
    }

    /// Creates one key of a pair if neither exists. Odd pairs compare the range instead of the two keys.
    fn create_of_pair(&mut self, client: u64, pair: u64, second: bool) -> ClientRequest {
        let prefix = format!("{PAIRS}{pair}/");
        let (one, other) = (format!("{prefix}a"), format!("{prefix}b"));
        let absent = |key: &String| compare(key.clone(), CompareResult::Equal, CompareTarget::Version(0));
        let compares = if pair.is_multiple_of(2) {
            vec![absent(&one), absent(&other)]
        } else {
            vec![Compare { range_end: prefix_end(&prefix).into(), ..absent(&prefix) }]
        };
        let mine = if second { other } else { one };
        let success = vec![Op::Put(put(mine, self.value(client, 0)))];
        ClientRequest::Write(Command::Txn(Txn {
            compares,
            success,
            failure: vec![Op::Range(read_prefix(PAIRS, false))],
        }))
    }

    fn put_hot(&mut self, client: u64, other: u64, prev_kv: bool) -> ClientRequest {
        let hot = Put { prev_kv, ..put(key_bytes(0), self.value(client, 0)) };
        let success = vec![Op::Put(hot), Op::Put(put(key_bytes(other), self.value(client, 0)))];
        ClientRequest::Write(Command::Txn(Txn { success, ..Txn::default() }))
    }

    fn put_many(&mut self, client: u64, deletes: bool) -> ClientRequest {
        let mut success: Vec<_> =
            (0..WIDE_KEYS).map(|key| Op::Put(put(key_bytes(key), self.value(client, 0)))).collect();
        if deletes {
            let (key, range_end) = (key_bytes(WIDE_KEYS).into(), key_bytes(WIDE_KEYS + 2).into());
            success.push(Op::DeleteRange(DeleteRange { key, range_end, prev_kv: false }));
        }
        success.push(Op::Range(RangeRequest { limit: 2, ..read(key_bytes(0), Some(key_bytes(KEYS_MAX)), false) }));
        ClientRequest::Write(Command::Txn(Txn { success, ..Txn::default() }))
    }

    /// The write of a read-modify-write: nothing happens if a key was changed since it was read.
    fn second_step(&mut self, client: u64, number: usize, found: &[KeyValue]) -> ClientRequest {
        let writes = match self.plan[number].intent {
            Intent::Transfer { from, to, amount, .. } => return transfer(found, (from, to), amount as i64),
            Intent::Append { list } => vec![self.appended(client, list, found)],
            Intent::AppendSeveral { first, count } => {
                (first..first + count).map(|list| self.appended(client, list % LISTS, found)).collect()
            }
            Intent::Swap { key } => vec![(key_bytes(key), self.value(client, 0))],
            _ => unreachable!("only swaps, appends and transfers have a second step"),
        };
        let failure: Vec<Op> = writes.iter().map(|(key, _)| Op::Range(read(key.clone(), None, false))).collect();
        let compares = writes.iter().map(|(key, _)| unchanged(key, found)).collect();
        // The transaction returns what it read, so that the checker can order it.
        let puts = writes.into_iter().map(|(key, value)| Op::Put(put(key, value)));
        let success = failure.iter().cloned().chain(puts).collect();
        ClientRequest::Write(Command::Txn(Txn { compares, success, failure }))
    }

    /// The key of a list, and the list as it was found with one more element.
    fn appended(&mut self, client: u64, list: u64, found: &[KeyValue]) -> (String, String) {
        let (key, mine) = (list_bytes(list), self.element(client));
        let before = found.iter().find(|kv| kv.key == key.as_bytes()).map(|kv| String::from_utf8_lossy(&kv.value));
        (key, before.map_or(mine.clone(), |before| format!("{before},{mine}")))
    }

    /// A unique list element: a decimal number.
    fn element(&mut self, client: u64) -> String {
        let writes = &mut self.clients[client as usize].writes;
        *writes += 1;
        format!("{}{:06}", client + 1, *writes)
    }

    /// A value that is never written twice.
    fn value(&mut self, client: u64, padding: u64) -> String {
        let writes = &mut self.clients[client as usize].writes;
        *writes += 1;
        format!("{client}.{writes}{}", "x".repeat(padding as usize))
    }
}

fn put(key: String, value: String) -> Put {
    Put { key: key.into(), value: value.into(), lease: LeaseId(0), ..Put::default() }
}

fn delete(from: u64, until: Option<u64>) -> DeleteRange {
    let range_end = until.map_or_default(|until| key_bytes(until).into());
    DeleteRange { key: key_bytes(from).into(), range_end, prev_kv: true }
}

fn read(key: String, until: Option<String>, serializable: bool) -> RangeRequest {
    let range_end = until.map_or_default(Bytes::from);
    RangeRequest { key: key.into(), range_end, serializable, ..RangeRequest::default() }
}

fn read_prefix(prefix: &str, serializable: bool) -> RangeRequest {
    read(prefix.to_owned(), Some(prefix_end(prefix)), serializable)
}

/// A comparison that succeeds if the key is unchanged since it was read.
fn unchanged(key: &str, found: &[KeyValue]) -> Compare {
    let revision = found.iter().find(|kv| kv.key == key.as_bytes()).map_or(Revision(0), |kv| kv.mod_revision);
    compare(key.to_owned(), CompareResult::Equal, CompareTarget::ModRevision(revision))
}

/// Moves an amount if both accounts are as they were found; the first transfer opens them all.
fn transfer(found: &[KeyValue], (from, to): (u64, u64), amount: i64) -> ClientRequest {
    let balance = |account: u64| {
        let kv = found.iter().find(|kv| kv.key == account_bytes(account).as_bytes());
        kv.and_then(|kv| std::str::from_utf8(&kv.value).ok()?.parse::<i64>().ok())
    };
    let (compares, balances) = match (balance(from), balance(to)) {
        (Some(poorer), Some(richer)) => {
            let compares = vec![unchanged(&account_bytes(from), found), unchanged(&account_bytes(to), found)];
            (compares, vec![(from, poorer - amount), (to, richer + amount)])
        }
        _ => {
            let compares = vec![unchanged(&account_bytes(0), &[])];
            (compares, (0..ACCOUNTS).map(|account| (account, TOTAL / ACCOUNTS as i64)).collect())
        }
    };
    let success = balances.iter().map(|(account, balance)| Op::Put(put(account_bytes(*account), balance.to_string())));
    let failure = vec![Op::Range(read_prefix(BANK, false))];
    ClientRequest::Write(Command::Txn(Txn { compares, success: success.collect(), failure }))
}

fn compare(key: String, result: CompareResult, target: CompareTarget) -> Compare {
    Compare { key: key.into(), range_end: Bytes::new(), result, target }
}

/// Whether an outcome is a transaction that took its other branch.
pub(crate) fn is_conflict(reply: &ClientReply) -> bool {
    let ClientReply::Outcome(outcome) = reply else { return false };
    matches!(&outcome.result, OutcomeResult::Txn(txn) if !txn.succeeded)
}
