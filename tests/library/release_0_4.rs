//! A program for the package `client` of release 0.4. It must compile and work unchanged, so do not edit it.

use std::rc::Rc;
use std::time::Duration;

use api::etcdserverpb::{RangeRequest, RangeResponse, TxnRequest, TxnResponse};
use client::{
    Client, Credentials, Error, ErrorCode, Isolation, Options, Outcome, RECORDS, Recorded, Retries, Store, Transaction,
    TxnId, Wire,
};
use tonic::Status;
use tonic::transport::Channel;

use crate::support::cluster::Cluster;
use crate::support::scenario::run;

/// A store that is neither `Clone`, `Debug` nor `'static`, and has a future that is not `Send`.
struct Borrowed<'a>(&'a Wire);

impl Store for Borrowed<'_> {
    async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Status> {
        Rc::new(self.0).range(request).await
    }

    async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, Status> {
        self.0.txn(request).await
    }

    async fn grant(&self, ttl_s: i64) -> Result<i64, Status> {
        self.0.grant(ttl_s).await
    }
}

const fn wire(channel: Channel) -> Wire {
    Wire::new(channel)
}

async fn program(address: String, channel: Channel) -> Result<(), Error> {
    let (user, timeout) = (Credentials { user: "ann".into(), password: "ann".into() }, Duration::from_secs(60));
    let options = Options { credentials: Some(user.clone()), connect_timeout: timeout, request_timeout: timeout };
    let (client, Ok(id)) = (Client::connect_with(&address, options).await?, "order".parse::<TxnId>());
    let retries = Retries { tries: 3, pause: Duration::ZERO, pause_max: timeout, isolation: Isolation::default() };
    let (Isolation::Serializable | Isolation::Snapshot) = retries.isolation;
    let spawned = tokio::spawn(async move {
        let body = async |txn: &mut Transaction| {
            txn.set_id(TxnId::new("order"));
            txn.put("a", "1");
            txn.get("a").await
        };
        client.run(retries, body).await
    });
    let (value, revision) = spawned.await.expect("no panic")?;
    assert_eq!(value.expect("its own write"), "1");
    match Client::over(Wire::signed_in(channel.clone(), user).await?).outcome(&id).await? {
        Recorded::Done(recorded) => assert_eq!(recorded, revision),
        Recorded::NotRecently => panic!("no record"),
    }
    let wire = wire(channel);
    let mut txn = Client::over(Borrowed(&wire)).begin_with(Isolation::Snapshot).await?;
    assert_eq!((txn.snapshot(), txn.id()), (revision, None));
    assert_eq!((txn.prefix(RECORDS).await?.len(), txn.range("a", "b").await?.len()), (1, 1));
    txn.delete("a");
    match txn.commit().await? {
        Outcome::Done(later) => assert!(later > revision),
        Outcome::NotDone | Outcome::Unknown => panic!("not committed"),
    }
    let mut txn = Client::connect(&address).await?.begin().await?;
    txn.set_id(id);
    txn.commit().await.map(drop)
}

#[test]
fn a_program_for_release_0_4_works_unchanged() {
    run(async {
        let cluster = Cluster::start(1).await;
        let ended = program(format!("http://{}", cluster.endpoints()[0]), cluster.client(0).channel()).await;
        let error = ended.expect_err("the ID is used");
        assert_eq!(error.code(), None::<ErrorCode>);
        match error.clone() {
            Error::IdUsed { id, revision: _ } => assert_eq!(id.to_string(), "order"),
            Error::Refused(_)
            | Error::Conflicts(_)
            | Error::Denied(_)
            | Error::Unknown(_)
            | Error::TooLarge { guards: _, writes: _ }
            | Error::IdClosed(_)
            | Error::Address(_) => panic!("{error}"),
        }
    });
}
