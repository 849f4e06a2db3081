//! The calls of a serving member: one fetch, and one page of history.
//!
//! Invariant: a response is returned only after the local replica of group 0 has every partition rule that the holder
//! knows. If either member has authentication enabled, it must also have every change of permissions that preceded the
//! events. So a watch is rerouted before it can pass a change that went to another partition, and cancelled before it
//! can receive one that it may not see.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use base::{GroupId, NodeId, Revision};
use bytes::Bytes;
use mvcc::{Change, EventBudget, EventPage, EventQuery, Reject};
use watch_hub::PageRead;

use super::member::{Feed, Fetch};
use super::message::{History, Part, Request, Response, size_of_change};
use super::poll::POLL_TIMEOUT;
use crate::member::{Member, within};
use crate::remote::{self, Call, CallError, CallFailure, HolderError, Service, Target};

/// How much longer than [`POLL_TIMEOUT`] a fetch may take, before another holder is tried.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The backoff before a page of history is requested again, after no holder has served it.
const HISTORY_BACKOFF: Duration = Duration::from_millis(200);

/// The serving member. It must also deliver feed calls to itself.
pub trait Host: Member {
    /// Runs `with` on the member's feed.
    fn feed<T>(&self, with: impl FnOnce(&mut Feed) -> T) -> T;

    /// Whether authentication is enabled.
    fn checks_permissions(&self) -> bool;
}

/// A page of history, or the compaction floor if the page is below it.
pub type Page = Result<EventPage, Revision>;

/// The result of a fetch, for [`Feed::receive`].
#[derive(Clone, Debug)]
pub struct Fetched {
    pub(super) fetch: Fetch,
    pub(super) result: Result<Vec<Part>, CallError>,
}

impl Fetched {
    /// The holder and the error, if the fetch has failed for a reason that is not expected of an unavailable member.
    #[must_use]
    pub fn unexpected_error(&self) -> Option<(NodeId, &CallError)> {
        self.result.as_ref().err().filter(|error| !is_transient(error)).map(|error| (self.fetch.holder, error))
    }
}

/// Sends a fetch from [`Feed::plan`], and waits a bounded time for its response.
pub async fn fetch(host: &impl Host, fetch: Fetch) -> Fetched {
    let response =
        within(host, POLL_TIMEOUT + RESPONSE_TIMEOUT, pin!(remote::call(host, fetch.holder, &fetch.call))).await;
    let result = match response.unwrap_or(Err(CallError::Failed(CallFailure::Lost))) {
        Ok(body) => admit(host, body, &fetch.cursors()).await,
        Err(error) => Err(error),
    };
    Fetched { fetch, result }
}

/// Reads a page of history for a hub. It is [postponed](PageRead::postponed) if one of its partitions has been split.
///
/// # Errors
/// If a holder's data is damaged, or one revision is too large for a response.
pub async fn page(host: &impl Host, read: &PageRead) -> Result<Page, CallError> {
    let partitions =
        host.feed(|feed| (!read.source.has_retired(&feed.partitions)).then(|| read.source.groups(&feed.partitions)));
    let Some(partitions) = partitions else { return Ok(Ok(read.postponed())) };
    match history(host, &partitions, &read.query, read.until, read.budget).await {
        Err(CallError::Holder(HolderError::Rejected(Reject::Moved))) => Ok(Ok(read.postponed())),
        page => page,
    }
}

/// Reads a page of history from these partitions. It ends at `until` at the latest, which the revision oracle must have
/// reached. This waits for as long as one of the partitions is unavailable or sealed.
///
/// # Errors
/// If a holder's data is damaged, or one revision is too large for a response. [`Reject::Moved`] if a partition has
/// been split.
pub async fn history(
    host: &impl Host,
    partitions: &[GroupId],
    query: &EventQuery,
    until: Revision,
    budget: EventBudget,
) -> Result<Page, CallError> {
    let from = query.from.max(Revision(1));
    if from > until {
        return Ok(Ok(EventPage { changes: Vec::new(), next: from, current: until }));
    }
    let request = History { query: EventQuery { from, ..query.clone() }, until, budget };
    loop {
        match scatter(host, partitions, &request).await {
            Ok(parts) => return Ok(merge(parts, &request)),
            Err(error) if is_transient(&error) => host.pause(HISTORY_BACKOFF).await,
            Err(error) => return Err(error),
        }
    }
}

