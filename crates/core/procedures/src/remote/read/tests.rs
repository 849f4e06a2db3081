//! Remote reads equal reads of one joined view, whatever the placement, the page size and the failures.

use std::assert_matches;
use std::cell::Cell;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use base::planted::{Defect, plant};
use base::threshold::Thresholds;
use base::{ClusterVersion, Consistency, NodeId, Prng, Revision};
use bytes::Bytes;
use futures_util::FutureExt as _;
use mvcc::partial::{LARGE_PAGE_BYTES_MAX, PAGE_BYTES_MAX, Query};
use mvcc::{
    AddedRule, Command, Compare, CompareResult, CompareTarget, DeleteRange, KeyValue, Op, OutcomeResult, PairSink, Put,
    RangeRequest, RangeResponse, RangeStream, ReadError, Reject, RuleFate, SortOrder, SortTarget, Txn,
};
use placement::Reach;

use super::message::{At, Request};
use super::test_cluster::{Cluster, MEMBERS, Member, NO_LEADER};
use super::{Error, RemoteReadHost as _, Snapshot, Stream, Subject, make_visible, serve};
use crate::consistency::Recency;
use crate::host::{Member as _, test_cluster};
use crate::remote::Caller as _;
use crate::routing::Routing;
use node::protocol::CallGrants;

type Failed = Error<test_cluster::Error>;

const STRONG: Consistency = Consistency::Strong;

fn ready<T>(future: impl Future<Output = T>) -> T {
    future.now_or_never().expect("the test cluster never waits")
}

fn open(member: &Member<'_>, subject: Subject<'_>, level: Consistency) -> Result<Snapshot, Failed> {
    let revision = match subject {
        Subject::Range(request) => request.revision,
        Subject::Txn(txn) => txn.latest_requested(),
    };
    ready(Snapshot::open(member, subject, Recency { revision, ..Recency::at(level) }))
}

fn read(member: &Member<'_>, request: &RangeRequest, level: Consistency) -> Result<RangeResponse, Failed> {
    ready(open(member, Subject::Range(request), level)?.range(member, request, usize::MAX, None))
}

fn stream(member: &Member<'_>, request: &RangeRequest) -> Result<Stream, Failed> {
    ready(open(member, Subject::Range(request), STRONG)?.stream(member, request))
}

fn put(cluster: &Cluster, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Revision {
    let put = Put { key: key.into(), value: value.into(), ..Put::default() };
    let reach = cluster.routing.borrow().reach(&put.key, b"", Revision(0));
    cluster.write(&reach, &Command::Put(put))
}

fn span(key: impl Into<Bytes>, range_end: impl Into<Bytes>) -> RangeRequest {
    RangeRequest { key: key.into(), range_end: range_end.into(), ..RangeRequest::default() }
}

fn everything() -> RangeRequest {
    span("\0", "\0")
}

/// 40 keys in all partitions.
fn filled(value_bytes: usize) -> Cluster {
    let cluster = Cluster::new(1);
    for number in 0..40 {
        put(&cluster, format!("{number:02}/key"), vec![b'v'; value_bytes]);
    }
    cluster
}

/// Random data and requests.
struct Generator<'a>(&'a Cluster);

