//! The leader regularly checks that all members hold the same data (`--corrupt-check-time`, as in etcd).
//!
//! Invariant: an alarm is raised for a member only if its hash of a revision differs from that of most others with the
//! same compaction floor, or if it has applied the same log without reaching the revision. A member that could not be
//! compared is compared the next time, and never taken for damaged. Without a majority no member is blamed: the leader
//! waits for members that could break the tie, and if none answers, the alarm goes up for the whole cluster, as in
//! etcd. Damage that the engine finds by itself stops the node; this finds what no checksum can, a state that is intact
//! and wrong.
//!
//! etcd skips every member that has not reached the revision, since it may only lag. But a member that left out entries
//! looks the same, and is skipped for ever. The applied index tells the two apart.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::etcdserverpb::{HashKvRequest, HashKvResponse, StatusRequest, StatusResponse};
use base::{Index, NodeId, Revision};
use mvcc::{Alarm, AlarmChange, AlarmKind, Command, Reject};
use tokio::sync::watch;
use tracing::{debug, error, warn};

use crate::errors::Error;
use crate::metrics::Metrics;
use crate::request::{Context, NodeClient, OnLearner, Peers, Reader, RequestPath, Writer};
use crate::shared::member_list::MemberList;
use crate::shared::node_status::NodeStatus;
use crate::shared::quota::StorageQuota;
use crate::state::MemberState;
use crate::store::Stores;

/// A member that does not answer in this time is asked the next time.
const ASK_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for members that could break a tie. A restart takes less.
const DOUBT_MAX: Duration = Duration::from_secs(60);
/// How often to compare while waiting for a member that could break a tie.
const DOUBT_INTERVAL: Duration = Duration::from_secs(10);
/// The member of an alarm that concerns the whole cluster, as in etcd.
const NOBODY: NodeId = NodeId(0);

/// What a member said about a revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum HashReply {
    /// The hash of its state, and the compaction floor on which the hash depends.
    Hash { hash: u32, compacted: Revision },
    /// It has applied the log in which the revision was reached, and did not reach it.
    NotReached,
}

/// What all answers together show.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Verdict {
    /// All compared members agree.
    Same,
    /// These members differ from a majority that agrees.
    Wrong(BTreeSet<NodeId>),
    /// Members differ, and no majority agrees. `may_change`: not everybody could be compared.
    Open { may_change: bool },
}

/// What follows from a comparison.
#[derive(Debug, Clone, PartialEq, Eq)]
enum ComparisonStep {
    Nothing,
    /// Compare again soon: a member that was not compared may tell who is right.
    Wait,
    Blame(BTreeSet<NodeId>),
    /// Members differ, and no member is left to break the tie.
    BlameNobody,
}

/// Whether members were seen to differ without knowing who is right.
#[derive(Debug, Default)]
struct Doubt {
    since: Option<Instant>,
    /// A member that was not compared could break the tie.
    waits: bool,
}

impl Doubt {
    /// What follows from what was `said` at `now`, in a cluster of size `members`.
    fn step(&mut self, now: Instant, said: &BTreeMap<NodeId, HashReply>, members: usize) -> ComparisonStep {
        match judge(said, Some(members)) {
            // Those who differ may be among the members that were not compared this time.
            Verdict::Same if said.len() < members => ComparisonStep::Nothing,
            Verdict::Same => {
                *self = Self::default();
                ComparisonStep::Nothing
            }
            Verdict::Wrong(wrong) => {
                *self = Self::default();
                ComparisonStep::Blame(wrong)
            }
            Verdict::Open { may_change } => {
                self.waits = may_change;
                let since = *self.since.get_or_insert(now);
                if may_change && now.duration_since(since) < DOUBT_MAX {
                    return ComparisonStep::Wait;
                }
                // Stop waiting: take the majority of the members that answered.
                match judge(said, None) {
                    Verdict::Wrong(wrong) => ComparisonStep::Blame(wrong),
                    Verdict::Same | Verdict::Open { .. } => ComparisonStep::BlameNobody,
                }
            }
        }
    }

    /// How long to wait for the next comparison.
    fn pause(&self, interval: Duration) -> Duration {
        if self.waits { interval.min(DOUBT_INTERVAL) } else { interval }
    }
}

/// The task that compares the members' data.
pub(super) struct Comparer {
    node: Arc<NodeClient>,
    reader: Arc<Reader>,
    writer: Arc<Writer>,
    peers: Arc<Peers>,
    stores: Arc<Stores>,
    quota: Arc<StorageQuota>,
    member_list: Arc<MemberList>,
    node_status: Arc<NodeStatus>,
    metrics: Arc<Metrics>,
}

