//! Hashes and verifies passwords with bcrypt, with limited concurrency.
//!
//! Invariant: password guessing is throttled per address. An address has one password checked at a time, and a failure
//! delays the next attempt for that user from that address; so half of the workers stay free for other clients. The
//! response time does not reveal whether a user exists. Attempts are refused only after consecutive failures, or at a
//! limit far above any burst of clients.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use aws_lc_rs::digest;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use mvcc::{Auth, Identity, Secret};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::errors::{self, Error};

/// The maximum number of concurrent bcrypt operations per node.
const CONCURRENT_HASHES_MAX: usize = 2;
/// How long a wrong password delays the next attempt for the same user from the same address.
const FAILURE_DELAY: Duration = Duration::from_millis(500);
/// The maximum number of attempts in one queue.
const WAITING_MAX: usize = 4096;
/// The maximum number of attempts in one queue after [`FAILURES_TOLERATED`] consecutive failures.
const WAITING_THROTTLED_MAX: usize = 64;
const FAILURES_TOLERATED: usize = 3;
/// The costs that bcrypt accepts.
const COSTS: std::ops::RangeInclusive<u32> = 4..=31;
/// bcrypt ignores bytes beyond this length.
const PASSWORD_BYTES_MAX: usize = 72;

/// The key of a queue of attempts: an address, or a user at an address.
type QueueKey = (Option<IpAddr>, Option<String>);

/// Attempts that are checked one after another. The queue is removed once it is empty.
struct Queue {
    gate: Arc<Semaphore>,
    consecutive_failures: AtomicUsize,
    /// A digest of the last correct password and its stored hash, so that a burst of clients costs one bcrypt run.
    verified: Mutex<Option<digest::Digest>>,
}

/// Holds the head of a queue until it is dropped.
struct Turn {
    queue: Arc<Queue>,
    _permit: OwnedSemaphorePermit,
}

