//! The leader regularly checks that all members hold the same data (`--corrupt-check-time`, as in etcd).
//!
//! Invariant: an alarm is raised for a member only if its hash of a revision differs from that of the majority with the
//! same compaction floor, or if it has applied the same log without reaching the revision. A member that could not be
//! compared is compared in the next round, and is never considered corrupt. Without a majority no member is blamed: the
//! leader waits for members that could break the tie, and if none responds, it raises the alarm for the whole cluster,
//! as in etcd. A scrub finds damaged files; this check detects what no checksum can: a state that
//! is intact but wrong.
//!
//! etcd skips every member that has not reached the revision, since it may only lag. But a member that omitted entries
//! looks the same, and is skipped forever. The applied index distinguishes the two cases.
//!
//! With a placement table, the same rules apply to each partition and its holders separately.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::etcdserverpb::{HashKvRequest, HashKvResponse, StatusRequest, StatusResponse};
use base::{GroupId, Index, NodeId, Revision};
use mvcc::{Alarm, AlarmChange, AlarmKind, Command, Reject};
use placement::Table;
use procedures::remote::inspect::ReplicaHashes;
use tokio::sync::watch;
use tracing::{error, warn};

use crate::duties::Duty;
use crate::errors::Error;
use crate::metrics::Metrics;
use crate::request::{Context, Inspection, NodeClient, OnLearner, Peers, RequestPath, Writer};
use crate::state::MemberState;

/// A member is skipped until the next round if it does not respond within this time, and the time that it needs for its
/// data at this rate. An idle member hashes about a hundred times as fast.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const HASHED_BYTES_PER_SECOND_MIN: u64 = 5_000_000;
/// The size that is assumed for the data of a node with a higher quota, or with none.
const HASHED_BYTES_MAX: u64 = 100_000_000_000;
/// How long to wait for members that could break a tie. A restart takes less.
const TIEBREAK_TIMEOUT: Duration = Duration::from_secs(60);
/// How often to compare while waiting for a member that could break a tie.
const TIEBREAK_INTERVAL: Duration = Duration::from_secs(10);
/// A leader checks this often whether a comparison is due, or ten times per interval.
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(10);
/// A comparison is expensive, so a new leader lets the cluster recover for this time, or for a tenth of the interval.
const ELECTION_DELAY_MAX: Duration = Duration::from_secs(300);
/// The first comparison, and that after a failure, is due after this time, unless the interval is shorter.
const RETRY_BACKOFF: Duration = Duration::from_secs(3600);
/// The member of an alarm that concerns the whole cluster, as in etcd.
const WHOLE_CLUSTER: NodeId = NodeId(0);

/// A member's response for a revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum HashReply {
    /// The hash of its state, and the compaction floor on which the hash depends.
    Hash { hash: u32, compacted: Revision },
    /// The member has applied the log in which the revision was reached, but has not reached it.
    NotReached,
}

/// The result of comparing all responses.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Verdict {
    /// All compared members agree.
    Same,
    /// These members differ from a majority that agrees.
    Diverged(BTreeSet<NodeId>),
    /// Members differ, and no majority agrees. `may_change` is set if some members could not be compared.
    Undecided { may_change: bool },
}

/// The action to take after a comparison.
#[derive(Debug, Clone, PartialEq, Eq)]
enum ComparisonStep {
    Nothing,
    /// Compare again soon: a member that was not compared may break the tie.
    Wait,
    Blame(BTreeSet<NodeId>),
    /// Members differ, and no member is left to break the tie.
    BlameCluster,
}

/// Tracks a mismatch between members that no majority has resolved.
#[derive(Debug, Default)]
struct Mismatch {
    since: Option<Instant>,
    /// A member that was not compared could break the tie.
    waits: bool,
}

impl Mismatch {
    /// Chooses the action for the `replies` received at `now`, if `members` hold the compared data.
    fn step(&mut self, now: Instant, replies: &BTreeMap<NodeId, HashReply>, members: usize) -> ComparisonStep {
        match evaluate(replies, Some(members)) {
            // The members that differ may be among the members that were not compared this time.
            Verdict::Same if replies.len() < members => ComparisonStep::Nothing,
            Verdict::Same => {
                *self = Self::default();
                ComparisonStep::Nothing
            }
            Verdict::Diverged(wrong) => {
                *self = Self::default();
                ComparisonStep::Blame(wrong)
            }
            Verdict::Undecided { may_change } => {
                self.waits = may_change;
                let since = *self.since.get_or_insert(now);
                if may_change && now.duration_since(since) < TIEBREAK_TIMEOUT {
                    return ComparisonStep::Wait;
                }
                // Stop waiting: take the majority of the members that responded.
                match evaluate(replies, None) {
                    Verdict::Diverged(wrong) => ComparisonStep::Blame(wrong),
                    Verdict::Same | Verdict::Undecided { .. } => ComparisonStep::BlameCluster,
                }
            }
        }
    }

