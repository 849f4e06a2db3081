//! Property 7: revisions never decrease within a connection, and a session's minimum revision is respected.
//!
//! For each client, node and connection, at any consistency level: a response has at least the revision of every
//! response that arrived before its request was sent. O(n log n).
//!
//! Where revisions have gaps, the keys may be in several partitions, and an isolated node knows the current revision of
//! none. A serializable read of one key must then be as new as every earlier response about that key, while a read of
//! several keys may return an older state. So may a session or bounded read, which states how old.

use std::collections::BTreeMap;

use crate::history::{Bytes, History, Level, Numbering, Operation, Request, Revision, Span};
use crate::verdict::{Impossible, Options, Verdict};

/// Client, node and number of the connection.
type Connection = (u64, u64, u64);
/// An operation, and the revision of its response.
type Observation<'a> = (&'a Operation, Revision);

/// Checks `history`.
#[must_use]
pub fn check(history: &History, options: &Options) -> Verdict {
    let is_one_store = options.numbering.unwrap_or(history.header.numbering) == Numbering::Dense;
    let mut connections: BTreeMap<Connection, Vec<Observation<'_>>> = BTreeMap::new();
    let mut judged = 0;
    for operation in &history.operations {
        let Some(revision) = operation.revision() else { continue };
        if let Level::Session { min_revision } = operation.request.level()
            && revision < min_revision
        {
            let reason = format!("a response has revision {revision}, but at least {min_revision} was requested");
            return Impossible::new(reason, [operation.id]).into();
        }
        // A watch responds throughout its lifetime, and a lease is renewed before the header is built.
        if matches!(operation.request, Request::Watch(_) | Request::Lease(_) | Request::Lock(_)) {
            continue;
        }
        judged += 1;
        let connection = (operation.client, operation.node, operation.connection);
        connections.entry(connection).or_default().push((operation, revision));
    }
    for observations in connections.into_values() {
        if let Err(impossible) = check_connection(observations, is_one_store) {
            return impossible.into();
        }
    }
    Verdict::Possible { judged }
}

/// The revisions that a client has received on one connection.
#[derive(Default)]
struct Received<'a> {
    /// The response with the greatest revision.
    greatest: Option<Observation<'a>>,
    /// The greatest revision among the responses about each single key.
    about: BTreeMap<&'a Bytes, Observation<'a>>,
}

impl<'a> Received<'a> {
    fn observe(&mut self, observation: Observation<'a>) {
        let greater = |known: Option<&Observation<'a>>| known.is_none_or(|(_, greatest)| observation.1 > *greatest);
        if greater(self.greatest.as_ref()) {
            self.greatest = Some(observation);
        }
        for span in observation.0.request.spans() {
            if let Span::Key(key) = span
                && greater(self.about.get(key))
            {
                self.about.insert(key, observation);
            }
        }
    }

    /// The response that one to `operation` must not fall behind.
    fn floor(&self, operation: &Operation, is_one_store: bool) -> Option<Observation<'a>> {
        match (operation.request.level(), &*operation.request.spans()) {
            (level, _) if is_one_store || level == Level::Strict => self.greatest,
            (Level::Serializable, [Span::Key(key)]) => self.about.get(key).copied(),
            _ => None,
        }
    }
}

fn check_connection(mut observations: Vec<Observation<'_>>, is_one_store: bool) -> Result<(), Impossible> {
    let mut by_return = observations.clone();
    by_return.sort_by_key(|(operation, _)| operation.returned);
    observations.sort_by_key(|(operation, _)| operation.invoked);
    let mut earlier = by_return.into_iter().peekable();
    let mut received = Received::default();
    for (operation, revision) in observations {
        while let Some(observation) = earlier.next_if(|(other, _)| other.returned < Some(operation.invoked)) {
            received.observe(observation);
        }
        if let Some((other, greatest)) = received.floor(operation, is_one_store)
            && revision < greatest
        {
            let reason = format!("responses went back from revision {greatest} to {revision} on one connection");
            return Err(Impossible::new(reason, [operation.id, other.id]));
        }
    }
    Ok(())
}
