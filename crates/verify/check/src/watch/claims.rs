//! Compares the events of watches with the acknowledged writes, and with each other.
//!
//! Invariant: an event without an acknowledged write is accepted if a write of unknown outcome may explain it; then
//! every other watch must agree with it.

use std::collections::BTreeMap;

use super::delivery::{Delivery, compactions};
use crate::changes::{After, Changes};
use crate::ephemeral::EphemeralKeys;
use crate::history::{Bytes, Event, History, KeyValue, Op, Operation, Outcome, Request, Revision, Span, Txn};
use crate::verdict::Impossible;

/// The known changes, and those that only watches have reported.
pub(super) struct Claims<'a> {
    history: &'a History,
    changes: &'a Changes<'a>,
    ephemeral: EphemeralKeys<'a>,
    /// Changes known only from watches, with the first watch that reported each.
    said: BTreeMap<(Revision, Bytes), (&'a Event, u64)>,
}

impl<'a> Claims<'a> {
    pub(super) fn new(history: &'a History, changes: &'a Changes<'a>) -> Self {
        Self { history, changes, ephemeral: EphemeralKeys::of(history), said: BTreeMap::new() }
    }

    /// Checks each event by itself, and records it.
    pub(super) fn take_in(&mut self, delivery: &Delivery<'a>) -> Result<(), Impossible> {
        for (at, event) in &delivery.events {
            self.is_true(delivery, *at, event)?;
            self.says_itself(delivery, event)?;
            self.knows_before(delivery, *at, event)?;
        }
        Ok(())
    }

    /// Checks an event against the acknowledged write of its revision.
    fn is_true(&mut self, delivery: &Delivery<'a>, at: u64, event: &'a Event) -> Result<(), Impossible> {
        let (key, revision) = (event.key(), event.revision());
        let wrong = |what: String, other: Option<u64>| Impossible {
            operations: std::iter::once(delivery.operation.id).chain(other).collect(),
            ..delivery.wrong("true", what)
        };
        let Some(change) = self.changes.at(revision) else { return self.is_said(delivery, at, event) };
        let writer = Some(change.writer.id);
        if at < change.writer.invoked {
            return Err(wrong(format!("{key} at revision {revision} arrived before its write was invoked"), writer));
        }
        match change.keys.get(key) {
            Some(after) if agrees(event, after) => Ok(()),
            Some(_) => Err(wrong(format!("{key} at revision {revision} differs from the acknowledged write"), writer)),
            None if change.is_whole => Err(wrong(format!("revision {revision} did not touch {key}"), writer)),
            None => Ok(()),
        }
    }

    /// Checks an event whose revision no response acknowledged.
    fn is_said(&mut self, delivery: &Delivery<'a>, at: u64, event: &'a Event) -> Result<(), Impossible> {
        let (key, revision) = (event.key(), event.revision());
        if revision <= self.changes.whole_until && self.history.header.numbering.has_all_writes() {
            return Err(delivery.wrong("true", format!("{key} at revision {revision}, where nothing was written")));
        }
        let may_write = |operation: &&Operation| operation.invoked <= at && may_cause(operation, event);
        let is_unseen = match event {
            Event::Delete { key, .. } => self.ephemeral.contains(key),
            Event::Put { kv, .. } => self.ephemeral.may_join(&kv.key, kv.lease, at),
        };
        if !is_unseen && !self.history.operations.iter().any(|operation| may_write(&operation)) {
            return Err(delivery.wrong("true", format!("{key} at revision {revision}: no operation writes that")));
        }
        let (first, by) = *self.said.entry((revision, key.clone())).or_insert((event, delivery.operation.id));
        if same(first, event) {
            return Ok(());
        }
        let what = format!("two watches disagree on {key} at revision {revision}");
        Err(Impossible { operations: vec![delivery.operation.id, by], ..delivery.wrong("true", what) })
    }

    /// A put that creates has version 1, and no other has.
    fn says_itself(&self, delivery: &Delivery<'a>, event: &Event) -> Result<(), Impossible> {
        let Event::Put { kv, .. } = event else { return Ok(()) };
        let KeyValue { key, create_revision, mod_revision, version, .. } = kv;
        let creates = create_revision == mod_revision;
        if creates != (*version == 1) || create_revision > mod_revision {
            let what = format!("{key} at revision {mod_revision} with create {create_revision} and version {version}");
            return Err(delivery.wrong("is-create", what));
        }
        // Only of a key that was not touched in between is the past certain.
        let before =
            self.changes.range(..*mod_revision).rev().find_map(|(at, change)| Some((at, change.keys.get(key)?)));
        if let Some((at, after)) = before
            && let Some(wrong) = contradiction(kv, at, after)
        {
            return Err(delivery.wrong("is-create", format!("{key} at revision {mod_revision} {wrong}")));
        }
        Ok(())
    }

