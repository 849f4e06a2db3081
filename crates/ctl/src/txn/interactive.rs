//! `txn begin`: an interactive transaction. It reads from one snapshot, and buffers its writes until the commit.

use std::io::Read;

use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::{RangeRequest, RangeResponse, TxnRequest, TxnResponse};
use base::Ack;
use bytes::Bytes;
use client::{Isolation, Outcome, Recorded, Store, Transaction, TxnId};
use connect::client::{AttemptError, Kind, describe};
use connect::{Client, Failure, Settings};
use tonic::{Code, Status};

use super::lines::{Lines, check_count};
use super::{may_write, parse_operation};
use crate::streams::Streams;

/// The exit code for an unknown outcome. After exit code 1, a script may safely retry the transaction.
const UNKNOWN_OUTCOME: u8 = 3;
/// The prefix of a status that this client generated because it could not connect.
const LOCAL_ERROR_PREFIX: &str = "sinew: ";

/// The cluster, as a [`Store`] for the client library.
#[derive(Debug)]
struct ClusterStore(Client);

/// Converts a failure to a status with the code `Unknown`, which `failed` prints without a code.
fn status(failure: Failure) -> Status {
    match failure {
        Failure::Usage(reason) | Failure::Request(reason) => Status::unknown(reason),
        Failure::Silent | Failure::Exit(_) => Status::unknown("the request failed"),
    }
}

impl Store for ClusterStore {
    async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Status> {
        self.0.range(request).await.map_err(status)
    }

    async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, Status> {
        let kind = if may_write(&request) { Kind::Write } else { Kind::Read };
        self.0.try_txn(kind, request).await.map_err(|error| match error {
            AttemptError::Refused(status) => status,
            // Nothing was sent, so the request was certainly not applied.
            AttemptError::Unreachable(reason) | AttemptError::Tls(reason) => {
                Status::failed_precondition(format!("{LOCAL_ERROR_PREFIX}{reason}"))
            }
        })
    }

    async fn grant(&self, ttl_s: i64) -> Result<i64, Status> {
        self.0.lease_grant(ttl_s).await.map(|granted| granted.id).map_err(status)
    }
}

fn failed(error: client::Error) -> Failure {
    match error {
        client::Error::Refused(status) => Failure::Request(match status.message().strip_prefix(LOCAL_ERROR_PREFIX) {
            Some(reason) => reason.to_owned(),
            None if status.code() == Code::Unknown => status.message().to_owned(),
            None => describe(&status),
        }),
        error => Failure::Request(error.to_string()),
    }
}

const HELP: &str = "get, put, del, commit or abort";

/// Runs `txn begin`. `is_terminal` means that standard input is a terminal.
pub(crate) async fn run(
    isolation: Isolation,
    id: Option<&str>,
    is_terminal: bool,
    settings: &Settings,
    streams: &mut Streams<'_>,
) -> Result<(), Failure> {
    if settings.ack == Ack::All {
        return Err(Failure::Usage(
            "txn begin always waits for a majority; --ack all requires a three-section txn".into(),
        ));
    }
    let client = client::Client::over(ClusterStore(Client::new(settings)));
    let mut txn = client.begin_with(isolation).await.map_err(failed)?;
    if let Some(id) = id {
        txn.set_id(TxnId::new(id));
    }
    writeln!(streams.err, "the transaction reads revision {}; {HELP}", txn.snapshot())?;
    let mut input = Lines::new(&mut *streams.input);
    let mut writes = 0;
    loop {
        let Some(line) = input.read()? else {
            return Err(Failure::Request("the input ended without commit: nothing was written".to_owned()));
        };
        let line = line.trim_ascii();
        if !is_terminal && matches!(line, "commit" | "abort") {
            check_end(&mut input, line)?;
        }
        writes += usize::from(line.starts_with("put") || line.starts_with("del"));
        check_count(writes)?;
        match line {
            "" => {}
            "commit" => break,
            "abort" | "exit" | "quit" => {
                writeln!(streams.out, "aborted: nothing was written")?;
                return Ok(());
            }
            "help" => writeln!(streams.err, "{HELP}")?,
            line => match step(&mut txn, line).await {
                Ok(pairs) => pairs.iter().try_for_each(|(key, value)| {
                    [key, value].into_iter().try_for_each(|part| {
                        streams.out.write_all(part)?;
                        streams.out.write_all(b"\n")
                    })
                })?,
                // On a terminal the user can correct the line. Other input cannot be corrected.
                Err(Failure::Usage(reason)) if is_terminal => writeln!(streams.err, "{reason}")?,
                Err(Failure::Usage(reason)) => {
                    return Err(Failure::Usage(format!("{reason}; nothing was written")));
                }
                Err(other) => return Err(other),
            },
        }
        streams.out.flush()?;
    }
    let outcome =
        txn.commit().await.map_err(|error| match (matches!(error, client::Error::Refused(_)), failed(error)) {
            (true, Failure::Request(reason)) => Failure::Request(format!("{reason}; nothing was written")),
            (_, failure) => failure,
        });
    match (outcome?, id) {
        (Outcome::Done(revision), _) => committed(revision, streams),
        (Outcome::NotDone, _) => Err(Failure::Request(
            "not committed, and it never will be: it conflicts with another write, or its request was lost".into(),
        )),
        (Outcome::Unknown, Some(id)) => unknown(
            &format!(
                "it is unknown whether the transaction was committed; check within ten minutes with: txn outcome {id}"
            ),
            streams,
        ),
        (Outcome::Unknown, None) => unknown(
            "it is unknown whether the transaction was committed; read its keys to find out (the outcome is recorded \
             only with --id)",
            streams,
        ),
    }
}

