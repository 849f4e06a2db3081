//! Keeps the copy current: lists the prefix at one revision, follows one watch from there, and confirms the cursor.
//!
//! Each link begins with a linearizable read. So an upstream that lags, or is cut off itself, is never copied, and a
//! revision below the cursor means that the cluster has another history. The history ID is read before and after a list
//! or a watch is opened, so the changes of one history are never applied to the copy of another.
//!
//! Invariant: authentication is recorded before any change that followed its enabling is applied, and the record is
//! cleared only after an anonymous watch has been accepted. The upstream's permissions apply only to a copy that it
//! continues. Those for a new copy are looked up once it is loaded, and replace the old ones together with it.

use std::sync::Arc;
use std::time::Duration;

use api::etcdserverpb as pb;
use base::{Fault, HistoryId, Instant, Revision};
use connect::Client;
use connect::server_error::{ServerError, is_superseded};
use futures_util::FutureExt as _;
use member::clock;
use member::convert;
use member::shared::readiness::Readiness;
use mvcc::{Engine as _, EventBudget, EventQuery, ImportBatcher, ImportChanges, KeyValue, ReadError, Span, View};
use tokio::time::sleep;
use tonic::{Code, Status, Streaming};
use tracing::{info, warn};

use crate::copy::{LocalCopy, Store};
use crate::directory::Directory;
use crate::interruption::{COMPACTED, Interruption};
use crate::link::{Confirmation, Link, STALL_TIMEOUT, is_auth_refusal, within};
use crate::lookups::{self, Scope};
use crate::standing::LinkState;
use crate::state::EdgeState;
use crate::tail::{Tail, put, unix_ms_of};

/// The initial and the maximum backoff between two links.
const RETRY_BACKOFF: Duration = Duration::from_millis(25);
const RETRY_BACKOFF_MAX: Duration = Duration::from_secs(1);
/// The reason to reload after a restore, a recovery or a reinstallation.
const ANOTHER_HISTORY: &str = "the cluster has another history";

/// Decides which upstream is next, and when. Pure.
#[derive(Debug, PartialEq, Eq)]
struct Failover {
    upstreams: usize,
    current: usize,
    /// Upstreams that have failed since a watch was last open.
    failures: usize,
    backoff: Duration,
}

impl Failover {
    const fn new(upstreams: usize) -> Self {
        Self { upstreams, current: 0, failures: 0, backoff: RETRY_BACKOFF }
    }

    /// Records the end of a link whose watch was open for `followed`, if at all. Returns the backoff.
    fn on_interrupted(&mut self, followed: Option<Duration>, has_failed: bool) -> Duration {
        self.failures = if followed.is_some() { 0 } else { self.failures.saturating_add(has_failed.into()) };
        self.current = (self.current + usize::from(has_failed)) % self.upstreams;
        let was_stable = followed.is_some_and(|followed| followed >= RETRY_BACKOFF_MAX);
        self.backoff = if was_stable { RETRY_BACKOFF } else { (self.backoff * 2).min(RETRY_BACKOFF_MAX) };
        self.backoff
    }

    const fn is_cut_off(&self) -> bool {
        self.failures >= self.upstreams
    }
}

/// The task that follows the upstreams.
pub(crate) struct Follower {
    edge: Arc<EdgeState>,
    directory: Directory,
    failover: Failover,
    /// Why the next link must load a new copy, if it must.
    outdated: Option<String>,
    /// When the watch of the current link was opened.
    following_since: Option<Instant>,
    /// The last warning about each upstream, which is not repeated.
    warnings: Vec<String>,
}

impl Follower {
    pub(crate) fn new(edge: Arc<EdgeState>, directory: Directory) -> Self {
        let upstreams = edge.config.following.endpoints.len();
        let (failover, warnings) = (Failover::new(upstreams), vec![String::new(); upstreams]);
        Self { edge, directory, failover, outdated: None, following_since: None, warnings }
    }