    /// How long to wait for the next comparison.
    fn pause(&self, interval: Duration) -> Duration {
        if self.waits { interval.min(TIEBREAK_INTERVAL) } else { interval }
    }
}

/// The task that compares the members' data.
pub(super) struct Comparer {
    state: Arc<MemberState>,
    node: Arc<NodeClient>,
    inspection: Arc<Inspection>,
    writer: Arc<Writer>,
    peers: Arc<Peers>,
}

impl Comparer {
    pub(super) fn new(path: &RequestPath) -> Self {
        Self {
            state: Arc::clone(&path.state),
            node: Arc::clone(&path.node),
            inspection: Arc::clone(&path.inspection),
            writer: Arc::clone(&path.writer),
            peers: Arc::clone(&path.peers),
        }
    }

    /// Compares every `interval`, while this member leads, until `stop` changes. A comparison that becomes due on a
    /// follower stays due, so that elections cannot skip it.
    pub(super) async fn run(self, interval: Duration, mut stop: watch::Receiver<bool>) {
        let MemberState { me, duties, metrics, node_status, timers, .. } = &*self.state;
        let Metrics { member_comparisons, incomplete_comparisons, .. } = &**metrics;
        let backoff = interval.min(RETRY_BACKOFF);
        let mut due = timers.with(|times| times.compared.map_or(times.created + backoff, |last| last + interval));
        let mut elected = None;
        let mut mismatches = BTreeMap::<Option<GroupId>, Mismatch>::new();
        while tokio::time::timeout(POLL_INTERVAL_MAX.min(interval / 10), stop.changed()).await.is_err() {
            if node_status.look(|status| status.leader != Some(*me)) {
                elected = None;
                mismatches.clear();
                duties.on_success(Duty::CompareMembers);
                continue;
            }
            let now = timers.now();
            let led_for = now.since(*elected.get_or_insert(now));
            if now < due || led_for < ELECTION_DELAY_MAX.min(interval / 10) {
                continue;
            }
            let result = self.compare(&mut mismatches).await;
            let pause = mismatches.values().map(|mismatch| mismatch.pause(interval)).min().unwrap_or(interval);
            due = timers.now() + if result.is_ok() { pause } else { pause.min(backoff) };
            match result {
                Ok(true) => {
                    timers.with(|times| times.compared = Some(timers.now()));
                    member_comparisons.add(1);
                    duties.on_success(Duty::CompareMembers);
                }
                Ok(false) => {
                    incomplete_comparisons.add(1);
                    duties.on_failure(Duty::CompareMembers, &"a member was left out; the leader's log says why");
                }
                Err(status) => {
                    warn!(%status, "cannot compare the members' data");
                    incomplete_comparisons.add(1);
                    duties.on_failure(Duty::CompareMembers, &status);
                }
            }
        }
    }

    /// Compares once, and raises the alarms. Returns whether every replica was included.
    async fn compare(&self, mismatches: &mut BTreeMap<Option<GroupId>, Mismatch>) -> Result<bool, Error> {
        let comparisons = match self.state.stores.placement() {
            Some(table) => self.request_replica_hashes(&table).await?,
            None => vec![self.request_hashes(self.state.me).await?],
        };
        mismatches.retain(|partition, _| comparisons.iter().any(|made| made.partition == *partition));
        for comparison in &comparisons {
            let mismatch = mismatches.entry(comparison.partition).or_default();
            let was_known = mismatch.since.is_some();
            let step = mismatch.step(Instant::now(), &comparison.replies, comparison.holders);
            self.act(step, was_known, comparison).await;
        }
        Ok(comparisons.iter().all(|made| made.replies.len() >= made.holders))
    }

