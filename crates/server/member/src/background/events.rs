//! Records events: on the leader of group 0 the changes of the cluster, and on every member its own start and the times
//! in which it had no leader or was overloaded.
//!
//! Invariant: no event is recorded twice. A change is recorded by compare-and-swap on the stored observation, and a
//! member's own events are not proposed again after an unknown outcome.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use base::{NodeId, codec};
use mvcc::{Command, Journal, JournalAppend, JournalEntry};
use placement::admin::Cluster;
use procedures::host::HostError as _;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::clock::{self, unix_ms};
use crate::duties::Duty;
use crate::errors::Error;
use crate::events::changes::{Changes, abridged};
use crate::events::observation::{Facts, Observation};
use crate::events::overload::{Change, Overload};
use crate::events::{entry, warning};
use crate::request::{Context, NodeClient, Peers, RequestPath, TopologyEditor, Writer, replication_status};
use crate::state::MemberState;

/// How often a member looks at its own state, and how often the leader fetches the reports of all.
const TICK: Duration = Duration::from_millis(250);
const OBSERVATION_INTERVAL: Duration = Duration::from_secs(2);
/// A node is silent, or has had no leader, only if that has lasted this long. An election takes less.
const ABSENCE_MIN: Duration = Duration::from_secs(3);
/// The most events of its own that a member holds while it cannot record them.
const OWN_EVENTS_MAX: usize = 32;

/// The task that records events.
pub(super) struct EventRecorder {
    state: Arc<MemberState>,
    writer: Arc<Writer>,
    editor: Arc<TopologyEditor>,
    peers: Arc<Peers>,
    node: Arc<NodeClient>,
}

/// What a leader remembers between two observations.
struct Leadership {
    term: u64,
    elected_ms: u64,
    /// Since when each node has sent no report.
    absent: BTreeMap<NodeId, Instant>,
    earlier: Option<Cluster>,
    due: Instant,
}

impl EventRecorder {
    pub(super) fn new(path: &RequestPath) -> Self {
        let (state, writer) = (Arc::clone(&path.state), Arc::clone(&path.writer));
        let (editor, peers) = (Arc::clone(&path.topology_editor), Arc::clone(&path.peers));
        Self { state, writer, editor, peers, node: Arc::clone(&path.node) }
    }

    /// Runs until `stop` changes.
    pub(super) async fn run(self, mut stop: watch::Receiver<bool>) {
        tokio::select! {
            () = self.record_changes() => {}
            () = self.record_own_events() => {}
            _ = stop.changed() => {}
        }
    }

    async fn record_own_events(&self) {
        let (state, name) = (&self.state, self.state.member_list.me().name.clone());
        let release = format!("release {}", env!("CARGO_PKG_VERSION"));
        let mut entries = vec![entry(state.started_unix_ms, "node", &format!("{name} started"), &release)];
        // Since when it has had no leader, and which nodes have not responded since. The start is an event of its own.
        let (mut leaderless, mut has_had_leader) = (None::<(Instant, BTreeSet<NodeId>)>, false);
        let mut overload = Overload::default();
        loop {
            clock::next_poll(TICK).await;
            if !state.node_status.has_leader() {
                let (since, unreachable) = leaderless.get_or_insert_with(|| (Instant::now(), BTreeSet::new()));
                if has_had_leader && since.elapsed() >= ABSENCE_MIN && unreachable.is_empty() {
                    let reports = self.editor.reports().await;
                    unreachable.extend(self.names().into_keys().filter(|id| !reports.contains_key(id)));
                    sleep(OBSERVATION_INTERVAL * u32::from(unreachable.is_empty())).await;
                }
                continue;
            }
            if let Some((since, unreachable)) = leaderless.take().filter(|_| has_had_leader) {
                entries.extend(
                    self.leaderless_event(&name, since, &unreachable).filter(|_| entries.len() < OWN_EVENTS_MAX),
                );
            }
            has_had_leader = true;
            entries.extend(self.overload_event(&name, &mut overload).filter(|_| entries.len() < OWN_EVENTS_MAX));
            if !entries.is_empty() && !state.node_status.is_learner() {
                match self.append(JournalAppend { entries: entries.clone(), observation: None }).await {
                    Err(error) if !error.is_unknown() => {
                        state.duties.on_failure(Duty::RecordOwnEvents, &error);
                        sleep(OBSERVATION_INTERVAL).await;
                    }
                    Ok(()) | Err(_) => {
                        entries.clear();
                        state.duties.on_success(Duty::RecordOwnEvents);
                    }
                }
            }
        }
    }

    fn leaderless_event(&self, name: &str, since: Instant, unreachable: &BTreeSet<NodeId>) -> Option<JournalEntry> {
        let (lasted, names) = (since.elapsed(), self.names());
        let reason = match unreachable.len() {
            0 => String::new(),
            count if count + 1 == names.len() => "it was running, but could reach no other node".to_owned(),
            _ => format!("it could not reach {}", abridged(unreachable.iter().filter_map(|id| names.get(id).cloned()))),
        };
        let text = format!("{name} lost its leader, for {} s", lasted.as_secs());
        (lasted >= ABSENCE_MIN).then(|| warning(unix_ms_at(since), "node", &text, &reason))
    }