impl Comparer {
    pub(super) fn new(state: &MemberState, path: &RequestPath) -> Self {
        Self {
            node: Arc::clone(&path.node),
            reader: Arc::clone(&path.reader),
            writer: Arc::clone(&path.writer),
            peers: Arc::clone(&path.peers),
            stores: Arc::clone(&state.stores),
            quota: Arc::clone(&state.quota),
            member_list: Arc::clone(&state.member_list),
            node_status: Arc::clone(&state.node_status),
            metrics: Arc::clone(&state.metrics),
        }
    }

    /// Compares every `interval`, while this member leads, until `stop` changes.
    pub(super) async fn run(self, interval: Duration, mut stop: watch::Receiver<bool>) {
        let me = self.member_list.me().id;
        let mut doubt = Doubt::default();
        loop {
            tokio::select! {
                () = tokio::time::sleep(doubt.pause(interval)) => {}
                _ = stop.changed() => return,
            }
            if self.node_status.look(|status| status.leader != Some(me)) {
                doubt = Doubt::default();
                continue;
            }
            match self.ask(me).await {
                Ok((revision, said)) => {
                    let was_known = doubt.since.is_some();
                    let step = doubt.step(Instant::now(), &said, self.member_list.members().len());
                    self.act(step, was_known, &Seen { revision, said }).await;
                    self.metrics.member_comparisons.add(1);
                }
                Err(status) => debug!(%status, "members could not be compared"),
            }
        }
    }

    /// Asks all members about the latest revision.
    async fn ask(&self, me: NodeId) -> Result<(Revision, BTreeMap<NodeId, HashReply>), Error> {
        self.node.read_point(OnLearner::Reject).await?;
        let own = self.reader.hash(Revision(0)).await?;
        let revision = own.revision;
        // Read after the revision was seen, so a member that has applied as much must have reached the revision.
        let reached_at = self.applied()?;
        let mut said = BTreeMap::from([(me, HashReply::Hash { hash: own.hash, compacted: own.compacted })]);
        for member in self.member_list.members().into_iter().filter(|member| member.id != me) {
            match tokio::time::timeout(ASK_TIMEOUT, self.ask_one(member.id, revision, reached_at)).await {
                Ok(Ok(answer)) => drop(said.insert(member.id, answer)),
                // The member lags or is down, which is reported elsewhere.
                Ok(Err(reason)) => debug!(member = %member.name, reason, "member was not compared"),
                Err(_) => debug!(member = %member.name, "member did not answer in time and was not compared"),
            }
        }
        Ok((revision, said))
    }

    /// How far the log is applied in this member's engine.
    fn applied(&self) -> Result<Index, Error> {
        let mark = mvcc::mark(&*self.stores.cluster())?;
        let mark = mark.ok_or_else(|| Error::unavailable("nothing was applied yet"))?;
        let mark = kernel::wire::decode_mark(mark).map_err(|error| Error::damaged(error.to_string()))?;
        Ok(mark.position.index)
    }

    async fn ask_one(&self, id: NodeId, revision: Revision, reached_at: Index) -> Result<HashReply, String> {
        let mut member = self.peers.connect(id).await?;
        // The status comes first, because the member may catch up between the two requests.
        let status = member.call("/etcdserverpb.Maintenance/Status", StatusRequest::default()).await;
        let status: StatusResponse = status.map_err(|status| status.to_string())?;
        let has_applied = status.raft_applied_index >= reached_at.0;
        let answer = member.call("/etcdserverpb.Maintenance/HashKV", HashKvRequest { revision: revision.0 }).await;
        match answer {
            Ok(HashKvResponse { hash, compact_revision, .. }) => {
                Ok(HashReply::Hash { hash, compacted: Revision(compact_revision) })
            }
            Err(Error::Rejected(Reject::FutureRevision)) if has_applied => Ok(HashReply::NotReached),
            Err(status) => Err(status.to_string()),
        }
    }