impl Generator<'_> {
    fn pick<T: Clone>(&self, choices: &[T]) -> T {
        choices[self.0.below(choices.len() as u64) as usize].clone()
    }

    fn key(&self) -> Bytes {
        format!("{}{}{}", self.0.below(6), self.pick(&["/", "/", "-"]), self.0.below(5)).into()
    }

    fn value(&self) -> Bytes {
        vec![b'a' + self.0.below(3) as u8; self.pick(&[0, 1, 1, 2, 40])].into()
    }

    /// Usually 0, otherwise from the past, the future or below zero.
    fn revision(&self, one_in: u64) -> Revision {
        let any = self.0.below(self.0.revision.get().0 as u64 + 6) as i64 - 2;
        Revision(if self.0.below(one_in) == 0 { any } else { 0 })
    }

    fn span(&self) -> RangeRequest {
        let directory = self.0.below(6);
        match self.0.below(6) {
            0 => span(self.key(), ""),
            1 => span(format!("{directory}/"), format!("{directory}0")),
            2 => span(self.key(), self.key()),
            3 => span(self.key(), "\0"),
            _ => everything(),
        }
    }

    fn write(&self) {
        match self.0.below(40) {
            0 => self.0.compact(Revision(1 + self.0.revision.get().0 / 3)),
            1..5 => {
                let delete = DeleteRange { key: self.key(), ..DeleteRange::default() };
                self.0.write(&Reach::All, &Command::DeleteRange(delete));
            }
            _ => _ = put(self.0, self.key(), self.value()),
        }
    }

    fn range(&self) -> RangeRequest {
        use SortTarget::{Create, Key, Mod, Value, Version};
        RangeRequest {
            limit: self.pick(&[0, 0, -1, 1, 2, 5, 20, i64::MAX]),
            revision: self.revision(4),
            sort_order: self.pick(&[SortOrder::None, SortOrder::None, SortOrder::Ascend, SortOrder::Descend]),
            sort_target: self.pick(&[Key, Key, Key, Version, Create, Mod, Value]),
            keys_only: self.0.below(4) == 0,
            count_only: self.0.below(8) == 0,
            min_mod_revision: self.revision(10),
            max_mod_revision: self.revision(10),
            min_create_revision: self.revision(10),
            max_create_revision: self.revision(10),
            ..self.span()
        }
    }

    fn compare(&self) -> Compare {
        use CompareResult::{Equal, Greater, Less, NotEqual};
        let RangeRequest { key, range_end, .. } = self.span();
        let target = self.pick(&[
            CompareTarget::Version(self.0.below(3) as i64),
            CompareTarget::ModRevision(self.revision(2)),
            CompareTarget::Value(self.value()),
        ]);
        Compare { key, range_end, result: self.pick(&[Equal, Greater, Less, NotEqual]), target }
    }

    fn txn(&self, depth: u64) -> Txn {
        let op = |_| if self.0.below(6) < depth { Op::Txn(self.txn(depth - 1)) } else { Op::Range(self.range()) };
        let ops = || (0..self.0.below(4)).map(op).collect();
        Txn { compares: (0..self.0.below(3)).map(|_| self.compare()).collect(), success: ops(), failure: ops() }
    }
}

fn compare<T: PartialEq + std::fmt::Debug>(
    request: &dyn std::fmt::Debug,
    found: Result<T, Failed>,
    expected: Result<T, Failed>,
) -> Result<(), String> {
    if found == expected { Ok(()) } else { Err(format!("{request:?}\nreturns {found:?}\ninstead of {expected:?}")) }
}

fn check_range(cluster: &Cluster, member: &Member<'_>, request: &RangeRequest, bytes_max: usize) -> Result<(), String> {
    let snapshot = open(member, Subject::Range(request), STRONG).unwrap();
    let expected = mvcc::range_whole(&cluster.joined(), request, bytes_max).map_err(Failed::from);
    let expected = expected.and_then(|response| response.ok_or(Error::TooLarge));
    compare(request, ready(snapshot.range(member, request, bytes_max, None)), expected)
}

fn check_stream(cluster: &Cluster, member: &Member<'_>, request: &RangeRequest) -> Result<(), String> {
    let streamed = stream(member, request).and_then(|mut stream| {
        let mut kvs = Vec::new();
        loop {
            let chunk = ready(stream.chunk(member, 3, 70))?.expect("the last chunk has the end");
            assert!(chunk.kvs.len() <= 3, "{chunk:?}");
            assert!(chunk.kvs.len() == 1 || chunk.kvs.iter().map(mvcc::stored_bytes).sum::<usize>() <= 70, "{chunk:?}");
            kvs.extend(chunk.kvs);
            if let Some(end) = chunk.end {
                assert_eq!(ready(stream.chunk(member, 3, 70)), Ok(None));
                let result = mvcc::RangeResult { kvs, more: end.more, count: end.count };
                return Ok(RangeResponse { revision: end.revision, result });
            }
        }
    });
    compare(request, streamed, mvcc::range(&cluster.joined(), request).map_err(Failed::from))
}

