//! On whose behalf a host acts, and how it ends the runs of workers that have lost their right to work.

use std::sync::Arc;

use jobs::keys;
use jobs::roster::TAKEOVER_TIMEOUT_MS;
use jobs::worker_pool::PERMISSIONS;
use member::errors::{Denial, Error};
use mvcc::Reject;
use tonic::Status;

use super::{Authority, WorkerPoolHost, now_ms};

impl WorkerPoolHost {
    /// Ends the stream of a worker. It keeps its runs if it authenticates again, and otherwise they use up no attempt.
    pub(super) fn on_unauthenticated(&mut self, id: u64) {
        self.roster.drain(id);
        self.disconnect(id, token_expired());
    }

    /// Disconnects the workers whose tokens are invalid, and continues with that of another.
    pub(super) fn check_tokens(&mut self) {
        let invalid = self.workers.iter().filter(|(_, worker)| worker.client.user().is_err());
        for id in invalid.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.on_unauthenticated(id);
        }
        if let Some((_, newest)) = self.workers.last_key_value() {
            self.client.send_replace(Arc::clone(&newest.client));
        } else if self.dismissal.is_some() {
            self.act_as_member();
        } else {
            self.suspended_until_ms.get_or_insert(now_ms() + TAKEOVER_TIMEOUT_MS);
        }
    }

    pub(super) fn on_forbidden(&mut self, authority: Authority, error: Error) {
        match authority {
            Authority::Workers if matches!(error, Error::Denied(Denial::FenceLost(_))) => self.dismiss(error.into()),
            Authority::Workers => self.dismiss(Status::permission_denied(format!("{error}: {}", self.permissions()))),
            Authority::User => self.act_as_member(),
            Authority::Member => self.failure = Some(error.into()),
        }
    }

    pub(super) fn act_as_member(&mut self) {
        // Otherwise a user without write permission could end the runs of others, by naming them in a hello.
        for pool in 0..self.pools.count() {
            self.pools.at(pool).forget_unadopted();
        }
        self.authority = Authority::Member;
    }

    /// The advice for workers whose request was denied.
    fn permissions(&self) -> String {
        match &*self.jobs {
            [queue] if queue.job.is_queue() => format!(
                "a worker needs read and write permission on the prefix {}, and read permission on {}",
                keys::queue_prefix(&queue.name).escape_ascii(),
                keys::job(&queue.name).escape_ascii()
            ),
            _ => PERMISSIONS.to_owned(),
        }
    }

    /// Releases all runs, and then ends all streams with this error.
    pub(super) fn dismiss(&mut self, status: Status) {
        if self.dismissal.is_none() {
            self.dismissal = Some(status);
            self.authority = Authority::User;
            self.pools.dismiss();
        }
    }

    pub(super) fn on_no_session(&mut self, pool: usize, error: Error) {
        tracing::debug!(status = %error, "cannot open a session for a worker pool");
        self.pools.at(pool).session_lost(now_ms());
        if is_stale_token(&error) {
            self.check_tokens();
        } else if matches!(error, Error::Rejected(Reject::PermissionDenied)) {
            self.dismiss(Status::permission_denied(format!("{error}: {}", self.permissions())));
        } else if let Some(refusal) = self.client().refusal() {
            // The idle workers of a queue would otherwise wait here for tasks that go to another cluster.
            self.failure = Some(refusal.into());
        } else if self.client().leader().is_none() {
            self.failure = Some(Status::unavailable("this member has no leader: use another member"));
        }
    }
}

pub(super) fn token_expired() -> Status {
    Status::unavailable("the token has expired: authenticate again")
}

/// Whether the request could succeed after authenticating again.
pub(super) fn is_stale_token(error: &Error) -> bool {
    matches!(error, Error::Denied(Denial::InvalidToken) | Error::Rejected(Reject::OldAuthRevision))
}
