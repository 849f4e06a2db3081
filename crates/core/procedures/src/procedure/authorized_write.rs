//! A write in any layout: authorize it, propose it, and repeat both if permissions or partitions have changed.
//!
//! Invariant: a write is proposed again only after a rejection, which proves that it was not applied. It is proposed in
//! the layout for which it was authorized, because with one partition only the state machine checks the keys of leases.
//!
//! A write that names a lease is checked against every key that was attached before the request arrived. A
//! revocation deletes only keys that were checked; see [`mvcc::lease()`].

use std::time::Duration;

use base::Index;
use bytes::Bytes;
use mvcc::{Command, Identity, Lease, LeaseInstance, LeaseStep, Need, Outcome, OutcomeResult, Reject, Right};

use super::host::{ResponseReader, WriteHost};
use super::leases::{is_about_leases, may_access_all_keys, seal, stored_lease};
use super::write::{cover_switch, write};
use crate::host::{HostError as _, wait_for_move};
use crate::routing::{Layout, MoveWait};
use node::revision_oracle::Authorization;

/// How long a write is retried because users or roles changed while it was in flight.
const REAUTHORIZE_TIMEOUT: Duration = Duration::from_secs(5);

/// The sender of one write, and the member's checks of it. `E` is the error type of the [`WriteHost`].
///
/// The synchronous methods are on the path of every put, so they must be cheap.
pub trait WriteContext<E>: ResponseReader {
    /// Whether a member has issued the write itself, rather than a client.
    fn is_from_member(&self) -> bool;

    /// The member's current layout.
    fn layout(&self) -> Layout;

    /// An index of group 0. After this call, the other methods and [`WriteHost::auth`] use the users, the roles and the
    /// fence of that index or a later one.
    fn applied(&self) -> Index;

    /// Whether the cluster is fenced for a switch to its standby.
    fn is_fenced(&self) -> bool;

    /// Whether authentication is enabled.
    fn is_auth_enabled(&self) -> bool;

    /// Identifies the client, and checks that it has the permissions in `needs`. Returns `None` if authentication is
    /// disabled.
    fn check(&self, needs: &[Need]) -> impl Future<Output = Result<Option<Identity>, E>>;

    /// Like [`Self::check`], with [`authorize_leases`](super::authorize_leases) for the keys of leases.
    fn check_at_holders(&self, needs: &[Need]) -> impl Future<Output = Result<Option<Identity>, E>>;

    /// Runs the member's remaining checks, such as those of alarms, between each authorization and its proposal.
    fn admit(&self, command: &Command) -> impl Future<Output = Result<(), E>>;

    /// Proposes `payload`, the encoded `command`, in [`Layout::Single`], and waits until it is applied here.
    fn propose_single(&self, command: &Command, payload: Bytes) -> impl Future<Output = Result<Outcome, E>>;
}

/// Authorizes and executes a validated command.
///
/// # Errors
/// The refusal of a check in `context`, an error of the host, or a [`Failure`](crate::host::Failure).
pub async fn authorize_and_write<H: WriteHost>(
    host: &H,
    context: &impl WriteContext<H::Error>,
    command: &Command,
) -> Result<Outcome, H::Error> {
    let (mut deadline, mut wait) = (None, MoveWait::default());
    loop {
        let layout = context.layout();
        match attempt(host, context, command, &layout, deadline.is_some()).await {
            Attempt::Refused(error) if !error.is_moved() => return Err(error),
            Attempt::Refused(_)
            | Attempt::Ended(Ok(Outcome { result: OutcomeResult::Rejected(Reject::Moved), .. })) => {
                Box::pin(wait_for_move(host, layout.epoch(), &mut wait)).await?;
            }
            Attempt::Ended(result) => {
                // Nothing was applied under an outdated authorization, and the client may still have the permission.
                let is_outdated = match &result {
                    Ok(outcome) => matches!(outcome.result, OutcomeResult::Rejected(Reject::OldAuthRevision)),
                    Err(error) => error.rejection() == Some(Reject::OldAuthRevision),
                };
                if !is_outdated || host.now() >= *deadline.get_or_insert_with(|| host.now() + REAUTHORIZE_TIMEOUT) {
                    return result;
                }
                host.catch_up().await?;
            }
        }
    }
}