fn check_txn(cluster: &Cluster, member: &Member<'_>, txn: &Txn, bytes_max: usize) -> Result<(), String> {
    let outcome = mvcc::read_txn(&cluster.joined(), txn, bytes_max).unwrap();
    let expected = match outcome.result {
        OutcomeResult::Txn(result) => Ok((outcome.revision, result)),
        OutcomeResult::Rejected(reject) => Err(Error::Rejected(reject)),
        OutcomeResult::ResponseTooLarge => Err(Error::TooLarge),
        other => panic!("a read-only transaction returns {other:?}"),
    };
    compare(txn, ready(open(member, Subject::Txn(txn), STRONG).unwrap().txn(member, txn, bytes_max)), expected)
}

/// Whether a limited sort is abandoned as too large depends on the pairs that it sees before the best ones.
fn is_limited_sort(op: &Op) -> bool {
    match op {
        Op::Range(range) => range.limit > 0 && !RangeStream::supports(range),
        Op::Txn(txn) => txn.success.iter().chain(&txn.failure).any(is_limited_sort),
        Op::Put(_) | Op::DeleteRange(_) | Op::Record(_) | Op::Empty => false,
    }
}

fn check_seed(seed: u64) -> Result<(), String> {
    let cluster = &if seed % 4 < 2 { Cluster::new(seed) } else { Cluster::new(seed).ordered() };
    let generator = Generator(cluster);
    cluster.page_bytes.set(generator.pick(&[0, 60, 200, 600, PAGE_BYTES_MAX]));
    cluster.page_memory_bytes.set([0, 400, usize::MAX][seed as usize % 3]);
    cluster.failure_percent.set(generator.pick(&[0, 20]));
    for _ in 0..30 {
        (0..4).for_each(|_| generator.write());
        let member = &cluster.member(1 + cluster.below(MEMBERS));
        let (range, txn) = (generator.range(), generator.txn(2));
        let budget = |op| if is_limited_sort(&op) { usize::MAX } else { generator.pick(&[30, 400, usize::MAX]) };
        check_range(cluster, member, &range, budget(Op::Range(range.clone())))?;
        check_txn(cluster, member, &txn, budget(Op::Txn(txn.clone())))?;
        if RangeStream::supports(&range) {
            check_stream(cluster, member, &range)?;
        }
    }
    Ok(())
}

fn check_seeds() -> Result<(), String> {
    (0..60).try_for_each(|seed| {
        let thresholds = if seed % 2 == 0 { Thresholds::small(&mut Prng::new(seed)) } else { Thresholds::production() };
        thresholds.apply(|| check_seed(seed)).0.map_err(|difference| format!("seed {seed}: {difference}"))
    })
}

#[test]
fn each_member_counts_the_keys_of_a_paged_list_at_most_twice() {
    for members in [1, 3] {
        let cluster = &filled(1);
        let servers: Vec<_> = (1..=members).map(|id| cluster.member(id)).collect();
        let (mut request, revision) = (RangeRequest { limit: 1, ..everything() }, cluster.revision.get());
        for (number, member) in servers.iter().cycle().take(40).enumerate() {
            check_range(cluster, member, &request, usize::MAX).unwrap();
            put(cluster, format!("{:02}/new", 39 - number), "v");
            request = RangeRequest { key: format!("{number:02}/key\0").into(), revision, ..request };
        }
        let counted = cluster.counted.get();
        assert!((40..80 * members).contains(&counted), "{counted} keys were counted for {members} members");
    }
}

