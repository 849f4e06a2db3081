//! `lock` and `elect`: hold a lock or leadership for as long as this process, or its command, runs.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;
use std::sync::Arc;

use api::etcdserverpb::{RangeRequest, RangeResponse, WatchCreateRequest};
use api::mvccpb::event::EventType;
use bytes::Bytes;
use clap::Args;
use connect::signals::stop;
use connect::{Client, Failure, Settings};
use sinew_client::raw::follow::revision_of;
use sinew_client::raw::lease::KeptLease;
use sinew_client::raw::lock_queue::{self, Acquisition, Holder};
use sinew_client::raw::requests::prefix_range;
use sinew_client::raw::server_error::watch_rejection;
use sinew_client::raw::{Call, Connection, Kind, Session, fences};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tonic::Status;

use crate::guardian::{self, Guardian, Order};
use crate::kv::bytes_of;
use crate::print::Output;
use crate::streams::Streams;

/// Arguments of `lock`.
#[derive(Debug, Args)]
#[command(
    override_usage = "sinew lock [OPTIONS] <NAME> [COMMAND [ARGUMENT]...]",
    after_help = "Without COMMAND, prints the key of the lock and holds the lock until interrupted.
With COMMAND, runs it while holding the lock and exits with its exit code. If the lock may be lost,
or this process is killed, the command and its descendants get SIGTERM, and SIGKILL 5 s later.

Environment of the command:
  ETCD_LOCK_KEY  the key of the lock
  ETCD_LOCK_REV  the revision at which the lock was acquired
  SINEW_FENCE    the fences of this lock and of enclosing ones, so `sinew` cannot write once one is lost

Examples:
  sinew lock nightly ./backup.sh
  sinew lock nightly -- sh -c 'sinew put backup/last \"$(date)\"'"
)]
pub struct LockArgs {
    /// Name of the lock
    name: OsString,
    /// Command to run; all following arguments, including flags, are passed to it
    #[arg(trailing_var_arg = true)]
    command: Vec<OsString>,
    /// Seconds until the lock is released if this process dies
    #[arg(long, default_value_t = 10)]
    ttl: i64,
}

/// Arguments of `elect`.
#[derive(Debug, Args)]
#[command(
    override_usage = "sinew elect [OPTIONS] <NAME> [VALUE]",
    after_help = "Campaigns with VALUE and, once elected, remains the leader until interrupted.
With -l, prints each leader instead.

Examples:
  sinew elect scheduler \"$(hostname)\"
  sinew elect -l scheduler"
)]
pub struct ElectArgs {
    /// Name of the election, and the value to publish when elected
    #[arg(value_name = "NAME [VALUE]")]
    operands: Vec<OsString>,
    /// Observe the election instead of campaigning
    #[arg(long, short = 'l')]
    listen: bool,
}

/// The TTL of a leader's lease, as in etcdctl.
const ELECT_TTL_S: i64 = 60;

/// Runs `lock`.
pub(crate) async fn lock(arguments: &LockArgs, settings: &Settings, streams: &mut Streams<'_>) -> Result<(), Failure> {
    let (name, command) = (bytes_of(&arguments.name), arguments.command.as_slice());
    let client = Client::new(settings);
    let (lease, holder) = acquire(&client, &name, Bytes::new(), arguments.ttl, "mutex: session is expired").await?;
    let terminations = signal(SignalKind::terminate())?;
    let found = own_key(&client, &holder.pair.key).await?;
    if command.is_empty() {
        streams.show(&Output::Get(found), settings)?;
        return hold(&client, lease).await;
    }
    let code = execute(command, &holder, &lease, terminations, settings).await?;
    let was_lost = lease.is_lost();
    if was_lost {
        writeln!(streams.err, "the lock was lost while the command ran")?;
    } else {
        client.lease_revoke(lease.detach()).await?;
    }
    match code {
        0 if was_lost => Err(Failure::Silent),
        0 => Ok(()),
        code => Err(Failure::Exit(code)),
    }
}

