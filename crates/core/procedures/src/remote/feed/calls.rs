//! The calls of a serving member: one fetch, and one page of history.
//!
//! Invariant: a response is returned only after the local replica of group 0 has every partition rule that the holder
//! knows. If either member has authentication enabled, it must also have every change of permissions that preceded the
//! events. So a watch is rerouted before it can pass a change that went to another partition, and cancelled before it
//! can receive one that it may not see.

use std::pin::pin;
use std::time::Duration;

use base::{GroupId, NodeId, Revision};
use bytes::Bytes;
use futures_util::future::join_all;
use mvcc::{EventBudget, EventPage, EventQuery, Reject};
use watch_hub::PageRead;

use super::backlog::Backlog;
use super::member::{Feed, Fetch};
use super::message::{History, Part, Request, Response};
use super::poll::POLL_TIMEOUT;
use super::subscriptions::Subscriber;
use crate::host::{Member, within};
use crate::remote::{self, Call, CallError, CallFailure, HolderError, Service, Target};
use node::protocol::CallGrants;

/// How much longer than [`POLL_TIMEOUT`] a fetch may take, before another holder is tried.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The backoff before a page of history is requested again, after no holder has served it.
const HISTORY_BACKOFF: Duration = Duration::from_millis(200);

/// The serving member. It must also deliver feed calls to itself.
pub trait FeedHost: Member {
    /// Runs `with` on the member's feed.
    fn feed<T>(&self, with: impl FnOnce(&mut Feed) -> T) -> T;

    /// Whether authentication is enabled.
    fn checks_permissions(&self) -> bool;
}