    /// Requests every member's hash of the latest revision.
    async fn request_hashes(&self, me: NodeId) -> Result<Comparison, Error> {
        self.node.read_point(OnLearner::Reject).await?;
        let own = self.inspection.hash(Revision(0)).await?;
        let revision = own.revision;
        // Read after the revision was seen, so a member that has applied as much must have reached the revision.
        let reached_at = self.applied()?;
        let mut replies = BTreeMap::from([(me, HashReply::Hash { hash: own.hash, compacted: own.compacted })]);
        for member in self.state.member_list.members().into_iter().filter(|member| member.id != me) {
            match self.request_hash(member.id, revision, reached_at).await {
                Ok(reply) => drop(replies.insert(member.id, reply)),
                Err(reason) => warn!(member = %member.name, reason, "member was not compared"),
            }
        }
        // A member that has applied the first table hashes in another way.
        self.node.read_point(OnLearner::Reject).await?;
        if self.state.stores.placement().is_some() {
            return Err(Error::conflict("the partitions were placed during the comparison"));
        }
        Ok(Comparison { partition: None, revision, replies, holders: self.state.member_list.members().len() })
    }

    /// Requests the hash of every replica of every partition.
    async fn request_replica_hashes(&self, table: &Table) -> Result<Vec<Comparison>, Error> {
        // Other nodes may hold more than this one, but usually have the same quota.
        let quota_bytes = u64::try_from(self.state.quota.quota_for_etcd()).unwrap_or(u64::MAX).min(HASHED_BYTES_MAX);
        let timeout = hash_timeout(quota_bytes.max(self.state.stores.stored_bytes()));
        let hashed = tokio::time::timeout(timeout, self.inspection.hash_replicas(table)).await;
        let hashed =
            hashed.map_err(|_| Error::unavailable(format!("a member has not responded within {timeout:?}")))?;
        let ReplicaHashes { revision, floor, hashes, failures } = hashed?;
        for (member, error) in failures {
            warn!(member = %format_args!("{:x}", member.0), reason = %Error::from(error), "member was not compared");
        }
        let reply = |(member, hash)| (member, HashReply::Hash { hash, compacted: floor });
        let comparisons = hashes.into_iter().map(|(partition, hashes)| Comparison {
            partition: Some(partition),
            revision,
            replies: hashes.into_iter().map(reply).collect(),
            holders: table.holders(partition).len(),
        });
        Ok(comparisons.collect())
    }

    /// The applied index of this member's engine.
    fn applied(&self) -> Result<Index, Error> {
        let mark = mvcc::mark(&*self.state.stores.cluster())?;
        let mark = mark.ok_or_else(|| Error::unavailable("no entry has been applied yet"))?;
        let mark = kernel::wire::decode_mark(mark).map_err(|error| Error::damaged(error.to_string()))?;
        Ok(mark.position.index)
    }

    async fn request_hash(&self, id: NodeId, revision: Revision, reached_at: Index) -> Result<HashReply, String> {
        let member = self.peers.open(id).await?;
        // The status comes first, because the member may catch up between the two requests.
        let status = member.call("/etcdserverpb.Maintenance/Status", StatusRequest::default()).await;
        let status: StatusResponse = status.map_err(|status| status.to_string())?;
        let has_applied = status.raft_applied_index >= reached_at.0;
        let (timeout, request) = (hash_timeout(status.db_size.unsigned_abs()), HashKvRequest { revision: revision.0 });
        match member.call_within(timeout, "/etcdserverpb.Maintenance/HashKV", request).await {
            Ok(HashKvResponse { hash, compact_revision, .. }) => {
                Ok(HashReply::Hash { hash, compacted: Revision(compact_revision) })
            }
            Err(Error::Rejected(Reject::FutureRevision)) if has_applied => Ok(HashReply::NotReached),
            Err(status) => Err(status.to_string()),
        }
    }

    /// Raises the alarms that follow from a comparison.
    async fn act(&self, step: ComparisonStep, was_known: bool, comparison: &Comparison) {
        let Comparison { revision, replies, .. } = comparison;
        let partition = comparison.partition.map(|partition| partition.0);
        let raised = self.state.quota.alarms();
        let is_raised = |member| raised.contains(&Alarm { member, kind: AlarmKind::Corrupt });
        match step {
            ComparisonStep::Nothing => {}
            ComparisonStep::Wait if was_known => {}
            ComparisonStep::Wait => warn!(
                partition, %revision, said = ?replies,
                "members do not hold the same data; waiting for the remaining members to determine which are corrupt"
            ),
            ComparisonStep::Blame(wrong) => {
                let mut all_raised = true;
                for member in wrong.into_iter().filter(|member| !is_raised(*member)) {
                    error!(
                        member = %format_args!("{:x}", member.0), partition, %revision, said = ?replies,
                        "this member's data differs from that of the majority; the cluster refuses requests until the \
                         member is replaced and the alarm is cleared with `sinew alarm disarm`"
                    );
                    all_raised &= self.change(member, true).await;
                }
                // Alarms for specific members replace the cluster-wide one.
                if all_raised && is_raised(WHOLE_CLUSTER) {
                    self.change(WHOLE_CLUSTER, false).await;
                }
            }
            // A corruption alarm is up already; a cluster-wide one would add nothing.
            ComparisonStep::BlameCluster if raised.iter().any(|alarm| alarm.kind == AlarmKind::Corrupt) => {}
            ComparisonStep::BlameCluster => {
                error!(
                    partition, %revision, said = ?replies,
                    "members do not hold the same data, and no majority agrees, so it is unknown which are corrupt; \
                     the cluster refuses requests until they are replaced and the alarm is cleared with `sinew alarm \
                     disarm`"
                );
                self.change(WHOLE_CLUSTER, true).await;
            }
        }
    }