#[test]
fn remembered_counts_never_change_a_response() {
    let cluster = &Cluster::new(1);
    let (generator, member) = (Generator(cluster), cluster.member(1));
    for _ in 0..100 {
        generator.write();
        for _ in 0..20 {
            let revision = generator.pick(&[0, cluster.revision.get().0, cluster.revision.get().0 - 1].map(Revision));
            let range = generator.pick(&[generator.range(), span(generator.key(), "\0"), span(generator.key(), "4")]);
            let request = RangeRequest { limit: cluster.below(4) as i64, revision, ..range };
            check_range(cluster, &member, &request, usize::MAX).unwrap();
        }
    }
}

#[test]
fn random_reads_equal_those_of_one_joined_view() {
    check_seeds().unwrap_or_else(|difference| panic!("{difference}"));
}

#[test]
fn a_partition_that_is_missing_from_a_merge_is_noticed() {
    plant(Some(Defect::PartitionMissing));
    let result = check_seeds();
    plant(None);
    assert!(result.is_err());
}

#[test]
fn a_read_fails_if_no_holder_responds() {
    let cluster = filled(1);
    cluster.failure_percent.set(100);
    for member in 1..=MEMBERS {
        let result = read(&cluster.member(member), &everything(), STRONG);
        assert_matches!(result, Err(Error::Call(_)));
    }
}

#[test]
fn pages_are_bounded_and_a_limit_fetches_no_more_than_it_needs() {
    let cluster = filled(500_000);
    cluster.page_bytes.set(usize::MAX);
    let by_value = RangeRequest { sort_order: SortOrder::Descend, sort_target: SortTarget::Value, ..everything() };
    for request in [everything(), by_value] {
        assert_eq!(read(&cluster.member(1), &request, STRONG).unwrap().result.kvs.len(), 40);
    }
    assert!(cluster.replies.take().iter().all(|bytes| *bytes <= LARGE_PAGE_BYTES_MAX));
    read(&cluster.member(1), &RangeRequest { limit: 1, ..everything() }, STRONG).unwrap();
    let replies = cluster.replies.take();
    assert!(replies.len() <= 3 && replies.iter().all(|bytes| *bytes < 1_001_000), "{replies:?}");
}

/// 30 MB on three holders, with the page size of the server.
fn large(cluster: Cluster) -> Cluster {
    for number in 0..600 {
        put(&cluster, format!("{}{:02}/key", number / 100, number % 100), vec![b'v'; 50_000]);
    }
    cluster.page_bytes.set(PAGE_BYTES_MAX);
    cluster.page_memory_bytes.set(usize::MAX);
    cluster
}

/// The size of each reply for a list of a [`large`] cluster.
fn replies_of_list(cluster: &Cluster, limit: i64) -> Vec<usize> {
    let result = read(&cluster.member(1), &RangeRequest { limit, ..span("0", "6") }, STRONG).unwrap().result;
    assert_eq!(result.kvs.len(), if limit == 0 { 600 } else { limit as usize });
    assert_eq!(cluster.reserved_bytes(), 0);
    cluster.replies.take()
}

#[test]
fn a_large_list_takes_few_calls_if_there_is_memory() {
    for cluster in [Cluster::new(1), Cluster::new(1).ordered()].map(large) {
        let replies = replies_of_list(&cluster, 0);
        assert!(replies.len() <= 13, "{replies:?}");
        let replies = replies_of_list(&cluster, 100);
        assert!(replies.len() <= 12, "{replies:?}");
        assert!(replies.iter().sum::<usize>() <= 2 * 100 * 50_000, "{replies:?}");
        cluster.page_memory_bytes.set(0);
        assert!(replies_of_list(&cluster, 0).len() >= 120);
    }
}

#[test]
fn pages_stay_small_on_a_slow_link() {
    let cluster = large(Cluster::new(1));
    let delay = |cluster: &Cluster| cluster.now.set(cluster.now.get() + Duration::from_secs(3));
    cluster.before_call.replace(Some(Box::new(delay)));
    assert!(replies_of_list(&cluster, 0).iter().all(|bytes| *bytes <= PAGE_BYTES_MAX));
}

