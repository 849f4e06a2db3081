//! An operator's changes of the limits for clients, and the list of their effects on all members.

use std::sync::Arc;
use std::time::Duration;

use api::sinew::v1::{LimitStatus, ListLimitsRequest, ListLimitsResponse};
use mvcc::{Command, Limit, LimitChange, LimitSet, LimitSubject, OutcomeResult, Resource};

use super::{Context, NodeClient, OnLearner, Peers, Writer};
use crate::clock;
use crate::errors::{self, Error};
use crate::state::MemberState;

/// The method that lists the limits. Called by another member, it counts only the called one.
pub const LIST_LIMITS: &str = "/sinew.v1.Limits/List";
/// A quota needs attention from this share on.
const WARNING_SHARE: f64 = 0.8;
/// How long a new quota is measured before the response, for a warning if it is already exceeded.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(2);
const MEASURE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Sets, removes and lists limits.
pub struct LimitEditor {
    pub(super) state: Arc<MemberState>,
    pub(super) node: Arc<NodeClient>,
    pub(super) writer: Arc<Writer>,
    pub(super) peers: Arc<Peers>,
}

impl LimitEditor {
    /// Adds or replaces a limit, and returns warnings.
    pub async fn set(&self, context: &Context, limit: Limit) -> Result<Vec<String>, Error> {
        limit.check().map_err(|reason| Error::invalid(format!("sinew: {reason}")))?;
        let mut warnings = Vec::new();
        if let LimitSubject::User(user) = &limit.subject {
            self.node.read_point(OnLearner::Reject).await?;
            let (_, auth) = self.state.access.state.get();
            if auth.user(user).is_none() {
                return Err(Error::invalid(format!("sinew: there is no user {user:?}; see `sinew user list`")));
            }
            if !auth.is_enabled() {
                warnings.push("authentication is disabled, so no request has a user; use --client-address".to_owned());
            }
        }
        let (name, has_quota) = (limit.name.clone(), limit.quota_prefix().is_some());
        if !self.change(context, LimitChange::Set { limit, now_ms: clock::unix_ms() }).await? {
            let reason = format!("sinew: there are already {} limits; remove one first", LimitSet::MAX);
            return Err(Error::precondition(reason));
        }
        if has_quota {
            let measured = tokio::time::timeout(MEASURE_TIMEOUT, self.measured(&name)).await;
            warnings.extend(
                measured.unwrap_or_else(|_| Some("the prefix is still being measured; see `sinew limit list`".into())),
            );
        }
        Ok(warnings)
    }

    /// Removes a limit.
    pub async fn remove(&self, context: &Context, name: String) -> Result<(), Error> {
        let missing = Error::not_found(format!("sinew: there is no limit {name:?}; see `sinew limit list`"));
        self.change(context, LimitChange::Remove(name)).await?.ok_or(missing)
    }

    /// The limits that this member has applied, with the requests of all members that respond. It needs no quorum.
    pub async fn list(&self) -> ListLimitsResponse {
        let mut limits = self.state.limits.statuses();
        let members = self.state.member_list.members().into_iter().map(|member| member.id);
        let others = members.filter(|id| *id != self.state.me && !limits.is_empty()).collect::<Vec<_>>();
        let responses: Vec<ListLimitsResponse> =
            self.peers.call_each(others.iter().copied().collect(), LIST_LIMITS, &ListLimitsRequest {}).await;
        for status in &mut limits {
            responses.iter().flat_map(|response| &response.limits).for_each(|other| maybe_add(status, other));
            status.problem = problem(status).unwrap_or_default();
        }
        ListLimitsResponse { limits, silent_members: (others.len() - responses.len()) as u32 }
    }

    async fn change(&self, context: &Context, change: LimitChange) -> Result<bool, Error> {
        match self.writer.write(context, &Command::Limit(Box::new(change))).await? {
            (_, OutcomeResult::Limit(is_changed)) => Ok(is_changed),
            _ => Err(errors::mismatched_response()),
        }
    }

    /// Waits until a quota is measured, and returns its problem.
    async fn measured(&self, name: &str) -> Option<String> {
        loop {
            let statuses = self.state.limits.statuses();
            let status = statuses.iter().find(|status| status.limit.as_ref().is_some_and(|limit| limit.name == name));
            if let Some(status) = status.filter(|status| !status.incomplete) {
                return problem(status);
            }
            tokio::time::sleep(MEASURE_POLL_INTERVAL).await;
        }
    }
}

fn is_rate(resource: &str) -> bool {
    Resource::named(resource).is_some_and(Resource::is_rate)
}

/// Adds the status of another member, if it is about the same limit.
fn maybe_add(sum: &mut LimitStatus, other: &LimitStatus) {
    let (Some(limit), Some(theirs)) = (&mut sum.limit, &other.limit) else { return };
    if limit.name != theirs.name {
        return;
    }
    for bound in limit.bounds.iter_mut().filter(|bound| is_rate(&bound.resource)) {
        let same = theirs.bounds.iter().filter(|their| their.resource == bound.resource);
        bound.used = same.fold(bound.used, |used, their| used.max(their.used));
    }
    sum.delayed = sum.delayed.saturating_add(other.delayed);
    sum.refused = sum.refused.saturating_add(other.refused);
    sum.refused_per_second += other.refused_per_second;
}

fn problem(status: &LimitStatus) -> Option<String> {
    let limit = status.limit.as_ref().filter(|limit| !limit.observe)?;
    let quotas = limit.bounds.iter().filter(|bound| !is_rate(&bound.resource));
    let shares =
        quotas.map(|bound| (if bound.max == 0 { 1.0 } else { bound.used / bound.max as f64 }, &bound.resource));
    let fullest = shares.max_by(|one, other| one.0.total_cmp(&other.0));
    let name = &limit.name;
    match fullest.filter(|(share, _)| *share >= WARNING_SHARE) {
        Some((share, resource)) => Some(format!(
            "limit {name} is at {:.0} % of its {resource}{}; delete keys, or raise it with `sinew limit set`",
            share * 100.0,
            if status.exceeded { ", and refuses new keys" } else { "" }
        )),
        None => (status.refused_per_second >= 0.05).then(|| {
            let rate = status.refused_per_second;
            format!("limit {name} refuses {rate:.1} requests per second; `sinew top` shows the clients")
        }),
    }
}
