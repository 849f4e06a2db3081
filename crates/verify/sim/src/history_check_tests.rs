//! Tests of the history check, on histories of a few operations.

use mvcc::{KeyValue, PutResult, RangeResponse};

use super::*;

/// Checks a history without cross-partition transactions.
fn check_history(
    config: &Config,
    history: &[Operation],
    watches: &[WatchRecord],
    settled: &ByGroup<Settled>,
) -> (History, Result<(), String>) {
    super::check_history(
        (config, &Routes::new(config)),
        history,
        watches,
        settled,
        &Transactions::default(),
        &Leases::default(),
    )
}

fn operation(called_at: u64, request: ClientRequest, reply: ClientReply) -> Operation {
    let (client, node, connection, returned_at) = (1, NodeId(1), 0, Some(called_at + 3));
    Operation { client, node, connection, called_at, returned_at, request, reply }
}

fn put(called_at: u64, revision: i64) -> Operation {
    let outcome = mvcc::Outcome { revision: Revision(revision), result: OutcomeResult::Put(PutResult::default()) };
    let put = mvcc::Put { key: "k".into(), value: revision.to_string().into(), ..mvcc::Put::default() };
    operation(called_at, ClientRequest::Write(Command::Put(put)), ClientReply::Outcome(outcome))
}

fn get(called_at: u64, revision: i64, serializable: bool) -> Operation {
    let kv = KeyValue {
        key: "k".into(),
        value: revision.to_string().into(),
        create_revision: Revision(2),
        mod_revision: Revision(revision),
        version: revision - 1,
        ..KeyValue::default()
    };
    let result = RangeResult { kvs: vec![kv], more: false, count: 1 };
    let request = mvcc::RangeRequest { key: "k".into(), serializable, ..mvcc::RangeRequest::default() };
    operation(
        called_at,
        ClientRequest::Read(request),
        ClientReply::Range(RangeResponse { revision: Revision(revision), result }),
    )
}

/// A log with the acknowledged writes of `history`, followed by those of `also`.
fn settled(history: &[Operation], also: &[Operation]) -> ByGroup<Settled> {
    let mut settled = Settled::default();
    for operation in history.iter().chain(also) {
        if let (ClientRequest::Write(command), ClientReply::Outcome(outcome)) = (&operation.request, &operation.reply) {
            settled.add(operation.called_at, command.encode(), outcome.clone(), &[]).expect("nothing was read");
        }
    }
    [settled].into_iter().collect()
}

fn verdict(history: &[Operation]) -> Result<(), String> {
    check_history(&Config::new(1), history, &[], &settled(history, &[])).1
}

#[test]
fn a_stale_read_is_found_unless_it_may_be_stale() {
    assert_eq!(verdict(&[put(1, 2), put(6, 3), get(10, 3, false)]), Ok(()));
    assert!(verdict(&[put(1, 2), put(6, 3), get(10, 2, false)]).is_err());
    let elsewhere = Operation { node: NodeId(2), ..get(10, 2, true) };
    assert_eq!(verdict(&[put(1, 2), put(6, 3), elsewhere]), Ok(()));
    assert!(verdict(&[put(1, 2), put(6, 3), get(10, 2, true)]).is_err(), "a read on one connection goes backwards");
}

#[test]
fn a_revision_given_twice_is_found() {
    let other = ClientRequest::Write(Command::Put(mvcc::Put { key: "other".into(), ..mvcc::Put::default() }));
    assert!(verdict(&[put(1, 2), Operation { request: other, ..put(2, 2) }]).is_err());
}

#[test]
fn duplicate_and_unrequested_commands_are_found() {
    let history = [put(1, 2), get(6, 2, false)];
    assert_eq!(check_history(&Config::new(1), &history, &[], &settled(&history, &[])).1, Ok(()));
    assert!(check_history(&Config::new(1), &history, &[], &settled(&history, &[put(7, 3)])).1.is_err());
    assert!(check_history(&Config::new(1), &history, &[], &settled(&history, &[put(7, 2)])).1.is_err());
}

#[test]
fn the_log_resolves_unknown_outcomes() {
    let unknown = Operation { reply: ClientReply::Unknown, returned_at: None, ..put(1, 2) };
    let history = [unknown.clone(), get(6, 2, false)];
    assert_eq!(check_history(&Config::new(1), &history, &[], &settled(&[], &[put(4, 2)])).1, Ok(()));
    // The read shows it, but the log does not have it.
    assert!(check_history(&Config::new(1), &history, &[], &settled(&[], &[])).1.is_err());
    let resolved = resolve(&settled(&[], &[]), &Transactions::default(), &[unknown]).expect("nothing was done");
    assert_eq!(resolved[0].0.reply, ClientReply::NotApplied);
}
