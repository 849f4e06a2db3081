//! Authorization: whether the caller may make a request.
//!
//! Invariant: the decoded request is checked with everything nested in it, against state at least as recent as the
//! request: before a member refuses, it catches up and checks again. Every member checks a write again when applying
//! it; a partition refuses it if its permissions may have changed since (`node::revision_oracle::auth`). A read is
//! returned only if users and roles did not change while it ran, or still allow it.
//!
//! The keys of a lease are checked where they are stored: by holders, unless all partitions are local.

use std::sync::{Arc, LazyLock};

use api::EXEMPT_METADATA;
use api::methods::Access;
use futures_util::future::BoxFuture;
use http::{Extensions, HeaderMap};
use mvcc::{Auth, Command, Identity, Need, Reject, Right, Span, View};
use placement::Reach;
use procedures::host::retry_moved;
use procedures::procedure::{is_about_leases, may_access_all_keys};

use super::context::Sender;
use super::{Context, NodeClient, OnLearner, Partitioned};
use crate::access::audit::{self, Entry};
use crate::access::caller::{Caller, FromMember, TOKEN_HEADERS};
use crate::errors::{self, Denial, Error};
use crate::shared::clients::Connection;
use crate::shared::requester::Requester;
use crate::state::MemberState;

/// How often changes of users or roles may overtake a check by holders.
const LEASE_CHECK_ATTEMPTS_MAX: usize = 8;

static ANONYMOUS: LazyLock<Caller> = LazyLock::new(Caller::default);

/// What was allowed, and the state of users and roles that allowed it.
pub struct Verdict {
    generation: u64,
    /// `None` if no check was needed.
    needs: Option<Vec<Need>>,
}

/// Checks permissions, and writes the audit log.
pub struct Authorizer {
    pub(super) state: Arc<MemberState>,
    pub(super) node: Arc<NodeClient>,
    pub(super) partitioned: Arc<Partitioned>,
}

impl Authorizer {
    /// The context of a client's request, with default options.
    pub fn context<M>(&self, request: &tonic::Request<M>) -> Context {
        self.context_of(request.metadata().as_ref(), request.extensions())
    }

    /// The context of a request that is not decoded yet.
    pub fn context_of(&self, headers: &HeaderMap, extensions: &Extensions) -> Context {
        let sender = match extensions.get::<FromMember>() {
            Some(FromMember) => Sender::Member,
            None if self.state.access.is_on() => Sender::Client(Arc::new(Caller::of(headers, extensions))),
            None => Sender::Anonymous,
        };
        Context::of(sender, Requester::current())
    }

    /// On whose behalf a call runs. That is known before its request has arrived, and before it is authorized.
    pub fn requester<B>(&self, connection: &Connection, request: &http::Request<B>) -> Requester {
        let requester = self.connection_requester(connection, request);
        // A call has few headers, so comparing their lengths is cheaper than hashing the name.
        let is_exempt =
            request.headers().iter().any(|(name, value)| name.as_str() == EXEMPT_METADATA && value == "true")
                && self.may_be_exempt(&Caller::of(request.headers(), request.extensions()));
        if is_exempt { requester.exempt() } else { requester }
    }

    /// Whether a stream is exempt from rate limits. The exemption ends with the user's role, not with its token.
    pub fn remains_exempt(&self, context: &Context) -> bool {
        context.requester.is_exempt() && self.caller(context).is_none_or(|caller| self.may_be_exempt(caller))
    }

    /// Whether the caller could also remove the limits. The claim of any other caller is ignored rather than refused,
    /// because the tools make it without knowing their user's roles.
    fn may_be_exempt(&self, caller: &Caller) -> bool {
        self.still_has(caller, Need::Root)
    }

    /// The requester that the calls of a connection share while their credentials are the same.
    fn connection_requester<B>(&self, connection: &Connection, request: &http::Request<B>) -> Requester {
        let access = &self.state.access;
        if !access.state.is_enabled() {
            return connection.anonymous();
        }
        let token = TOKEN_HEADERS.iter().find_map(|name| request.headers().get(*name));
        connection.requester(Some((self.generation(), token.cloned())), || {
            let identity = access.identify(&access.state.get().1, &Caller::of(request.headers(), request.extensions()));
            Some(Some(identity.ok()??.user))
        })
    }

    /// A number that changes whenever users or roles change.
    pub fn generation(&self) -> u64 {
        self.state.access.state.generation()
    }

