//! The clients of a run in which the cluster is a standby: importers, readers, and writers that come too early.
//!
//! An importer keeps no state. It takes the cursor from any node, however stale, cuts a batch of a random size, and may
//! crash while the request runs, which drops the procedure at any step. Several requests are in flight at a time.
//!
//! Invariant: the standby only ever shows revisions of the source. After the finish, no lease ends before its full TTL
//! and no key outlives its lease.

use std::collections::BTreeMap;

use base::{GroupId, LeaseId, NodeId, Prng, Revision};
use mvcc::{Command, Compact, Import, ImportCursor, Joined, Lease, LeaseChange, OutcomeResult, Put, Reject, State};

use super::cluster::ClusterView;
use super::{START_US, SimEvent};
use crate::config::{Config, Profile};
use crate::history::{ClientReply, ClientRequest};
use crate::import_source::Source;
use crate::machine::Machine;
use crate::random::{between, log_uniform, percent, stream};
use crate::schedule::Schedule;

/// The shortest and the longest time between two requests.
const PAUSE_US: (u64, u64) = (1_000, 300_000);
/// The chance that an importer crashes during a request, while faults are injected.
const CRASH_PERCENT: u64 = 20;
/// The writes that must be applied or rejected after the finish.
const WRITES_AFTER_FINISH: u64 = 10;

/// An event of the importers.
pub(crate) enum ImportStep {
    Send,
    /// The importer of this request crashes.
    Crash(u64),
}

/// What a request is checked for.
enum Sent {
    Step,
    /// The leases of a source that has stopped.
    LastLeases,
    /// With the revision that was acknowledged before it.
    Read(Revision),
    Put(LeaseId),
}

/// The end of the import, as the first node applied it.
struct Finish {
    revision: Revision,
    at: u64,
    ttls_s: BTreeMap<LeaseId, i64>,
}

/// The source, and what the clients know.
pub(super) struct Importers {
    source: Source,
    prng: Prng,
    /// The world time from which the import is to be finished.
    finish_from: u64,
    /// Whether it is finished wherever its cursor is. Otherwise the source stops, and is copied completely.
    is_forced: bool,
    has_last_leases: bool,
    acknowledged: Revision,
    sent: BTreeMap<u64, Sent>,
    finish: Option<Finish>,
    writes_after_finish: u64,
}

impl Importers {
    pub(super) fn new(config: &Config) -> Self {
        let (mut prng, duration_us) = (stream(config.seed, 81), config.duration.as_micros() as u64);
        Self {
            source: Source::new(),
            finish_from: START_US + between(&mut prng, duration_us / 2, duration_us * 9 / 10),
            is_forced: percent(&mut prng, 50),
            prng,
            has_last_leases: false,
            acknowledged: State::FRESH.revision,
            sent: BTreeMap::new(),
            finish: None,
            writes_after_finish: 0,
        }
    }

    /// Whether the import is finished, and the cluster has served writes since.
    pub(super) const fn are_done(&self) -> bool {
        self.writes_after_finish >= WRITES_AFTER_FINISH
    }

    /// Chooses one of the `serving` machines and a request for it, and schedules the importer's next step.
    pub(super) fn send(
        &mut self,
        schedule: &mut Schedule<SimEvent>,
        ticket: u64,
        serving: &[&Machine],
        healed: bool,
    ) -> Option<(NodeId, ClientRequest)> {
        let prng = &mut self.prng;
        schedule.after(log_uniform(prng, PAUSE_US.0, PAUSE_US.1), SimEvent::Import(ImportStep::Send));
        let machine = serving.get(prng.below(serving.len().max(1) as u64) as usize)?;
        let crash_us = (!healed && percent(prng, CRASH_PERCENT)).then(|| log_uniform(prng, 500, 100_000));
        let import = machine.process.as_ref().and_then(|process| process.groups[GroupId::META].state.import());
        let (request, sent) = self.next(import.map(|import| import.cursor), schedule.now())?;
        if let (Some(delay), Sent::Step) = (crash_us, &sent) {
            schedule.after(delay, SimEvent::Import(ImportStep::Crash(ticket)));
        }
        self.sent.insert(ticket, sent);
        Some((machine.id, request))
    }

    /// Checks the reply to a request; `None` if no importer waits for it.
    pub(super) fn on_reply(&mut self, ticket: u64, reply: &ClientReply) -> Option<Result<(), String>> {
        let sent = self.sent.remove(&ticket)?;
        Some(self.check_reply(&sent, reply))
    }

    pub(super) const fn is_finished(&self) -> bool {
        self.finish.is_some()
    }

    /// Records the finish. The leases of a source that was copied completely must all be there.
    pub(super) fn on_finish(&mut self, revision: Revision, at: u64, stored: &[Lease]) -> Result<(), String> {
        let finish = Finish { revision, at, ttls_s: stored.iter().map(|lease| (lease.id, lease.ttl_s)).collect() };
        let leases = self.source.leases().leases;
        let lost = leases.iter().find(|lease| finish.ttls_s.get(&lease.id) != Some(&lease.ttl_s));
        self.finish = Some(finish);
        lost.filter(|_| !self.is_forced).map_or(Ok(()), |lost| Err(format!("the import is finished without {lost:?}")))
    }