    /// Raises the alarms that follow from a comparison.
    async fn act(&self, step: ComparisonStep, was_known: bool, Seen { revision, said }: &Seen) {
        let up = self.quota.alarms();
        let is_up = |member| up.contains(&Alarm { member, kind: AlarmKind::Corrupt });
        match step {
            ComparisonStep::Nothing => {}
            ComparisonStep::Wait if was_known => {}
            ComparisonStep::Wait => warn!(
                %revision, ?said,
                "members do not hold the same data; the others are waited for, to see which of them are wrong"
            ),
            ComparisonStep::Blame(wrong) => {
                let mut all_up = true;
                for member in wrong.into_iter().filter(|member| !is_up(*member)) {
                    error!(
                        member = %format_args!("{:x}", member.0), %revision, ?said,
                        "this member does not hold what most of the others hold; the cluster refuses to serve until it is \
                         replaced and the alarm is cleared with `sinew alarm disarm`"
                    );
                    all_up &= self.change(member, true).await;
                }
                // Alarms for specific members replace the cluster-wide one.
                if all_up && is_up(NOBODY) {
                    self.change(NOBODY, false).await;
                }
            }
            // A corruption alarm is up already; a cluster-wide one would add nothing.
            ComparisonStep::BlameNobody if up.iter().any(|alarm| alarm.kind == AlarmKind::Corrupt) => {}
            ComparisonStep::BlameNobody => {
                error!(
                    %revision, ?said,
                    "members do not hold the same data, and no majority of them agrees, so it is unknown which are wrong; \
                     the cluster refuses to serve until those are replaced and the alarm is cleared with `sinew alarm \
                     disarm`"
                );
                self.change(NOBODY, true).await;
            }
        }
    }

    /// Raises or clears an alarm; answers whether that is done.
    async fn change(&self, member: NodeId, raise: bool) -> bool {
        let alarm = Alarm { member, kind: AlarmKind::Corrupt };
        let changed = self.writer.write(&Context::MEMBER, &Command::Alarm(AlarmChange { alarm, raise })).await;
        if let Err(status) = &changed {
            warn!(%status, raise, "the alarm could not be changed; it is tried again");
        }
        changed.is_ok()
    }
}

/// The answers of one comparison, for log messages.
struct Seen {
    revision: Revision,
    said: BTreeMap<NodeId, HashReply>,
}