impl Turn {
    fn record(&self, is_correct: bool) {
        if is_correct {
            self.queue.consecutive_failures.store(0, Ordering::Relaxed);
        } else {
            self.queue.consecutive_failures.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Decodes the `hashedPassword` of a request: a bcrypt hash in base64, as in etcd.
pub fn decode_hash(encoded: &str) -> Result<Secret, Error> {
    let hash = BASE64.decode(encoded).ok().filter(|hash| is_bcrypt(hash));
    hash.map(|hash| Secret(hash.into())).ok_or_else(errors::bad_password_hash)
}

/// Whether a password can be verified against `hash`.
pub fn is_bcrypt(hash: &[u8]) -> bool {
    let parts = std::str::from_utf8(hash).ok().and_then(|hash| hash.parse::<bcrypt::HashParts>().ok());
    parts.is_some_and(|parts| COSTS.contains(&parts.get_cost()))
}

/// Computes and verifies password hashes.
pub(crate) struct Passwords {
    cost: u32,
    workers: Arc<Semaphore>,
    turns: Arc<Mutex<HashMap<QueueKey, Arc<Queue>>>>,
}

impl Passwords {
    pub(super) fn new(cost: u32) -> Self {
        Self { cost, workers: Arc::new(Semaphore::new(CONCURRENT_HASHES_MAX)), turns: Arc::default() }
    }

    /// Hashes a new password.
    pub(crate) async fn hash(&self, password: String) -> Result<Secret, Error> {
        if password.len() > PASSWORD_BYTES_MAX {
            return Err(errors::long_password(PASSWORD_BYTES_MAX));
        }
        let cost = self.cost;
        let hash = self.work(move || bcrypt::hash(password, cost)).await?;
        hash.map(|hash| Secret(hash.into()))
            .map_err(|error| Error::internal(format!("cannot hash the password: {error}")))
    }

    /// Returns the user's identity if the password is correct. `on_result` is called even if this future is dropped.
    pub(crate) async fn check(
        &self,
        auth: &Auth,
        user: String,
        password: String,
        address: Option<IpAddr>,
        on_result: impl FnOnce(bool) + Send + 'static,
    ) -> Result<Identity, Error> {
        // Wait in the user's queue first, so that attempts for one user do not block other users at the same address.
        let user_turn = self.turn((address, Some(user.clone()))).await?;
        let stored = auth.user(&user).and_then(|user| user.password.clone()).filter(|hash| !hash.0.is_empty());
        let attempt =
            stored.as_ref().map(|hash| digest::digest(&digest::SHA256, &[&hash.0[..], password.as_bytes()].concat()));
        let verified = *user_turn.queue.verified.lock();
        if attempt.zip(verified).is_some_and(|(attempt, verified)| attempt.as_ref() == verified.as_ref()) {
            user_turn.record(true);
            on_result(true);
            return Ok(Identity { user, revision: auth.revision() });
        }
        let address_turn = self.turn((address, None)).await?;
        let comparing = self.compare(stored, password);
        // A separate task, so that a client cannot avoid the delay or the audit record by disconnecting.
        let checking = tokio::spawn(async move {
            let is_correct = comparing.await;
            if let Ok(is_correct) = is_correct {
                address_turn.record(is_correct);
                user_turn.record(is_correct);
                if is_correct {
                    *user_turn.queue.verified.lock() = attempt;
                }
                on_result(is_correct);
            }
            drop(address_turn);
            if matches!(is_correct, Ok(false)) {
                tokio::time::sleep(FAILURE_DELAY).await;
            }
            drop(user_turn);
            is_correct
        });
        match checking.await.map_err(|_| errors::stopped())?? {
            true => Ok(Identity { user, revision: auth.revision() }),
            false => Err(errors::authentication_failed()),
        }
    }

    fn compare(
        &self,
        stored: Option<Secret>,
        password: String,
    ) -> impl Future<Output = Result<bool, Error>> + Send + use<> {
        let cost = self.cost;
        self.work(move || match stored {
            Some(hash) => {
                std::str::from_utf8(&hash.0).is_ok_and(|hash| bcrypt::verify(&password, hash).unwrap_or(false))
            }
            // Do as much work as for an existing user.
            None => {
                drop(bcrypt::hash(password, cost));
                false
            }
        })
    }

    /// Runs `work` on a blocking thread.
    fn work<T, W>(&self, work: W) -> impl Future<Output = Result<T, Error>> + Send + use<T, W>
    where
        T: Send + 'static,
        W: FnOnce() -> T + Send + 'static,
    {
        let workers = Arc::clone(&self.workers);
        async move {
            let permit = workers.acquire_owned().await.map_err(|_| errors::stopped())?;
            let work = move || {
                let done = work();
                // The permit is held until the hash is done, even if the client goes away, to keep the limit.
                drop(permit);
                done
            };
            tokio::task::spawn_blocking(work).await.map_err(|_| errors::stopped())
        }
    }

    /// Waits until this attempt is at the head of the queue for `key`.
    async fn turn(&self, key: QueueKey) -> Result<Turn, Error> {
        let queue = {
            let mut turns = self.turns.lock();
            turns.retain(|_, queue| Arc::strong_count(queue) > 1);
            let empty = || Queue {
                gate: Arc::new(Semaphore::new(1)),
                consecutive_failures: AtomicUsize::new(0),
                verified: Mutex::new(None),
            };
            Arc::clone(turns.entry(key).or_insert_with(|| Arc::new(empty())))
        };
        refuse_if_full(&queue)?;
        let permit = Arc::clone(&queue.gate).acquire_owned().await.map_err(|_| errors::stopped())?;
        // The attempts ahead of this one may have failed.
        refuse_if_full(&queue)?;
        Ok(Turn { queue, _permit: permit })
    }
}

fn refuse_if_full(queue: &Arc<Queue>) -> Result<(), Error> {
    let is_throttled = queue.consecutive_failures.load(Ordering::Relaxed) >= FAILURES_TOLERATED;
    let waiting_max = if is_throttled { WAITING_THROTTLED_MAX } else { WAITING_MAX };
    // The table and each attempt hold one reference.
    if Arc::strong_count(queue) > waiting_max + 1 { Err(errors::overloaded()) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use mvcc::{AuthChange, Command, Engine as _, Machine, MemEngine};

    use super::*;

    /// The lowest cost that bcrypt allows.
    const CHEAP: u32 = 4;

    async fn auth(passwords: &Passwords) -> Auth {
        let engine = MemEngine::new();
        let mut machine = Machine::open(&engine).expect("a machine");
        let mut apply = machine.begin(engine.view()).expect("a batch");
        let hash = passwords.hash("right".to_owned()).await.expect("a hash");
        for (name, password) in [("alice", Some(hash)), ("certified", None)] {
            let add = Command::Auth(AuthChange::UserAdd(name.to_owned(), password));
            apply.execute(&add, false).expect("no fault");
        }
        Auth::clone(apply.auth())
    }

    #[tokio::test]
    async fn a_hashing_failure_authenticates_nobody() {
        let auth = auth(&Passwords::new(CHEAP)).await;
        let failing = Passwords::new(CHEAP - 1);
        assert!(failing.check(&auth, "certified".to_owned(), "any".to_owned(), None, drop).await.is_err());
    }

    #[tokio::test]
    async fn only_a_correct_password_is_accepted() {
        let passwords = Passwords::new(CHEAP);
        let auth = auth(&passwords).await;
        for (user, password, is_correct) in [
            ("alice", "right", true),
            ("alice", "wrong", false),
            ("alice", "", false),
            ("certified", "", false),
            ("nobody", "right", false),
        ] {
            let response = passwords.check(&auth, user.to_owned(), password.to_owned(), None, drop).await;
            assert_eq!(response.is_ok(), is_correct, "{user} {password}: {response:?}");
        }
        assert!(passwords.hash("x".repeat(PASSWORD_BYTES_MAX + 1)).await.is_err(), "bcrypt would ignore the rest");
        assert!(passwords.turns.lock().len() <= 2, "empty queues are removed");
    }

    #[tokio::test]
    async fn disconnecting_does_not_avoid_the_delay() {
        let passwords = Arc::new(Passwords::new(CHEAP));
        let auth = Arc::new(auth(&passwords).await);
        let (sender, result) = tokio::sync::oneshot::channel();
        let begun = Instant::now();
        let guess = {
            let (passwords, auth) = (Arc::clone(&passwords), Arc::clone(&auth));
            tokio::spawn(async move {
                let on_result = move |is_correct| sender.send(is_correct).expect("the test listens");
                passwords.check(&auth, "alice".to_owned(), "wrong".to_owned(), None, on_result).await
            })
        };
        while passwords.turns.lock().is_empty() {
            tokio::task::yield_now().await;
        }
        guess.abort();
        assert!(guess.await.is_err_and(|error| error.is_cancelled()), "the client disconnected before the response");
        passwords.check(&auth, "alice".to_owned(), "right".to_owned(), None, drop).await.expect("the right one");
        assert_eq!(result.await, Ok(false));
        assert!(begun.elapsed() >= FAILURE_DELAY, "{:?}", begun.elapsed());
    }

    #[tokio::test]
    async fn guessing_is_throttled_without_delaying_other_clients() {
        let passwords = Arc::new(Passwords::new(CHEAP));
        let auth = Arc::new(auth(&passwords).await);
        let address = |last: u8| Some(IpAddr::from([10, 0, 0, last]));
        let mut guesses = tokio::task::JoinSet::new();
        for number in 0..200 {
            let (passwords, auth) = (Arc::clone(&passwords), Arc::clone(&auth));
            guesses.spawn(async move {
                passwords.check(&auth, "alice".to_owned(), number.to_string(), address(1), drop).await.map(drop)
            });
        }
        let mut refused = 0;
        while guesses.len() > WAITING_THROTTLED_MAX {
            let status = guesses.join_next().await.expect("a guess").expect("no panic").expect_err("a wrong password");
            refused += usize::from(matches!(status, Error::NotDone(errors::NotDone::Overloaded)));
        }
        assert_eq!(refused, 200 - FAILURES_TOLERATED - WAITING_THROTTLED_MAX);
        // Another user at the same address is checked, and so is the same user at another one.
        let other = passwords.check(&auth, "nobody".to_owned(), "right".to_owned(), address(1), drop).await;
        assert_eq!(other.expect_err("no such user").to_string(), errors::authentication_failed().to_string());
        passwords.check(&auth, "alice".to_owned(), "right".to_owned(), address(2), drop).await.expect("right");
        while guesses.try_join_next().is_some() {}
        assert!(!guesses.is_empty(), "others had to wait for the last guess");
    }
}