/// How one attempt at a write has ended.
enum Attempt<E> {
    /// The client's permissions could not be confirmed. [`Reject::OldAuthRevision`] is final here, because it means
    /// that the client must authenticate again.
    Refused(E),
    /// The write has met the fence, or was authorized.
    Ended(Result<Outcome, E>),
}

/// Authorizes and proposes a write once. While authentication is enabled, client commands that a member issues itself,
/// such as the housekeeping of jobs, run as root.
///
/// A write that a change of users or roles has overtaken `is_retry`. It names its user and roles, so that changes of
/// others cannot starve it. The first attempt does not, because that costs memory.
async fn attempt<H: WriteHost>(
    host: &H,
    context: &impl WriteContext<H::Error>,
    requested: &Command,
    layout: &Layout,
    is_retry: bool,
) -> Attempt<H::Error> {
    let at = context.applied();
    // A fence above that index outdates the authorization, and the next attempt finds it here.
    if context.is_fenced() && requested.is_refused_by_fence() {
        let result = OutcomeResult::Rejected(Reject::Fenced);
        return Attempt::Ended(Ok(Outcome { revision: host.known_revision(), result }));
    }
    let auth_before = is_retry.then(|| host.auth());
    let (identity, replacement) = if !context.is_auth_enabled() {
        (None, None)
    } else if context.is_from_member() {
        let root = || Identity { user: mvcc::ROOT.to_owned(), revision: host.auth().revision() };
        (requested.is_of_clients().then(root), None)
    } else {
        match Box::pin(authorize_client(host, context, requested, layout)).await {
            Ok(authorized) => authorized,
            Err(error) => return Attempt::Refused(error),
        }
    };
    let (identity, command) = (identity.as_ref(), replacement.as_ref().unwrap_or(requested));
    let authorization = auth_before.map_or(Authorization::at(at), |auth| Authorization::of_user(at, &auth, identity));
    if let Err(error) = context.admit(command).await {
        return Attempt::Ended(Err(error));
    }
    Attempt::Ended(match layout {
        // The state machine checks the permissions of this identity again.
        Layout::Single => match context.propose_single(command, command.encode_by(identity)).await {
            Ok(outcome) if host.epoch() != layout.epoch() => Box::pin(cover_switch(host, command, outcome)).await,
            result => result,
        },
        Layout::Partitioned(_) => write(host, context, command, identity, &authorization).await,
    })
}

/// Authorizes a client's write. Returns the client's identity, and the command to propose instead, if there is one.
async fn authorize_client<H: WriteHost>(
    host: &H,
    context: &impl WriteContext<H::Error>,
    command: &Command,
    layout: &Layout,
) -> Result<(Option<Identity>, Option<Command>), H::Error> {
    let needs = command.needs();
    // With one partition the state machine checks the keys when it applies the command.
    if !needs.iter().any(is_about_leases) || matches!(layout, Layout::Single) {
        return Ok((context.check(&needs).await?, None));
    }
    // This also catches up with the lease, unless the user may write every key.
    let identity = context.check_at_holders(&needs).await?;
    // If the role is revoked meanwhile, the write is rejected for the auth revision of this identity.
    let is_restricted = identity.as_ref().is_some_and(|who| !may_access_all_keys(&host.auth(), who, Right::Write));
    match command {
        Command::LeaseRevoke(revoke) if is_restricted => {
            let lease = stored_lease(host, revoke.id)?;
            if let Some(lease) = lease.as_ref().filter(|lease| !lease.is_closing) {
                seal(host, lease).await?;
            }
            let instance = lease.as_ref().map_or(0, Lease::highest_number);
            let checked = Command::LeaseStep(LeaseStep::Revoke(LeaseInstance { id: revoke.id, instance }));
            Ok((context.check_at_holders(&needs).await?, Some(checked)))
        }
        _ => Ok((identity, None)),
    }
}
