//! Evaluates each schedule when its keys have changed, or its next time has come. Part of the reaper.
//!
//! Invariant: a schedule stays due until an evaluation has found no step to take.

use std::collections::BTreeMap;

use jobs::agenda::Agenda;
use jobs::queue::backlog::Count;
use jobs::queue::{addition, definition, periodic};
use jobs::schedule::Planned;
use jobs::{Clock, JobState, schedule};
use member::clock;
use member::errors::{self, Error};
use mvcc::OpResult;

use crate::client::Client;
use crate::lookup;
use crate::queue_access::refused;

/// If the time goes back by more than this, all schedules are evaluated.
const CLOCK_JITTER_MS: u64 = 5_000;

#[derive(Default)]
pub(crate) struct Schedules {
    agenda: Agenda<()>,
    /// What the last evaluation of each schedule has found.
    problems: BTreeMap<String, String>,
    last_round_ms: u64,
}

impl Schedules {
    pub(crate) fn on_change(&mut self, name: &str) {
        self.agenda.insert(name, 0, ());
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.agenda.is_empty()
    }

    pub(crate) fn problems(&self) -> Vec<String> {
        self.problems.iter().map(|(name, problem)| format!("schedule {name}: {problem}")).collect()
    }

    /// Evaluates the schedules that are due.
    pub(crate) async fn round(&mut self, client: &Client, time: Clock) {
        let now_ms = time.now_ms(clock::now());
        let is_set_back = now_ms.saturating_add(CLOCK_JITTER_MS) < self.last_round_ms;
        self.last_round_ms = now_ms;
        let due: Vec<String> = self.agenda.due(if is_set_back { u64::MAX } else { now_ms }).cloned().collect();
        for name in due {
            self.on_change(&name);
            match self.evaluate(client, &name, time).await.unwrap_or_else(|error| Some(error.to_string())) {
                Some(problem) => self.problems.insert(name, problem),
                None => self.problems.remove(&name),
            };
        }
    }

    /// Takes a schedule's next step, or notes when it is due. Returns its problem, if it has one.
    async fn evaluate(&mut self, client: &Client, name: &str, time: Clock) -> Result<Option<String>, Error> {
        let (_, result) = client.txn(schedule::request(name)).await?;
        let mut kvs = Vec::new();
        for response in result.responses {
            let OpResult::Range(found) = response.result else { return Err(errors::mismatched_response()) };
            kvs.extend(found.kvs);
        }
        let (mut planned, damaged) = schedule::read(&kvs);
        if let Some(damaged) = damaged.first() {
            self.agenda.insert(name, u64::MAX, ());
            return Ok(Some(damaged.to_string()));
        }
        let Some(planned) = planned.pop() else {
            self.agenda.remove(name);
            return Ok(None);
        };
        if let Some((queue, _)) = periodic::split_name(name) {
            return self.evaluate_for_queue(client, &planned, queue, time).await;
        }
        let running = match &planned.running {
            Some(job) => lookup(client, job).await?,
            None => None,
        };
        let running = running.filter(|record| !matches!(record.job.state, JobState::Ended | JobState::Removing));
        let now_ms = time.now_ms(clock::now());
        let outlook = planned.outlook(running.as_ref(), now_ms);
        match planned.tick(running.as_ref(), now_ms) {
            Ok(Some(step)) => drop(client.txn(step).await?),
            // The outlook reports an invalid expression.
            Ok(None) | Err(_) => self.agenda.insert(name, outlook.due_ms, ()),
        }
        Ok(outlook.problem)
    }

    async fn evaluate_for_queue(
        &mut self,
        client: &Client,
        planned: &Planned,
        queue: &str,
        time: Clock,
    ) -> Result<Option<String>, Error> {
        let now_ms = time.now_ms(clock::now());
        let record = lookup(client, queue).await?.filter(|record| definition::check(record).is_ok());
        let Some(record) = record else {
            // The removal of a queue ends with that of its schedules.
            self.agenda.insert(&planned.name, u64::MAX, ());
            return Ok(None);
        };
        let outlook = planned.outlook(None, now_ms);
        let Some(step) = periodic::tick(planned, &record, now_ms).map_err(Error::precondition)? else {
            self.agenda.insert(&planned.name, outlook.due_ms, ());
            return Ok(outlook.problem);
        };
        let backlog = client.query(Count::new(&record, now_ms).without_runs()).await?;
        addition::check_capacity(&record, backlog.waiting()).map_err(refused)?;
        record.lane_keys().iter().try_for_each(|lane| client.check_quota(&lane.compact("")))?;
        client.txn(step).await?;
        Ok(outlook.problem)
    }
}