    /// The calling client, if authentication or auditing is on.
    fn caller<'a>(&self, context: &'a Context) -> Option<&'a Caller> {
        match &context.sender {
            Sender::Client(caller) if self.state.access.is_on() => Some(caller),
            Sender::Anonymous if self.state.access.is_on() => Some(&ANONYMOUS),
            Sender::Client(_) | Sender::Anonymous | Sender::Member => None,
        }
    }

    /// The client's address, if it is known.
    pub(super) fn client_address(&self, context: &Context) -> Option<std::net::IpAddr> {
        Some(self.caller(context)?.origin.as_ref()?.address.ip())
    }

    /// The caller's identity according to the local state; `None` if it is anonymous or authentication is disabled.
    pub fn identity(&self, context: &Context) -> Result<Option<Identity>, Error> {
        self.check(context, &[]).map(|(_, identity)| identity)
    }

    /// Checks the role that a method requires regardless of its request.
    pub async fn admit_call(&self, context: &Context, path: &str) -> Result<(), Error> {
        if self.caller(context).is_none() {
            return Ok(());
        }
        let need = match Access::of(path) {
            Some(Access::User) => Need::User,
            Some(Access::Root) => Need::Root,
            None if self.state.access.state.is_enabled() => return Err(errors::unknown_method(path)),
            Some(Access::Open | Access::Request) | None => return Ok(()),
        };
        self.allow(context, || vec![need]).await.map(drop)
    }

    /// Checks that the client has the permissions in `needs`. After a read, pass the verdict to `Self::confirm`.
    pub async fn allow(&self, context: &Context, needs: impl FnOnce() -> Vec<Need>) -> Result<Verdict, Error> {
        let Some(caller) = self.caller(context) else {
            return Ok(Verdict { generation: self.state.access.state.generation(), needs: None });
        };
        let needs = needs();
        let checked = self.check_fresh(context, &needs).await;
        self.audit(caller, &needs, checked.as_ref().err());
        let (generation, _) = checked?;
        Ok(Verdict { generation, needs: Some(needs) })
    }

    /// Checks `needs` against the local state; a refusal may be out of date.
    pub fn try_allow(&self, context: &Context, needs: &[Need]) -> Result<(), Error> {
        let verdict = self.check(context, needs).map(drop);
        if let (Ok(()), Some(caller)) = (&verdict, self.caller(context)) {
            self.audit(caller, needs, None);
        }
        verdict
    }

    /// Checks that data read under `verdict` may still be returned.
    pub(crate) fn confirm(&self, context: &Context, verdict: &Verdict) -> Result<(), Error> {
        if matches!(context.sender, Sender::Member) || verdict.generation == self.state.access.state.generation() {
            return Ok(());
        }
        match &verdict.needs {
            Some(needs) => self.check(context, needs).map(drop),
            None if !self.state.access.state.is_enabled() => Ok(()),
            // Authentication was enabled during the read.
            None => Err(Reject::OldAuthRevision.into()),
        }
    }

    /// [`Self::confirm`] for a verdict about the keys of leases.
    pub(super) async fn confirm_leases(&self, context: &Context, verdict: &Verdict) -> Result<(), Error> {
        match &verdict.needs {
            Some(_) if verdict.generation == self.generation() => Ok(()),
            Some(needs) => self.check_fresh(context, needs).await.map(drop),
            None => self.confirm(context, verdict),
        }
    }

    /// Checks `needs` against the local state; returns that state's generation and the caller's identity. A check of
    /// the keys of a lease fails if this member lacks a partition, or if one is sealed.
    pub fn check(&self, context: &Context, needs: &[Need]) -> Result<(u64, Option<Identity>), Error> {
        self.check_in(context, needs, |auth, identity| {
            let depends_on_keys = |need: &Need| match (need, identity) {
                (Need::Attached(right, _) | Need::AllAttached(right), Some(identity)) => {
                    !may_access_all_keys(auth, identity, *right)
                }
                _ => false,
            };
            if !needs.iter().any(depends_on_keys) {
                return Ok(self.state.stores.cluster());
            }
            // The keys of a lease may be in any partition. A retired one would show none.
            let view = self.state.stores.open(&Reach::All, None)?;
            mvcc::state(&*view)?.check_readable()?;
            Ok(view)
        })
    }

    /// Checks `needs`, considering only those keys of leases that `view` has.
    fn check_in(
        &self,
        context: &Context,
        needs: &[Need],
        view: impl FnOnce(&Auth, Option<&Identity>) -> Result<Box<dyn View>, Error>,
    ) -> Result<(u64, Option<Identity>), Error> {
        let access = &self.state.access;
        let (generation, auth) = access.state.get();
        let Some(caller) = self.caller(context).filter(|_| auth.is_enabled()) else { return Ok((generation, None)) };
        let identity = access.identify(&auth, caller)?;
        if !needs.is_empty() {
            auth.check(identity.as_ref(), needs, &*view(&auth, identity.as_ref())?)?;
        }
        Ok((generation, identity))
    }

    /// Whether an existing watch may continue. That depends on the user's permissions, not on the age of the token.
    pub fn may_keep_watching(&self, context: &Context, span: &Span) -> bool {
        self.caller(context).is_none_or(|caller| self.still_has(caller, Need::Keys(Right::Read, span.clone())))
    }

    /// Like [`Self::may_keep_watching`], for a stream that needs the role `root`.
    pub fn remains_root(&self, context: &Context) -> bool {
        self.caller(context).is_none_or(|caller| self.still_has(caller, Need::Root))
    }

    /// Checks `need` against the local state. A token that this call has already used may have expired since.
    fn still_has(&self, caller: &Caller, need: Need) -> bool {
        let access = &self.state.access;
        let (_, auth) = access.state.get();
        let is_allowed =
            |who: Option<Identity>| auth.check(who.as_ref(), &[need], &*self.state.stores.cluster()).is_ok();
        !auth.is_enabled() || access.identify_again(&auth, caller).is_ok_and(is_allowed)
    }

    /// Like [`Self::check`], but catches up before it refuses: this member may not have applied a user or a
    /// permission that another member has acknowledged.
    pub(crate) fn check_fresh<'a>(
        &'a self,
        context: &'a Context,
        needs: &'a [Need],
    ) -> BoxFuture<'a, Result<(u64, Option<Identity>), Error>> {
        Box::pin(async move {
            let check_locally = || self.retry_if_refused(context, || self.check(context, needs));
            if !needs.iter().any(is_about_leases) {
                return check_locally().await;
            }
            let attempt = || async move {
                match self.state.locator.is_enabled() {
                    true => self.check_at_holders(context, needs).await,
                    false => check_locally().await,
                }
            };
            // Boxed to keep the future of the common case small.
            Box::pin(retry_moved(&self.partitioned.host(), attempt)).await
        })
    }

    /// Like [`Self::check_fresh`] in a partitioned cluster, and covers every key that was attached to a lease before
    /// the call. Fails if no holder of one of the lease's partitions responds, and with [`Reject::Moved`] if one is
    /// sealed.
    pub(super) async fn check_at_holders(
        &self,
        context: &Context,
        needs: &[Need],
    ) -> Result<(u64, Option<Identity>), Error> {
        for _ in 0..LEASE_CHECK_ATTEMPTS_MAX {
            // Group 0 has no keys, so this checks everything else.
            let check = || self.check_in(context, needs, |_, _| Ok(self.state.stores.cluster()));
            let (generation, identity) = self.retry_if_refused(context, check).await?;
            let Some(identity) = identity else { return Ok((generation, None)) };
            match self.partitioned.authorize_leases(&identity, needs).await {
                Err(Error::Rejected(Reject::OldAuthRevision)) => self.node.read_point(OnLearner::Reject).await?,
                result => return result.map(|()| (generation, Some(identity))),
            }
        }
        Err(errors::overloaded())
    }

    /// Runs `check`, and again after catching up if it refuses.
    async fn retry_if_refused<T>(&self, context: &Context, check: impl Fn() -> Result<T, Error>) -> Result<T, Error> {
        match check() {
            Err(refused) => match self.node.read_point(OnLearner::of(context.consistency)).await {
                Ok(()) => check(),
                Err(_) => Err(refused),
            },
            allowed => allowed,
        }
    }

    /// Writes a client's command to the audit log. An error is recorded only if it concerns the client's permissions.
    pub(super) fn audit_write(&self, context: &Context, command: &Command, error: Option<&Error>) {
        let Some(caller) = self.caller(context) else { return };
        let refused = error.filter(|error| is_auth_error(error));
        match audit::changed(command) {
            (about, _) if about.is_empty() => self.audit(caller, &command.needs(), refused),
            (about, keys) => self.audit_about(caller, &about, &keys, refused),
        }
    }

    /// Writes an authentication attempt to the audit log.
    pub(super) fn audit_authentication(&self, context: &Context, name: &str, succeeded: bool) {
        let (Some(log), Some(caller)) = (&self.state.access.audit, self.caller(context)) else { return };
        let (_, auth) = self.state.access.state.get();
        let name = audit::attempted_name(name, auth.user(name).is_some());
        let refused = (!succeeded).then(|| errors::authentication_failed().to_string());
        log.note(&Entry {
            user: Some(&name),
            from: caller.origin.as_ref().map(|origin| origin.address),
            call: caller.origin.as_ref().map_or("", |origin| &origin.call),
            about: &[],
            needs: &[],
            refused: refused.as_deref(),
        });
    }

    fn audit(&self, caller: &Caller, needs: &[Need], refused: Option<&Error>) {
        self.audit_about(caller, &[], needs, refused);
    }

    fn audit_about(&self, caller: &Caller, about: &[&str], needs: &[Need], refused: Option<&Error>) {
        let Some(log) = &self.state.access.audit else { return };
        if caller.is_repeated && refused.is_none() {
            return;
        }
        let (_, auth) = self.state.access.state.get();
        // A certificate identifies its owner even if authentication is disabled or the call is refused.
        let identity = self.state.access.identify(&auth, caller).ok().flatten();
        let refused = refused.map(Error::to_string);
        log.note(&Entry {
            user: identity.as_ref().map(|identity| identity.user.as_str()),
            from: caller.origin.as_ref().map(|origin| origin.address),
            call: caller.origin.as_ref().map_or("", |origin| &origin.call),
            about,
            needs,
            refused: refused.as_deref(),
        });
    }
}

/// Whether a request failed authentication or authorization.
const fn is_auth_error(error: &Error) -> bool {
    matches!(
        error,
        Error::Denied(Denial::InvalidToken)
            | Error::Rejected(Reject::PermissionDenied | Reject::OldAuthRevision | Reject::UserEmpty)
    )
}