    /// Follows until there is a fault. May be dropped at any time.
    pub(crate) async fn run(&mut self) -> Result<!, Fault> {
        let edge = Arc::clone(&self.edge);
        loop {
            let endpoint = &edge.config.following.endpoints[self.failover.current];
            let client = Client::new(&edge.config.following).only(endpoint);
            let Err(interruption) = self.follow(&edge, &client, endpoint).await;
            let has_failed = matches!(interruption, Interruption::Upstream(_));
            match interruption {
                Interruption::Upstream(status) => self.on_failure(&client, endpoint, status)?,
                Interruption::Outdated(reason) => self.outdated = Some(reason),
                Interruption::AuthDisabled => {}
                Interruption::Fault(fault) => return Err(fault),
            }
            let followed = self.following_since.take().map(|since| clock::now().since(since));
            let backoff = self.failover.on_interrupted(followed, has_failed);
            if self.failover.is_cut_off() {
                self.set_link(LinkState::Down);
            } else if followed.is_some() {
                self.set_link(LinkState::Connecting);
            }
            sleep(backoff).await;
        }
    }

    fn on_failure(&mut self, client: &Client, upstream: &str, status: Status) -> Result<(), Fault> {
        client.skip_address(upstream);
        // The next upstream may belong to the new cluster, so each has had its turn before the watches end.
        let is_last = self.following_since.is_none() && self.failover.failures + 1 >= self.failover.upstreams;
        if is_last && is_superseded(&status) {
            self.set_superseded(true);
        }
        let mut advice = "";
        if is_auth_refusal(&status) {
            self.set_auth(true)?;
            advice = "; authentication is enabled, so --upstream-user or --upstream-cert must name a user who may \
                      read the whole prefix";
        } else if status.code() == Code::Unimplemented {
            advice = "; this upstream is not supported: --upstream must name members or edges of Sinew, not etcd";
        }
        let reason = format!("{}{advice}", client.explain(status));
        let last = &mut self.warnings[self.failover.current];
        if *last != reason {
            warn!(upstream, reason, "cannot follow an upstream");
            *last = reason;
        }
        Ok(())
    }

    /// Runs one link.
    async fn follow(&mut self, edge: &EdgeState, client: &Client, upstream: &str) -> Result<!, Interruption> {
        let mut link = Link::connect(edge, client, upstream).await?;
        let has_auth = link.has_auth().await?;
        if has_auth {
            self.set_auth(true)?;
            link.identify().await?;
        }
        let history = link.pin_history().await?;
        let confirmation = link.confirm(edge.begin_confirmation()).await?;
        self.set_superseded(false);
        if let (Some(copy), None) = (edge.copy(), &self.outdated) {
            self.outdated = divergence(edge, &link, &copy, confirmation, history).await?.map(str::to_owned);
        }
        let copy = match edge.copy().filter(|_| self.outdated.is_none()) {
            Some(copy) => {
                if has_auth {
                    let report = lookups::run_round(edge, &link, Scope::All).await?;
                    lookups::record(edge, &mut self.directory, report)?;
                }
                copy
            }
            None => self.load(&link, upstream, confirmation, history, has_auth).await?,
        };
        let mut feed = link.watch(copy.store.cursor().revision).await?;
        link.in_time(feed.next().map(Ok)).await??;
        link.check_history().await?;
        self.set_history(history)?;
        self.set_auth(has_auth)?;
        self.set_link(LinkState::Following);
        self.following_since = Some(clock::now());
        self.warnings.fill(String::new());
        info!(upstream, revision = %copy.store.state().revision, "following");
        Tail::new(edge, &copy, &mut self.directory, feed).run(&link, confirmation).await
    }

    /// Lists the prefix into a new copy, and replaces the current one and its permissions.
    async fn load(
        &mut self,
        link: &Link<'_>,
        upstream: &str,
        at: Confirmation,
        history: Option<HistoryId>,
        has_auth: bool,
    ) -> Result<Arc<LocalCopy>, Interruption> {
        if self.outdated.is_some() {
            self.set_link(LinkState::Down);
        }
        // An upstream that refuses the list is retried indefinitely, so nothing is logged or created before this.
        let chunks = link.list(at.revision).await?;
        let reason = self.outdated.as_deref().unwrap_or("there is none");
        info!(upstream, revision = %at.revision, reason, "loading a new copy");
        let (config, name) = (&self.edge.config, self.directory.next_name(at.cluster));
        let store = Store::create(self.directory.path_of(name), at.revision, config.cache_bytes)?;
        fill(&store, chunks, at.revision).await?;
        link.check_history().await?;
        store.record_confirmation(unix_ms_of(at.sent))?;
        store.finish_loading()?;
        let report = if has_auth { Some(lookups::run_round(&self.edge, link, Scope::All).await?) } else { None };
        // Kept first: the record may name the copy even if writing it fails.
        store.set_kept(true);
        self.directory.set_current(name, history)?;
        let keys = store.state().keys;
        let copy = LocalCopy::new(store, at.cluster, self.edge.threads, config.watch_progress_interval);
        let old = self.edge.copy();
        self.edge.status.send_modify(|status| {
            (status.copy, status.history, status.raft_term) = (Some(Arc::clone(&copy)), history, at.raft_term);
            (status.standing.cursor, status.standing.confirmed) = (Some(at.revision), Some(at.sent));
            status.standing.link = LinkState::Connecting;
            status.permissions.replace(report);
        });
        if let Some(old) = old {
            old.store.set_kept(false);
            old.retire();
        }
        lookups::maybe_save(&self.edge, &mut self.directory)?;
        self.outdated = None;
        self.edge.loads.add(1);
        self.edge.readiness.send_replace(Readiness::Ready);
        info!(keys, revision = %at.revision, "loaded a new copy");
        Ok(copy)
    }

