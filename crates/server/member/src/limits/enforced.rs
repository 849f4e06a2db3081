//! One limit as this member enforces it, and the tokens that a request has taken from its limits.
//!
//! Invariant: a request that one limit refuses takes nothing from the others.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use api::sinew::v1::LimitStatus;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use mvcc::{Limit, Resource};
use parking_lot::Mutex;

use super::quotas::{Fill, QuotaState};
use super::rates::{Amounts, Cost, Rates};
use crate::shared::sliding::Sliding;
use crate::{clock, convert};

/// How often a paused stream checks whether its limit still applies.
const PAUSE_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A limit, and its effects on this member.
#[derive(Debug)]
pub(crate) struct Enforced {
    pub(crate) limit: Limit,
    is_removed: AtomicBool,
    effects: Mutex<Effects>,
}

#[derive(Debug)]
struct Effects {
    rates: Rates,
    quota: QuotaState,
    delayed: u64,
    refused: u64,
    recently_refused: Sliding<u64>,
}

/// The limits of a request, each with what the request has taken from it.
#[derive(Debug, Default)]
pub struct Charges {
    taken: Vec<(Arc<Enforced>, Amounts)>,
    is_range: bool,
}

impl Enforced {
    pub(super) fn new(limit: Limit, now: Instant) -> Self {
        let (rates, recently_refused) = (Rates::new(&limit, now), Sliding::new(now));
        let effects = Effects { rates, quota: QuotaState::default(), delayed: 0, refused: 0, recently_refused };
        Self { limit, is_removed: AtomicBool::new(false), effects: Mutex::new(effects) }
    }

    /// Whether the limit has neither expired nor been removed or replaced.
    pub(super) fn applies(&self) -> bool {
        let is_current = self.limit.expires_ms.is_none() || self.limit.applies_at(clock::unix_ms());
        is_current && !self.is_removed.load(Ordering::Relaxed)
    }

    pub(super) fn remove(&self) {
        self.is_removed.store(true, Ordering::Relaxed);
    }

    pub(super) fn quota(&self) -> QuotaState {
        self.effects.lock().quota
    }

    pub(super) fn set_quota(&self, quota: QuotaState) {
        self.effects.lock().quota = quota;
    }

    pub(crate) fn count_refused(&self, now: Instant) {
        let mut effects = self.effects.lock();
        effects.refused += 1;
        *effects.recently_refused.at(now) += 1;
    }

    pub(super) fn status(&self, now: Instant) -> LimitStatus {
        let Effects { rates, quota, delayed, refused, recently_refused } = &mut *self.effects.lock();
        let used = |resource| match resource {
            Resource::Bytes => quota.usage.bytes as f64,
            Resource::Keys => quota.usage.keys as f64,
            Resource::Writes | Resource::WriteBytes | Resource::Reads | Resource::ReadBytes => {
                rates.used(resource, now)
            }
        };
        LimitStatus {
            limit: Some(convert::limit_message(&self.limit, clock::unix_ms(), used)),
            delayed: *delayed,
            refused: *refused,
            refused_per_second: recently_refused.rates(now).iter().map(|(count, factor)| **count as f64 * factor).sum(),
            incomplete: self.limit.quota_prefix().is_some() && !quota.is_complete,
            exceeded: quota.fill > Fill::Below,
            problem: String::new(),
        }
    }

    /// Takes the tokens of a request, unless it would have to wait for longer than `wait_max`.
    fn take(&self, cost: Cost, wait_max: Duration, now: Instant) -> Option<(Amounts, Duration)> {
        let Effects { rates, delayed, .. } = &mut *self.effects.lock();
        let amounts = rates.amounts(cost);
        let wait = Some(rates.wait(&amounts, now)).filter(|wait| *wait <= wait_max)?;
        rates.take(&amounts, now);
        *delayed += u64::from(!wait.is_zero());
        Some((amounts, wait))
    }
}

