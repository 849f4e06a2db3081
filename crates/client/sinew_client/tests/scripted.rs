//! The client against scripted servers: missing features, the outcomes of writes, and wrong settings.

use std::sync::Arc;
use std::time::Duration;

use api::etcdserverpb::response_op::Response;
use api::etcdserverpb::{LeaseGrantResponse, RangeResponse, ResponseOp, TxnResponse};
use api::sinew::v1::{CommitResponse, CommitStatus, SettleResponse, Settlement, TicketResponse};
use fake_server::Reply;
use parking_lot::Mutex;
use prost::Message as _;
use sinew_client::{
    Ack, Client, CommitProtocol, Consistency, Counter, Error, ErrorKind, KeyValue, Outcome, QueueSettings, Tls,
};

const EMPTY: Reply = Reply::Message(Vec::new());

/// A client of a server that sends these replies in turn, and then empty responses. Also returns the methods called.
async fn scripted(replies: Vec<Reply>) -> (Client, Arc<Mutex<Vec<String>>>) {
    let methods = Arc::new(Mutex::new(Vec::new()));
    let called = Arc::clone(&methods);
    let server = fake_server::start(move |_, path| match path.rsplit('/').next().expect("a method") {
        "Check" | "Status" => EMPTY,
        method => {
            let mut called = called.lock();
            called.push(method.to_owned());
            replies.get(called.len() - 1).cloned().unwrap_or(EMPTY)
        }
    });
    let builder = Client::builder([server.await]).connect_timeout(Duration::from_secs(30));
    (builder.connect().await.expect("a connection"), methods)
}

async fn write(db: &Client) -> Result<(), Error> {
    db.transact(async |tx| {
        tx.put("key", "value");
        Ok(())
    })
    .await
}

#[tokio::test]
async fn a_server_that_ignores_metadata_receives_only_the_probes() {
    let (db, methods) = scripted(Vec::new()).await;
    for (result, feature) in [
        (db.lock("name").await.map(drop), "fences"),
        (db.with_fence("name/1", 5).put("key", "value").await.map(drop), "fences"),
        (db.with_consistency(Consistency::Session).get("key").await.map(drop), "consistency levels"),
        (db.with_commit_protocol(CommitProtocol::TwoPhase).delete("key").await.map(drop), "commit protocols"),
        (db.with_ack(Ack::All).delete("key").await.map(drop), "all members"),
    ] {
        let error = result.expect_err(feature);
        assert_eq!((error.kind(), error.outcome()), (ErrorKind::Unsupported, Outcome::NotApplied));
        assert!(error.to_string().contains(feature), "{error}");
    }
    db.put("key", "value").await.expect("a plain write");
    // One probe for each feature.
    assert_eq!(*methods.lock(), ["Txn", "Txn", "Txn", "Txn", "Put"]);
}

#[tokio::test]
async fn a_feature_is_probed_once_for_each_connection() {
    let anonymous = Reply::HeadersOnly("3", "etcdserver: user name is empty");
    let (db, methods) =
        scripted(vec![anonymous, Reply::HeadersOnly("3", "sinew: invalid"), EMPTY, Reply::HangUp]).await;
    let fenced = db.with_fence("name/1", 5);
    for expected in [Some(ErrorKind::Authentication), None, Some(ErrorKind::Unavailable), Some(ErrorKind::Unsupported)]
    {
        assert_eq!(fenced.put("key", "value").await.err().map(|error| error.kind()), expected);
    }
    assert_eq!(*methods.lock(), ["Txn", "Txn", "Put", "Put", "Txn"]);
}

#[tokio::test]
async fn a_write_is_repeated_only_if_it_was_not_applied() {
    for (reply, outcome, puts) in [
        (Reply::HeadersOnly("14", "etcdserver: no leader"), None, 2),
        (Reply::HeadersOnly("7", "etcdserver: permission denied"), Some(Outcome::NotApplied), 1),
        (Reply::HeadersOnly("14", "etcdserver: request timed out"), Some(Outcome::Unknown), 1),
        (Reply::Http(503), Some(Outcome::Unknown), 1),
        (Reply::HangUp, Some(Outcome::Unknown), 1),
        (Reply::HeadersOnly("11", "the request was executed at revision 5"), Some(Outcome::Applied), 1),
    ] {
        let (db, methods) = scripted(vec![reply.clone()]).await;
        let result = db.put("key", "value").await;
        assert_eq!((result.err().map(|error| error.outcome()), methods.lock().len()), (outcome, puts), "{reply:?}");
    }
}

#[tokio::test]
async fn a_repeated_probe_recognizes_its_own_record_by_the_lease() {
    for (lease, outcome) in [(7, None), (8, Some(Outcome::Unknown))] {
        let kvs = vec![KeyValue { value: "not done".into(), lease, ..Default::default() }];
        let response = Some(Response::ResponseRange(RangeResponse { kvs, ..Default::default() }));
        let replies = vec![
            Reply::HeadersOnly("12", "unknown service sinew.v1.Commits"),
            Reply::Message(LeaseGrantResponse { id: 7, ..Default::default() }.encode_to_vec()),
            Reply::HangUp,
            Reply::HangUp,
            Reply::Message(
                TxnResponse { responses: vec![ResponseOp { response }], ..Default::default() }.encode_to_vec(),
            ),
            Reply::Message(TxnResponse { succeeded: true, ..Default::default() }.encode_to_vec()),
        ];
        assert_eq!(write(&scripted(replies).await.0).await.err().map(|error| error.outcome()), outcome);
    }
}

