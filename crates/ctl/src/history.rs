//! Previous values of a key: `get --history` lists them and `put --from-revision` restores one. Both can read from a
//! cluster or from a snapshot file.
//!
//! Invariant: only historical reads and watches are used, which every server of the etcd API supports.

use std::collections::VecDeque;
use std::time::Duration;

use api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::response_op::Response;
use api::etcdserverpb::watch_request::RequestUnion;
use api::etcdserverpb::{Compare, PutResponse, RangeRequest, RangeResponse, RequestOp, TxnRequest, WatchCreateRequest};
use api::mvccpb::Event;
use api::mvccpb::event::EventType;
use bytes::Bytes;
use connect::client::describe;
use connect::server_error::ServerError;
use connect::{Client, Failure, Format, Settings};
use tokio::time::{Instant, timeout};

use crate::kv::{GetArgs, PutArgs};
use crate::print::{History, Output, Version};
use crate::quote::quoted;
use crate::snapshot::{SnapshotFiles, SnapshotKeys};
use crate::streams::Streams;

/// How long a historical watch may be idle before progress is requested. The interval doubles up to the maximum.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
const PROGRESS_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// The number of progress notifications required. etcd before 3.5.8 may send one before it has read the history.
const CONFIRMATIONS: u32 = 2;
/// The capacity of the request queue.
const REQUESTS_AHEAD: usize = 4;

/// Where the history is read from.
enum Source {
    Cluster(Box<Client>),
    File(Box<dyn SnapshotKeys>),
}

impl Source {
    async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Failure> {
        match self {
            Self::Cluster(client) => client.range(request).await,
            Self::File(saved) => saved.range(request).map_err(|status| Failure::Request(describe(&status))),
        }
    }
}

/// Runs `get` with `--history`, with `--snapshot`, or with both.
pub(crate) async fn get(
    arguments: &GetArgs,
    mut settings: Settings,
    snapshots: &dyn SnapshotFiles,
    streams: &mut Streams<'_>,
) -> Result<(), Failure> {
    let request = arguments.any_request()?;
    arguments.check_format(&mut settings.style)?;
    if arguments.history && settings.style.format == Format::Protobuf {
        return Err(Failure::Usage("protobuf not supported as output format".to_owned()));
    }
    let source = match &arguments.snapshot {
        Some(file) => Source::File(snapshots.keys(file, &request.key, &request.range_end)?),
        None => Source::Cluster(Box::new(Client::new(&settings))),
    };
    if !arguments.history {
        return streams.show(&Output::Get(source.range(request).await?), &settings);
    }
    let (history, floor) = history(&source, &request, &settings).await?;
    if history.versions.is_empty() {
        let key = quoted(&request.key);
        match floor {
            0 => writeln!(streams.err, "{key} never existed")?,
            floor => writeln!(
                streams.err,
                "no versions of {key} are retained; keys deleted before revision {floor} have been compacted"
            )?,
        }
    }
    streams.show(&Output::History(history), &settings)
}

/// Returns the retained versions of a key, and the oldest readable revision.
async fn history(source: &Source, request: &RangeRequest, settings: &Settings) -> Result<(History, i64), Failure> {
    let at = |revision| RangeRequest { key: request.key.clone(), revision, ..Default::default() };
    let limit = usize::try_from(request.limit).ok().filter(|&limit| limit > 0).unwrap_or(usize::MAX);
    let mut floor = match source {
        Source::Cluster(_) => 0,
        Source::File(saved) => saved.floor().map_err(|status| Failure::Request(describe(&status)))?,
    };
    loop {
        let now = source.range(at(request.revision)).await?;
        let revision = now.header.as_ref().map_or(0, |header| header.revision);
        let until = if request.revision > 0 { request.revision } else { revision };
        let mut versions = Versions::new(limit, until, now.kvs.first().map(|kv| kv.mod_revision));
        // Start at the floor, not after it: the next revision may not exist yet, and would get no progress
        // notification.
        let from = floor.max(1);
        if floor > 0 {
            match source.range(at(floor)).await {
                Ok(oldest) => versions.kept.extend(oldest.kvs.into_iter().map(|kv| Version { kv, deleted: 0 })),
                // Another compaction has happened. The watch reports the new floor.
                Err(failure) if failure.server_error() == Some(ServerError::Compacted) => {}
                Err(failure) => return Err(failure),
            }
        }
        let new_floor = match source {
            Source::Cluster(client) => collect(client, settings, &request.key, from, &mut versions).await?,
            Source::File(saved) => {
                let events = saved.events(from).map_err(|status| Failure::Request(describe(&status)))?;
                events.into_iter().for_each(|event| versions.take(event));
                None
            }
        };
        match new_floor {
            Some(higher) => floor = higher,
            None => return Ok((History { header: now.header, versions: versions.newest_first() }, floor)),
        }
    }
}

/// The versions of one key, collected from its events.
#[derive(Debug, Clone)]
struct Versions {
    limit: usize,
    /// Events after this revision are ignored.
    until: i64,
    /// The revision of the last version, if the key exists at `until`.
    last: Option<i64>,
    /// An event after `until` was received, so no relevant event can follow.
    is_passed: bool,
    /// In the order in which they were written.
    kept: VecDeque<Version>,
}