#[test]
fn a_stream_keeps_the_memory_of_its_large_pages_between_chunks() {
    let cluster = large(Cluster::new(1));
    cluster.page_memory_bytes.set(3 << 20);
    let member = &cluster.member(1);
    let mut stream = stream(member, &everything()).unwrap();
    let mut returned = 0;
    while let Some(chunk) = ready(stream.chunk(member, 1, usize::MAX)).unwrap() {
        returned += chunk.kvs.iter().map(mvcc::stored_bytes).sum::<usize>();
        let held = cluster.replies.borrow().iter().sum::<usize>().saturating_sub(returned);
        assert!(held <= cluster.reserved_bytes() + 3 * PAGE_BYTES_MAX, "{held} bytes after {returned}");
    }
    assert!(cluster.replies.take().iter().any(|bytes| *bytes > 1 << 20));
    assert_eq!(cluster.reserved_bytes(), 0);
}

#[test]
fn a_limit_reads_no_values_of_the_ranges_that_it_does_not_reach() {
    let cluster = Cluster::new(1).ordered();
    for number in 0..60 {
        put(&cluster, format!("{}/{}", number / 10, number % 10), vec![b'v'; 1000]);
    }
    cluster.page_bytes.set(usize::MAX);
    let result = read(&cluster.member(1), &RangeRequest { limit: 11, ..span("0", "6") }, STRONG).unwrap().result;
    assert_eq!((result.kvs.len(), result.count, result.more), (11, 60, true));
    // One more pair shows that there are more.
    assert_eq!(cluster.replies.take().iter().sum::<usize>() / 1000, 12);
}

#[test]
fn writes_between_pages_are_not_visible() {
    let cluster = filled(1);
    let expected = mvcc::range(&cluster.joined(), &everything()).unwrap();
    cluster.before_call.replace(Some(Box::new(|cluster: &Cluster| Generator(cluster).write())));
    assert_eq!(read(&cluster.member(1), &everything(), STRONG), Ok(expected));
}

/// Compacts everything before every tenth call, at most `times` times.
fn compact_between_pages(cluster: &Cluster, times: u64) {
    let calls = Cell::new(0u64);
    cluster.before_call.replace(Some(Box::new(move |cluster: &Cluster| {
        calls.set(calls.get() + 1);
        if calls.get().is_multiple_of(10) && calls.get() / 10 <= times {
            cluster.compact(put(cluster, "00/key", "new"));
        }
    })));
}

#[test]
fn a_compaction_restarts_a_read_of_the_latest_state_but_ends_a_stream() {
    let cluster = &filled(40);
    let member = &cluster.member(1);
    compact_between_pages(cluster, 2);
    let response = read(member, &everything(), STRONG).unwrap();
    assert_eq!(Ok::<_, ReadError>(response), mvcc::range(&cluster.joined(), &everything()));

    compact_between_pages(cluster, 1);
    let named = RangeRequest { revision: cluster.revision.get(), ..everything() };
    assert_eq!(read(member, &named, STRONG), Err(Error::Rejected(Reject::Compacted)));

    compact_between_pages(cluster, 1);
    let mut stream = stream(member, &everything()).unwrap();
    assert_eq!(ready(stream.chunk(member, usize::MAX, usize::MAX)), Err(Error::Rejected(Reject::Compacted)));

    compact_between_pages(cluster, u64::MAX);
    assert_eq!(read(member, &everything(), STRONG), Err(Error::Overtaken));
}

#[test]
fn a_read_is_routed_again_if_a_holder_knows_a_newer_rule() {
    let cluster = &Cluster::new(1);
    let rule = AddedRule { prefix: "a/".into(), text: "a/=keys".into(), fate: RuleFate::InForce(Revision(1)) };
    let newer = Arc::new(Routing::new(cluster.routing.borrow().map(), &[], &[rule].into_iter().collect()).unwrap());
    let older = cluster.routing.replace(newer);
    for number in 0..20 {
        put(cluster, format!("a/{number}"), "v");
    }
    cluster.newer_routing.replace(Some(cluster.routing.replace(older)));
    assert_eq!(read(&cluster.member(1), &span("a/", "a0"), STRONG).unwrap().result.count, 20);
}

