//! Runs every read as a procedure, with the server's code (`procedures::read`), and checks what it has relied on.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::Duration;

use base::{ClusterVersion, Consistency, GroupId, Revision};
use mvcc::partial::PAGE_BYTES_MAX;
use mvcc::{ListCounts, Outcome, OutcomeResult, RangeRequest, ReadError, Reject, Txn, TxnResult, View};
use node::protocol::{CallGrants, KnownGrants, Request, Response};
use placement::Reach;
use procedures::consistency::{Recency, Refresh};
use procedures::host::{Failure, Member as _, retry_moved};
use procedures::procedure::WriteHost as _;
use procedures::read::{self, ReadView, Source, Subject};
use procedures::remote::{Caller as _, read as remote};
use procedures::routing::Layout;

use super::World;
use super::clients::{Call, Caller, Reading};
use super::procedure_host::{Completion, Error, SimHost, Step};
use super::procedures::Finished;
use crate::counters::Counter;
use crate::history::ClientReply;
use crate::machine::Process;
use crate::report::FailureKind;

/// A transaction reads no more than this.
const READ_BYTES_MAX: usize = 1 << 20;
/// Reads take turns with these page sizes, so that small ranges need several pages too.
const PAGE_BYTES: [usize; 3] = [200, 2000, PAGE_BYTES_MAX];
/// How often a read that waits for replication checks the local state.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The part of a [`SimHost`] that reads use.
#[derive(Default)]
pub(super) struct ReadState {
    /// Updated before each poll, like the next one.
    list_counts: RefCell<Arc<ListCounts>>,
    newest_rule: Cell<u32>,
    /// An index into [`PAGE_BYTES`].
    page_size: Cell<usize>,
    /// Whether the procedure has sent a request to the node.
    pub(super) has_waited: Cell<bool>,
    /// What the last poll has taken to be complete.
    pub(super) trusted: RefCell<Vec<(Vec<GroupId>, Revision)>>,
    /// What else the last poll has left for the world.
    notes: RefCell<Vec<Note>>,
}

enum Note {
    Refresh(Refresh),
    Count(Counter),
    /// The local replicas of these partitions were read at a revision.
    ReadAt {
        groups: Vec<GroupId>,
        revision: Revision,
        has_waited: bool,
    },
    Miscounted(String),
}

impl ReadState {
    pub(super) fn observe(&self, process: &Process) {
        self.list_counts.replace(Arc::clone(&process.list_counts));
        let rules = process.groups.iter().map(|(_, group)| group.state.rules().count());
        self.newest_rule.set(rules.max().unwrap_or_default());
    }

    fn note(&self, note: Note) {
        self.notes.borrow_mut().push(note);
    }
}

impl read::ReadHost for SimHost {
    fn layout(&self) -> Layout {
        if self.stores.routes().is_partitioned() { Layout::Partitioned(self.routing()) } else { Layout::Single }
    }

    /// Simulated members raise no alarms.
    fn check_intact(&self) -> Result<(), Error> {
        Ok(())
    }

    fn open_at(&self, reach: &Reach, revision: Revision) -> Result<Option<Box<dyn View>>, Error> {
        let groups = self.stores.routes().routing().groups(reach);
        if !groups.iter().all(|group| self.is_readable(*group)) {
            return Err(Error::NotApplied);
        }
        match self.stores.joined(&groups, revision) {
            Err(ReadError::Reject(Reject::Compacted)) => Ok(None),
            joined => Ok(Some(Box::new(joined.map_err(Failure::from)?))),
        }
    }

    fn advanced(&self) -> impl Future<Output = ()> {
        self.pause(POLL_INTERVAL)
    }
}

impl remote::RemoteReadHost for SimHost {
    async fn read_grants(&self) -> Result<(Revision, KnownGrants), Error> {
        match self.step(Step::Request(Request::ReadGrants)).await {
            Completion::Response(Response::Granted(revision, grants)) => Ok((revision, *grants)),
            other => Err(other.into()),
        }
    }

    async fn barrier_at(
        &self,
        groups: Vec<GroupId>,
        keys: Vec<txn::Span>,
        grants: Arc<CallGrants>,
    ) -> Result<Revision, Error> {
        self.pass_barrier(groups, Some(keys), Some(grants)).await
    }

    fn newest_rule(&self) -> u32 {
        self.reads.newest_rule.get()
    }