    fn set_history(&mut self, history: Option<HistoryId>) -> Result<(), Fault> {
        if self.directory.history() != history {
            self.directory.set_history(history)?;
            self.edge.status.send_modify(|status| status.history = history);
        }
        Ok(())
    }

    fn set_auth(&mut self, has_auth: bool) -> Result<(), Fault> {
        if self.directory.has_auth() == has_auth {
            return Ok(());
        }
        self.edge.status.send_modify(|status| {
            status.standing.has_auth = has_auth;
            status.permissions.clear();
        });
        self.edge.copy().inspect(|copy| copy.publisher.wake_all());
        match (has_auth, self.edge.config.allows_unauthenticated_reads) {
            (true, false) => info!("authentication is enabled: clients read only the keys that their users may read"),
            (true, true) => {
                warn!("authentication is enabled, but --allow-unauthenticated-reads lets every client read")
            }
            (false, _) => info!("authentication is disabled: every client reads the copy"),
        }
        self.directory.set_auth(has_auth)
    }

    fn set_superseded(&self, is_superseded: bool) {
        self.edge.status.send_modify(|status| status.is_superseded = is_superseded);
        if is_superseded && let Some(copy) = self.edge.copy() {
            copy.publisher.wake_all();
        }
    }

    fn set_link(&self, link: LinkState) {
        self.edge.status.send_modify(|status| {
            if link == LinkState::Following || status.standing.link == LinkState::Following {
                (status.upstream, status.link_changes) = (self.failover.current, status.link_changes + 1);
            }
            status.standing.link = link;
        });
        if link != LinkState::Connecting {
            self.edge.leadership.set_known(link == LinkState::Following);
        }
    }
}

/// Why the upstream cannot continue the copy, if it cannot.
async fn divergence(
    edge: &EdgeState,
    link: &Link<'_>,
    copy: &LocalCopy,
    upstream: Confirmation,
    history: Option<HistoryId>,
) -> Result<Option<&'static str>, Interruption> {
    let cursor = copy.store.state().revision;
    if upstream.cluster != copy.cluster {
        return Ok(Some("the upstream belongs to another cluster"));
    }
    let own_history = edge.status.borrow().history;
    if own_history.zip(history).is_some_and(|(ours, theirs)| ours != theirs) {
        return Ok(Some(ANOTHER_HISTORY));
    }
    if upstream.revision < cursor {
        return Ok(Some("the cluster has gone back to an earlier revision"));
    }
    // The order of the events within a revision may have changed with the partitions.
    if copy.store.cursor().events > 0 {
        return Ok(Some("the link was lost within a large revision"));
    }
    // If only one side has an ID, the cluster may have been upgraded or restored. A reload would cancel all watches.
    let compared = match own_history == history {
        true => has_same_sample(edge, link, copy).await,
        false => has_same_pairs(link, copy).await,
    };
    match compared {
        Err(Interruption::Upstream(status)) if ServerError::of(&status) == Some(ServerError::Compacted) => {
            Ok(Some(COMPACTED))
        }
        is_same => Ok((!is_same?).then_some(ANOTHER_HISTORY)),
    }
}

