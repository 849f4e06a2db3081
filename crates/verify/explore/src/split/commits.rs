//! A client whose commits have records. Copies of its requests arrive at any time, also at a source after the switch.
//!
//! It commits to key 0. Unless it settles that commit, it then reuses the ID for key 1, with an older ticket. Each
//! state is also probed with one more commit and one more settlement, so a search covers one request beyond its budget.
//!
//! | | invariant |
//! |---|---|
//! | P7 | a commit is applied at most once, and never after it was settled as not committed |
//! | P8 | a settlement reports exactly the revision of the commit, or none; it is unknown only after an expiry |

use base::{GroupId, Revision};
use mvcc::{Command, CommitRecord, Op, OutcomeResult, RECORD_PERIOD_S, RecordId, Reject};

use super::Situation;
use super::clients::Cluster;

const ID: RecordId = RecordId(1, 1);
const OTHER_ID: RecordId = RecordId(2, 2);

/// A request about the commit to a key.
#[derive(Clone, Copy, Debug)]
pub(super) enum CommitRequest {
    Deliver(GroupId, usize),
    /// It prepares in its source, as a cross-partition transaction.
    Queue(usize),
    Settle(GroupId, usize),
    /// Another client commits in each of the next two periods, so that the records of the partition expire.
    Expire(usize),
}

/// What has happened to the two commits.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub(super) struct Commits {
    of_key: [Commit; 2],
    /// The revision in the ticket of the first one.
    pub(super) since: Revision,
    time_s: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
struct Commit {
    is_sent: bool,
    is_in_doubt: bool,
    state: CommitState,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
enum CommitState {
    #[default]
    Pending,
    Applied(Revision),
    Prevented,
}

impl Commits {
    /// Checks P7.
    pub(super) fn on_applied(&mut self, key: usize, revision: Revision) -> Result<(), String> {
        match std::mem::replace(&mut self.of_key[key].state, CommitState::Applied(revision)) {
            CommitState::Pending => Ok(()),
            state => Err(format!("P7: the commit to key {key} is applied at {revision}, but it was {state:?}")),
        }
    }

    /// Checks P8 for a known outcome.
    fn on_settled(&mut self, key: usize, reported: Option<Revision>) -> Result<(), String> {
        match (self.of_key[key].state, reported) {
            (CommitState::Applied(revision), Some(reported)) if revision == reported => {}
            (CommitState::Pending | CommitState::Prevented, None) => self.of_key[key].state = CommitState::Prevented,
            (state, _) => return Err(format!("P8: the commit to key {key} is {state:?}, but settled as {reported:?}")),
        }
        Ok(())
    }
}

impl Cluster {
    pub(super) fn commit_requests(&self) -> Vec<CommitRequest> {
        let [first, second] = self.commits.of_key;
        let may_reuse_id = matches!(first.state, CommitState::Applied(_)) && !first.is_in_doubt;
        let mut requests = Vec::new();
        for key in 0..=usize::from(may_reuse_id) {
            for group in self.routes(key) {
                requests.push(CommitRequest::Deliver(group, key));
                if key == 1 || !second.is_sent {
                    requests.push(CommitRequest::Settle(group, key));
                }
            }
            requests.extend((self.sources[key] != GroupId::META).then_some(CommitRequest::Queue(key)));
            if !self.is_queued(self.sources[key], key) {
                requests.extend(self.commits.of_key[key].is_sent.then_some(CommitRequest::Expire(key)));
            }
        }
        requests
    }

    pub(super) fn take_commit_request(&mut self, request: CommitRequest) -> Result<(), String> {
        match request {
            CommitRequest::Deliver(group, key) => self.deliver(group, key),
            CommitRequest::Queue(key) => self.queue(key),
            CommitRequest::Settle(group, key) => self.settle(group, key),
            CommitRequest::Expire(key) => self.expire_records(key),
        }
    }