/// Runs `elect`.
pub(crate) async fn elect(
    arguments: &ElectArgs,
    settings: &Settings,
    streams: &mut Streams<'_>,
) -> Result<(), Failure> {
    let client = Client::new(settings);
    let (name, value) = match (&arguments.operands[..], arguments.listen) {
        ([name], true) => return observe(&client, bytes_of(name).into(), settings, streams).await,
        (_, true) => return Err(usage("elect -l takes one election name argument")),
        ([name, value], false) => (bytes_of(name), bytes_of(value)),
        (_, false) => return Err(usage("elect takes one election name argument and one proposal argument")),
    };
    let (lease, leader) = acquire(&client, &name, value.into(), ELECT_TTL_S, "election: not leader").await?;
    let found = own_key(&client, &leader.pair.key).await?;
    streams.show(&Output::Get(found), settings)?;
    hold(&client, lease).await
}

/// Waits in a queue with a new lease. `if_deleted` is etcd's error for a contender whose key is deleted.
async fn acquire(
    client: &Client,
    name: &[u8],
    value: Bytes,
    ttl_s: i64,
    if_deleted: &str,
) -> Result<(KeptLease, Holder), Failure> {
    let connection = Connection::new(client);
    let lease = KeptLease::grant(&connection, &client.call_options(Kind::Read), ttl_s).await?;
    let failure = tokio::select! {
        holder = lock_queue::acquire(&connection, name, lease.id, value, None) => match holder {
            Ok(Acquisition::Held(holder)) => {
                lease.depend_on(holder.pair.key.clone(), holder.pair.create_revision);
                return Ok((lease, holder));
            }
            Ok(Acquisition::Blocked(_)) => unreachable!("the wait has no deadline"),
            Ok(Acquisition::Deleted) => Failure::Request(connect::client::describe(&Status::unknown(if_deleted))),
            Err(error) => error.into(),
        },
        () = lease.lost() => Failure::Request("session expired".to_owned()),
        () = stop() => Failure::Request("context canceled".to_owned()),
    };
    // If this fails too, the contender leaves the queue when its lease expires.
    client.lease_revoke(lease.detach()).await.unwrap_or_default();
    Err(failure)
}

/// Prints every leader, and every value it proclaims, until stopped. It continues at any endpoint.
async fn observe(client: &Client, name: Bytes, settings: &Settings, streams: &mut Streams<'_>) -> Result<(), Failure> {
    let connection = Connection::new(client);
    connection.establish(&client.call_options(Kind::Read)).await?;
    let (sender, mut responses) = mpsc::channel::<RangeResponse>(1);
    let receive = async {
        let call = Call::persistent(Kind::Read, None);
        connection.run(&call, &|session| Box::pin(forward_leaders(session, name.clone(), &sender))).await
    };
    let print = async {
        let mut printed = Vec::new();
        while let Some(found) = responses.recv().await {
            if std::mem::replace(&mut printed, found.kvs.clone()) != found.kvs {
                streams.show(&Output::Get(found), settings)?;
            }
        }
        Ok(())
    };
    tokio::select! {
        biased;
        () = stop() => Ok(()),
        printed = print => printed,
        received = receive => Ok(received?),
    }
}

/// Sends the leader at one member, now and after each revision. `Election.Observe` would count nested names too.
async fn forward_leaders(
    session: Arc<Session>,
    name: Bytes,
    sender: &mpsc::Sender<RangeResponse>,
) -> Result<(), Status> {
    let send = async |header, leader: Option<_>| {
        let Some(leader) = leader else { return };
        let found = RangeResponse { header, kvs: vec![leader], ..Default::default() };
        sender.send(found).await.expect("the receiver outlives the stream");
    };
    let (key, range_end) = prefix_range(&[&name[..], b"/"].concat());
    let list = RangeRequest { key: key.clone(), range_end: range_end.clone(), ..Default::default() };
    let RangeResponse { header, kvs, .. } = session.call(list, usize::MAX).await?;
    let mut keys: BTreeMap<_, _> = kvs.into_iter().map(|pair| (pair.key.clone(), pair)).collect();
    send(header, lock_queue::holder(&name, keys.values()).cloned()).await;
    let start_revision = header.map_or(0, |header| header.revision) + 1;
    let create = WatchCreateRequest { key, range_end, start_revision, ..Default::default() };
    let mut stream = session.watch(vec![create], 1, usize::MAX).await?;
    while let Some(response) = stream.responses.message().await? {
        if response.canceled {
            let rejection = watch_rejection(&response).filter(|_| response.compact_revision == 0);
            return Err(rejection.unwrap_or_else(|| Status::unavailable("the server canceled the watch")));
        }
        for events in response.events.chunk_by(|a, b| revision_of(a) == revision_of(b)) {
            for event in events {
                let Some(pair) = &event.kv else { continue };
                match event.r#type() {
                    EventType::Put => keys.insert(pair.key.clone(), pair.clone()),
                    EventType::Delete => keys.remove(&pair.key),
                };
            }
            send(response.header, lock_queue::holder(&name, keys.values()).cloned()).await;
        }
    }
    Err(Status::unavailable("the server closed the stream"))
}