#[tokio::test]
async fn a_commit_is_repeated_only_if_the_server_has_ruled_it_out() {
    let ticket = || Reply::Message(TicketResponse { ticket: "t".into(), ..Default::default() }.encode_to_vec());
    let txn = || TxnResponse { succeeded: true, ..Default::default() };
    let commit = |status: CommitStatus| {
        Reply::Message(CommitResponse { status: status.into(), txn: Some(txn()), ..Default::default() }.encode_to_vec())
    };
    let settled = |settlement: Settlement| {
        Reply::Message(SettleResponse { settlement: settlement.into(), ..Default::default() }.encode_to_vec())
    };
    let done = || commit(CommitStatus::Executed);
    let missing = || Reply::HeadersOnly("12", "unknown method");
    for (replies, calls, outcome) in [
        (vec![Reply::HangUp, Reply::HangUp, settled(Settlement::Committed)], "Settle Settle", None),
        (vec![Reply::HangUp, settled(Settlement::NotCommitted), done()], "Settle Commit", None),
        (vec![Reply::HangUp, settled(Settlement::Unknown)], "Settle", Some(Outcome::Unknown)),
        (vec![Reply::HangUp, missing()], "Settle", Some(Outcome::Unknown)),
        (vec![commit(CommitStatus::Unknown), settled(Settlement::Committed)], "Settle", None),
        (vec![commit(CommitStatus::StaleTicket), ticket(), done()], "Ticket Commit", None),
        (vec![missing(), EMPTY, Reply::Message(txn().encode_to_vec())], "LeaseGrant Txn", None),
    ] {
        let (db, methods) = scripted([vec![ticket()], replies].concat()).await;
        assert_eq!(write(&db).await.err().map(|error| error.outcome()), outcome, "{calls}");
        assert_eq!(methods.lock().join(" "), format!("Ticket Commit {calls}"));
    }
}

#[tokio::test]
async fn commits_that_are_lost_until_the_timeout_are_not_a_conflict() {
    let server = fake_server::start(|_, path| match path.rsplit('/').next().expect("a method") {
        "Ticket" => Reply::Message(TicketResponse { ticket: "t".into(), ..Default::default() }.encode_to_vec()),
        "Commit" => Reply::HangUp,
        "Settle" => {
            let response = SettleResponse { settlement: Settlement::NotCommitted.into(), ..Default::default() };
            Reply::Message(response.encode_to_vec())
        }
        _ => EMPTY,
    });
    let builder = Client::builder([server.await]).connect_timeout(Duration::from_secs(30));
    let db = builder.timeout(Duration::from_secs(2)).connect().await.expect("a connection");
    let error = write(&db).await.expect_err("no commit arrives");
    assert_eq!((error.kind(), error.outcome()), (ErrorKind::Unavailable, Outcome::NotApplied), "{error}");
}

#[tokio::test]
async fn a_change_of_a_task_is_not_repeated_after_a_lost_response() {
    let (db, methods) = scripted(vec![EMPTY, Reply::HangUp, Reply::HangUp]).await;
    let task = db.queue("mail", QueueSettings::default()).await.expect("a queue").task("id");
    assert_eq!(task.cancel().await.expect_err("no response").outcome(), Outcome::Unknown);
    assert_eq!(task.retry().await.expect_err("no response").outcome(), Outcome::Unknown);
    assert_eq!(*methods.lock(), ["Open", "CancelTask", "RetryTask"]);
}

#[tokio::test]
async fn wrong_settings_are_named() {
    let socket = format!("unix://{}/missing/socket", env!("CARGO_TARGET_TMPDIR"));
    let builder = || Client::builder([&socket]).connect_timeout(Duration::from_millis(500));
    for (builder, kind, cause) in [
        (Client::builder([""]), ErrorKind::Invalid, "at least one endpoint"),
        (Client::builder(["host"]), ErrorKind::Invalid, "host:port"),
        (builder().timeout(Duration::MAX), ErrorKind::Invalid, "at most a day"),
        (builder().tls(Tls::default().ca("missing.crt")), ErrorKind::Invalid, "missing.crt"),
        (builder(), ErrorKind::Unavailable, "missing/socket"),
    ] {
        let error = builder.connect().await.expect_err(cause);
        assert!(error.kind() == kind && error.to_string().contains(cause), "{error:?}");
    }
}

#[test]
fn every_operation_can_be_spawned() {
    fn check(_: impl Future<Output = Result<(), Error>> + Send + 'static) {}
    check(async {
        let (db, name) = (Client::from_env().await?, String::new());
        let held = db.elect(&name, "value").await?;
        held.transact(async |tx| {
            tx.set_id(&name).await?;
            tx.list(name.as_str()).await?;
            Counter::new(&name).add(tx, 1).await
        })
        .await?;
        db.cache("").await?.wait_for(db.watch("").await?.next().await?.revision).await?;
        db.outcome(&name).await?;
        db.cache(&name).await?.changes().next().await?;
        db.observe(&name).await?.next().await?;
        db.register(&name, "value").await?.unregister().await?;
        db.delete_prefix(&name).await?;
        let job = db.submit(&name, [&name].iter().map(|name| name.trim())).await?;
        job.work(1, async |mut task| {
            let value = task.tx.get(&task.id).await?.ok_or("no value")?;
            Ok(task.done(value))
        })
        .await?;
        job.wait().await?;
        job.results().await?;
        held.release().await
    });
}