    /// Checks that the previous pair is correct, and missing only where it may be.
    fn knows_before(&self, delivery: &Delivery<'a>, at: u64, event: &Event) -> Result<(), Impossible> {
        let (key, revision, before) = (event.key(), event.revision(), event.before());
        let wrong = |what: &str| Err(delivery.wrong("prev-kv", format!("{key} at revision {revision} {what}")));
        let creates = matches!(event, Event::Put { kv, .. } if kv.create_revision == kv.mod_revision);
        if before.is_some() && (creates || !delivery.watch.prev_kv) {
            return wrong(if creates {
                "is new, but has a previous pair"
            } else {
                "has a previous pair that was not requested"
            });
        }
        if !delivery.watch.prev_kv || creates {
            return Ok(());
        }
        let Some(before) = before else {
            let may_be_gone = !self.history.header.numbering.has_all_writes()
                || compactions(self.history, at).any(|floor| floor >= revision);
            return if may_be_gone { Ok(()) } else { wrong("lacks the previous pair") };
        };
        if before.key != *key || before.mod_revision >= revision {
            return wrong("has the wrong previous pair");
        }
        if let Event::Put { kv, .. } = event
            && (kv.create_revision, kv.version) != (before.create_revision, before.version + 1)
        {
            return wrong("does not follow its previous pair");
        }
        if self.changes.before(key, revision).is_some_and(|(at, _)| at > before.mod_revision) {
            return wrong("has an outdated previous pair");
        }
        let known = self.changes.of(key, before.mod_revision);
        let shown = Event::Put { kv: before.clone(), prev_kv: None };
        let exact = self.changes.of(key, revision).and_then(|after| after.exact.as_ref());
        if known.is_some_and(|known| !agrees(&shown, known))
            || exact.is_some_and(|exact| exact.1.as_ref() != Some(before))
        {
            return wrong("has a previous pair that did not exist");
        }
        Ok(())
    }

    /// Checks that no event is missing between the start and the last event or progress notification.
    pub(super) fn nothing_is_missing(&self, delivery: &Delivery<'_>) -> Result<(), Impossible> {
        let Some(covered) = delivery.covered() else { return Ok(()) };
        for (revision, change) in self.changes.range(covered.clone()) {
            for (key, after) in &change.keys {
                if delivery.wants(key, after.put.is_some()) && !delivery.has(revision, key) {
                    return Err(missing(delivery, revision, key, change.writer.id));
                }
            }
        }
        let (from, until) = (*covered.start(), *covered.end());
        for ((revision, key), (event, by)) in self.said.range((from, Bytes::default())..(until + 1, Bytes::default())) {
            if delivery.wants(key, matches!(event, Event::Put { .. })) && !delivery.has(*revision, key) {
                return Err(missing(delivery, *revision, key, *by));
            }
        }
        Ok(())
    }
}

fn missing(delivery: &Delivery<'_>, revision: Revision, key: &Bytes, other: u64) -> Impossible {
    let delivered = |event: &Event| event.revision();
    let predicate = match delivery.events.first().map(|(_, event)| delivered(event)) {
        Some(_) if delivery.events.iter().any(|(_, event)| delivered(event) == revision) => "atomic",
        Some(first) if first < revision => "reliable",
        Some(_) => "resumable",
        None => "reliable",
    };
    let what = format!("{key} at revision {revision} was not delivered");
    Impossible { operations: vec![delivery.operation.id, other], ..delivery.wrong(predicate, what) }
}

/// Whether an event matches the known change.
fn agrees(event: &Event, after: &After) -> bool {
    match (event, &after.put) {
        (Event::Delete { .. }, None) => true,
        (Event::Put { kv, .. }, Some((value, lease))) => {
            value.as_ref().is_none_or(|value| *value == kv.value)
                && lease.is_none_or(|lease| lease == kv.lease)
                && after.exact.as_ref().is_none_or(|exact| exact.0.as_ref() == Some(kv))
        }
        (Event::Put { .. }, None) | (Event::Delete { .. }, Some(_)) => false,
    }
}

/// Whether two events are equal, apart from their previous pairs.
fn same(one: &Event, two: &Event) -> bool {
    match (one, two) {
        (Event::Put { kv: one, .. }, Event::Put { kv: two, .. }) => one == two,
        (Event::Delete { .. }, Event::Delete { .. }) => true,
        (Event::Put { .. }, Event::Delete { .. }) | (Event::Delete { .. }, Event::Put { .. }) => false,
    }
}

/// What is wrong with a put after a known change of its key, with perhaps others in between.
fn contradiction(kv: &KeyValue, at: Revision, after: &After) -> Option<&'static str> {
    let is_new = kv.create_revision > at;
    match (&after.put, &after.exact) {
        (None, _) if !is_new => Some("updates a key that was deleted"),
        (Some(_), Some((Some(known), _))) if !is_new => {
            let follows = kv.create_revision == known.create_revision && kv.version > known.version;
            (!follows).then_some("does not follow the key's previous state")
        }
        _ => None,
    }
}

/// Whether an operation of unknown outcome may have caused an event. Returns `true` when in doubt.
fn may_cause(operation: &Operation, event: &Event) -> bool {
    if operation.outcome != Outcome::Unknown {
        return false;
    }
    match (&operation.request, event) {
        (Request::Put(put), Event::Put { kv, .. }) => put.key == kv.key && (put.ignore_value || put.value == kv.value),
        (Request::DeleteRange(delete), Event::Delete { key, .. }) => {
            Span::new(&delete.key, &delete.range_end).contains(key)
        }
        (Request::Txn(txn), event) => txn_may_cause(txn, event),
        _ => false,
    }
}

fn txn_may_cause(txn: &Txn, event: &Event) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match (op, event) {
        (Op::Put(put), Event::Put { kv, .. }) => put.key == kv.key && (put.ignore_value || put.value == kv.value),
        (Op::DeleteRange(delete), Event::Delete { key, .. }) => Span::new(&delete.key, &delete.range_end).contains(key),
        (Op::Txn(nested), event) => txn_may_cause(nested, event),
        (Op::Range(_) | Op::Put(_) | Op::DeleteRange(_), _) => false,
    })
}
