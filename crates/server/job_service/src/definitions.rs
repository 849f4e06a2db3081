//! Follows the definitions of jobs and schedules: reads all of them once, and then only those that have changed.
//!
//! Invariant: changes are recorded from before the first read. Whenever one may have been missed, everything is read
//! again.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use bytes::Bytes;
use jobs::{Damaged, JobRecord, keys, txn};
use member::errors::{self, Error};
use member::shared::key_waits::{On, Wait};
use mvcc::{Op, OpResult, RangeRequest};

use crate::client::Client;
use crate::{pages, range};

/// The number of changed definitions per read.
const READ_KEYS_MAX: usize = 16;
/// How often everything is read while an unavailable partition may delay reports of changes.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// What a [`Follower`] has found.
pub(crate) enum Update {
    /// All earlier updates are void. One for each job and schedule follows.
    Reset,
    /// The definition of the job with this name; `None` if it was deleted.
    Job(String, Result<Option<Box<JobRecord>>, Damaged>),
    /// A key of the schedule with this name was written or deleted.
    Schedule(String),
}

type Visitor<'a> = &'a mut (dyn FnMut(Update) + Send);

pub(crate) struct Follower {
    wait: Wait,
    /// Whether the caller has received all changes but those that `wait` holds.
    is_complete: bool,
    /// When to read everything again, because a partition was unavailable.
    poll_at: Option<Instant>,
}

impl Follower {
    pub(crate) fn new(client: &Client) -> Result<Self, Error> {
        Ok(Self { wait: client.wait_for(On::Prefix(keys::definitions()))?, is_complete: false, poll_at: None })
    }

    /// Makes the next refresh read everything.
    pub(crate) const fn reset(&mut self) {
        self.is_complete = false;
    }

    /// Reports what has changed since the last call. If a call fails or is cancelled, the next one reads everything.
    pub(crate) async fn refresh(&mut self, client: &Client, visit: Visitor<'_>) -> Result<(), Error> {
        let is_degraded = client.has_unavailable_partition();
        let is_poll_due = self.poll_at.take_if(|at| *at <= Instant::now()).is_some();
        let was_complete = std::mem::take(&mut self.is_complete);
        match self.wait.take_changed_keys() {
            Some(changed) if was_complete && !is_poll_due => read_changed(client, changed, visit).await?,
            // A linearizable read could wait for a transaction with the unavailable partition.
            _ => read_all(client, is_degraded, visit).await?,
        }
        if is_degraded && self.poll_at.is_none() {
            self.poll_at = Some(Instant::now() + POLL_INTERVAL);
        }
        self.is_complete = true;
        Ok(())
    }
}

async fn read_all(client: &Client, serializable: bool, visit: Visitor<'_>) -> Result<(), Error> {
    visit(Update::Reset);
    for (prefix, keys_only) in [(keys::jobs(), false), (keys::schedules(), true)] {
        let request = RangeRequest { serializable, keys_only, ..txn::first_of(prefix, 0) };
        pages(client, request, &mut |_, kv| {
            if let Some(name) = keys::job_name(&kv.key) {
                visit(Update::Job(name, JobRecord::read(&kv).map(|record| Some(Box::new(record)))));
            } else if let Some(name) = keys::schedule_name(&kv.key) {
                visit(Update::Schedule(name));
            }
            Ok(())
        })
        .await?;
    }
    Ok(())
}

async fn read_changed(client: &Client, changed: BTreeSet<Bytes>, visit: Visitor<'_>) -> Result<(), Error> {
    let mut jobs = Vec::new();
    for key in changed {
        jobs.extend(keys::job_name(&key));
        if let Some(name) = keys::schedule_name(&key) {
            visit(Update::Schedule(name));
        }
    }
    for names in jobs.chunks(READ_KEYS_MAX) {
        let reads: Vec<Op> = names.iter().map(|name| txn::get(keys::job(name))).collect();
        let (_, result) = client.txn(txn::always(reads)).await?;
        for (name, response) in names.iter().zip(result.responses) {
            let OpResult::Range(found) = response.result else { return Err(errors::mismatched_response()) };
            let record = found.kvs.first().map(|kv| JobRecord::read(kv).map(Box::new));
            visit(Update::Job(name.clone(), record.transpose()));
        }
    }
    Ok(())
}

/// Whether there is any job or schedule. A member with a replica of the definitions reads one key of it in each round.
/// Any other reads from a holder once, and again only after a definition has changed.
#[derive(Default)]
pub(crate) struct Definitions {
    wait: Option<Wait>,
    /// What the last read from a holder has found, unless it is outdated.
    exist: Option<bool>,
}

impl Definitions {
    pub(crate) async fn exist(&mut self, client: &Client) -> Result<bool, Error> {
        let any = RangeRequest { keys_only: true, ..txn::first_of(keys::definitions(), 1) };
        if let Some(found) = client.range_unchecked(&any)? {
            *self = Self::default();
            return Ok(!found.result.kvs.is_empty());
        }
        match &self.wait {
            None => self.wait = Some(client.wait_for(On::Prefix(keys::definitions()))?),
            Some(wait) if wait.take_changed() => self.exist = None,
            Some(_) => {}
        }
        match self.exist {
            Some(exist) => Ok(exist),
            None => Ok(*self.exist.insert(!range(client, any).await?.is_empty())),
        }
    }
}