    /// Tries each commit and each settlement on a copy of the cluster.
    pub(super) fn probe_commits(&mut self) -> Result<(), String> {
        for request in self.commit_requests() {
            if matches!(request, CommitRequest::Deliver(..) | CommitRequest::Settle(..)) {
                let mut copy = self.clone();
                copy.take_commit_request(request).map_err(|violation| format!("{violation}, after {request:?}"))?;
                self.covered = copy.covered;
            }
        }
        Ok(())
    }

    fn send_record(&mut self, key: usize) -> CommitRecord {
        self.commits.of_key[key].is_sent = true;
        let since = if key == 0 { self.commits.since } else { Revision(1) };
        self.record(key, ID, key as u64 + 1, since)
    }

    fn record(&self, key: usize, id: RecordId, sequence: u64, since: Revision) -> CommitRecord {
        CommitRecord { key: self.names[key].clone(), id, sequence, since, rules: 0, time_s: self.commits.time_s }
    }

    fn recorded_put(&self, key: usize, record: CommitRecord) -> Command {
        let success = vec![Op::Put(self.put(key)), Op::Record(Box::new(record))];
        Command::Txn(mvcc::Txn { success, ..mvcc::Txn::default() })
    }

    fn deliver(&mut self, group: GroupId, key: usize) -> Result<(), String> {
        let record = self.send_record(key);
        match self.execute(group, self.recorded_put(key, record))? {
            OutcomeResult::Txn(_) => {
                self.history[key].insert(self.revision, true);
                self.commits.on_applied(key, self.revision)
            }
            OutcomeResult::Rejected(Reject::RecordUsed | Reject::RecordExpired) => {
                let is_prevented = self.commits.of_key[key].state == CommitState::Prevented;
                self.covered.add_if(is_prevented && !self.sources.contains(&group), Situation::PreventedInTarget);
                Ok(())
            }
            other => self.check_postponed(group, key, &other),
        }
    }

    fn settle(&mut self, group: GroupId, key: usize) -> Result<(), String> {
        let record = self.send_record(key);
        self.commits.of_key[key].is_in_doubt = true;
        match self.execute(group, Command::Settle(Box::new(record)))? {
            OutcomeResult::Settled(revision) => {
                self.covered.add_if(revision.is_some() && !self.sources.contains(&group), Situation::SettledInTarget);
                self.commits.on_settled(key, revision)
            }
            OutcomeResult::Rejected(Reject::RecordExpired) if self.commits.time_s == 0 => {
                Err(format!("P8: the outcome of the commit to key {key} is unknown, although no record has expired"))
            }
            OutcomeResult::Rejected(Reject::RecordExpired) => {
                self.covered.add_if(!self.sources.contains(&group), Situation::ExpiredInTarget);
                Ok(())
            }
            other => self.check_postponed(group, key, &other),
        }
    }

    /// Accepts only the results after which a member repeats the request.
    fn check_postponed(&self, group: GroupId, key: usize, result: &OutcomeResult) -> Result<(), String> {
        match result {
            OutcomeResult::Rejected(Reject::Moved) if self.sources.contains(&group) => Ok(()),
            OutcomeResult::Rejected(Reject::Conflict) if self.is_queued(group, key) => Ok(()),
            _ => Err(format!("P4: group {} responds with {result:?} for the commit to key {key}", group.0)),
        }
    }

    fn queue(&mut self, key: usize) -> Result<(), String> {
        let record = self.send_record(key);
        self.prepare(&self.recorded_put(key, record), vec![key], true)
    }

    /// These commits have fresh tickets, so no partition may refuse them as stale.
    fn expire_records(&mut self, key: usize) -> Result<(), String> {
        for _ in 0..2 {
            self.commits.time_s += RECORD_PERIOD_S;
            let record = self.record(key, OTHER_ID, self.commits.time_s, self.revision);
            if self.apply(self.owner(key), self.recorded_put(key, record))?.is_some() {
                self.history[key].insert(self.revision, true);
            }
        }
        Ok(())
    }
}