impl Charges {
    /// Takes the tokens of a request from all its limits, and returns how long it must wait. Fails with the limit for
    /// which that would exceed `wait_max`.
    pub(crate) fn take(
        limits: Vec<Arc<Enforced>>,
        cost: Cost,
        wait_max: Duration,
        now: Instant,
    ) -> Result<(Self, Duration), Arc<Enforced>> {
        let (mut charges, mut longest) = (Self { taken: Vec::new(), is_range: cost == Cost::Range }, Duration::ZERO);
        for enforced in limits {
            match (enforced.take(cost, wait_max, now), enforced.limit.is_observed) {
                (Some((amounts, wait)), is_observed) => {
                    longest = if is_observed { longest } else { longest.max(wait) };
                    charges.taken.push((enforced, amounts));
                }
                (None, true) => enforced.count_refused(now),
                (None, false) => {
                    for (earlier, amounts) in charges.taken.drain(..) {
                        earlier.effects.lock().rates.take(&amounts.map(|amount| amount.map(|it| -it)), now);
                    }
                    return Err(enforced);
                }
            }
        }
        Ok((charges, longest))
    }

    /// The charges of a watch, which pays only for its bytes.
    pub(super) fn of_stream(limits: Vec<Arc<Enforced>>) -> Self {
        Self { taken: limits.into_iter().map(|enforced| (enforced, Amounts::default())).collect(), is_range: false }
    }

    /// Whether no limit applies.
    pub fn is_empty(&self) -> bool {
        self.taken.is_empty()
    }

    /// Pays for bytes that were read. A stream must await the returned pause before it sends more.
    pub fn pay(&mut self, bytes: impl FnOnce() -> usize) -> Option<BoxFuture<'static, ()>> {
        if self.taken.is_empty() {
            return None;
        }
        let (bytes, now, mut waits) = (bytes() as f64, Instant::now(), Vec::new());
        for (enforced, amounts) in &mut self.taken {
            let rest = read_bytes(bytes - amounts[Resource::ReadBytes as usize].take().unwrap_or(0.0));
            let rates = &mut enforced.effects.lock().rates;
            rates.take(&rest, now);
            if self.is_range {
                rates.on_range(bytes);
            }
            let wait = rates.wait(&rest, now);
            waits.extend((!wait.is_zero() && !enforced.limit.is_observed).then(|| (Arc::clone(enforced), wait)));
        }
        let pause = |waits: Vec<(Arc<Enforced>, Duration)>| async move {
            for (enforced, wait) in waits {
                enforced.effects.lock().delayed += 1;
                while let Some(left) = wait.checked_sub(now.elapsed()).filter(|_| enforced.applies()) {
                    tokio::time::sleep(left.min(PAUSE_POLL_INTERVAL)).await;
                }
            }
        };
        (!waits.is_empty()).then(|| pause(waits).boxed())
    }
}

/// Returns the bytes that a read has prepaid, if it has failed or was cancelled.
impl Drop for Charges {
    fn drop(&mut self) {
        for (enforced, amounts) in &self.taken {
            if let Some(prepaid) = amounts[Resource::ReadBytes as usize] {
                enforced.effects.lock().rates.take(&read_bytes(-prepaid), Instant::now());
            }
        }
    }
}

const fn read_bytes(amount: f64) -> Amounts {
    [None, None, None, Some(amount)]
}

#[cfg(test)]
mod tests {
    use mvcc::LimitSubject;

    use super::*;

    fn writes(per_second: u64, is_observed: bool, now: Instant) -> Arc<Enforced> {
        let (subject, bounds) = (LimitSubject::User("u".into()), [(Resource::Writes, per_second)].into());
        Arc::new(Enforced::new(Limit { name: "l".into(), subject, bounds, is_observed, expires_ms: None }, now))
    }

    #[test]
    fn a_refused_request_takes_nothing_and_an_observed_limit_only_counts() {
        let now = Instant::now();
        let [slow, closed, observed] = [(2, false), (0, false), (0, true)].map(|it| writes(it.0, it.1, now));
        let wait_ms = |other: &Arc<Enforced>| {
            let taken = Charges::take(vec![slow.clone(), other.clone()], Cost::Write(1), Duration::from_secs(1), now);
            taken.ok().map(|(_, wait)| wait.as_millis())
        };
        assert_eq!([&closed; 5].map(wait_ms), [None; 5]);
        assert_eq!([&observed; 5].map(wait_ms), [Some(0), Some(0), Some(500), Some(1000), None]);
        assert_eq!((slow.status(now).delayed, observed.status(now).refused), (2, 4));
    }
}