#[test]
fn a_stuck_transaction_delays_only_reads_of_its_keys() {
    let cluster = Cluster::new(1);
    let written = put(&cluster, "a/free", "value");
    cluster.locked.replace(Some(txn::Span::Key("a/locked".into())));
    let bounded = Consistency::Bounded(Duration::from_secs(1));
    for level in [STRONG, bounded, Consistency::Session(written)] {
        for member in (1..=MEMBERS).map(|id| cluster.member(id)) {
            for request in [span("a/free", ""), span("a", "a/locked")] {
                let response = read(&member, &request, level).unwrap();
                assert_eq!((response.revision, response.result.count), (written, 1), "{level} {request:?}");
            }
            for request in [span("a/locked", ""), everything()] {
                let result = read(&member, &request, level);
                assert_matches!(result, Err(Error::Call(_) | Error::Host(NO_LEADER)), "{level}: {result:?}");
            }
        }
    }
}

#[test]
fn a_linearizable_read_of_one_partition_passes_one_barrier() {
    let cluster = filled(1);
    cluster.has_grants.set(false);
    for (may_read_directly, barriers) in [(true, 1), (false, 2)] {
        cluster.may_read_directly.set(may_read_directly);
        let written = put(&cluster, "00/key", "new");
        let response = read(&cluster.member(1), &span("00/key", ""), STRONG).unwrap();
        assert_eq!((response.revision, response.result.kvs[0].mod_revision), (written, written));
        assert_eq!(cluster.barriers.take().len(), barriers);
    }
}

#[test]
fn a_serializable_read_of_one_partition_makes_one_call() {
    let cluster = filled(1);
    let (member, request) = (&cluster.member(1), span("00/key", ""));
    let written = put(&cluster, "00/key", "new");
    let snapshot = ready(Snapshot::open(member, Subject::Range(&request), Recency::SERIALIZABLE)).unwrap();
    assert_eq!(ready(snapshot.range(member, &request, usize::MAX, None)).unwrap().revision, written);
    assert_eq!(cluster.replies.take().len(), 1);
}

#[test]
fn a_transaction_reads_its_single_keys_with_one_call_for_each_holder() {
    let gets = |count: usize| (0..count).map(|number| Op::Range(span(format!("{number:02}/key"), ""))).collect();
    for (version, value_bytes, calls) in [(7, 1, 1..=3), (6, 1, 50..=50), (7, 100_000, 40..=53)] {
        let cluster = filled(value_bytes);
        cluster.version.set(ClusterVersion(version));
        check_txn(&cluster, &cluster.member(1), &Txn { success: gets(50), ..Txn::default() }, usize::MAX).unwrap();
        let replies = cluster.replies.take();
        assert!(calls.contains(&replies.len()), "version {version}: {replies:?}");
        assert!(replies.iter().all(|bytes| *bytes <= PAGE_BYTES_MAX), "{replies:?}");
    }
}

#[derive(Default)]
struct Sink(Mutex<Vec<KeyValue>>);

impl PairSink for Sink {
    fn clear(&self) {
        self.0.lock().unwrap().clear();
    }

    fn append(&self, kvs: Vec<KeyValue>) {
        self.0.lock().unwrap().extend(kvs);
    }
}

#[test]
fn a_sink_has_the_first_pairs_of_the_last_attempt() {
    let cluster = &filled(100_000);
    let member = &cluster.member(1);
    for limit in [0, 6, 7, 39, 40] {
        let (request, sink) = (RangeRequest { limit, ..everything() }, Sink::default());
        compact_between_pages(cluster, 1);
        let snapshot = open(member, Subject::Range(&request), STRONG).unwrap();
        let mut response = ready(snapshot.range(member, &request, usize::MAX, Some(&sink))).unwrap();
        assert!((1..=4).contains(&response.result.kvs.len()), "limit {limit}");
        response.result.kvs.splice(..0, sink.0.into_inner().unwrap());
        assert!(Ok(response) == mvcc::range(&cluster.joined(), &request), "limit {limit}");
    }
}