    /// Simulated reads are not authorized.
    fn auth_version(&self) -> remote::AuthVersion {
        remote::AuthVersion::default()
    }

    fn may_read_directly(&self) -> bool {
        !self.is_importing()
    }

    /// Without a readable replica of group 0, the member knows only that the cluster serves.
    fn cluster_version(&self) -> ClusterVersion {
        let Ok(view) = self.view(GroupId::META) else { return ClusterVersion::BASELINE };
        mvcc::cluster_version(&*view).expect("a simulated store has a supported version")
    }

    fn page_bytes(&self) -> usize {
        PAGE_BYTES[self.reads.page_size.get()]
    }

    fn list_counts(&self) -> Arc<ListCounts> {
        if self.is_importing() { Arc::default() } else { Arc::clone(&self.reads.list_counts.borrow()) }
    }

    fn refresh_in_background(&self, refresh: Refresh) {
        self.reads.note(Note::Refresh(refresh));
    }
}

impl From<remote::Error<Self>> for Error {
    fn from(error: remote::Error<Self>) -> Self {
        match error {
            remote::Error::Rejected(reject) => Failure::Rejected(reject).into(),
            remote::Error::TooLarge => Self::Unexpected("a remote read is too large".to_owned()),
            remote::Error::NoLeader => Self::NotApplied,
            remote::Error::Overtaken => Failure::Contention.into(),
            remote::Error::Call(error) if error.is_unknown() => Self::NotApplied,
            remote::Error::Call(error) => error.into(),
            remote::Error::Malformed(error) => Self::Unexpected(format!("a remote read cannot be decoded: {error}")),
            remote::Error::Mismatched(what) => Self::Unexpected(format!("a holder responds with the wrong {what}")),
            remote::Error::Fault(fault) => Failure::Fault(fault).into(),
            remote::Error::Host(error) => error,
        }
    }
}

impl SimHost {
    /// See [`procedures::procedure::ResponseReader`].
    pub(super) async fn read_response(&self, txn: Txn) -> Option<TxnResult> {
        let reading = Reading::Txn(txn);
        match retry_moved(self, || attempt(self, &reading, Some(Consistency::Snapshot))).await {
            Ok(ClientReply::Outcome(Outcome { result: OutcomeResult::Txn(result), .. })) => {
                self.reads.note(Note::Count(Counter::ResponsesRead));
                Some(result)
            }
            Err(Error::Unexpected(detail)) => {
                self.reads.note(Note::Miscounted(detail));
                None
            }
            // A compaction, or a fault.
            Ok(_) | Err(_) => None,
        }
    }
}

/// One attempt at a read. Simulated reads are not authorized.
async fn attempt(host: &SimHost, reading: &Reading, level: Option<Consistency>) -> Result<ClientReply, Error> {
    let subject = match reading {
        Reading::Range(request) => Subject::Range(request),
        Reading::Txn(txn) => Subject::Txn(txn),
    };
    let recency = subject.recency(level);
    let snapshot = match read::open(host, subject, recency).await? {
        Source::Local(view) => return read_locally(host, &view, reading, recency),
        Source::Remote(snapshot) => snapshot,
    };
    host.reads.note(Note::Count(Counter::RemoteReads));
    match reading {
        Reading::Range(request) => Ok(ClientReply::Range(snapshot.range(host, request, usize::MAX, None).await?)),
        Reading::Txn(txn) => {
            let (revision, result) = snapshot.txn(host, txn, READ_BYTES_MAX).await?;
            Ok(ClientReply::Outcome(Outcome { revision, result: OutcomeResult::Txn(result) }))
        }
    }
}

