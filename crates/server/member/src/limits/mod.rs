//! The rate limits and quotas of `sinew limit`, as this member enforces them. See decision 0043.
//!
//! | file | contents |
//! |---|---|
//! | `enforced` | one limit with its counts, and what a request has taken from its limits |
//! | `rates` | token buckets |
//! | `meters` | the usage of each quota in the local replicas |
//! | `quotas` | the usage in the cluster, and what a quota refuses |
//! | `prefix_index` | finds the prefixes of keys |
//!
//! Invariant: without limits, a request only reads a flag here. `request::throttle` and `request::quota_check` apply
//! the limits, and `background::quota_usage` measures.

mod enforced;
mod meters;
mod prefix_index;
mod quotas;
mod rates;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use api::sinew::v1::LimitStatus;
use base::{DecodeError, GroupId, codec};
use bytes::Bytes;
use mvcc::{AddressRange, Limit, LimitSet, LimitSubject, Span};
use parking_lot::{Mutex, RwLock};

use crate::errors::{self, Error};
use crate::shared::accounts::Account;
use crate::shared::requester::Requester;
pub use enforced::Charges;
pub(crate) use enforced::Enforced;
use meters::Meters;
pub(crate) use quotas::Fill;
use quotas::{Ledger, Partitions, QuotaState};
pub(crate) use rates::Cost;

/// The method with which a member reports its usage to the leader of group 0, and learns the state of each quota.
pub const USAGE: &str = "/sinew.v1.Members/Usage";

/// The limits that this member has applied.
#[derive(Debug, Default)]
pub struct ClientLimits {
    index: RwLock<Index>,
    has_rates: AtomicBool,
    has_exceeded_quota: AtomicBool,
    pub(crate) meters: Meters,
    /// Empty unless this member leads group 0.
    ledger: Mutex<Ledger>,
}

#[derive(Debug, Default)]
struct Index {
    stored: Arc<LimitSet>,
    by_name: BTreeMap<String, Arc<Enforced>>,
    by_prefix: BTreeMap<Bytes, Vec<Arc<Enforced>>>,
    by_user: BTreeMap<String, Vec<Arc<Enforced>>>,
    by_address: Vec<(AddressRange, Arc<Enforced>)>,
}

impl ClientLimits {
    /// Takes over the limits of group 0. Those that have not changed keep their state.
    pub(crate) fn publish(&self, stored: &Arc<LimitSet>) {
        if Arc::ptr_eq(&self.index.read().stored, stored) {
            return;
        }
        let (mut index, now) = (self.index.write(), Instant::now());
        let mut before =
            std::mem::replace(&mut *index, Index { stored: Arc::clone(stored), ..Index::default() }).by_name;
        for limit in stored.all() {
            let is_same = before.get(&limit.name).is_some_and(|known| known.limit == *limit);
            let kept = if is_same { before.remove(&limit.name) } else { None };
            let enforced = kept.unwrap_or_else(|| Arc::new(Enforced::new(limit.clone(), now)));
            index.by_name.insert(limit.name.clone(), Arc::clone(&enforced));
            match &limit.subject {
                LimitSubject::Prefix(prefix) => index.by_prefix.entry(prefix.clone()).or_default().push(enforced),
                LimitSubject::User(user) => index.by_user.entry(user.clone()).or_default().push(enforced),
                LimitSubject::Addresses(range) => index.by_address.push((*range, enforced)),
            }
        }
        before.values().for_each(|removed| removed.remove());
        self.has_rates.store(index.by_name.values().any(|enforced| has_rate(enforced)), Ordering::Relaxed);
    }

    /// The limits with their effects on this member, in the order of their names.
    pub fn statuses(&self) -> Vec<LimitStatus> {
        self.current().iter().map(|enforced| enforced.status(Instant::now())).collect()
    }

    /// The limits on the bytes of a client's watches: those of its user and of its address.
    pub fn of_watch(&self, requester: &Requester) -> Charges {
        let account = requester.account().filter(|_| self.has_rates());
        Charges::of_stream(account.map_or_default(|account| self.of_client(account)))
    }

    pub(crate) fn has_rates(&self) -> bool {
        self.has_rates.load(Ordering::Relaxed)
    }

    /// The rate limits of a client's user and address.
    pub(crate) fn of_client(&self, account: &Account) -> Vec<Arc<Enforced>> {
        let index = self.index.read();
        let of_user = account.user.as_ref().and_then(|user| index.by_user.get(&**user)).into_iter().flatten();
        let of_address = index.by_address.iter().filter(|(range, _)| range.contains(account.address));
        of_user.chain(of_address.map(|(_, enforced)| enforced)).filter(|enforced| enforced.applies()).cloned().collect()
    }