#[test]
fn holders_send_no_request_to_the_oracle_if_calls_carry_grants() {
    let cluster = filled(1);
    let first_holder = |partition| cluster.member(1).locator(|locator| locator.candidates(partition)[0]);
    let holders: BTreeSet<_> = cluster.member(1).partitions().into_iter().map(first_holder).collect();
    for (has_grants, requests) in [(true, 1), (false, 1 + holders.len())] {
        cluster.has_grants.set(has_grants);
        put(&cluster, "00/key", "new");
        check_range(&cluster, &cluster.member(1), &everything(), usize::MAX).unwrap();
        assert_eq!(cluster.barriers.take().len(), requests);
    }
}

#[test]
fn a_request_for_a_large_page_is_recognized_behind_grants() {
    let cluster = filled(1);
    let (revision, known) = ready(cluster.member(1).read_grants()).unwrap();
    let query = Query::Page { range: everything(), counts: false, bytes_max: PAGE_BYTES_MAX + 1 };
    let request = Request { at: At::Exactly(revision), query: Some(query) }.encode();
    let grants = known.for_call(&[], revision).unwrap();
    let usual = super::large_page(&CallGrants::prepend(Some(grants), request)).unwrap().usual_body;
    assert!(super::large_page(&usual).is_none());
    let (grants, request) = CallGrants::split(usual).unwrap();
    assert!(grants.is_some());
    Request::decode(request).unwrap();
}

#[test]
fn a_read_settles_the_local_replicas_that_its_queries_do_not_reach() {
    let cluster = filled(1);
    let member = cluster.member(2);
    let txn = Txn { compares: Vec::new(), success: Vec::new(), failure: vec![Op::Range(everything())] };
    check_txn(&cluster, &member, &txn, usize::MAX).unwrap();
    let local: Vec<_> = member.freshness(|freshness| freshness.readable().collect());
    assert_eq!(member.complete_to(&local), cluster.revision.get());
}

#[test]
fn a_direct_read_returns_only_once_its_member_has_the_current_users() {
    for defect in [None, Some(Defect::OldUsersRead)] {
        let cluster = filled(1);
        let mut auth = cluster.auth.get();
        auth.revision += 1;
        cluster.auth.set(auth);
        plant(defect);
        let response = read(&cluster.member(1), &span("00/key", ""), STRONG);
        plant(None);
        assert_eq!(response.unwrap().result.kvs.len(), 1);
        assert_eq!(cluster.known_auth.borrow().get(&NodeId(1)) == Some(&auth), defect.is_none());
    }
}

#[test]
fn a_holder_does_not_vouch_for_the_future() {
    let cluster = filled(1);
    let member = &cluster.member(2);
    let future = Revision(cluster.revision.get().0 + 1);
    let request = Request { at: At::Exactly(future), query: None }.encode();
    assert_eq!(ready(serve(member, &[], request)), Err(Error::Rejected(Reject::FutureRevision)));
    for request in [everything(), span("00/key", "")] {
        let result = read(member, &request, Consistency::Session(future));
        assert_eq!(result, Err(Error::Rejected(Reject::FutureRevision)));
    }
    assert_eq!(ready(make_visible(member, future)), Err(Error::Rejected(Reject::FutureRevision)));
}

#[test]
fn a_holder_that_lags_and_has_no_leader_fails_without_waiting_for_one() {
    let cluster = filled(1);
    cluster.has_leader.set(false);
    let request = Request { at: At::AtLeast(cluster.revision.get()), query: None }.encode();
    assert_eq!(ready(serve(&cluster.member(2), &[], request)), Err(Error::NoLeader));
}

