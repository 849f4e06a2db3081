//! Previous values of a key: `get --history` lists them and `put --from-revision` restores one. Both can read from a
//! cluster or from a snapshot file.
//!
//! Invariant: only historical reads and watches are used, which every server of the etcd API supports.

mod replay;
mod revisions;

use std::collections::VecDeque;

use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::response_op::Response;
use api::etcdserverpb::{PutResponse, RangeRequest, RequestOp, TxnRequest};
use api::mvccpb::Event;
use api::mvccpb::event::EventType;
use bytes::Bytes;
use connect::server_error::ServerError;
use connect::{Client, Failure, Format, Settings};

use self::replay::{Collector, Source};
use crate::kv::{GetArgs, PutArgs, unchanged};
use crate::print::{History, Output, Version};
use crate::quote::quoted;
use crate::snapshot::SnapshotFiles;
use crate::streams::Streams;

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
    if !request.range_end.is_empty() {
        return revisions::list(&source, &request, &settings, streams).await;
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
    let mut floor = source.floor()?;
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
        match source.replay(request, from, &mut versions, settings).await? {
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

    fn newest_first(self) -> Vec<Version> {
        self.kept.into_iter().rev().take(self.limit).collect()
    }
}

impl Collector for Versions {
    fn until(&self) -> i64 {
        self.until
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

    fn is_complete(&self, confirmed: bool) -> bool {
        let newest = self.kept.back();
        self.is_passed
            || match self.last {
                Some(last) => newest.is_some_and(|newest| newest.kv.mod_revision >= last),
                None => confirmed && newest.is_none_or(|newest| newest.deleted > 0),
            }
    }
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
    let compare = vec![unchanged(&key, present)];
    let success = vec![RequestOp { request: Some(Request::RequestPut(put)) }];
    let result = client.txn(TxnRequest { compare, success, failure: Vec::new() }).await?;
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
        Failure::Request(reason) | Failure::Server(_, reason) => {
            Failure::Request(format!("cannot read revision {revision}: {reason}"))
        }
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
            assert_eq!(versions.is_complete(confirmed), expected, "{last:?}, {confirmed}, {events:?}");
        }
    }
}