    fn overload_event(&self, name: &str, overload: &mut Overload) -> Option<JournalEntry> {
        let (waiting, writes) = (self.state.clients.queued(), self.node.pending_proposals() as u64);
        Some(match overload.sample(Instant::now().into_std(), waiting, writes)? {
            Change::Began(at) => {
                let reason = format!("{waiting} requests wait, and {writes} writes are in flight; see `sinew top`");
                warning(unix_ms_at(at.into()), "node", &format!("{name} is overloaded"), &reason)
            }
            Change::Ended(at) => entry(unix_ms_at(at.into()), "node", &format!("{name} is no longer overloaded"), ""),
        })
    }

    async fn record_changes(&self) {
        let mut leadership = None::<Leadership>;
        loop {
            clock::next_poll(TICK).await;
            let (leader, term) = self.state.node_status.look(|status| (status.leader, status.ballot.round));
            leadership.take_if(|known| leader != Some(self.state.me) || known.term != term);
            if leader != Some(self.state.me) {
                self.state.duties.on_success(Duty::RecordClusterEvents);
                continue;
            }
            let elected = || Leadership {
                term,
                elected_ms: unix_ms(),
                absent: BTreeMap::new(),
                earlier: None,
                due: Instant::now(),
            };
            let leadership = leadership.get_or_insert_with(elected);
            if Instant::now() >= leadership.due {
                leadership.due = Instant::now() + OBSERVATION_INTERVAL;
                // The next observation finds the same changes.
                let observed = self.observe(leadership).await;
                self.state.duties.record(Duty::RecordClusterEvents, &observed);
            }
        }
    }

    async fn observe(&self, leadership: &mut Leadership) -> Result<(), Error> {
        let facts = self.facts(leadership).await?;
        let journal = Journal::load(&*self.state.stores.cluster())?;
        // A leader that was deposed meanwhile, as during a pause, would compare old facts with a newer journal.
        let before = Observation::of(&journal);
        let term = self.state.node_status.look(|status| status.ballot.round);
        if term != leadership.term {
            return Ok(());
        }
        let after = before.next(&facts);
        if after != before {
            let (earlier, elected_ms) = (leadership.earlier.as_ref(), leadership.elected_ms);
            let entries =
                Changes { before: &before, after: &after, facts: &facts, earlier, elected_ms, now_ms: unix_ms() }
                    .entries();
            let observation = Some((journal.observation_number + 1, codec::encode(&after)));
            self.append(JournalAppend { entries, observation }).await?;
        }
        leadership.earlier = Some(facts.cluster);
        Ok(())
    }

    async fn facts(&self, leadership: &mut Leadership) -> Result<Facts, Error> {
        let (state, requested, reports) = (&self.state, Instant::now(), self.editor.reports().await);
        let names = self.names();
        let absent = names.keys().filter(|id| !reports.contains_key(id));
        leadership.absent = absent.map(|id| (*id, leadership.absent.get(id).copied().unwrap_or(requested))).collect();
        let silent = leadership.absent.iter().filter(|(_, since)| since.elapsed() >= ABSENCE_MIN);
        let silent = silent.map(|(id, since)| (*id, unix_ms_at(*since))).collect();
        let broken_links = self.broken_links(reports.keys().copied().collect()).await;
        let limits = mvcc::LimitSet::load(&*state.stores.cluster())?;
        let limits = limits.all().iter().filter(|limit| limit.applies_at(unix_ms()));
        Ok(Facts {
            leader: (state.me, leadership.term),
            version: state.member_list.cluster_version(),
            cluster: self.editor.cluster(reports),
            names,
            silent,
            broken_links,
            partitions: state.stores.routing.partitions(),
            alarms: state.quota.alarms(),
            limits: limits.map(|limit| (limit.name.clone(), limit.to_string())).collect(),
            quotas: state.limits.quota_fills(),
            replication: replication_status(state)?,
        })
    }

    /// The pairs of these members that cannot reach each other. One that has just started reports none yet.
    async fn broken_links(&self, mut members: BTreeSet<NodeId>) -> Vec<(NodeId, NodeId)> {
        members.remove(&self.state.me);
        let health = self.peers.health(members).await;
        let misses = |from: &NodeId, to: &NodeId| health[from].unreachable.contains(&to.0);
        let pairs = health.keys().flat_map(|one| health.range(..one).map(move |(other, _)| (*other, *one)));
        pairs.filter(|(one, other)| misses(one, other) && misses(other, one)).collect()
    }

    fn names(&self) -> BTreeMap<NodeId, String> {
        self.state.member_list.members().into_iter().map(|member| (member.id, member.name)).collect()
    }

    async fn append(&self, append: JournalAppend) -> Result<(), Error> {
        self.writer.write(&Context::MEMBER, &Command::Journal(Box::new(append))).await.map(drop)
    }
}

/// The time of day at an earlier moment, by the clock as it is set now.
fn unix_ms_at(moment: Instant) -> u64 {
    unix_ms().saturating_sub(u64::try_from(moment.elapsed().as_millis()).unwrap_or(u64::MAX))
}
