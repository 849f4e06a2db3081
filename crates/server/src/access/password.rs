//! Passwords: hashed by bcrypt, slowly, a few at a time.
//!
//! Invariant: password guessing is throttled per address. An address has one password checked at a time, and a failure
//! delays the next attempt for that user from that address; so half of the workers stay free for other clients. The
//! response time does not reveal whether a user exists.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mvcc::{Auth, Identity, Secret};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;

use crate::errors;
use crate::mutex::Locked;

/// Hashes made at a time, per node.
const AT_A_TIME: usize = 2;
/// How long the next try for a user waits after a wrong password from the same address.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_millis(500);
/// Tries that may wait at one address.
const WAITING_MAX: usize = 64;
/// bcrypt ignores bytes beyond this length.
const PASSWORD_BYTES_MAX: usize = 72;

/// The key of a queue of attempts: an address, or a user at an address.
type Turn = (Option<IpAddr>, Option<String>);

/// Makes and compares hashes.
pub(crate) struct Passwords {
    cost: u32,
    workers: Arc<Semaphore>,
    turns: Arc<Mutex<HashMap<Turn, Arc<Semaphore>>>>,
}

impl Passwords {
    pub(super) fn new(cost: u32) -> Self {
        Self { cost, workers: Arc::new(Semaphore::new(AT_A_TIME)), turns: Arc::default() }
    }

    /// The hash of a new password.
    pub(crate) async fn hash(&self, password: String) -> Result<Secret, Status> {
        if password.len() > PASSWORD_BYTES_MAX {
            return Err(errors::long_password(PASSWORD_BYTES_MAX));
        }
        let cost = self.cost;
        let hash = self.work(move || bcrypt::hash(password, cost)).await?;
        hash.map(|hash| Secret(hash.into())).map_err(|error| Status::internal(format!("cannot hash: {error}")))
    }

    /// The user's identity, if the password is right. `heard` gets the result even if this future is dropped.
    pub(crate) async fn check(
        &self,
        auth: &Auth,
        user: String,
        password: String,
        address: Option<IpAddr>,
        heard: impl FnOnce(bool) + Send + 'static,
    ) -> Result<Identity, Status> {
        // First the user's turn, so that tries for one user leave the address free for others.
        let mine = self.turn((address, Some(user.clone()))).await?;
        let place = self.turn((address, None)).await?;
        let comparing = self.compare(auth, &user, password);
        // A separate task, so that a client cannot avoid the delay or the audit record by disconnecting.
        let trying = tokio::spawn(async move {
            let is_right = comparing.await;
            drop(place);
            if let Ok(is_right) = is_right {
                heard(is_right);
            }
            if matches!(is_right, Ok(false)) {
                tokio::time::sleep(PAUSE_AFTER_FAILURE).await;
            }
            drop(mine);
            is_right
        });
        match trying.await.map_err(|_| errors::stopped())?? {
            true => Ok(Identity { user, revision: auth.revision() }),
            false => Err(errors::sign_in_failed()),
        }
    }

    fn compare(
        &self,
        auth: &Auth,
        user: &str,
        password: String,
    ) -> impl Future<Output = Result<bool, Status>> + Send + use<> {
        let stored = auth.user(user).and_then(|user| user.password.clone()).filter(|hash| !hash.0.is_empty());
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
    fn work<T, W>(&self, work: W) -> impl Future<Output = Result<T, Status>> + Send + use<T, W>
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
    async fn turn(&self, turn: Turn) -> Result<OwnedSemaphorePermit, Status> {
        let gate = {
            let mut turns = self.turns.locked();
            // Drop the semaphores that are no longer in use.
            turns.retain(|_, gate| Arc::strong_count(gate) > 1);
            let gate = Arc::clone(turns.entry(turn).or_insert_with(|| Arc::new(Semaphore::new(1))));
            if Arc::strong_count(&gate) > WAITING_MAX + 1 {
                return Err(errors::overloaded());
            }
            gate
        };
        // Each waiter and the permit holder keep a clone of `gate`, so its reference count is the queue length.
        gate.acquire_owned().await.map_err(|_| errors::stopped())
    }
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
        assert!(passwords.turns.lock().expect("no panic").len() <= 2, "turns are forgotten");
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
        while passwords.turns.lock().expect("no panic").is_empty() {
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
        let guesses: Vec<_> = (0..200)
            .map(|number| {
                let (passwords, auth) = (Arc::clone(&passwords), Arc::clone(&auth));
                tokio::spawn(async move {
                    passwords.check(&auth, "alice".to_owned(), number.to_string(), address(1), drop).await.map(drop)
                })
            })
            .collect();
        tokio::task::yield_now().await;
        let begun = Instant::now();
        for from in [1, 2] {
            // Another user at the same address, and the same user at another one.
            let user = if from == 1 { "nobody" } else { "alice" };
            let answer = passwords.check(&auth, user.to_owned(), "right".to_owned(), address(from), drop).await;
            assert_eq!(answer.is_ok(), from == 2, "{answer:?}");
        }
        let waited = begun.elapsed();
        assert!(waited < PAUSE_AFTER_FAILURE * 8, "{waited:?}");
        assert!(guesses.iter().filter(|guess| guess.is_finished()).count() > 100, "too many are refused at once");
        let open = guesses.iter().filter(|guess| !guess.is_finished()).count();
        assert!(open > WAITING_MAX / 2, "{open} guesses still wait for each other");
        guesses.iter().for_each(tokio::task::JoinHandle::abort);
    }
}
