//! Short descriptions of messages, for the trace.

use kernel::{Body, Message};
use node::{ForwardResult, PeerMessage};
use placement::{Replica, Topology};
use txn::{Entry, Outcome, Record, Response};

/// One line about a message.
pub(super) fn describe(message: &PeerMessage) -> String {
    match message {
        PeerMessage::Group(Message { group, ballot, body, .. }) => format!("{group} {} {ballot}", describe_body(body)),
        PeerMessage::Forward { id, payload, .. } => format!("forward {id:x} ({} bytes)", payload.len()),
        PeerMessage::ForwardReply { id, reply } => match reply {
            ForwardResult::UsersChanged => format!("forward {id:x} is to be authorized again"),
            ForwardResult::Accepted { index, origin } => format!("forward {id:x} is at {index} of {origin}"),
            ForwardResult::Refused(refusal) => format!("forward {id:x} refused: {refusal:?}"),
        },
        PeerMessage::SnapshotChunk { id, sequence, mark, last, .. } => {
            let end = if *last { ", the last" } else { "" };
            format!("snapshot {:x} at {} chunk {sequence}{end}", id.0, mark.position.index)
        }
        PeerMessage::SnapshotAck { id, next } => format!("snapshot {:x} requests chunk {next}", id.0),
        PeerMessage::SnapshotRequest { group, replica } => format!("{replica} of {group} requests a snapshot"),
        PeerMessage::SnapshotRefused { id } => format!("snapshot {:x} refused", id.0),
        PeerMessage::LeaseRequest { id, lease, kind, .. } => {
            format!("request {id:x} for lease {:x}: {kind:?}", lease.0)
        }
        PeerMessage::LeaseReply { id, reply } => format!("response {id:x}: {reply:?}"),
        PeerMessage::LeaseRequests { requests, .. } => format!("lease requests {requests:x?}"),
        PeerMessage::LeaseReplies(replies) => format!("responses {replies:x?}"),
        PeerMessage::AppliedRequest { group } => format!("{group} is stuck"),
        PeerMessage::AppliedReply { group, applied } => format!("{group} has applied {applied}"),
        PeerMessage::Host(word) => format!("host message {word:x}"),
        PeerMessage::Transaction(txn::Message::Propose(group, entry)) => format!("{group}, {}", describe_entry(entry)),
        PeerMessage::Transaction(txn::Message::Inquire(group, txn)) => format!("{group}, inquire about {}", txn.id),
        PeerMessage::Transaction(txn::Message::Remind(group, txn, revision)) => {
            format!("{group}, {} has revision {revision} elsewhere", txn.id)
        }
        PeerMessage::Transaction(txn::Message::Response(group, id, reply)) => {
            format!("{group} on {id}: {}", describe_response(reply))
        }
        PeerMessage::Oracle { promised, message, .. } => format!("revision oracle {promised} {message:?}"),
        PeerMessage::Batch(message) => format!("batch {message:?}"),
        PeerMessage::Holder(message) => format!("{message:?}"),
        PeerMessage::Report(report) => format!("report of topology {}", report.topology_version),
        PeerMessage::Ping => "ping".to_owned(),
        PeerMessage::Pong { reach } => format!("pong, reaches {reach} members"),
        PeerMessage::Links { unreached, excluded } => format!("does not reach {unreached:?}, excludes {excluded:?}"),
        PeerMessage::Quiesce(offers) => format!("quiesce {} groups", offers.len()),
        PeerMessage::Quiesced { accepted, awake } => {
            format!("{} groups quiesced, {} awake", accepted.len(), awake.len())
        }
        PeerMessage::Understands(version) => format!("supports cluster version {version}"),
    }
}

/// One line about a topology. Learners are in parentheses.
pub(super) fn describe_topology(topology: &Topology) -> String {
    let list = |replicas: &[Replica]| {
        let name = |replica: &Replica| match replica.is_voter {
            true => replica.node.to_string(),
            false => format!("({})", replica.node),
        };
        replicas.iter().map(name).collect::<Vec<_>>().join(" ")
    };
    let nodes = topology.nodes.iter().map(|(node, record)| match (record.has_started, record.is_dead) {
        (_, true) => format!("{node} {:?} dead", record.intent),
        (false, _) => format!("{node} {:?} new", record.intent),
        (true, _) => format!("{node} {:?}", record.intent),
    });
    let rows = topology.rows.iter().map(|(group, row)| {
        let order = row.order().map_or_default(|order| format!(" to {}", list(order)));
        format!("{group} {}{order}, prefers {}", list(row.members()), row.leader)
    });
    let growth = topology.growth.iter().map(|growth| format!("{growth:?}"));
    format!("topology {}: {}", topology.version, nodes.chain(rows).chain(growth).collect::<Vec<_>>().join("; "))
}