/// Rejects commands after the end of the transaction. It does not wait for the end of the input, because a program
/// may keep its pipe open until it has read the outcome.
fn check_end(input: &mut Lines<impl Read>, end: &str) -> Result<(), Failure> {
    while input.has_received() {
        let Some(line) = input.read()? else { break };
        if !matches!(line.trim_ascii(), "" | "exit" | "quit") {
            return Err(Failure::Usage(format!(
                "line {} comes after {end}: run txn begin once for each transaction; nothing was written",
                input.number
            )));
        }
    }
    Ok(())
}

/// Runs `txn outcome`.
pub(crate) async fn outcome(id: &str, settings: &Settings, streams: &mut Streams<'_>) -> Result<(), Failure> {
    // Fences and `--ack all` are dropped: the outcome is needed most after losing a lock or a member.
    let plain = Settings { fences: Vec::new(), ack: Ack::Majority, ..settings.clone() };
    let client = client::Client::over(ClusterStore(Client::new(&plain)));
    match client.outcome(&TxnId::new(id)).await.map_err(failed) {
        Ok(Recorded::Done(revision)) => committed(revision, streams),
        Ok(Recorded::NotRecently) => Err(Failure::Request(
            "not committed in the last ten minutes, and a commit that is still in flight will be rejected; the record \
             of an older commit may have expired. Only IDs given with `txn begin --id` are recorded"
                .to_owned(),
        )),
        Err(Failure::Request(reason)) => unknown(&format!("cannot determine the outcome: {reason}"), streams),
        Err(failure) => Err(failure),
    }
}

fn unknown(reason: &str, streams: &mut Streams<'_>) -> Result<(), Failure> {
    // If standard error is closed, the exit code still reports the outcome.
    let _ = writeln!(streams.err, "Error: {reason}");
    Err(Failure::Exit(UNKNOWN_OUTCOME))
}

fn committed(revision: i64, streams: &mut Streams<'_>) -> Result<(), Failure> {
    // A closed output must not make a commit look like a failure.
    let _ = writeln!(streams.out, "committed at revision {revision}");
    Ok(())
}

/// Executes one line, and returns the key-value pairs that it read.
async fn step(txn: &mut Transaction<ClusterStore>, line: &str) -> Result<Vec<(Bytes, Bytes)>, Failure> {
    let plain = |is_plain: bool| match is_plain {
        true => Ok(()),
        false => {
            Err(Failure::Usage(format!("{line}: only keys, values, ranges and --prefix are supported in txn begin")))
        }
    };
    match parse_operation(line).map_err(Failure::Usage)?.request {
        Some(Request::RequestPut(put)) => {
            plain(put.lease == 0 && !put.prev_kv && !put.ignore_value && !put.ignore_lease)?;
            txn.put(put.key, put.value);
        }
        Some(Request::RequestDeleteRange(delete)) => {
            plain(!delete.prev_kv)?;
            if delete.range_end.is_empty() {
                txn.delete(delete.key);
            } else {
                let found = txn.range(delete.key, delete.range_end).await.map_err(failed)?;
                found.into_iter().for_each(|(key, _)| txn.delete(key));
            }
        }
        Some(Request::RequestRange(range)) => {
            let RangeRequest { key, range_end, .. } = range.clone();
            plain(range == RangeRequest { key: key.clone(), range_end: range_end.clone(), ..Default::default() })?;
            if !range_end.is_empty() {
                return txn.range(key, range_end).await.map_err(failed);
            }
            let value = txn.get(key.clone()).await.map_err(failed)?;
            return Ok(value.map(|value| (key, value)).into_iter().collect());
        }
        _ => plain(false)?,
    }
    Ok(Vec::new())
}