impl Versions {
    fn new(limit: usize, until: i64, last: Option<i64>) -> Self {
        Self { limit, until, last, is_passed: false, kept: VecDeque::new() }
    }

    fn take(&mut self, event: Event) {
        let is_delete = event.r#type() == EventType::Delete;
        let kv = event.kv.unwrap_or_default();
        if kv.mod_revision > self.until {
            self.is_passed = true;
            return;
        }
        // A version that was replaced within its own revision could never be read.
        if self.kept.back().is_some_and(|newest| newest.kv.mod_revision == kv.mod_revision) {
            self.kept.pop_back();
        }
        if !is_delete {
            self.kept.push_back(Version { kv, deleted: 0 });
        } else if let Some(newest) = self.kept.back_mut().filter(|newest| newest.deleted == 0) {
            newest.deleted = kv.mod_revision;
        }
        // Keep one more than the limit, because the newest version may still be replaced within its revision.
        if self.kept.len() > self.limit.saturating_add(1) {
            self.kept.pop_front();
        }
    }

    /// Whether all versions have been received. `confirmed` means that the server has no more events to send.
    fn are_complete(&self, confirmed: bool) -> bool {
        let newest = self.kept.back();
        self.is_passed
            || match self.last {
                Some(last) => newest.is_some_and(|newest| newest.kv.mod_revision >= last),
                None => confirmed && newest.is_none_or(|newest| newest.deleted > 0),
            }
    }

    fn newest_first(self) -> Vec<Version> {
        self.kept.into_iter().rev().take(self.limit).collect()
    }
}

/// Collects the events of a key starting at revision `from`, from the first endpoint that delivers all of them. If
/// `from` is compacted, returns the oldest revision that is not.
async fn collect(
    client: &Client,
    settings: &Settings,
    key: &Bytes,
    from: i64,
    versions: &mut Versions,
) -> Result<Option<i64>, Failure> {
    let create = WatchCreateRequest { key: key.clone(), start_revision: from, ..Default::default() };
    let mut errors = Vec::new();
    for endpoint in &settings.endpoints {
        let mut received = versions.clone();
        match collect_from(client, endpoint, create.clone(), settings.command_timeout, &mut received).await {
            Ok(new_floor) => {
                *versions = received;
                return Ok(new_floor);
            }
            Err(reason) => errors.push(format!("{endpoint}: {reason}")),
        }
    }
    Err(Failure::Request(format!("cannot read the history ({})", errors.join("; "))))
}

async fn collect_from(
    client: &Client,
    endpoint: &str,
    create: WatchCreateRequest,
    idle_timeout: Duration,
    versions: &mut Versions,
) -> Result<Option<i64>, String> {
    let stream = client.watch(endpoint, vec![create.clone()], REQUESTS_AHEAD).await;
    let mut stream = stream.map_err(|error| error.to_string())?;
    let (mut last_event, mut interval, mut confirmations, mut id) = (Instant::now(), PROGRESS_INTERVAL, 0, None);
    while !versions.are_complete(confirmations >= CONFIRMATIONS) {
        if last_event.elapsed() > idle_timeout {
            return Err(format!(
                "no history received for {idle_timeout:?}; if the history is long, increase --command-timeout"
            ));
        }
        let Ok(response) = timeout(interval, stream.responses.message()).await else {
            // The second watch serves only as a barrier. etcd before 3.5.8 reports progress while it is still reading
            // the history, but creates no watch during that time, so the progress response has to wait too. If the
            // queue is full, earlier requests are pending and no more are needed.
            let later = WatchCreateRequest { start_revision: 0, ..create.clone() };
            let _ = stream.send(RequestUnion::CreateRequest(later));
            stream.request_progress();
            interval = (interval * 2).min(PROGRESS_INTERVAL_MAX);
            continue;
        };
        let response = response.map_err(|status| describe(&status))?.ok_or("the stream ended")?;
        if response.canceled {
            return match response.compact_revision {
                0 => Err(response.cancel_reason),
                floor => Ok(Some(floor)),
            };
        }
        if response.created {
            id.get_or_insert(response.watch_id);
        } else if id == Some(response.watch_id) && !response.events.is_empty() {
            (last_event, interval, confirmations) = (Instant::now(), PROGRESS_INTERVAL, 0);
            response.events.into_iter().for_each(|event| versions.take(event));
        } else if response.events.is_empty() && response.header.is_some_and(|header| header.revision >= versions.until)
        {
            confirmations += 1;
        }
    }
    Ok(None)
}

