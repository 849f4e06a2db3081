//! The operations on watches, leases, locks and elections.

use etcd_client::{LeaseTimeToLiveOptions, LockOptions, ProclaimOptions, PutOptions, ResignOptions, WatchOptions};
use futures_util::{StreamExt, stream};

use crate::{Fallible, Session, Step, check, key};

/// No lease expires during a benchmark, unless its step has a `ttl`.
const TTL_SECONDS: usize = 86_400;

/// Sends `count` watches on `streams` together, and waits until they exist. `all` watches all keys, and `old` starts
/// after the mark.
pub(crate) async fn watch(session: &mut Session, step: &Step) -> Fallible {
    let count = step.number("count", 1);
    let width = step.number("streams", session.clients.len()).min(count);
    let mut options = WatchOptions::new().with_start_revision(if step.has("old") { session.marked + 1 } else { 0 });
    if step.has("all") {
        options = options.with_range(key(step.keys));
    }
    let start = |nth| if step.has("all") { key(0) } else { step.key(nth) };
    let mut streams = Vec::new();
    for nth in 0..count {
        if nth < width {
            let mut client = session.client(nth).watch_client().max_decoding_message_size(usize::MAX);
            streams.push(client.watch(start(nth), Some(options.clone())).await?);
        } else {
            streams[nth % width].watch(start(nth), Some(options.clone())).await?;
        }
    }
    for nth in 0..count {
        let response = streams[nth % width].message().await?.ok_or("a watch stream has ended")?;
        check(response.created() && !response.canceled(), "a new watch")?;
    }
    session.watches.extend(streams);
    Ok(())
}

/// Receives `count` events from all watches together.
pub(crate) async fn receive(session: &mut Session, step: &Step) -> Fallible {
    let mut responses = stream::select_all(&mut session.watches);
    let mut missing = step.number("count", 1);
    while missing > 0 {
        let response = responses.next().await.ok_or("the watch streams have ended")??;
        check(!response.canceled(), "events")?;
        missing = missing.checked_sub(response.events().len()).ok_or("there are too many events")?;
    }
    Ok(())
}

/// Proclaims `count` values one after another to `observers`.
pub(crate) async fn observe(session: &Session, step: &Step) -> Fallible {
    let mut election = session.client(0).election_client();
    let leader = election.campaign("election", "0", session.lease(0)).await?.take_leader().ok_or("no leader")?;
    let mut observers = Vec::new();
    for nth in 0..step.number("observers", 1) {
        observers.push(session.client(nth).election_client().observe("election").await?);
    }
    for value in (0..step.number("count", 1)).map(|nth| nth.to_string()) {
        if value != "0" {
            election.proclaim(value.as_str(), Some(ProclaimOptions::new().with_leader(leader.clone()))).await?;
        }
        for observer in &mut observers {
            let response = observer.message().await?.ok_or("an observation has ended")?;
            check(response.kv().is_some_and(|pair| pair.value() == value.as_bytes()), "the proclaimed value")?;
        }
    }
    Ok(election.resign(Some(ResignOptions::new().with_leader(leader))).await.map(drop)?)
}

/// Runs an operation that grants a lease, or uses the `nth` one.
pub(crate) async fn with_lease(session: &Session, operation: &str, step: &Step, nth: usize) -> Fallible {
    let client = session.client(nth);
    let mut leases = client.lease_client();
    match operation {
        "grant" => {
            let ttl = step.number("ttl", TTL_SECONDS) as i64;
            let lease = leases.grant(ttl, None).await?;
            session.leases.borrow_mut().insert(nth, lease.id());
            if step.has("put") {
                session
                    .kv(nth)
                    .put(step.key(nth), step.value(), Some(PutOptions::new().with_lease(lease.id())))
                    .await?;
            }
            check(lease.ttl() == ttl, "the requested TTL")
        }
        "renew" => {
            let (mut keeper, mut responses) = leases.keep_alive(session.lease(nth)).await?;
            for _ in 0..step.number("width", 1) {
                keeper.keep_alive().await?;
                check(responses.message().await?.is_some_and(|renewal| renewal.ttl() > 0), "a renewal")?;
            }
            Ok(())
        }
        "inspect" => {
            let lease =
                leases.time_to_live(session.lease(nth), Some(LeaseTimeToLiveOptions::new().with_keys())).await?;
            check((lease.ttl() < 0) == step.has("gone"), "another TTL")?;
            check(lease.keys().len() == step.number("width", 0), "another number of keys")
        }
        "revoke" => Ok(leases.revoke(session.lease(nth)).await.map(drop)?),
        "lock" => {
            let options = LockOptions::new().with_lease(session.lease(nth));
            let held = client.lock_client().lock(step.key(nth), Some(options)).await?;
            check(held.key().starts_with(step.key(nth).as_bytes()), "a key of the lock")?;
            Ok(client.lock_client().unlock(held.key()).await.map(drop)?)
        }
        _ => {
            let mut election = client.election_client();
            let won = election.campaign(step.key(nth), "value", session.lease(nth)).await?.take_leader();
            let won = won.ok_or("no leader")?;
            let leader = election.leader(step.key(nth)).await?;
            check(leader.kv().is_some_and(|pair| pair.key() == won.key()), "the winner")?;
            Ok(election.resign(Some(ResignOptions::new().with_leader(won))).await.map(drop)?)
        }
    }
}
