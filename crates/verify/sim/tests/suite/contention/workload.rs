//! The requests of one client. A transaction has two keys in different ranges, and all keys exist.

use std::sync::LazyLock;

use base::{NodeId, Prng, Revision};
use bytes::Bytes;
use mvcc::{
    Command, Compare, CompareResult, CompareTarget, KeyValue, Op, OpOutcome, OpResult, OutcomeResult, Put,
    RangeRequest, Txn, TxnResult,
};
use sim::{ClientReply, ClientRequest, Testbed};

pub(super) const KEYS: u64 = 12_000;
/// The number of the hot key. It is also an account, and the most popular key under Zipf's law.
pub(super) const HOT: u64 = 0;
/// The keys from this number on are cold.
const ACCOUNTS: u64 = 24;
const ZIPF_EXPONENT: f64 = 0.99;

/// The cumulative weight of each key.
static ZIPF_SUMS: LazyLock<Vec<u64>> = LazyLock::new(|| {
    let mut sums = Vec::new();
    for rank in 1..=KEYS {
        sums.push(sums.last().unwrap_or(&0) + (1e9 * (rank as f64).powf(-ZIPF_EXPONENT)) as u64);
    }
    sums
});

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Workload {
    /// A plain put of a cold key.
    Put,
    PutHot,
    GetHot,
    /// Checks that two cold keys exist, and puts both.
    Uniform,
    /// Checks that the hot key exists, as the holder of a lock does, and puts a cold one.
    Fenced,
    Zipf,
    /// Checks that the hot key and a cold one exist, and puts both.
    Hot,
    /// The same, but a compare covers the hot key and its neighbour.
    HotWithRange,
    /// The same as `Hot`, but the response has the previous pairs.
    HotWithPairs,
    /// Reads two accounts, and puts both if neither has changed.
    Bank,
    /// Reads the hot key, and puts it and a cold one if it has not changed.
    Counter,
    /// The same without a read: a failed swap returns the hot key, as it does for Kubernetes.
    SwapOrGet,
}

/// A request that was not applied, or whose outcome is unknown.
#[derive(Debug)]
pub(super) struct Failed;

pub(super) struct Client<'a, 'b> {
    testbed: &'a Testbed<'b>,
    ranges: u64,
    pub(super) node: NodeId,
    pub(super) random: Prng,
    /// The last known revision of the hot key.
    known: Revision,
    /// The revision of each of its writes to the hot key, and that of the replaced pair if the client knows it.
    pub(super) hot_writes: Vec<(Revision, Option<Revision>)>,
}

impl<'a, 'b> Client<'a, 'b> {
    pub(super) fn new(testbed: &'a Testbed<'b>, node: NodeId, seed: u64) -> Self {
        let ranges = testbed.topology().live_rows().count() as u64;
        Self { testbed, ranges, node, random: Prng::new(seed), known: Revision(0), hot_writes: Vec::new() }
    }

    /// Returns false if a compare has failed.
    pub(super) async fn attempt(&mut self, workload: Workload) -> Result<bool, Failed> {
        let keys = self.draw_pair(workload).map(|number| key(self.ranges, number));
        let put = |key: &Bytes| Put { key: key.clone(), prev_kv: workload == Workload::HotWithPairs, ..Put::default() };
        let success = keys.iter().map(put).map(Op::Put).collect();
        let mut txn = Txn { compares: keys.iter().map(exists).collect(), success, failure: Vec::new() };
        match workload {
            Workload::Put | Workload::PutHot => {
                let (revision, _) = self.call(ClientRequest::Write(Command::Put(put(&keys[0])))).await?;
                self.hot_writes.extend((workload == Workload::PutHot).then_some((revision, None)));
                return Ok(true);
            }
            Workload::GetHot => return Ok(self.get_hot().await?.is_some()),
            Workload::Uniform | Workload::Zipf | Workload::Hot | Workload::HotWithPairs => {}
            Workload::Fenced => drop(txn.success.remove(0)),
            Workload::HotWithRange => txn.compares[0].range_end = key(self.ranges, HOT + 2 * self.ranges),
            Workload::Bank => txn.compares = self.read_revisions(&keys).await?,
            Workload::Counter => txn.compares = self.read_revisions(&keys[..1]).await?,
            Workload::SwapOrGet => {
                txn.compares = vec![is_unchanged(&keys[0], self.known)];
                txn.failure = vec![Op::Range(get(&keys[0]))];
            }
        }
        let (revision, result) = self.transact(ClientRequest::Write(Command::Txn(txn.clone()))).await?;
        if result.succeeded {
            self.record_commit(&txn, revision, &result);
        } else if workload == Workload::SwapOrGet {
            let current = pair(&result.responses[0]).mod_revision;
            assert!(current > self.known, "a swap of revision {} fails, but returns {current}", self.known);
            self.known = current;
        }
        Ok(result.succeeded)
    }

