//! The recent activity of each client: of a user, or of nobody, at an address.
//!
//! Invariant: an account outlives its connections by two windows, so that short connections are counted too. At most
//! `ACCOUNTS_MAX` are listed.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::{self, ThreadId};
use std::time::{Duration, Instant};

use api::sinew::v1::{ClientLoad, MethodLoad};
use parking_lot::Mutex;

use crate::shared::sliding::{Sliding, WINDOW};

const ACCOUNTS_MAX: usize = 16_384;
/// How often unused accounts are removed, at most.
const PRUNE_INTERVAL: Duration = Duration::from_secs(1);

/// The service and the name of a method.
type Method = (&'static str, &'static str);

/// One client on one client thread, so that counting never contends.
#[derive(Debug)]
pub struct Account {
    pub(crate) address: IpAddr,
    /// The authenticated user, if there is one.
    pub user: Option<Arc<str>>,
    queued: AtomicU64,
    activity: Mutex<Sliding<Activity>>,
}

#[derive(Debug, Default)]
struct Activity {
    calls: Vec<(Method, u64)>,
    received_bytes: u64,
    sent_bytes: u64,
    waited: Duration,
}

/// A request while it waits.
pub(crate) struct Queued<'a> {
    account: &'a Account,
    since: Instant,
}

/// The thread that serves a client, and the client's address and user.
type AccountKey = (ThreadId, IpAddr, Option<Arc<str>>);

/// The accounts of a process.
#[derive(Debug, Default)]
pub(super) struct Accounts {
    /// Each with the time at which it was last seen in use.
    listed: HashMap<AccountKey, (Arc<Account>, Instant)>,
    pruned_at: Option<Instant>,
}

impl Account {
    /// Counts the start of a call.
    pub fn called(&self, method: Method, now: Instant) {
        let mut activity = self.activity.lock();
        let calls = &mut activity.at(now).calls;
        match calls.iter_mut().find(|(known, _)| *known == method) {
            Some((_, count)) => *count += 1,
            None => calls.push((method, 1)),
        }
    }

    /// Counts bytes of requests and of responses.
    pub fn transferred(&self, received_bytes: u64, sent_bytes: u64, now: Instant) {
        let mut activity = self.activity.lock();
        let activity = activity.at(now);
        activity.received_bytes += received_bytes;
        activity.sent_bytes += sent_bytes;
    }

    pub(super) fn queued(&self, since: Instant) -> Queued<'_> {
        self.queued.fetch_add(1, Ordering::Relaxed);
        Queued { account: self, since }
    }

    fn add_to(&self, load: &mut ClientLoad, methods: &mut BTreeMap<Method, f64>, now: Instant) {
        load.queued += self.queued.load(Ordering::Relaxed);
        for (activity, factor) in self.activity.lock().rates(now) {
            load.received_bytes_per_second += activity.received_bytes as f64 * factor;
            load.sent_bytes_per_second += activity.sent_bytes as f64 * factor;
            load.waiting_per_second += activity.waited.as_secs_f64() * factor;
            for (method, count) in &activity.calls {
                *methods.entry(*method).or_default() += *count as f64 * factor;
            }
        }
    }
}

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        let now = Instant::now();
        self.account.queued.fetch_sub(1, Ordering::Relaxed);
        self.account.activity.lock().at(now).waited += now.saturating_duration_since(self.since);
    }
}

impl Accounts {
    /// The account of a client on the current thread.
    pub(super) fn open(&mut self, address: IpAddr, user: Option<Arc<str>>, now: Instant) -> Arc<Account> {
        self.maybe_prune(now);
        let key = (thread::current().id(), address, user.clone());
        if let Some((account, used_at)) = self.listed.get_mut(&key) {
            *used_at = now;
            return Arc::clone(account);
        }
        let activity = Mutex::new(Sliding::new(now));
        let account = Arc::new(Account { address, user, queued: AtomicU64::new(0), activity });
        if self.listed.len() < ACCOUNTS_MAX {
            self.listed.insert(key, (Arc::clone(&account), now));
        }
        account
    }

    /// The load of each client that has any.
    pub(super) fn loads(&mut self, now: Instant) -> Vec<ClientLoad> {
        self.maybe_prune(now);
        let mut loads = BTreeMap::<_, (ClientLoad, BTreeMap<Method, f64>)>::new();
        // Reading keeps an account from becoming idle, so regular reads would otherwise keep all of them forever.
        for (account, _) in self.listed.values().filter(|(_, used_at)| now < *used_at + 2 * WINDOW) {
            let (load, methods) = loads.entry((account.address, &account.user)).or_default();
            account.add_to(load, methods, now);
        }
        let method = |((service, name), calls_per_second): (Method, f64)| MethodLoad {
            name: format!("{}/{name}", service.rsplit('.').next().unwrap_or(service)),
            calls_per_second,
        };
        let active =
            loads.into_iter().filter(|(_, (load, methods))| *load != ClientLoad::default() || !methods.is_empty());
        let described = active.map(|((address, user), (load, methods))| ClientLoad {
            user: user.as_deref().unwrap_or_default().to_owned(),
            address: address.to_string(),
            methods: methods.into_iter().map(method).collect(),
            ..load
        });
        described.collect()
    }

    /// The number of requests that are waiting.
    pub(super) fn queued(&self) -> u64 {
        self.listed.values().map(|(account, _)| account.queued.load(Ordering::Relaxed)).sum()
    }

    fn maybe_prune(&mut self, now: Instant) {
        if self.pruned_at.is_some_and(|at| now < at + PRUNE_INTERVAL) {
            return;
        }
        self.pruned_at = Some(now);
        self.listed.retain(|_, (account, used_at)| {
            if Arc::strong_count(account) > 1 {
                *used_at = now;
            }
            now < *used_at + 2 * WINDOW || !account.activity.lock().is_idle(now)
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_is_listed_until_its_activity_has_decayed() {
        let (mut accounts, now) = (Accounts::default(), Instant::now());
        for user in [Some("a"), Some("a"), None] {
            let account = accounts.open([10, 0, 0, 1].into(), user.map(Arc::from), now);
            account.called(("etcdserverpb.KV", "Put"), now);
            account.transferred(100, 10, now);
        }
        let [anonymous, user] = &accounts.loads(now + Duration::from_secs(2))[..] else { panic!("two clients") };
        assert_eq!((&anonymous.user[..], &user.user[..], &user.address[..]), ("", "a", "10.0.0.1"));
        assert_eq!(user.methods, [MethodLoad { name: "KV/Put".into(), calls_per_second: 1.0 }]);
        assert_eq!((user.received_bytes_per_second, user.sent_bytes_per_second), (100.0, 10.0));
        assert_eq!((accounts.loads(now + 3 * WINDOW), accounts.listed.len()), (vec![], 0));
    }

    #[test]
    fn regular_reads_do_not_keep_an_unused_account() {
        let (mut accounts, now) = (Accounts::default(), Instant::now());
        accounts.open([10, 0, 0, 1].into(), None, now).called(("etcdserverpb.KV", "Put"), now);
        (1..=6).for_each(|windows| drop(accounts.loads(now + windows * WINDOW)));
        assert!(accounts.listed.is_empty());
    }

    #[test]
    fn the_number_of_accounts_is_bounded() {
        let (mut accounts, now) = (Accounts::default(), Instant::now());
        (0..20_000_u32).for_each(|number| drop(accounts.open(number.to_be_bytes().into(), None, now)));
        assert_eq!(accounts.listed.len(), ACCOUNTS_MAX);
    }
}
