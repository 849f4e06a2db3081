//! Passwords: hashed by bcrypt, slowly, a few at a time.
//!
//! Invariant: password guessing is throttled per address. An address has one password checked at a time, and a failure
//! delays the next attempt for that user from that address; so half of the workers stay free for other clients. The
//! response time does not reveal whether a user exists. Attempts are refused only where the last ones have failed, or
//! at a limit far above any burst of clients.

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

/// Hashes made at a time, per node.
const AT_A_TIME: usize = 2;
/// How long the next try for a user waits after a wrong password from the same address.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_millis(500);
/// Attempts that may wait in one queue.
const WAITING_MAX: usize = 4096;
/// The same after [`FAILURES_TOLERATED`] failures in a row.
const WAITING_THROTTLED_MAX: usize = 64;
const FAILURES_TOLERATED: usize = 3;
/// The costs that bcrypt accepts.
const COSTS: std::ops::RangeInclusive<u32> = 4..=31;
/// bcrypt ignores bytes beyond this length.
const PASSWORD_BYTES_MAX: usize = 72;

/// The key of a queue of attempts: an address, or a user at an address.
type QueueKey = (Option<IpAddr>, Option<String>);

/// Attempts that are checked one after another. It is forgotten once it is empty.
struct Queue {
    gate: Arc<Semaphore>,
    failures_in_a_row: AtomicUsize,
    /// A digest of the last right password and its stored hash, so that a burst of clients costs one bcrypt run.
    verified: Mutex<Option<digest::Digest>>,
}

/// The head of a queue, until it is dropped.
struct Turn {
    queue: Arc<Queue>,
    _permit: OwnedSemaphorePermit,
}

