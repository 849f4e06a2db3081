//! Authorization: whether the caller may make a request.
//!
//! Invariant: the decoded request is checked with everything nested in it, against state at least as new as the
//! request: before a member refuses, it catches up and checks again. Every member checks a write again when applying
//! it; a partition refuses it if users have changed since (`node::revision_oracle::auth`). A read is returned only if users and
//! roles did not change while it ran, or still allow it. A service that does not set the caller is anonymous, and is
//! refused while authentication is enabled.

use std::sync::Arc;
use std::time::{Duration, Instant};

use base::{Index, Revision};
use http::{Extensions, HeaderMap};
use mvcc::{Command, Identity, Need, OutcomeResult, Reject, Right, Span};
use placement::Reach;
use tonic::Status;

use super::{Gateway, read_error};
use crate::access::audit::{self, Entry};
use crate::access::caller::{Caller, FromMember};
use crate::access::rules;
use crate::errors;

/// For how long a write is proposed again because users or roles changed while it was on its way.
const REAUTHORIZING: Duration = Duration::from_secs(5);
/// The audit log truncates the user name of a sign-in attempt to this many characters.
const NAME_CHARS_MAX: usize = 256;

/// On whose behalf a gateway acts.
#[derive(Clone)]
pub(crate) enum Who {
    /// The member itself, as in background tasks.
    Member,
    /// The client that sent a call.
    Client(Arc<Caller>),
}

impl Who {
    /// An anonymous client.
    pub(crate) fn nobody() -> Self {
        Self::Client(Arc::default())
    }
}

/// What was allowed, and the state of users and roles that allowed it.
pub(crate) struct Verdict {
    generation: u64,
    /// `None` if no check was needed.
    needs: Option<Vec<Need>>,
}

/// For whom a write is proposed, and the index of group 0 whose users and roles allowed it.
pub(super) struct Authorized {
    pub(super) who: Option<Identity>,
    pub(super) at: Index,
    /// What must be proposed instead of the client's command.
    replacement: Option<Command>,
}

impl Gateway {
    /// A gateway that acts on behalf of the sender of `request`.
    pub(crate) fn for_caller<M>(self: &Arc<Self>, request: &tonic::Request<M>) -> Arc<Self> {
        self.asked_with(request.metadata().as_ref(), request.extensions())
    }

    /// Like [`Self::for_caller`], for a request that is not decoded yet.
    pub(crate) fn asked_with(self: &Arc<Self>, headers: &HeaderMap, extensions: &Extensions) -> Arc<Self> {
        if !self.context.access.is_on() || extensions.get::<FromMember>().is_some() {
            return Arc::clone(self);
        }
        let who = Who::Client(Arc::new(Caller::of(headers, extensions)));
        Arc::new(Self { who, ..Self::clone(self) })
    }

    /// The calling client, if authentication or auditing is on.
    fn caller(&self) -> Option<&Caller> {
        match &self.who {
            Who::Client(caller) if self.context.access.is_on() => Some(caller),
            Who::Client(_) | Who::Member => None,
        }
    }

    /// Where the request comes from, if that is known.
    pub(crate) fn client_address(&self) -> Option<std::net::IpAddr> {
        Some(self.caller()?.origin.as_ref()?.address.ip())
    }

    /// The caller's identity by the local state; `None` if it is anonymous or authentication is disabled.
    pub(crate) fn identity(&self) -> Result<Option<Identity>, Status> {
        self.check_access(&[]).map(|(_, identity)| identity)
    }

    /// Checks the role that a method requires regardless of its request.
    pub(crate) async fn admit_call(&self, path: &str) -> Result<(), Status> {
        if self.caller().is_none() {
            return Ok(());
        }
        match rules::rule(path).map(rules::Rule::need) {
            Some(Some(need)) => self.allow(|| vec![need]).await.map(drop),
            Some(None) => Ok(()),
            None if self.context.access.state.is_enabled() => Err(errors::no_rule(path)),
            None => Ok(()),
        }
    }

    /// Checks that the client has the permissions in `needs`. After a read, pass the verdict to [`Self::confirm`].
    pub(crate) async fn allow(&self, needs: impl FnOnce() -> Vec<Need>) -> Result<Verdict, Status> {
        let Some(caller) = self.caller() else {
            return Ok(Verdict { generation: self.context.access.state.generation(), needs: None });
        };
        let needs = needs();
        let judged = self.check_access_fresh(&needs).await;
        self.note(caller, &needs, judged.as_ref().err());
        judged.map(|(generation, _)| Verdict { generation, needs: Some(needs) })
    }

    /// Checks `needs` against the local state; a refusal may be out of date.
    pub(crate) fn try_allow(&self, needs: &[Need]) -> Result<(), Status> {
        let verdict = self.check_access(needs).map(drop);
        if let (Ok(()), Some(caller)) = (&verdict, self.caller()) {
            self.note(caller, needs, None);
        }
        verdict
    }

    /// Whether what was read under the verdict may be given out.
    pub(crate) fn confirm(&self, verdict: &Verdict) -> Result<(), Status> {
        if matches!(self.who, Who::Member) || verdict.generation == self.context.access.state.generation() {
            return Ok(());
        }
        match &verdict.needs {
            Some(needs) => self.check_access(needs).map(drop),
            None if !self.context.access.state.is_enabled() => Ok(()),
            // Authentication was enabled during the read.
            None => Err(errors::rejected(Reject::OldAuthRevision)),
        }
    }

