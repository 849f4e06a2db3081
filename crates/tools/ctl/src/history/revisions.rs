//! `get --history` for a range: the revisions that changed its keys, from which an operator picks one to revert to.

use std::collections::VecDeque;

use api::etcdserverpb::RangeRequest;
use api::mvccpb::Event;
use api::mvccpb::event::EventType;
use connect::{Failure, Settings};

use super::replay::{Collector, Source};
use crate::print::{Changes, Output};
use crate::streams::Streams;

pub(super) async fn list(
    source: &Source,
    range: &RangeRequest,
    settings: &Settings,
    streams: &mut Streams<'_>,
) -> Result<(), Failure> {
    let first_key = RangeRequest { key: range.key.clone(), revision: range.revision, ..Default::default() };
    let header = source.range(first_key).await?.header;
    let until = if range.revision > 0 { range.revision } else { header.as_ref().map_or(0, |header| header.revision) };
    let limit = usize::try_from(range.limit).ok().filter(|&limit| limit > 0).unwrap_or(usize::MAX);
    let mut floor = source.floor()?;
    let revisions = loop {
        let mut revisions = Revisions { limit, until, is_passed: false, kept: VecDeque::new() };
        match source.replay(range, floor.max(1), &mut revisions, settings).await? {
            Some(higher) => floor = higher,
            None => break revisions.kept,
        }
    };
    if floor > 0 && revisions.len() < limit {
        writeln!(streams.err, "the history before revision {floor} has been compacted")?;
    }
    streams.show(&Output::Revisions(header, revisions.into_iter().rev().collect()), settings)
}

/// The latest revisions up to `until`.
#[derive(Clone)]
struct Revisions {
    limit: usize,
    until: i64,
    /// An event after `until` was received.
    is_passed: bool,
    /// The oldest one first.
    kept: VecDeque<Changes>,
}

impl Collector for Revisions {
    fn until(&self) -> i64 {
        self.until
    }

    fn take(&mut self, event: Event) {
        let revision = event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
        if revision > self.until {
            self.is_passed = true;
            return;
        }
        let same = self.kept.pop_back_if(|newest| newest.revision == revision);
        let mut changes = same.unwrap_or(Changes { revision, puts: 0, deletes: 0 });
        match event.r#type() {
            EventType::Put => changes.puts += 1,
            EventType::Delete => changes.deletes += 1,
        }
        self.kept.push_back(changes);
        if self.kept.len() > self.limit {
            self.kept.pop_front();
        }
    }

    fn is_complete(&self, confirmed: bool) -> bool {
        self.is_passed || confirmed
    }
}