/// The bytes of values that one revision of a page may delete.
#[derive(Clone, Copy)]
enum DeletedLimit {
    /// Only the holders' limits for a response apply.
    None,
    /// The reader has reserved no memory, and each partition of a call adds this much.
    PerPartition(usize),
    /// The reader has reserved the size of the page's only revision, all of which may be on one holder.
    Reserved(usize),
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
pub async fn fetch(host: &impl FeedHost, fetch: Fetch) -> Fetched {
    let response =
        within(host, POLL_TIMEOUT + RESPONSE_TIMEOUT, pin!(remote::call(host, fetch.holder, &fetch.call))).await;
    let result = match response.unwrap_or(Err(CallError::Failed(CallFailure::Lost))) {
        Ok(body) => admit(host, body, &fetch.cursors()).await,
        Err(error) => Err(error),
    };
    Fetched { fetch, result }
}

/// Reads a page of history for the hub with this number, and keeps what was fetched beyond it for the next one. It is
/// [postponed](PageRead::postponed) if one of its partitions has been split or is unavailable, if an open
/// transaction blocks its keys, or if it has reserved memory and a holder does not serve it in time.
///
/// # Errors
/// If a holder's data is damaged, or one revision is too large for a response.
pub async fn page(host: &impl FeedHost, hub: usize, read: &PageRead) -> Result<Page, CallError> {
    let partitions =
        host.feed(|feed| (!read.source.has_retired(&feed.partitions)).then(|| read.source.groups(&feed.partitions)));
    let Some(partitions) = partitions else { return Ok(Ok(read.postponed())) };
    let watch = Subscriber::Watch(hub, read.watcher);
    let kept = host.feed(|feed| feed.read_ahead.take(watch)).filter(|it| it.continues_with(&partitions, &read.query));
    let mut backlog = kept.unwrap_or_else(|| Backlog::new(&partitions, &read.query));
    let mut window = read.budget;
    if backlog.needs_calls(read.until) {
        window = host.feed(|feed| feed.read_ahead.next_window(watch, read.budget));
    }
    let limit = match read.reserved_bytes {
        _ if !read.query.prev_kv => DeletedLimit::None,
        Some(bytes) => DeletedLimit::Reserved(bytes),
        None => DeletedLimit::PerPartition(read.deleted_bytes_max() / partitions.len().max(1)),
    };
    let page = next_page(host, &mut backlog, read.until, read.budget, window, limit).await;
    let now = host.now();
    host.feed(|feed| match &page {
        Ok(Ok(page)) if page.next <= read.until => feed.read_ahead.keep(watch, backlog, now),
        Ok(_) | Err(_) => feed.read_ahead.release(watch),
    });
    match page {
        Err(CallError::Holder(HolderError::Rejected(Reject::Moved))) => Ok(Ok(read.postponed())),
        page => page,
    }
}

/// Reads a page of history from these partitions. It ends at `until` at the latest, which the revision oracle must have
/// reached. This waits for as long as one of the partitions is unavailable or sealed, or blocks its keys.
///
/// # Errors
/// If a holder's data is damaged, or one revision is too large for a response. [`Reject::Moved`] if a partition has
/// been split.
pub async fn history(
    host: &impl FeedHost,
    partitions: &[GroupId],
    query: &EventQuery,
    until: Revision,
    budget: EventBudget,
) -> Result<Page, CallError> {
    let mut backlog = Backlog::new(partitions, query);
    loop {
        match next_page(host, &mut backlog, until, budget, budget, DeletedLimit::None).await? {
            Ok(page) if page.next <= query.from && page.next <= until => host.pause(HISTORY_BACKOFF).await,
            page => return Ok(page),
        }
    }
}

/// Takes a page from a backlog, after refilling that up to `window` if necessary.
async fn next_page(
    host: &impl FeedHost,
    backlog: &mut Backlog,
    until: Revision,
    budget: EventBudget,
    window: EventBudget,
    limit: DeletedLimit,
) -> Result<Page, CallError> {
    let reserved_bytes = match limit {
        DeletedLimit::Reserved(bytes) => Some(bytes),
        DeletedLimit::None | DeletedLimit::PerPartition(_) => None,
    };
    // A reservation covers one revision, and other reads may be waiting for its memory.
    let last = if reserved_bytes.is_some() { until.min(backlog.next()) } else { until };
    let deadline = host.now() + host.retry_timeout();
    while backlog.needs_calls(until) {
        let mut calls = Vec::new();
        for (partitions, request) in backlog.requests(last, window) {
            calls.push(scatter(host, partitions, request, limit));
        }
        let mut responses = Vec::new();
        for result in join_all(calls).await {
            match result {
                Ok(received) => responses.extend(received),
                Err(error) if is_transient(&error) => {}
                Err(error) => return Err(error),
            }
        }
        let gaps = responses.iter().flatten().filter(|(_, part)| part.changes.is_none());
        if let Some(lost) = gaps.map(|(_, part)| part.through).max() {
            return Ok(Err(Revision(lost.0 + 1)));
        }
        let withheld_bytes = backlog.withheld_bytes(&responses);
        for parts in responses {
            backlog.receive(parts);
        }
        // A holder that withholds what the reservation covers is short of memory itself, and is called again.
        if withheld_bytes > reserved_bytes {
            return Ok(Ok(EventPage { withheld_bytes, ..EventPage::empty(backlog.next(), until) }));
        }
        // Otherwise a partition is unavailable or blocks the keys. The stream's other watches need their turns.
        if withheld_bytes.is_none() || !backlog.needs_calls(until) || host.now() >= deadline {
            break;
        }
        host.pause(HISTORY_BACKOFF).await;
    }
    Ok(Ok(backlog.take_page(until, budget)))
}

const fn is_transient(error: &CallError) -> bool {
    error.allows_retry(Service::Feed) || matches!(error, CallError::Holder(HolderError::Overloaded))
}

/// Returns the response of each holder. The bytes of `request` are those for one partition.
async fn scatter(
    host: &impl FeedHost,
    partitions: Vec<GroupId>,
    request: History,
    limit: DeletedLimit,
) -> Result<Vec<Vec<(GroupId, Part)>>, CallError> {
    let after = Revision(request.query.from.0 - 1);
    let attempt = |target: Target, partitions: Vec<GroupId>| {
        let bytes_max = request.budget.bytes_max.saturating_mul(partitions.len());
        let budget = EventBudget { bytes_max, ..request.budget };
        let deleted_bytes_max = match limit {
            DeletedLimit::None => None,
            DeletedLimit::PerPartition(bytes) => Some(bytes * partitions.len()),
            DeletedLimit::Reserved(bytes) => Some(bytes),
        };
        let body = Request::History(History { budget, deleted_bytes_max, ..request.clone() }).encode();
        let grants = host.feed(|feed| feed.grants.for_call(&partitions, request.until));
        let call = Call { service: Service::Feed, partitions, body: CallGrants::prepend(grants, body) };
        async move { Ok::<_, CallError>(attempt(host, target.member(host), call, after).await) }
    };
    remote::scatter(host, Service::Feed, &partitions, attempt).await
}

async fn attempt(
    host: &impl FeedHost,
    holder: NodeId,
    call: Call,
    after: Revision,
) -> Result<Vec<(GroupId, Part)>, CallError> {
    let body = remote::call(host, holder, &call).await?;
    let parts = admit(host, body, &vec![after; call.partitions.len()]).await?;
    Ok(call.partitions.into_iter().zip(parts).collect())
}

/// Decodes a response whose parts must start after these revisions, and waits until this member may use it.
async fn admit(host: &impl FeedHost, body: Bytes, after: &[Revision]) -> Result<Vec<Part>, CallError> {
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