#[test]
fn after_a_start_an_idle_partition_does_not_make_reads_stale() {
    let cluster = filled(1);
    let member = &cluster.member(1);
    cluster.has_leader.set(false);
    for level in [Consistency::Eventual, Consistency::Session(Revision(0))] {
        assert_eq!(read(member, &everything(), level), Err(Error::Host(NO_LEADER)), "{level}");
    }
    cluster.has_leader.set(true);
    assert_eq!(read(member, &everything(), Consistency::Session(Revision(0))).unwrap().result.count, 40);
}

#[test]
fn weak_levels_need_no_leader_as_long_as_the_holders_are_recent_enough() {
    let bounded = Consistency::Bounded(Duration::from_secs(10));
    for request in [everything(), span("00/key", "")] {
        let cluster = &filled(1);
        let member = &cluster.member(1);
        let check = |level| read(member, &request, level).map(|response| response.revision).ok();
        let old = cluster.revision.get();
        assert_eq!(check(bounded), Some(old));
        let new = put(cluster, "00/key", "new");
        cluster.has_leader.set(false);
        for level in [bounded, Consistency::Session(old), Consistency::Eventual] {
            assert_eq!(check(level), Some(old), "{level}");
        }
        cluster.now.set(cluster.now.get() + Duration::from_secs(5));
        assert_eq!((check(bounded), check(bounded), cluster.refreshes.get()), (Some(old), Some(old), 1));
        cluster.now.set(cluster.now.get() + Duration::from_secs(5));
        for level in [bounded, Consistency::Session(new), STRONG] {
            assert_eq!(check(level), None, "{level}");
        }
        cluster.has_leader.set(true);
        assert_eq!(check(Consistency::Session(new)), Some(new));
    }
}

#[test]
fn weak_reads_include_what_was_acknowledged_and_catch_up_with_idle_partitions() {
    let cluster = &filled(1);
    let member = &cluster.member(1);
    let check = |level, expected| assert_eq!(read(member, &everything(), level).unwrap().revision, expected);
    check(Consistency::Eventual, cluster.revision.get());
    member.acknowledge(&member.partitions(), put(cluster, "00/key", "acknowledged here"));
    check(Consistency::Session(Revision(1)), cluster.revision.get());
    ready(make_visible(member, put(cluster, "00/key", "acknowledged by all"))).unwrap();
    check(Consistency::Eventual, cluster.revision.get());

    let (old, new) = (cluster.revision.get(), put(cluster, "00/key", "acknowledged elsewhere"));
    check(Consistency::Eventual, old);
    cluster.now.set(cluster.now.get() + Duration::from_secs(1));
    check(Consistency::Eventual, new);
}

#[test]
fn a_read_whose_local_replica_leaves_continues_at_another_holder() {
    for is_strong in [true, false] {
        let cluster = filled(1);
        let holders_of = |key: &String| {
            let partition = cluster.routing.borrow().map().partition_of(key.as_bytes()).group();
            cluster.member(1).locator(|locator| locator.candidates(partition))
        };
        let key = (0..40).map(|number| format!("{number:02}/key")).find(|key| holders_of(key).len() == 2).unwrap();
        let member = cluster.member(holders_of(&key)[0].0);
        let level = if is_strong { STRONG } else { Consistency::Session(cluster.revision.get()) };
        cluster.is_leaving.set(true);
        assert_eq!(read(&member, &span(key, ""), level).unwrap().result.count, 1, "{level:?}");
        assert!(!cluster.is_leaving.get() && !cluster.replies.borrow().is_empty(), "{level:?}");
    }
}

#[test]
fn a_write_that_all_members_confirm_is_a_lower_bound_for_replicas_that_arrive_later() {
    let cluster = filled(1);
    let member = cluster.member(2);
    cluster.is_leaving.set(true);
    ready(make_visible(&member, cluster.revision.get())).unwrap();
    assert_eq!(member.freshness(|freshness| freshness.acknowledged(&member.partitions())), cluster.revision.get());
}