/// Keeps the lease until a stop signal arrives.
async fn hold(client: &Client, lease: KeptLease) -> Result<(), Failure> {
    tokio::select! {
        () = lease.lost() => return Err(Failure::Request("session expired".to_owned())),
        () = stop() => {}
    }
    client.lease_revoke(lease.detach()).await.map(drop)
}

/// Reads the key that represents the lock or the leadership.
async fn own_key(client: &Client, key: &Bytes) -> Result<RangeResponse, Failure> {
    let found = client.range(RangeRequest { key: key.clone(), ..Default::default() }).await?;
    if found.kvs.is_empty() { Err(Failure::Request("lock lost on init".to_owned())) } else { Ok(found) }
}

/// Runs a command for as long as the lease lasts, and returns its exit code.
async fn execute(
    command: &[OsString],
    Holder { pair, revision }: &Holder,
    lease: &KeptLease,
    mut terminations: Signal,
    settings: &Settings,
) -> Result<u8, Failure> {
    let revision = revision.to_string();
    let fences = fences::nested(&settings.fences, &pair.key, pair.create_revision);
    let variables = [
        ("ETCD_LOCK_KEY", OsStr::from_bytes(&pair.key)),
        ("ETCD_LOCK_REV", revision.as_ref()),
        (fences::VARIABLE, OsStr::from_bytes(&fences)),
    ];
    // SIGINT also reaches the command, which decides how to handle it.
    let _ignored = signal(SignalKind::interrupt())?;
    let mut expiry = lease.expiry();
    let started = Guardian::start(command, &variables, *expiry.borrow());
    let mut guardian = started.map_err(|error| Failure::Request(format!("cannot start the command: {error}")))?;
    expiry.mark_changed();
    let mut is_held = true;
    loop {
        let order = tokio::select! {
            status = guardian.exited() => return Ok(guardian::finish(status?).await),
            _ = terminations.recv() => Order::Terminate,
            renewed = expiry.changed(), if is_held => {
                is_held = renewed.is_ok();
                Order::deadline(if is_held { *expiry.borrow() } else { Instant::now() })
            }
        };
        guardian.send(order).await;
    }
}

fn usage(text: &str) -> Failure {
    Failure::Usage(text.to_owned())
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(flatten)]
        lock: LockArgs,
    }

    #[test]
    fn flags_before_the_command_belong_to_lock_and_later_ones_to_the_command() {
        for operands in [
            &["lock", "--ttl", "5", "nightly", "sh", "-c", "exit 7"][..],
            &["lock", "nightly", "--ttl=5", "sh", "-c", "exit 7"],
            &["lock", "nightly", "--ttl", "5", "--", "sh", "-c", "exit 7"],
        ] {
            let Line { lock } = Line::try_parse_from(operands).unwrap_or_else(|error| panic!("{operands:?}: {error}"));
            assert_eq!((lock.name.as_os_str(), lock.ttl), ("nightly".as_ref(), 5), "{operands:?}");
            assert_eq!(lock.command, ["sh", "-c", "exit 7"], "{operands:?}");
        }
        let Line { lock } = Line::try_parse_from(["lock", "nightly", "env", "--ttl=9"]).expect("a command with a flag");
        assert_eq!((lock.ttl, lock.command.len()), (10, 2));
        assert!(Line::try_parse_from(["lock"]).is_err(), "a lock has a name");
    }
}
