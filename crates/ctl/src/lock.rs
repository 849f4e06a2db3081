//! `lock` and `elect`: hold a lock or leadership for as long as this process, or its command, runs.

use std::ffi::OsString;
use std::process::Command;

use api::etcdserverpb::{RangeRequest, RangeResponse};
use api::v3electionpb::election_client::ElectionClient;
use api::v3electionpb::{CampaignRequest, LeaderRequest};
use api::v3lockpb::LockRequest;
use bytes::Bytes;
use clap::Args;
use connect::client::{RECEIVE_BYTES_DEFAULT, describe, unary};
use connect::signals::stop;
use connect::{Client, Failure, Settings};
use tokio::signal::unix::{SignalKind, signal};

use crate::kv::bytes_of;
use crate::print::Output;
use crate::session::Session;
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
    let (name, command) = (&arguments.name, arguments.command.as_slice());
    let client = Client::new(settings);
    let session = Session::open(&client, arguments.ttl).await?;
    let request = LockRequest { name: bytes_of(name).into(), lease: session.lease };
    let acquire = async {
        let (channel, request) = client.connected(request).await?;
        let response = unary(channel, request, RECEIVE_BYTES_DEFAULT).await;
        response.map(tonic::Response::into_inner).map_err(|status| Failure::Request(describe(&status)))
    };
    let held = match session.run(acquire, stop()).await {
        Ok(held) => held,
        Err(failure) => {
            // Leave the queue of waiters after any failure.
            session.close().await.unwrap_or_default();
            return Err(failure);
        }
    };
    if command.is_empty() {
        let found = own_key(&client, &held.key).await?;
        streams.show(&Output::Get(found), settings)?;
        return hold(session).await;
    }
    let token = own_key(&client, &held.key).await?.kvs[0].create_revision;
    let revision = held.header.map_or(0, |header| header.revision);
    let code = execute(command.to_vec(), &held.key, revision, token).await?;
    let was_lost = session.is_lost();
    if was_lost {
        writeln!(streams.err, "the lock was lost while the command ran")?;
    } else {
        session.close().await?;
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
    let session = Session::open(&client, ELECT_TTL_S).await?;
    let request = CampaignRequest { name: name.into(), lease: session.lease, value: value.into() };
    let campaign = async {
        let (channel, request) = client.connected(request).await?;
        let response = unary(channel, request, RECEIVE_BYTES_DEFAULT).await;
        response.map(tonic::Response::into_inner).map_err(|status| Failure::Request(describe(&status)))
    };
    let leader = match session.run(campaign, stop()).await {
        Ok(response) => response.leader.unwrap_or_default(),
        Err(failure) => {
            session.close().await.unwrap_or_default();
            return Err(failure);
        }
    };
    let found = own_key(&client, &leader.key).await?;
    streams.show(&Output::Get(found), settings)?;
    hold(session).await
}

/// Prints every leader, and every value it proclaims, until stopped.
async fn observe(client: &Client, name: Bytes, settings: &Settings, streams: &mut Streams<'_>) -> Result<(), Failure> {
    let (channel, request) = client.connected(LeaderRequest { name }).await?;
    let responses = ElectionClient::new(channel).observe(request).await;
    let mut responses = responses.map_err(|status| Failure::Request(describe(&status)))?.into_inner();
    loop {
        let response = tokio::select! {
            response = responses.message() => response.map_err(|status| Failure::Request(describe(&status)))?,
            () = stop() => return Ok(()),
        };
        let Some(response) = response else { return Err(Failure::Request("the server closed the stream".to_owned())) };
        let found =
            RangeResponse { header: response.header, kvs: response.kv.into_iter().collect(), ..Default::default() };
        streams.show(&Output::Get(found), settings)?;
    }
}

/// Keeps the session open until a stop signal arrives.
async fn hold(session: Session) -> Result<(), Failure> {
    tokio::select! {
        () = session.ended() => return Err(Failure::Request("session expired".to_owned())),
        () = stop() => {}
    }
    session.close().await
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