const fn is_transient(error: &CallError) -> bool {
    error.allows_retry(Service::Feed) || matches!(error, CallError::Holder(HolderError::Overloaded))
}

/// Returns a part for each partition.
async fn scatter(
    host: &impl Host,
    partitions: &[GroupId],
    request: &History,
) -> Result<BTreeMap<GroupId, Part>, CallError> {
    let (body, after) = (Request::History(request.clone()).encode(), Revision(request.query.from.0 - 1));
    let attempt = |target: Target, partitions| {
        let call = Call { service: Service::Feed, partitions, body: body.clone() };
        async move { Ok::<_, CallError>(attempt(host, target.member(host), call, after).await) }
    };
    Ok(remote::scatter(host, Service::Feed, partitions, attempt).await?.into_iter().flatten().collect())
}

async fn attempt(
    host: &impl Host,
    holder: NodeId,
    call: Call,
    after: Revision,
) -> Result<Vec<(GroupId, Part)>, CallError> {
    let body = remote::call(host, holder, &call).await?;
    let parts = admit(host, body, &vec![after; call.partitions.len()]).await?;
    Ok(call.partitions.into_iter().zip(parts).collect())
}

/// Decodes a response whose parts must start after these revisions, and waits until this member may use it.
async fn admit(host: &impl Host, body: Bytes, after: &[Revision]) -> Result<Vec<Part>, CallError> {
    let invalid = |reason: &dyn std::fmt::Display| {
        CallError::Holder(HolderError::Internal(format!("invalid response to a feed call: {reason}")))
    };
    let Response { rules, checks_permissions, parts } = Response::decode(body).map_err(|error| invalid(&error))?;
    if !parts.iter().map(|part| &part.after).eq(after) {
        return Err(invalid(&"it does not start at the requested revisions"));
    }
    let has_new_rule = host.feed(|feed| rules > feed.rules);
    // This member may be cut off from group 0, and not know that authentication was enabled.
    let checks_permissions = checks_permissions || host.checks_permissions();
    if has_new_rule || (checks_permissions && parts.iter().any(Part::has_news)) {
        if host.catch_up().await.is_err() {
            return Err(CallError::Holder(HolderError::Unavailable("etcdserver: no leader".to_owned())));
        }
        host.feed(|feed| feed.rules = feed.rules.max(rules));
    }
    Ok(parts)
}

/// Joins the parts into a page within the budget. It ends with the shortest part at the latest, so its revisions are
/// whole. Within a revision, one partition follows the other, as in a hub.
fn merge(parts: BTreeMap<GroupId, Part>, request: &History) -> Page {
    if let Some(lost) = parts.values().filter(|part| part.changes.is_none()).map(|part| part.through).max() {
        return Err(Revision(lost.0 + 1));
    }
    let through = parts.values().map(|part| part.through).fold(request.until, Revision::min);
    let mut revisions = BTreeMap::<Revision, Vec<_>>::new();
    for change in parts.into_values().filter_map(|part| part.changes).flatten() {
        revisions.entry(change.revision).or_default().extend(change.events);
    }
    let mut page = EventPage { changes: Vec::new(), next: Revision(through.0 + 1), current: request.until };
    let (mut count, mut bytes) = (0, 0);
    for (revision, events) in revisions.into_iter().take_while(|(revision, _)| *revision <= through) {
        if count >= request.budget.events_max.max(1) || bytes >= request.budget.bytes_max.max(1) {
            page.next = revision;
            break;
        }
        let change = Change { revision, events };
        (count, bytes) = (count + change.events.len(), bytes + size_of_change(&change));
        page.changes.push(change);
    }
    Ok(page)
}