impl Turn {
    fn record(&self, is_right: bool) {
        if is_right {
            self.queue.failures_in_a_row.store(0, Ordering::Relaxed);
        } else {
            self.queue.failures_in_a_row.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Decodes the `hashedPassword` of a request: a bcrypt hash in base64, as in etcd.
pub(crate) fn decode_hash(encoded: &str) -> Result<Secret, Error> {
    let is_bcrypt =
        |hash: &String| hash.parse::<bcrypt::HashParts>().is_ok_and(|hash| COSTS.contains(&hash.get_cost()));
    let hash = BASE64.decode(encoded).ok().and_then(|hash| String::from_utf8(hash).ok()).filter(is_bcrypt);
    hash.map(|hash| Secret(hash.into())).ok_or_else(errors::bad_password_hash)
}

/// Makes and compares hashes.
pub(crate) struct Passwords {
    cost: u32,
    workers: Arc<Semaphore>,
    turns: Arc<Mutex<HashMap<QueueKey, Arc<Queue>>>>,
}

impl Passwords {
    pub(super) fn new(cost: u32) -> Self {
        Self { cost, workers: Arc::new(Semaphore::new(AT_A_TIME)), turns: Arc::default() }
    }

    /// The hash of a new password.
    pub(crate) async fn hash(&self, password: String) -> Result<Secret, Error> {
        if password.len() > PASSWORD_BYTES_MAX {
            return Err(errors::long_password(PASSWORD_BYTES_MAX));
        }
        let cost = self.cost;
        let hash = self.work(move || bcrypt::hash(password, cost)).await?;
        hash.map(|hash| Secret(hash.into())).map_err(|error| Error::internal(format!("cannot hash: {error}")))
    }

    /// The user's identity, if the password is right. `heard` gets the result even if this future is dropped.
    pub(crate) async fn check(
        &self,
        auth: &Auth,
        user: String,
        password: String,
        address: Option<IpAddr>,
        heard: impl FnOnce(bool) + Send + 'static,
    ) -> Result<Identity, Error> {
        // First the user's turn, so that tries for one user leave the address free for others.
        let mine = self.turn((address, Some(user.clone()))).await?;
        let stored = auth.user(&user).and_then(|user| user.password.clone()).filter(|hash| !hash.0.is_empty());
        let attempt =
            stored.as_ref().map(|hash| digest::digest(&digest::SHA256, &[&hash.0[..], password.as_bytes()].concat()));
        let verified = *mine.queue.verified.lock();
        if attempt.zip(verified).is_some_and(|(attempt, verified)| attempt.as_ref() == verified.as_ref()) {
            mine.record(true);
            heard(true);
            return Ok(Identity { user, revision: auth.revision() });
        }
        let place = self.turn((address, None)).await?;
        let comparing = self.compare(stored, password);
        // A separate task, so that a client cannot avoid the delay or the audit record by disconnecting.
        let trying = tokio::spawn(async move {
            let is_right = comparing.await;
            if let Ok(is_right) = is_right {
                place.record(is_right);
                mine.record(is_right);
                if is_right {
                    *mine.queue.verified.lock() = attempt;
                }
                heard(is_right);
            }
            drop(place);
            if matches!(is_right, Ok(false)) {
                tokio::time::sleep(PAUSE_AFTER_FAILURE).await;
            }
            drop(mine);
            is_right
        });
        match trying.await.map_err(|_| errors::stopped())?? {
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
            // As much work as for a user that exists.
            None => {
                drop(bcrypt::hash(password, cost));
                false
            }
        })
    }

    /// Runs on a thread that may block.
    fn work<T, W>(&self, work: W) -> impl Future<Output = Result<T, Error>> + Send + use<T, W>
    where
        T: Send + 'static,
        W: FnOnce() -> T + Send + 'static,
    {
        let workers = Arc::clone(&self.workers);
        async move {
            let place = workers.acquire_owned().await.map_err(|_| errors::stopped())?;
            let work = move || {
                let done = work();
                // The permit is held until the hash is done, even if the client goes away, to keep the limit.
                drop(place);
                done
            };
            tokio::task::spawn_blocking(work).await.map_err(|_| errors::stopped())
        }
    }

    /// Waits for a turn, which ends when it is dropped.
    async fn turn(&self, key: QueueKey) -> Result<Turn, Error> {
        let queue = {
            let mut turns = self.turns.lock();
            turns.retain(|_, queue| Arc::strong_count(queue) > 1);
            let empty = || Queue {
                gate: Arc::new(Semaphore::new(1)),
                failures_in_a_row: AtomicUsize::new(0),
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
    let is_throttled = queue.failures_in_a_row.load(Ordering::Relaxed) >= FAILURES_TOLERATED;
    let waiting_max = if is_throttled { WAITING_THROTTLED_MAX } else { WAITING_MAX };
    // The table and each attempt hold one reference.
    if Arc::strong_count(queue) > waiting_max + 1 { Err(errors::overloaded()) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use mvcc::{AuthChange, Command, Engine as _, Machine, MemEngine};

    use super::*;

    /// The least that bcrypt allows.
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
    async fn a_hash_that_fails_signs_nobody_in() {
        let auth = auth(&Passwords::new(CHEAP)).await;
        let failing = Passwords::new(CHEAP - 1);
        assert!(failing.check(&auth, "certified".to_owned(), "any".to_owned(), None, drop).await.is_err());
    }

    #[tokio::test]
    async fn only_the_right_password_of_a_user_who_has_one_is_taken() {
        let passwords = Passwords::new(CHEAP);
        let auth = auth(&passwords).await;
        for (user, password, is_right) in [
            ("alice", "right", true),
            ("alice", "wrong", false),
            ("alice", "", false),
            ("certified", "", false),
            ("nobody", "right", false),
        ] {
            let answer = passwords.check(&auth, user.to_owned(), password.to_owned(), None, drop).await;
            assert_eq!(answer.is_ok(), is_right, "{user} {password}: {answer:?}");
        }
        assert!(passwords.hash("x".repeat(PASSWORD_BYTES_MAX + 1)).await.is_err(), "the rest would not count");
        assert!(passwords.turns.lock().len() <= 2, "turns are forgotten");
    }

    #[tokio::test]
    async fn who_hangs_up_waits_as_long_as_others() {
        let passwords = Arc::new(Passwords::new(CHEAP));
        let auth = Arc::new(auth(&passwords).await);
        let (hears, heard) = tokio::sync::oneshot::channel();
        let begun = Instant::now();
        let guess = {
            let (passwords, auth) = (Arc::clone(&passwords), Arc::clone(&auth));
            tokio::spawn(async move {
                let heard = move |is_right| hears.send(is_right).expect("the test listens");
                passwords.check(&auth, "alice".to_owned(), "wrong".to_owned(), None, heard).await
            })
        };
        while passwords.turns.lock().is_empty() {
            tokio::task::yield_now().await;
        }
        guess.abort();
        assert!(guess.await.is_err_and(|error| error.is_cancelled()), "it hung up before the answer");
        passwords.check(&auth, "alice".to_owned(), "right".to_owned(), None, drop).await.expect("the right one");
        assert_eq!(heard.await, Ok(false));
        assert!(begun.elapsed() >= PAUSE_AFTER_FAILURE, "{:?}", begun.elapsed());
    }

    #[tokio::test]
    async fn who_guesses_waits_and_others_do_not() {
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