    /// Raises or clears an alarm; returns whether that succeeded.
    async fn change(&self, member: NodeId, raise: bool) -> bool {
        let alarm = Alarm { member, kind: AlarmKind::Corrupt };
        let changed = self.writer.write(&Context::MEMBER, &Command::Alarm(AlarmChange { alarm, raise })).await;
        if let Err(status) = &changed {
            warn!(%status, raise, "cannot change the alarm; will retry");
        }
        changed.is_ok()
    }
}

/// The responses of one comparison.
struct Comparison {
    /// `None` for the whole store.
    partition: Option<GroupId>,
    revision: Revision,
    replies: BTreeMap<NodeId, HashReply>,
    /// The number of members that hold the compared data.
    holders: usize,
}

fn hash_timeout(stored_bytes: u64) -> Duration {
    REQUEST_TIMEOUT + Duration::from_secs(stored_bytes / HASHED_BYTES_PER_SECOND_MIN)
}

/// Finds the members that differ from a majority: of `out_of` members, or else of those that are comparable.
fn evaluate(replies: &BTreeMap<NodeId, HashReply>, out_of: Option<usize>) -> Verdict {
    // For each criterion, the reported values and the members that reported them. The first criterion is whether the
    // revision was reached. Members with different compaction floors hash different history, so each floor is a
    // separate criterion.
    let mut criteria: BTreeMap<Option<Revision>, BTreeMap<u32, BTreeSet<NodeId>>> = BTreeMap::new();
    let mut record = |criterion, value, member| {
        criteria.entry(criterion).or_default().entry(value).or_default().insert(member);
    };
    for (&member, reply) in replies {
        match *reply {
            HashReply::Hash { hash, compacted } => {
                record(None, 1, member);
                record(Some(compacted), hash, member);
            }
            HashReply::NotReached => record(None, 0, member),
        }
    }
    let (mut wrong, mut open) = (BTreeSet::new(), None);
    for reported in criteria.values().filter(|reported| reported.len() > 1) {
        let compared = reported.values().map(BTreeSet::len).sum();
        let total = out_of.unwrap_or(compared);
        match reported.iter().find(|(_, members)| members.len() * 2 > total) {
            Some((accepted, _)) => {
                wrong.extend(reported.iter().filter(|(value, _)| *value != accepted).flat_map(|(_, members)| members));
            }
            None => open = Some(open.unwrap_or(false) || compared < total),
        }
    }
    match open {
        _ if !wrong.is_empty() => Verdict::Diverged(wrong),
        Some(may_change) => Verdict::Undecided { may_change },
        None => Verdict::Same,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Member, hash, compaction floor. A hash of zero stands for none.
    type Reply = (u64, u32, i64);

    fn replies(reported: &[Reply]) -> BTreeMap<NodeId, HashReply> {
        let replies = reported.iter().map(|(member, hash, floor)| {
            let hashed = HashReply::Hash { hash: *hash, compacted: Revision(*floor) };
            (NodeId(*member), if *hash == 0 { HashReply::NotReached } else { hashed })
        });
        replies.collect()
    }

    fn blame(members: &[u64]) -> ComparisonStep {
        ComparisonStep::Blame(members.iter().copied().map(NodeId).collect())
    }

    /// The action after a single comparison in a cluster of size `members`.
    fn step(members: usize, reported: &[Reply]) -> ComparisonStep {
        Mismatch::default().step(Instant::now(), &replies(reported), members)
    }

    #[test]
    fn a_member_that_differs_from_the_majority_is_blamed() {
        assert_eq!(step(3, &[(1, 7, 1), (2, 7, 1), (3, 7, 1)]), ComparisonStep::Nothing);
        assert_eq!(step(3, &[(1, 7, 1), (2, 8, 1), (3, 7, 1)]), blame(&[2]));
        assert_eq!(step(3, &[(1, 8, 1), (2, 7, 1), (3, 7, 1)]), blame(&[1]), "the leader can be blamed too");
        assert_eq!(step(5, &[(1, 8, 1), (2, 7, 1), (3, 7, 1), (4, 7, 1)]), blame(&[1]), "whatever 5 holds");
    }

    #[test]
    fn a_member_that_applied_the_log_but_missed_the_revision_is_blamed() {
        assert_eq!(step(3, &[(1, 7, 1), (2, 0, 0), (3, 7, 1)]), blame(&[2]));
        assert_eq!(step(5, &[(1, 7, 1), (2, 0, 0), (3, 8, 1), (4, 7, 1), (5, 7, 1)]), blame(&[2, 3]));
        assert_eq!(step(3, &[(1, 7, 1), (2, 0, 0), (3, 0, 0)]), blame(&[1]), "it did more than the others");
    }

    #[test]
    fn members_that_cannot_be_compared_are_not_blamed() {
        assert_eq!(step(3, &[(1, 7, 1)]), ComparisonStep::Nothing);
        assert_eq!(
            step(3, &[(1, 7, 1), (2, 8, 5), (3, 7, 1)]),
            ComparisonStep::Nothing,
            "its compaction floor differs"
        );
    }

    #[test]
    fn no_member_is_blamed_without_a_majority() {
        assert_eq!(step(2, &[(1, 7, 1), (2, 8, 1)]), ComparisonStep::BlameCluster);
        assert_eq!(step(2, &[(1, 7, 1), (2, 0, 0)]), ComparisonStep::BlameCluster);
        assert_eq!(step(3, &[(1, 7, 1), (2, 8, 1), (3, 9, 1)]), ComparisonStep::BlameCluster);
        assert_eq!(step(4, &[(1, 7, 1), (2, 8, 1), (3, 7, 1), (4, 8, 1)]), ComparisonStep::BlameCluster);
        assert_eq!(step(3, &[(1, 7, 1), (2, 8, 1)]), ComparisonStep::Wait, "3 can break the tie");
        assert_eq!(step(3, &[(1, 7, 1), (2, 0, 0)]), ComparisonStep::Wait, "3 can break the tie");
        assert_eq!(step(3, &[(1, 7, 1), (2, 8, 1), (3, 7, 5)]), ComparisonStep::Wait, "its floor will be the same");
        assert_eq!(step(5, &[(1, 7, 1), (2, 8, 1), (3, 7, 1)]), ComparisonStep::Wait, "4 and 5 may agree with 2");
    }

    #[test]
    fn the_wait_for_a_member_that_could_break_the_tie_is_bounded() {
        let (start, mut mismatch) = (Instant::now(), Mismatch::default());
        let mut step = |after_s, members, reported: &[Reply]| {
            let step = mismatch.step(start + Duration::from_secs(after_s), &replies(reported), members);
            (step, mismatch.pause(Duration::from_secs(3600)).as_secs())
        };
        let (apart, alone) = (&[(1, 7, 1), (2, 8, 1)][..], &[(1, 7, 1)][..]);
        assert_eq!(step(0, 3, apart), (ComparisonStep::Wait, 10));
        assert_eq!(step(30, 3, alone), (ComparisonStep::Nothing, 10), "it is not forgotten that 2 differs");
        assert_eq!(step(59, 3, apart), (ComparisonStep::Wait, 10));
        assert_eq!(step(60, 3, apart), (ComparisonStep::BlameCluster, 10));
        assert_eq!(step(90, 3, &[(1, 7, 1), (2, 8, 1), (3, 8, 1)]), (blame(&[1]), 3600), "3 responded late");
        assert_eq!(step(95, 2, apart), (ComparisonStep::BlameCluster, 3600), "there is nobody to wait for");
        assert_eq!(step(99, 2, &[(1, 7, 1), (2, 7, 1)]), (ComparisonStep::Nothing, 3600));
        assert_eq!(step(100, 5, &[(1, 7, 1), (2, 8, 1), (3, 7, 1)]).0, ComparisonStep::Wait);
        assert_eq!(
            step(160, 5, &[(1, 7, 1), (2, 8, 1), (3, 7, 1)]).0,
            blame(&[2]),
            "the majority of the members that responded"
        );
    }
}
