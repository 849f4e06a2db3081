//! `lock` and `elect`: hold a lock or leadership for as long as this process, or its command, runs.

use std::ffi::OsString;
use std::process::Command;
use std::sync::Arc;

use api::etcdserverpb::{RangeRequest, RangeResponse};
use api::v3electionpb::election_client::ElectionClient;
use api::v3electionpb::{LeaderRequest, LeaderResponse};
use bytes::Bytes;
use clap::Args;
use connect::signals::stop;
use connect::{Client, Failure, Settings};
use sinew_client::raw::lease::KeptLease;
use sinew_client::raw::lock_queue::{self, Holder};
use sinew_client::raw::{Call, Connection, Kind, Session, require_leader};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tonic::Status;

use crate::kv::bytes_of;
use crate::print::Output;
use crate::streams::Streams;

/// Arguments of `lock`.
#[derive(Debug, Args)]
#[command(
    override_usage = "sinew lock [OPTIONS] <NAME> [COMMAND [ARGUMENT]...]",
    after_help = "Without COMMAND, prints the key of the lock and holds the lock until interrupted.
With COMMAND, runs it while holding the lock and exits with its exit code.

Environment of the command:
  ETCD_LOCK_KEY  the key of the lock
  ETCD_LOCK_REV  the revision at which the lock was acquired
  SINEW_FENCE    the default for --fence, so `sinew` cannot write once the lock is lost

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
    let acquired = acquire(&client, &name, Bytes::new(), arguments.ttl, "mutex: session is expired");
    let (lease, Holder { pair, revision }) = acquired.await?;
    let found = own_key(&client, &pair.key).await?;
    if command.is_empty() {
        streams.show(&Output::Get(found), settings)?;
        return hold(&client, lease).await;
    }
    let code = execute(command.to_vec(), &pair.key, revision, pair.create_revision).await?;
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
        holder = lock_queue::acquire(&connection, name, lease.id, value) => match holder {
            Ok(Some(holder)) => return Ok((lease, holder)),
            Ok(None) => Failure::Request(connect::client::describe(&Status::unknown(if_deleted))),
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
    let (sender, mut responses) = mpsc::channel(1);
    let receive = async {
        let call = Call::persistent(Kind::Read, None);
        connection.run(&call, &|session| Box::pin(forward_leaders(session, name.clone(), &sender))).await
    };
    let print = async {
        let mut printed = None;
        while let Some(LeaderResponse { header, kv }) = responses.recv().await {
            // Each stream starts with the current leader.
            if std::mem::replace(&mut printed, kv.clone()) != kv {
                let found = RangeResponse { header, kvs: kv.into_iter().collect(), ..Default::default() };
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

/// Observes an election at one member.
async fn forward_leaders(
    session: Arc<Session>,
    name: Bytes,
    sender: &mpsc::Sender<LeaderResponse>,
) -> Result<(), Status> {
    let (channel, mut request) = session.prepare(LeaderRequest { name });
    require_leader(request.metadata_mut());
    let mut responses = ElectionClient::new(channel).observe(request).await?.into_inner();
    while let Some(response) = responses.message().await? {
        sender.send(response).await.expect("the receiver outlives the stream");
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

/// Runs a command to completion and returns its exit code.
async fn execute(operands: Vec<OsString>, key: &Bytes, revision: i64, token: i64) -> Result<u8, Failure> {
    use std::os::unix::ffi::OsStringExt as _;
    use std::os::unix::process::ExitStatusExt as _;
    let shown = operands[0].to_string_lossy().into_owned();
    let mut command = Command::new(&operands[0]);
    let text = |bytes: Vec<u8>| OsString::from_vec(bytes);
    command
        .args(&operands[1..])
        .env("ETCD_LOCK_KEY", text(key.to_vec()))
        .env("ETCD_LOCK_REV", revision.to_string())
        .env("SINEW_FENCE", text([key, format!("={token}").as_bytes()].concat()));
    // SIGINT also reaches the command, which decides how to handle it.
    let _ignored = signal(SignalKind::interrupt())?;
    let status = tokio::task::spawn_blocking(move || command.status()).await;
    let status = status.map_err(|error| Failure::Request(error.to_string()))?;
    let status = status.map_err(|error| Failure::Request(format!("cannot run {shown}: {error}")))?;
    // As in shells, death by a signal is reported as 128 plus the signal number.
    let code = status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0));
    Ok(u8::try_from(code).unwrap_or(1))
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