/// One line about an applied entry, and the records that it has advanced.
pub(super) fn describe_step(step: &mvcc::TxnStep) -> String {
    let advanced = step.advanced.iter().map(|record| describe_record(record));
    let results: Vec<_> = step.response.iter().map(describe_response).chain(advanced).collect();
    format!("{}: {}", describe_entry(&step.entry), results.join("; "))
}

fn describe_record(record: &Record) -> String {
    let id = record.txn.id;
    match (record.outcome(), &record.vote) {
        (Some(Outcome::Committed { revision, .. }), _) => format!("{id} writes at {revision}"),
        (_, Some(vote)) => format!("{id} votes at {} ({:?})", vote.revision, vote.kind),
        (_, None) => format!("{id} has no vote"),
    }
}

/// One line about an entry of a transaction.
fn describe_entry(entry: &Entry) -> String {
    match entry {
        Entry::Prepare(part) => format!("prepare {} of {:?}", part.txn.id, part.txn.participants()),
        Entry::Finish(txn, Outcome::Committed { revision, .. }) => format!("{} is committed at {revision}", txn.id),
        Entry::Finish(txn, Outcome::Aborted) => format!("{} is aborted", txn.id),
        Entry::Veto(txn) => format!("fence {}", txn.id),
        Entry::Promise(txn, attempt) => format!("promise {attempt:?} for {}", txn.id),
        Entry::Accept(txn, attempt, outcome, _) => format!("accept {outcome:?} in {attempt:?} for {}", txn.id),
        Entry::Resume => "resume the queue".to_owned(),
        Entry::Forget(ids) => format!("forget {} transactions", ids.len()),
    }
}

/// One line about a partition's response to a transaction.
fn describe_response(response: &Response) -> String {
    match response {
        Response::Prepared(vote) => format!("prepared at {} ({:?})", vote.revision, vote.kind),
        response => format!("{response:?}"),
    }
}

fn describe_body(body: &Body) -> String {
    match body {
        Body::PreVote { last, .. } => format!("pre-vote? log to {}@{}", last.index, last.stamp),
        Body::PreVoteReply { granted, .. } => format!("pre-vote {}", yes(*granted)),
        Body::Elect { last, forced, .. } => {
            let forced = if *forced { " (handover)" } else { "" };
            format!("vote?{forced} log to {}@{}", last.index, last.stamp)
        }
        Body::ElectReply { granted, .. } => format!("vote {}", yes(*granted)),
        Body::FetchLog { from } => format!("fetch log from {from}"),
        Body::FetchLogReply { from, entries } => format!("{} entries from {from}", entries.len()),
        Body::Append { prev, entries, commit, conditional, confirm_seq, .. } => match entries.last() {
            None => format!("heartbeat {confirm_seq} after {} commit {commit}+{conditional}", prev.index),
            Some(last) => {
                format!("append {confirm_seq} {}..={} commit {commit}+{conditional}", prev.index.next(), last.index)
            }
        },
        Body::AppendReply { ok: true, matched, confirm_seq, .. } => format!("appended {confirm_seq} to {matched}"),
        Body::AppendReply { ok: false, hint, confirm_seq, .. } => {
            format!("not appended {confirm_seq}, try after {}", hint.index)
        }
        Body::ReadIndex { id } => format!("read {:x}?", id.0),
        Body::ReadIndexReply { id, at } => match at {
            Ok(at) => format!("read {:x} at {at}", id.0),
            Err(refusal) => format!("read {:x} refused: {refusal:?}", id.0),
        },
        Body::TimeoutNow { last } => format!("take over, log to {}", last.index),
        Body::SnapshotInstalled { position } => format!("snapshot to {} is installed", position.index),
        Body::Removed { index } => format!("removed at {index}"),
        Body::FetchMark { base } => format!("fetch a mark from {}", base.index),
        Body::Reminder { matched } => format!("reminder of {matched}"),
        Body::FetchMarkReply { mark } => format!("mark at {}", mark.position.index),
    }
}

const fn yes(granted: bool) -> &'static str {
    if granted { "granted" } else { "refused" }
}