    /// Checks `needs` against the local state; returns that state's generation and the caller's identity.
    pub(crate) fn check_access(&self, needs: &[Need]) -> Result<(u64, Option<Identity>), Status> {
        let access = &self.context.access;
        let (generation, auth) = access.state.get();
        let Some(caller) = self.caller().filter(|_| auth.is_enabled()) else { return Ok((generation, None)) };
        let identity = access.identify(&auth, caller)?;
        if !needs.is_empty() {
            // The keys of a lease may lie anywhere.
            let about_leases = |need: &Need| matches!(need, Need::Attached(..) | Need::AllAttached(_));
            let stores = &self.context.stores;
            let view = if needs.iter().any(about_leases) { stores.latest(Reach::All) } else { Ok(stores.cluster()) };
            let view = view.map_err(|fault| errors::fault(&fault))?;
            auth.check(identity.as_ref(), needs, &*view).map_err(|error| read_error(&error))?;
        }
        Ok((generation, identity))
    }

    /// Whether an existing watch may continue. That depends on the user's permissions, not on the age of the token.
    pub(crate) fn may_keep_watching(&self, span: &Span) -> bool {
        let access = &self.context.access;
        let (_, auth) = access.state.get();
        let Some(caller) = self.caller().filter(|_| auth.is_enabled()) else { return true };
        let needs = [Need::Keys(Right::Read, span.clone())];
        let is_allowed =
            |who: Option<Identity>| auth.check(who.as_ref(), &needs, &*self.context.stores.cluster()).is_ok();
        access.identify_again(&auth, caller).is_ok_and(is_allowed)
    }

    /// Like [`Self::check_access`], but catches up before it refuses: this member may not have applied a user or a
    /// permission that another member has acknowledged.
    pub(crate) async fn check_access_fresh(&self, needs: &[Need]) -> Result<(u64, Option<Identity>), Status> {
        match self.check_access(needs) {
            Err(refused) => match self.read_point().await {
                Ok(()) => self.check_access(needs),
                Err(_) => Err(refused),
            },
            allowed => allowed,
        }
    }

    /// Authorizes, proposes and audits a validated command.
    pub(super) async fn propose_valid(&self, command: &Command) -> Result<(Revision, OutcomeResult), Status> {
        let mut give_up_at = None;
        let done = loop {
            let done = match self.authorize(command).await {
                Ok(authorized) => {
                    self.propose_by(&authorized, authorized.replacement.as_ref().unwrap_or(command)).await
                }
                Err(refused) => break Err(refused),
            };
            // With a stale auth revision nothing was applied, and the client may still have the permission.
            let is_old = done.as_ref().is_err_and(|status| status.message() == Reject::OldAuthRevision.to_string());
            if !is_old || Instant::now() >= *give_up_at.get_or_insert_with(|| Instant::now() + REAUTHORIZING) {
                break done;
            }
            if let Err(status) = self.read_point().await {
                break Err(status);
            }
        };
        let Some(caller) = self.caller() else { return done };
        let needs = command.needs();
        let refused = done.as_ref().err().filter(|status| is_about_users(status));
        match audit::changed(command) {
            (about, _) if about.is_empty() => self.note(caller, &needs, refused),
            (about, keys) => self.note_about(caller, &about, &keys, refused),
        }
        done
    }

    /// Authorizes a write. While authentication is enabled, client commands that the member issues itself, such as the
    /// housekeeping of jobs, run as root.
    async fn authorize(&self, command: &Command) -> Result<Authorized, Status> {
        let state = &self.context.access.state;
        let at = state.applied();
        let (who, replacement) = match self.who {
            Who::Member if state.is_enabled() && command.is_of_clients() => {
                (Some(Identity { user: mvcc::auth::ROOT.to_owned(), revision: state.get().1.revision() }), None)
            }
            Who::Client(_) if self.caller().is_some() => Box::pin(self.authorize_client(command)).await?,
            Who::Member | Who::Client(_) => (None, None),
        };
        Ok(Authorized { who, at, replacement })
    }

    /// Writes a sign-in attempt to the audit log, under the name that the client sent.
    pub(super) fn note_sign_in(&self, name: &str, is_right: bool) {
        let (Some(log), Some(caller)) = (&self.context.access.audit, self.caller()) else { return };
        // An unauthenticated client can send a name of any length.
        let name: String = name.chars().take(NAME_CHARS_MAX).collect();
        let refused = (!is_right).then(errors::sign_in_failed);
        log.note(&Entry {
            user: Some(&name),
            from: caller.origin.as_ref().map(|origin| origin.address),
            call: caller.origin.as_ref().map_or("", |origin| &origin.call),
            about: &[],
            needs: &[],
            refused: refused.as_ref().map(Status::message),
        });
    }

    fn note(&self, caller: &Caller, needs: &[Need], refused: Option<&Status>) {
        self.note_about(caller, &[], needs, refused);
    }

    fn note_about(&self, caller: &Caller, about: &[&str], needs: &[Need], refused: Option<&Status>) {
        let Some(log) = &self.context.access.audit else { return };
        let (_, auth) = self.context.access.state.get();
        // A certificate identifies its owner even if authentication is disabled or the call is refused.
        let identity = self.context.access.identify(&auth, caller).ok().flatten();
        let refused = refused.map(Status::message);
        log.note(&Entry {
            user: identity.as_ref().map(|identity| identity.user.as_str()),
            from: caller.origin.as_ref().map(|origin| origin.address),
            call: caller.origin.as_ref().map_or("", |origin| &origin.call),
            about,
            needs,
            refused,
        });
    }
}

/// Whether a request failed because of who sent it.
fn is_about_users(status: &Status) -> bool {
    let of_state = [Reject::PermissionDenied, Reject::OldAuthRevision, Reject::UserEmpty];
    status.code() == tonic::Code::Unauthenticated
        || of_state.iter().any(|reject| status.message() == reject.to_string())
}