    /// Checks that no imported lease ends before its full TTL has passed since the finish.
    pub(super) fn check_leases(&self, changes: &[LeaseChange], now: u64, profile: Profile) -> Result<(), String> {
        let Some(finish) = &self.finish else { return Ok(()) };
        let elapsed_us = (now - finish.at) * (100 + profile.clock_error_percent()) / 100;
        let early = changes.iter().find_map(|change| match change {
            LeaseChange::Gone(id) | LeaseChange::Closing(Lease { id, .. }) => {
                finish.ttls_s.get_key_value(id).filter(|(_, ttl_s)| elapsed_us < ttl_s.unsigned_abs() * 1_000_000)
            }
            LeaseChange::Granted(_)
            | LeaseChange::Checkpointed { .. }
            | LeaseChange::Noted(_)
            | LeaseChange::Ended(_)
            | LeaseChange::Sealed(_) => None,
        });
        let Some((id, ttl_s)) = early else { return Ok(()) };
        Err(format!("lease {id} with a TTL of {ttl_s} s ends {elapsed_us} microseconds after the finish"))
    }

    /// Checks the history, and that all leases have taken their keys and copies with them. All nodes have caught up.
    pub(super) fn check_end(&self, cluster: ClusterView<'_>) -> Result<(), String> {
        let Self { source, finish: Some(finish), .. } = self else { return Ok(()) };
        let newest = |group| Some(cluster.newest_holder(group)?.view(group));
        let stores = cluster.routes.partitions().filter_map(newest).collect::<Vec<_>>();
        let leftover = stores.iter().find_map(|store| {
            let (copies, attached) = (mvcc::leases(&**store), mvcc::attached_leases(&**store, LeaseId(i64::MIN), 1));
            let is_clean = copies == Ok(Vec::new()) && attached == Ok(Vec::new());
            (!is_clean)
                .then(|| format!("all leases have ended, but there are copies {copies:?} and keys of {attached:?}"))
        });
        let copy =
            Joined::new(stores, finish.revision).map_err(|error| format!("partitions cannot be joined: {error}"));
        leftover.map_or_else(|| source.check_history(&copy?, finish.revision), Err)
    }

    /// The next request to a node that reports this cursor, or none if it has applied the finish.
    fn next(&mut self, cursor: Option<ImportCursor>, now: u64) -> Option<(ClientRequest, Sent)> {
        let (prng, is_due) = (&mut self.prng, now >= self.finish_from);
        let is_quiet = is_due && !self.is_forced;
        if !is_quiet && percent(prng, 50) {
            self.source.write(prng);
        }
        let step = |step, sent| Some((ClientRequest::Write(Command::Import(Box::new(step))), sent));
        let is_complete = |cursor: ImportCursor| self.has_last_leases && cursor.revision == self.source.revision();
        match (prng.below(20), cursor) {
            (0, _) | (_, None) => {
                let lease = if percent(prng, 70) { self.source.some_lease(prng) } else { LeaseId(0) };
                let put = Put { key: format!("later/{now}").into(), lease, ..Put::default() };
                Some((ClientRequest::Write(Command::Put(put)), Sent::Put(lease)))
            }
            (1..4, Some(_)) => Some((ClientRequest::Read(Source::all_keys()), Sent::Read(self.acknowledged))),
            (4..6, Some(_)) => {
                step(Import::Leases(self.source.leases()), if is_quiet { Sent::LastLeases } else { Sent::Step })
            }
            (6, Some(cursor)) if percent(prng, 20) => {
                let compact = Compact { revision: Revision(cursor.revision.0 / 3) };
                Some((ClientRequest::Write(Command::Compact(compact)), Sent::Step))
            }
            (14.., Some(cursor)) if is_due && (self.is_forced || is_complete(cursor)) => {
                step(Import::Finish(cursor.revision), Sent::Step)
            }
            (_, Some(cursor)) => {
                step(Import::Changes(self.source.changes(cursor, log_uniform(prng, 1, 100) as usize)?), Sent::Step)
            }
        }
    }

    fn check_reply(&mut self, sent: &Sent, reply: &ClientReply) -> Result<(), String> {
        let (revision, result) = match (sent, reply) {
            (Sent::Read(least), ClientReply::Range(response)) if response.revision < *least => {
                return Err(format!("a read returns revision {} after {least} was imported", response.revision));
            }
            (_, ClientReply::Range(response)) => {
                let is_imported = self.finish.as_ref().is_none_or(|finish| response.revision <= finish.revision);
                return if is_imported {
                    self.source.check_pairs(response.revision, &response.result.kvs)
                } else {
                    Ok(())
                };
            }
            (_, ClientReply::Outcome(outcome)) => (outcome.revision, &outcome.result),
            _ => return Ok(()),
        };
        match (sent, result, &self.finish) {
            (_, OutcomeResult::Import(cursor), _) => {
                self.acknowledged = self.acknowledged.max(cursor.revision);
                self.has_last_leases |= matches!(sent, Sent::LastLeases);
            }
            (Sent::Put(_), OutcomeResult::Rejected(Reject::Importing), _) => {}
            (Sent::Put(_), OutcomeResult::Rejected(Reject::LeaseNotFound), Some(_)) => self.writes_after_finish += 1,
            (Sent::Put(lease), OutcomeResult::Put(_), Some(finish))
                if revision > finish.revision && (lease.0 == 0 || finish.ttls_s.contains_key(lease)) =>
            {
                self.writes_after_finish += 1;
            }
            (Sent::Put(lease), ..) => return Err(format!("a put with lease {lease} gets {result:?} at {revision}")),
            (_, OutcomeResult::Rejected(reject @ (Reject::ImportDiverged | Reject::ImportMalformed)), _) => {
                return Err(format!("a step of the import is rejected: {reject}"));
            }
            _ => {}
        }
        Ok(())
    }
}
