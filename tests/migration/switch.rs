//! A planned switch that must be refused, is suspended, or was interrupted.

use api::etcdserverpb::alarm_request::AlarmAction;
use api::etcdserverpb::{AlarmRequest, AlarmType};
use api::sinew::v1::import_client::ImportClient;
use api::sinew::v1::replication_client::ReplicationClient;
use api::sinew::v1::{FenceRequest, ImportChangesRequest};
use prost::Message as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::spawn_local;

use crate::support::archive::endpoints;
use crate::support::background::Ended;
use crate::support::client::put;
use crate::support::cluster::Cluster;
use crate::support::commands::check;
use crate::support::migrate::{migrate, standby_of, start_follower};
use crate::support::scenario::run;

/// A source, its standby, and the request that fences one for the other.
async fn pair() -> (Cluster, Cluster, FenceRequest) {
    let source = Cluster::start(1).await;
    put(&source.client(0), "k", "v").await;
    let target = standby_of(&source, 1, &[]).await;
    let standby = target.client(0).get("k").await.expect("a get").header.expect("a header").cluster_id;
    (source, target, FenceRequest { standby, ..FenceRequest::default() })
}

fn switch(source: &Cluster, target: &Cluster) -> String {
    format!("{} --finish --fence-source", migrate(source, target))
}

async fn send(source: &Cluster, requests: &[FenceRequest]) {
    for request in requests {
        ReplicationClient::new(source.client(0).channel()).fence(*request).await.expect("a change of the fence");
    }
}

/// Runs a switch through a relay, which holds back the request that begins like `held` until `meanwhile` has completed.
async fn suspended_switch(source: &Cluster, target: &Cluster, held: FenceRequest, meanwhile: impl Future) -> Ended {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address");
    let (endpoint, is_holding) = (source.nodes[0].endpoint(), watch::Sender::new(None));
    let state = is_holding.clone();
    spawn_local(async move {
        while let Ok((client, _)) = listener.accept().await {
            let server = TcpStream::connect(&endpoint).await.expect("the source");
            spawn_local(relay(client, server, held.encode_to_vec(), state.clone()));
        }
    });
    let command =
        start_follower(&format!("migrate --from {address} {} --finish --fence-source", endpoints(target)), &[]);
    let resume = async {
        is_holding.subscribe().wait_for(Option::is_some).await.expect("a sender");
        meanwhile.await;
        is_holding.send_replace(Some(false));
        std::future::pending().await
    };
    tokio::select! {
        ended = command.ended() => ended,
        never = resume => never,
    }
}

/// `is_holding` is `None` until the client has sent the bytes `held`.
async fn relay(
    mut client: TcpStream,
    mut server: TcpStream,
    held: Vec<u8>,
    is_holding: watch::Sender<Option<bool>>,
) -> std::io::Result<()> {
    client.set_nodelay(true).and(server.set_nodelay(true))?;
    let ((mut requests, mut to_client), (mut responses, mut to_server)) = (client.split(), server.split());
    let forward = async {
        let mut received = Vec::new();
        while let count @ 1.. = requests.read_buf(&mut received).await? {
            if is_holding.borrow().is_none() && received.windows(held.len()).any(|bytes| bytes == held) {
                is_holding.send_replace(Some(true));
            }
            is_holding.subscribe().wait_for(|state| *state != Some(true)).await.expect("a sender");
            to_server.write_all(&received[received.len() - count..]).await?;
        }
        to_server.shutdown().await
    };
    tokio::try_join!(forward, tokio::io::copy(&mut responses, &mut to_client)).map(drop)
}

#[test]
fn a_target_above_its_quota_is_opened_only_by_force() {
    run(async {
        let source = Cluster::start(1).await;
        let mut prng = base::Prng::new(1);
        put(&source.client(0), "large", Vec::from_iter((0..200_000).map(|_| prng.below(256) as u8))).await;
        let target = standby_of(&source, 1, &["--quota-backend-bytes", "50000"]).await;
        let obstacle = "the target cannot serve writes: n0 has used up its quota";
        check(1, &switch(&source, &target), obstacle).await;
        check(1, &format!("{} --finish --fence-source=false", migrate(&source, &target)), obstacle).await;
        put(&source.client(0), "k", "the source is not fenced").await;
        check(0, &format!("migrate --finish --force {}", endpoints(&target)), &format!("Warning: {obstacle}")).await;
    });
}

#[test]
fn an_alarm_during_the_switch_lifts_the_fence_unless_it_is_committed() {
    run(async {
        let (source, target, fence) = pair().await;
        // A member would clear an alarm of its own, since it has space.
        let alarm =
            AlarmRequest { action: AlarmAction::Activate.into(), member_id: 7, alarm: AlarmType::Nospace.into() };
        let raise = async { target.client(0).maintenance().alarm(alarm).await.expect("an alarm") };
        let Ended { status, output } = suspended_switch(&source, &target, fence, raise).await;
        assert!(status.code() == Some(1) && output.contains("the fence is lifted"), "{output}");
        put(&source.client(0), "k", "again").await;

        send(&source, &[fence, FenceRequest { commit: true, ..fence }]).await;
        check(0, &switch(&source, &target), "can no longer be given up").await;
    });
}

#[test]
fn a_suspended_switch_does_not_commit_under_a_later_fence() {
    run(async {
        let (source, target, fence) = pair().await;
        let mut lease = 0;
        let meanwhile = async {
            send(&source, &[FenceRequest::default()]).await;
            lease = source.client(0).grant(600).await.expect("a lease");
            send(&source, &[fence]).await;
        };
        let ended = suspended_switch(&source, &target, FenceRequest { commit: true, ..fence }, meanwhile).await;
        check(0, &switch(&source, &target), "The import is finished").await;
        assert_eq!(target.client(0).keep_alive(lease).await.expect("a renewal"), 600);
        assert_eq!(ended.status.code(), Some(1), "{}", ended.output);
    });
}

#[test]
fn a_target_that_has_skipped_ahead_is_in_an_unfinished_switch_only_after_the_commit() {
    run(async {
        let (source, target, fence) = pair().await;
        let after = target.client(0).get("k").await.expect("a get").header.expect("a header").revision;
        let skip = ImportChangesRequest { after, through: after + 1_000_000_000, ..ImportChangesRequest::default() };
        ImportClient::new(target.client(0).channel()).changes(skip).await.expect("a step");
        let commit = FenceRequest { commit: true, ..fence };
        send(&source, &[fence, commit]).await;
        for line in [migrate(&source, &target), format!("{} --finish --fence-source=false", migrate(&source, &target))]
        {
            check(1, &line, "Complete it with `sinew migrate --finish`").await;
        }

        // Under a new fence, nothing shows that the target has all writes.
        send(&source, &[FenceRequest { force: true, ..FenceRequest::default() }, fence]).await;
        check(1, &switch(&source, &target), "not a copy").await;
        send(&source, &[commit]).await;
        check(0, &switch(&source, &target), "The import is finished").await;
    });
}