fn read_locally(host: &SimHost, view: &ReadView, reading: &Reading, recency: Recency) -> Result<ClientReply, Error> {
    let count = |counter| host.reads.note(Note::Count(counter));
    let has_waited = host.reads.has_waited.get();
    match recency.level {
        None if recency.serializable && !has_waited => count(Counter::LocalReads),
        Some(level) if !has_waited => count(match level {
            Consistency::Bounded(_) => Counter::BoundedReads,
            Consistency::Session(_) => Counter::SessionReads,
            Consistency::Strong | Consistency::Snapshot | Consistency::Eventual => Counter::LocalReads,
        }),
        None | Some(_) => {}
    }
    let view = match view {
        ReadView::Meta => &*host.stores.view(GroupId::META),
        ReadView::At(view, reach, revision) => {
            let groups = host.stores.routes().routing().groups(reach);
            if has_waited {
                count(if groups.len() > 1 { Counter::CrossPartitionReads } else { Counter::SinglePartitionReads });
            }
            host.reads.note(Note::ReadAt { groups, revision: *revision, has_waited });
            &**view
        }
    };
    match reading {
        Reading::Range(request) => {
            let response = mvcc::range(view, request).map_err(Failure::from)?;
            check_count(host, view, request, response.result.count);
            Ok(ClientReply::Range(response))
        }
        Reading::Txn(txn) => match mvcc::read_txn(view, txn, READ_BYTES_MAX).map_err(Failure::Fault)? {
            Outcome { result: OutcomeResult::Rejected(Reject::Moved), .. } => {
                Err(Failure::Rejected(Reject::Moved).into())
            }
            outcome => Ok(ClientReply::Outcome(outcome)),
        },
    }
}

/// Clients read whole ranges, whose keys are counted one by one. A request for the count alone uses buckets and events,
/// and must agree.
fn check_count(host: &SimHost, view: &dyn View, request: &RangeRequest, expected: i64) {
    let request = RangeRequest { count_only: true, ..request.clone() };
    let counted = mvcc::range(view, &request).map(|response| response.result.count);
    if counted != Ok(expected) {
        host.reads.note(Note::Miscounted(format!("a range of {expected} keys is counted as {counted:?}: {request:?}")));
    }
}

impl World<'_> {
    pub(super) fn start_read(&mut self, ticket: u64, call: Call, reading: Reading, level: Option<Consistency>) {
        let level = level.map(|level| match level {
            // The client reduces its bound by the maximum clock drift of this run.
            Consistency::Bounded(age_max) => {
                Consistency::Bounded(age_max * (100 - self.config.profile.clock_error_percent() as u32) / 100)
            }
            level => level,
        });
        if level.is_some() || matches!(&reading, Reading::Range(request) if request.serializable) {
            self.publish_states(call.machine);
        }
        let page_size = if self.config.is_timed { PAGE_BYTES.len() - 1 } else { ticket as usize % PAGE_BYTES.len() };
        self.start_procedure(ticket, Call { read: Some(reading.clone()), ..call }, async move |host| {
            host.reads.page_size.set(page_size);
            let is_latest = matches!(&reading, Reading::Range(request) if request.revision.0 <= 0);
            match retry_moved(&*host, || attempt(&host, &reading, level)).await {
                // The revision of a session is one that the client has received.
                Err(Error::Procedure(Failure::Rejected(Reject::FutureRevision))) if is_latest => {
                    Err(Error::Unexpected(format!("a read at the level {level:?} is rejected as in the future")))
                }
                Err(Error::Procedure(Failure::Rejected(reject))) => Ok(Finished::Read(ClientReply::Rejected(reject))),
                reply => reply.map(Finished::Read),
            }
        });
    }

    /// Records the states of a machine's partitions in its freshness. They may be from before its start.
    fn publish_states(&mut self, machine: usize) {
        let routes = self.machines[machine].routes();
        let Some(process) = &mut self.machines[machine].process else { return };
        for group in routes.partitions() {
            if let Some(running) = process.groups.get(group) {
                process.freshness.applied(group, &[], &running.state.state());
            }
        }
    }

    /// Checks what a poll has read or taken to be complete, and starts the refreshes that it has requested.
    pub(super) fn after_read_poll(&mut self, machine: usize, state: &ReadState) {
        for (partitions, revision) in state.trusted.take() {
            self.check_complete(machine, &partitions, revision);
        }
        for note in state.notes.take() {
            match note {
                Note::Refresh(refresh) => {
                    let (ticket, call) = (self.ticket(), Call { caller: Caller::Refresh, ..self.own_call(machine) });
                    self.start_procedure(ticket, call, async move |host| {
                        read::refresh(&*host, refresh).await.map(|()| Finished::Background)
                    });
                }
                Note::Count(counter) => self.counters.count(counter),
                Note::ReadAt { groups, revision, has_waited } => {
                    self.check_readable(machine, &groups, revision);
                    let process = self.machines[machine].process.as_ref();
                    if has_waited && process.is_some_and(|it| it.freshness.complete_to(&groups) >= revision) {
                        self.maybe_back_up_at(machine, &groups, revision);
                    }
                }
                Note::Miscounted(detail) => self.fail(FailureKind::Count, detail),
            }
        }
    }
}