/// Whether the upstream has exactly the pairs of the copy at its cursor.
async fn has_same_pairs(link: &Link<'_>, copy: &LocalCopy) -> Result<bool, Interruption> {
    let (view, state) = (copy.store.engine.view(), copy.store.state());
    let (mut chunks, mut count) = (link.list(state.revision).await?, 0);
    while let Some(chunk) = within(STALL_TIMEOUT, chunks.message()).await? {
        for theirs in chunk.range_response.unwrap_or_default().kvs {
            let ours = mvcc::range(&*view, &mvcc::RangeRequest { key: theirs.key.clone(), ..Default::default() })?;
            if convert::range_response(None, ours.result).kvs != [theirs] {
                return Ok(false);
            }
            count += 1;
        }
    }
    Ok(count == state.keys)
}

/// Whether the upstream has the copy's number of keys and its last change, and no key that was written between that
/// change and the cursor. This detects most restores of a cluster without history IDs, and of the disks of its members.
async fn has_same_sample(edge: &EdgeState, link: &Link<'_>, copy: &LocalCopy) -> Result<bool, Interruption> {
    let (view, cursor) = (copy.store.engine.view(), copy.store.state().revision);
    let (key, range_end) = edge.prefix.range();
    let all = pb::RangeRequest { key, range_end, revision: cursor.0, ..Default::default() };
    let last = last_change(&*view, cursor)?;
    let last_revision = last.as_ref().map_or(copy.store.state().compacted, |pair| pair.mod_revision);
    let count = pb::RangeRequest { count_only: true, ..all.clone() };
    let changed = last.map(|pair| pb::RangeRequest { key: pair.key, revision: cursor.0, ..Default::default() });
    // Only this request visits every key.
    let later = pb::RangeRequest { min_mod_revision: last_revision.0 + 1, keys_only: true, limit: 1, ..all };
    for request in [Some(count), changed, (last_revision < cursor).then_some(later)].into_iter().flatten() {
        let ours = mvcc::range(&*view, &convert::range_request(request.clone()))?.result;
        let theirs = link.call_within(STALL_TIMEOUT, request).await?.into_inner();
        if theirs != convert::range_response(theirs.header, ours) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// A pair of the last change in the history of `view`.
fn last_change(view: &dyn View, cursor: Revision) -> Result<Option<KeyValue>, ReadError> {
    let Some(from) = mvcc::read::history::newest_revisions(view, cursor, 1)?.pop() else { return Ok(None) };
    let query = EventQuery { span: Span::all(), from, prev_kv: false };
    let page = mvcc::events(view, &query, EventBudget { events_max: 1, bytes_max: 1 })?;
    Ok(page.changes.into_iter().flat_map(|change| change.events).next().map(|event| event.kv))
}

/// Imports the pairs at `revision` into a new store.
async fn fill(
    store: &Store,
    mut chunks: Streaming<pb::RangeStreamResponse>,
    revision: Revision,
) -> Result<(), Interruption> {
    let mut batcher = ImportBatcher::new(store.cursor());
    let import = |changes: Option<ImportChanges>| {
        let Some(changes) = changes else { return Ok(()) };
        store.import(changes, false)?;
        // The maintenance thread does not know this store yet.
        if store.engine.wants_maintenance() {
            while store.engine.maintain()? {}
        }
        Ok::<_, ReadError>(())
    };
    let mut count = None;
    while let Some(chunk) = within(STALL_TIMEOUT, chunks.message()).await? {
        let chunk = chunk.range_response.unwrap_or_default();
        count = chunk.header.map(|_| chunk.count);
        chunk.kvs.into_iter().try_for_each(|pair| import(batcher.push(put(pair))))?;
    }
    batcher.complete(revision);
    import(batcher.take())?;
    // Only the last chunk has the count.
    let state = store.state();
    if count.map(i64::unsigned_abs) != Some(state.keys) || state.revision != revision {
        return Err(Status::internal("the list of keys is incomplete").into());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_edge_is_cut_off_once_every_upstream_has_failed() {
        let mut failover = Failover::new(2);
        let mut step = |followed_ms: Option<u64>, has_failed| {
            let backoff = failover.on_interrupted(followed_ms.map(Duration::from_millis), has_failed);
            (failover.current, failover.is_cut_off(), backoff.as_millis())
        };
        assert_eq!(step(Some(5000), true), (1, false, 25));
        assert_eq!(step(None, true), (0, false, 50), "the upstream that was lost has not been tried again");
        assert_eq!(step(None, true), (1, true, 100));
        assert_eq!(step(Some(1), false), (1, false, 200), "a link that ends at once does not reset the backoff");
        assert_eq!([(); 4].map(|()| step(None, true).2), [400, 800, 1000, 1000]);
    }
}