    pub(super) async fn get_hot(&self) -> Result<Option<KeyValue>, Failed> {
        match self.testbed.send(self.node, ClientRequest::Read(get(&key(self.ranges, HOT)))).await.response {
            ClientReply::Range(mut response) => Ok(response.result.kvs.pop()),
            ClientReply::NotApplied | ClientReply::Unknown => Err(Failed),
            reply => panic!("a get ends with {reply:?}"),
        }
    }

    /// Sends a write that must succeed.
    pub(super) async fn write(&self, command: Command) {
        self.call(ClientRequest::Write(command)).await.expect("the write succeeds");
    }

    fn record_commit(&mut self, txn: &Txn, revision: Revision, result: &TxnResult) {
        let hot = key(self.ranges, HOT);
        for (index, operation) in txn.success.iter().enumerate() {
            if let Op::Put(put) = operation
                && put.key == hot
            {
                let replaced = match txn.compares[index].target {
                    CompareTarget::ModRevision(compared) => Some(compared),
                    _ => put.prev_kv.then(|| pair(&result.responses[index]).mod_revision),
                };
                self.hot_writes.push((revision, replaced));
                self.known = revision;
            }
        }
    }

    /// Reads keys, and returns the compares that hold until they change.
    async fn read_revisions(&self, keys: &[Bytes]) -> Result<Vec<Compare>, Failed> {
        let success = keys.iter().map(get).map(Op::Range).collect();
        let (_, result) = self.transact(ClientRequest::ReadTxn(Txn { success, ..Txn::default() })).await?;
        Ok(result.responses.iter().map(pair).map(|pair| is_unchanged(&pair.key, pair.mod_revision)).collect())
    }

    async fn transact(&self, request: ClientRequest) -> Result<(Revision, TxnResult), Failed> {
        match self.call(request).await? {
            (revision, OutcomeResult::Txn(result)) => Ok((revision, result)),
            other => panic!("a transaction ends with {other:?}"),
        }
    }

    async fn call(&self, request: ClientRequest) -> Result<(Revision, OutcomeResult), Failed> {
        match self.testbed.send(self.node, request).await.response {
            ClientReply::Outcome(outcome) if !matches!(outcome.result, OutcomeResult::Rejected(_)) => {
                Ok((outcome.revision, outcome.result))
            }
            ClientReply::NotApplied | ClientReply::Unknown => Err(Failed),
            reply => panic!("a request ends with {reply:?}"),
        }
    }

    /// The numbers of two keys in different ranges.
    fn draw_pair(&mut self, workload: Workload) -> [u64; 2] {
        let is_spread = matches!(workload, Workload::Put | Workload::Uniform | Workload::Zipf | Workload::Bank);
        let first = if is_spread { self.draw(workload) } else { HOT };
        loop {
            let second = self.draw(workload);
            if first % self.ranges != second % self.ranges {
                return [first, second];
            }
        }
    }

    fn draw(&mut self, workload: Workload) -> u64 {
        match workload {
            Workload::Bank => self.random.below(ACCOUNTS),
            Workload::Zipf => {
                let point = self.random.below(ZIPF_SUMS[KEYS as usize - 1]);
                ZIPF_SUMS.partition_point(|sum| *sum <= point) as u64
            }
            _ => ACCOUNTS + self.random.below(KEYS - ACCOUNTS),
        }
    }
}

/// Consecutive numbers are in different ranges, and the lowest ones are their bounds.
pub(super) fn key(ranges: u64, number: u64) -> Bytes {
    format!("range/{:02}/{:04}", number % ranges, number / ranges).into()
}

fn get(key: &Bytes) -> RangeRequest {
    RangeRequest { key: key.clone(), ..RangeRequest::default() }
}

fn exists(key: &Bytes) -> Compare {
    let target = CompareTarget::Version(0);
    Compare { key: key.clone(), range_end: Bytes::new(), result: CompareResult::Greater, target }
}

fn is_unchanged(key: &Bytes, revision: Revision) -> Compare {
    Compare { result: CompareResult::Equal, target: CompareTarget::ModRevision(revision), ..exists(key) }
}

/// The pair that a get has read, or that a put has replaced.
fn pair(response: &OpOutcome) -> &KeyValue {
    let pair = match &response.result {
        OpResult::Range(range) => range.kvs.first(),
        OpResult::Put(put) => put.prev_kv.as_ref(),
        _ => None,
    };
    pair.unwrap_or_else(|| panic!("{response:?} lacks a pair"))
}