    /// The rate limits of the prefixes that these keys have, each once.
    pub(crate) fn of_keys<'a>(&self, spans: impl Iterator<Item = &'a Span>) -> Vec<Arc<Enforced>> {
        let index = self.index.read();
        let touched = spans.flat_map(|span| prefix_index::of_span(&index.by_prefix, span)).flatten();
        let mut limits: Vec<_> = touched.filter(|enforced| has_rate(enforced) && enforced.applies()).cloned().collect();
        limits.sort_unstable_by(|one, other| one.limit.name.cmp(&other.limit.name));
        limits.dedup_by(|one, other| Arc::ptr_eq(one, other));
        limits
    }

    pub(crate) fn has_exceeded_quota(&self) -> bool {
        self.has_exceeded_quota.load(Ordering::Relaxed)
    }

    /// The exceeded quotas that cover a key.
    pub(crate) fn exceeded_at(&self, key: &[u8]) -> Vec<(Arc<Enforced>, Fill)> {
        let index = self.index.read();
        let covering = prefix_index::of_key(&index.by_prefix, key).flat_map(|(_, limits)| limits);
        let filled = covering.map(|enforced| (enforced, enforced.quota().fill));
        filled
            .filter(|(it, fill)| *fill > Fill::Below && it.applies())
            .map(|(it, fill)| (Arc::clone(it), fill))
            .collect()
    }

    /// Refuses a new key, which the member writes for a client, if its quota is exceeded.
    pub fn check_quota(&self, key: &[u8]) -> Result<(), Error> {
        match self.exceeded_at(key).iter().find(|(enforced, _)| !enforced.limit.is_observed) {
            Some((enforced, _)) => Err(errors::quota_exceeded(&enforced.limit.name)),
            None => Ok(()),
        }
    }

    /// The prefixes that have a quota, sorted.
    pub(crate) fn quota_prefixes(&self) -> Vec<Bytes> {
        let index = self.index.read();
        let is_quota = |enforced: &Arc<Enforced>| enforced.limit.quota_prefix().is_some() && enforced.applies();
        index.by_prefix.iter().filter(|(_, limits)| limits.iter().any(is_quota)).map(|(it, _)| it.clone()).collect()
    }

    /// The request of [`USAGE`] for these replicas.
    pub(crate) fn usage_request(&self, groups: &[GroupId]) -> Bytes {
        codec::encode(&self.meters.report(groups))
    }

    /// Serves [`USAGE`].
    pub fn serve_usage(&self, request: Bytes) -> Result<Bytes, DecodeError> {
        self.ledger.lock().record(codec::decode(request, "usage")?);
        let quotas = self.current().into_iter().filter(|enforced| enforced.limit.quota_prefix().is_some());
        Ok(codec::encode(&quotas.map(|it| (it.limit.name.clone(), it.quota())).collect::<BTreeMap<_, _>>()))
    }

    /// Takes over the states of the quotas from the response to [`USAGE`].
    pub(crate) fn follow_quotas(&self, response: Bytes) -> Result<(), DecodeError> {
        let states: BTreeMap<String, QuotaState> = codec::decode(response, "quotas")?;
        self.update_quotas(|enforced| states.get(&enforced.limit.name).copied().unwrap_or_else(|| enforced.quota()));
        Ok(())
    }

    /// Decides the states of the quotas, as the leader of group 0 that has the `held` ones of the `live` partitions.
    /// `recorded` returns what a quota refused when its usage was last known.
    pub(crate) fn decide_quotas(
        &self,
        (held, live): (&[GroupId], &[GroupId]),
        is_one_lost: bool,
        recorded: &dyn Fn(&Limit) -> Fill,
        now: Instant,
    ) {
        let mut ledger = self.ledger.lock();
        ledger.record(self.meters.report(held));
        ledger.retain(&self.quota_prefixes(), live);
        let partitions = Partitions { count: live.len(), is_one_lost };
        self.update_quotas(|it| ledger.next(&it.limit, (it.quota(), || recorded(&it.limit)), partitions, now));
    }

    /// Each quota, with what it refuses unless that may change when its scans end.
    pub(crate) fn quota_fills(&self) -> Vec<(Limit, Option<Fill>)> {
        let quotas = self.current().into_iter().filter(|enforced| enforced.limit.quota_prefix().is_some());
        let known = |state: QuotaState| Some(state.fill).filter(|fill| state.is_complete || *fill > Fill::Below);
        quotas.map(|enforced| (enforced.limit.clone(), known(enforced.quota()))).collect()
    }

    /// Forgets the reports of other members, which would be out of date when this one leads again.
    pub(crate) fn forget_reports(&self) {
        self.update_quotas(|enforced| enforced.quota());
        *self.ledger.lock() = Ledger::default();
    }

    fn update_quotas(&self, mut next: impl FnMut(&Enforced) -> QuotaState) {
        let quotas = self.current().into_iter().filter(|enforced| enforced.limit.quota_prefix().is_some());
        let fills = quotas.map(|enforced| {
            let state = next(&enforced);
            enforced.set_quota(state);
            state.fill
        });
        self.has_exceeded_quota.store(fills.max() > Some(Fill::Below), Ordering::Relaxed);
    }

    fn current(&self) -> Vec<Arc<Enforced>> {
        self.index.read().by_name.values().filter(|enforced| enforced.applies()).cloned().collect()
    }
}

fn has_rate(enforced: &Enforced) -> bool {
    enforced.limit.bounds.keys().any(|resource| resource.is_rate())
}