/// Runs `put` with `--from-revision`, `--snapshot` or both: writes a previous value, unless the key is modified
/// concurrently.
pub(crate) async fn restore_value(
    arguments: &PutArgs,
    settings: &Settings,
    snapshots: &dyn SnapshotFiles,
    streams: &mut Streams<'_>,
) -> Result<(), Failure> {
    let mut put = arguments.old_value_request()?;
    let (key, revision) = (put.key.clone(), arguments.from_revision.unwrap_or(0));
    let client = Client::new(settings);
    // Read before the old value, so that any later change is detected.
    let present = client.range(RangeRequest { key: key.clone(), ..Default::default() }).await?;
    let present = present.kvs.first().map_or(0, |kv| kv.mod_revision);
    let source = match &arguments.snapshot {
        Some(file) => Source::File(snapshots.keys(file, &key, &Bytes::new())?),
        None => Source::Cluster(Box::new(client.clone())),
    };
    let found = source.range(RangeRequest { key: key.clone(), revision, ..Default::default() }).await;
    let found = found.map_err(|failure| with_advice(failure, revision))?;
    let at = if revision > 0 { revision } else { found.header.map_or(0, |header| header.revision) };
    let Some(old) = found.kvs.into_iter().next() else {
        return Err(Failure::Request(format!(
            "{} did not exist at revision {at}; `sinew get --history` lists the revisions at which it had a value",
            quoted(&key)
        )));
    };
    put.value = old.value;
    let unchanged = Compare {
        key: key.clone(),
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        target_union: Some(TargetUnion::ModRevision(present)),
        ..Default::default()
    };
    let success = vec![RequestOp { request: Some(Request::RequestPut(put)) }];
    let result = client.txn(TxnRequest { compare: vec![unchanged], success, failure: Vec::new() }).await?;
    if !result.succeeded {
        let key = quoted(&key);
        return Err(Failure::Request(format!("{key} was modified concurrently, so nothing was written; try again")));
    }
    let prev_kv = result.responses.into_iter().find_map(|operation| match operation.response {
        Some(Response::ResponsePut(put)) => put.prev_kv,
        _ => None,
    });
    streams.show(&Output::Put(PutResponse { header: result.header, prev_kv }), settings)
}

/// Adds context and advice to the failure of a historical read.
fn with_advice(failure: Failure, revision: i64) -> Failure {
    match failure {
        failure if failure.server_error() == Some(ServerError::Compacted) => Failure::Request(format!(
            "revision {revision} is compacted; list the retained versions with `sinew get --history`, or read the \
             value from a snapshot with --snapshot FILE"
        )),
        Failure::Request(reason) => Failure::Request(format!("cannot read revision {revision}: {reason}")),
        failure => failure,
    }
}

#[cfg(test)]
mod tests {
    use api::mvccpb::KeyValue;

    use super::*;

    fn event(kind: EventType, revision: i64) -> Event {
        let kv = KeyValue { mod_revision: revision, ..Default::default() };
        Event { r#type: kind as i32, kv: Some(kv), prev_kv: None }
    }

    /// Revision of each version, and of its deletion, newest first.
    fn gathered(limit: usize, until: i64, events: &[(EventType, i64)]) -> Vec<(i64, i64)> {
        let mut versions = Versions::new(limit, until, None);
        events.iter().for_each(|(kind, revision)| versions.take(event(*kind, *revision)));
        versions.newest_first().iter().map(|version| (version.kv.mod_revision, version.deleted)).collect()
    }

    #[test]
    fn events_become_versions() {
        use EventType::{Delete, Put};
        let all = usize::MAX;
        let life = [(Put, 2), (Put, 3), (Delete, 5), (Put, 7)];
        for (limit, until, events, expected) in [
            (all, 9, &life[..], &[(7, 0), (3, 5), (2, 0)][..]),
            (2, 9, &life, &[(7, 0), (3, 5)]),
            (1, 9, &life, &[(7, 0)]),
            (all, 6, &life, &[(3, 5), (2, 0)]),
            (all, 4, &life, &[(3, 0), (2, 0)]),
            // The deleted version is compacted.
            (all, 9, &[(Delete, 5)], &[]),
            (all, 9, &[(Put, 2), (Delete, 5), (Delete, 6)], &[(2, 5)]),
            // Written and deleted by one transaction.
            (all, 9, &[(Put, 2), (Put, 4), (Delete, 4)], &[(2, 4)]),
            (1, 9, &[(Put, 2), (Put, 4), (Delete, 4)], &[(2, 4)]),
        ] {
            assert_eq!(gathered(limit, until, events), expected, "{limit} of {events:?} until {until}");
        }
    }

    #[test]
    fn a_history_is_complete_when_it_explains_the_present() {
        use EventType::{Delete, Put};
        // The last version, whether the server has confirmed, the events, and whether they are complete.
        for (last, confirmed, events, expected) in [
            (Some(4), false, &[(Put, 4)][..], true),
            (Some(4), true, &[(Put, 2)], false),
            (None, false, &[(Put, 2), (Delete, 3)], false),
            (None, true, &[(Put, 2), (Delete, 3)], true),
            (None, true, &[(Put, 2)], false),
            (None, true, &[], true),
            (None, false, &[(Put, 2), (Delete, 3), (Put, 11)], true),
        ] {
            let mut versions = Versions::new(usize::MAX, 10, last);
            events.iter().for_each(|(kind, revision)| versions.take(event(*kind, *revision)));
            assert_eq!(versions.are_complete(confirmed), expected, "{last:?}, {confirmed}, {events:?}");
        }
    }
}