/// Who is wrong, if more than half agree: of `out_of` members, or of those that could be compared with each other.
fn judge(said: &BTreeMap<NodeId, HashReply>, out_of: Option<usize>) -> Verdict {
    // Each question with its answers, and who gave them. The first is whether the revision was reached. Members with
    // different compaction floors hash different history, so each floor is a question of its own.
    let mut questions: BTreeMap<Option<Revision>, BTreeMap<u32, BTreeSet<NodeId>>> = BTreeMap::new();
    let mut answer = |question, answer, member| {
        questions.entry(question).or_default().entry(answer).or_default().insert(member);
    };
    for (&member, said) in said {
        match *said {
            HashReply::Hash { hash, compacted } => {
                answer(None, 1, member);
                answer(Some(compacted), hash, member);
            }
            HashReply::NotReached => answer(None, 0, member),
        }
    }
    let (mut wrong, mut open) = (BTreeSet::new(), None);
    for answers in questions.values().filter(|answers| answers.len() > 1) {
        let compared = answers.values().map(BTreeSet::len).sum();
        let voices = out_of.unwrap_or(compared);
        match answers.iter().find(|(_, members)| members.len() * 2 > voices) {
            Some((accepted, _)) => {
                wrong.extend(answers.iter().filter(|(answer, _)| *answer != accepted).flat_map(|(_, members)| members));
            }
            None => open = Some(open.unwrap_or(false) || compared < voices),
        }
    }
    match open {
        _ if !wrong.is_empty() => Verdict::Wrong(wrong),
        Some(may_change) => Verdict::Open { may_change },
        None => Verdict::Same,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Member, hash, compaction floor. A hash of zero stands for none.
    type Answer = (u64, u32, i64);

    fn said(answers: &[Answer]) -> BTreeMap<NodeId, HashReply> {
        let said = answers.iter().map(|(member, hash, floor)| {
            let hashed = HashReply::Hash { hash: *hash, compacted: Revision(*floor) };
            (NodeId(*member), if *hash == 0 { HashReply::NotReached } else { hashed })
        });
        said.collect()
    }

    fn blame(members: &[u64]) -> ComparisonStep {
        ComparisonStep::Blame(members.iter().copied().map(NodeId).collect())
    }

    /// What follows from a single comparison in a cluster of size `members`.
    fn step(members: usize, answers: &[Answer]) -> ComparisonStep {
        Doubt::default().step(Instant::now(), &said(answers), members)
    }

    #[test]
    fn whoever_differs_from_the_majority_is_blamed() {
        assert_eq!(step(3, &[(1, 7, 1), (2, 7, 1), (3, 7, 1)]), ComparisonStep::Nothing);
        assert_eq!(step(3, &[(1, 7, 1), (2, 8, 1), (3, 7, 1)]), blame(&[2]));
        assert_eq!(step(3, &[(1, 8, 1), (2, 7, 1), (3, 7, 1)]), blame(&[1]), "also who asks");
        assert_eq!(step(5, &[(1, 8, 1), (2, 7, 1), (3, 7, 1), (4, 7, 1)]), blame(&[1]), "whatever 5 holds");
    }

    #[test]
    fn whoever_applied_the_log_and_missed_the_revision_is_blamed() {
        assert_eq!(step(3, &[(1, 7, 1), (2, 0, 0), (3, 7, 1)]), blame(&[2]));
        assert_eq!(step(5, &[(1, 7, 1), (2, 0, 0), (3, 8, 1), (4, 7, 1), (5, 7, 1)]), blame(&[2, 3]));
        assert_eq!(step(3, &[(1, 7, 1), (2, 0, 0), (3, 0, 0)]), blame(&[1]), "it did more than the others");
    }

    #[test]
    fn what_cannot_be_compared_is_not_blamed() {
        assert_eq!(step(3, &[(1, 7, 1)]), ComparisonStep::Nothing);
        assert_eq!(step(3, &[(1, 7, 1), (2, 8, 5), (3, 7, 1)]), ComparisonStep::Nothing, "its floor is another");
    }

    #[test]
    fn nobody_is_blamed_while_nobody_knows_who_is_right() {
        assert_eq!(step(2, &[(1, 7, 1), (2, 8, 1)]), ComparisonStep::BlameNobody);
        assert_eq!(step(2, &[(1, 7, 1), (2, 0, 0)]), ComparisonStep::BlameNobody);
        assert_eq!(step(3, &[(1, 7, 1), (2, 8, 1), (3, 9, 1)]), ComparisonStep::BlameNobody);
        assert_eq!(step(4, &[(1, 7, 1), (2, 8, 1), (3, 7, 1), (4, 8, 1)]), ComparisonStep::BlameNobody);
        assert_eq!(step(3, &[(1, 7, 1), (2, 8, 1)]), ComparisonStep::Wait, "3 knows");
        assert_eq!(step(3, &[(1, 7, 1), (2, 0, 0)]), ComparisonStep::Wait, "3 knows");
        assert_eq!(step(3, &[(1, 7, 1), (2, 8, 1), (3, 7, 5)]), ComparisonStep::Wait, "its floor will be the same");
        assert_eq!(step(5, &[(1, 7, 1), (2, 8, 1), (3, 7, 1)]), ComparisonStep::Wait, "4 and 5 may agree with 2");
    }

    #[test]
    fn a_member_that_could_tell_is_waited_for_but_not_for_ever() {
        let (start, mut doubt) = (Instant::now(), Doubt::default());
        let mut step = |after_s, members, answers: &[Answer]| {
            let step = doubt.step(start + Duration::from_secs(after_s), &said(answers), members);
            (step, doubt.pause(Duration::from_secs(3600)).as_secs())
        };
        let (apart, alone) = (&[(1, 7, 1), (2, 8, 1)][..], &[(1, 7, 1)][..]);
        assert_eq!(step(0, 3, apart), (ComparisonStep::Wait, 10));
        assert_eq!(step(30, 3, alone), (ComparisonStep::Nothing, 10), "it is not forgotten that 2 differs");
        assert_eq!(step(59, 3, apart), (ComparisonStep::Wait, 10));
        assert_eq!(step(60, 3, apart), (ComparisonStep::BlameNobody, 10));
        assert_eq!(step(90, 3, &[(1, 7, 1), (2, 8, 1), (3, 8, 1)]), (blame(&[1]), 3600), "3 came after all");
        assert_eq!(step(95, 2, apart), (ComparisonStep::BlameNobody, 3600), "there is nobody to wait for");
        assert_eq!(step(99, 2, &[(1, 7, 1), (2, 7, 1)]), (ComparisonStep::Nothing, 3600));
        assert_eq!(step(100, 5, &[(1, 7, 1), (2, 8, 1), (3, 7, 1)]).0, ComparisonStep::Wait);
        assert_eq!(step(160, 5, &[(1, 7, 1), (2, 8, 1), (3, 7, 1)]).0, blame(&[2]), "as far as anybody can tell");
    }
}
