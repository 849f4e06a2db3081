//! `txn begin`: an interactive transaction. It reads from one snapshot, and buffers its writes until the commit.

use std::io::Read;
use std::time::Duration;

use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::{LeaseGrantRequest, RangeRequest, RangeResponse, TxnRequest, TxnResponse};
use base::Ack;
use bytes::Bytes;
use connect::{Client, Failure, Settings};
use sinew_client::raw::records::{CommitError, Purpose, RECORDS, Record, Records, Store};
use sinew_client::raw::txn::{Isolation, Txn};
use sinew_client::raw::{AttemptError, Call, CallError, Connection, Kind};
use tonic::Code;
use tonic::metadata::MetadataValue;

use super::lines::{Lines, check_count};
use super::parse_operation;
use crate::streams::Streams;

/// The exit code for an unknown outcome. After exit code 1, a script may safely retry the transaction.
const UNKNOWN_OUTCOME: u8 = 3;
/// The exit code if a transaction with the same ID was committed.
const ALREADY_COMMITTED: u8 = 5;

/// The cluster, as a [`Store`] for transactions.
#[derive(Debug)]
struct ClusterStore(Client);

impl Store for ClusterStore {
    async fn range(&self, request: RangeRequest) -> Result<RangeResponse, CallError> {
        Connection::new(&self.0).call(&self.0.call_options(Kind::Read), request).await
    }

    async fn txn(&self, purpose: Purpose, request: TxnRequest) -> Result<TxnResponse, CallError> {
        let mut call = match purpose {
            Purpose::Read => self.0.call_options(Kind::Read),
            Purpose::Commit => self.0.call_options(Kind::Write),
            // Without fences and `--ack all`: the outcome is needed most after losing a lock or a member.
            Purpose::Settle => Call::persistent(Kind::Read, Some(self.0.config.request_timeout)),
        };
        call.metadata.insert(api::LARGE_TXN_METADATA, MetadataValue::from_static("true"));
        Connection::new(&self.0).call(&call, request).await
    }

    async fn grant(&self, ttl: i64) -> Result<i64, CallError> {
        Ok(Connection::new(&self.0).call(&self.0.call_options(Kind::Read), LeaseGrantRequest { id: 0, ttl }).await?.id)
    }
}

/// The text of an error, in which Sinew's own rejections have neither their code nor their prefix.
fn reason(error: &CommitError, id: Option<&str>) -> String {
    match error {
        CommitError::Refused(AttemptError::Refused(status))
            if let Some(text) = status.message().strip_prefix("sinew: ") =>
        {
            text.to_owned()
        }
        CommitError::Refused(AttemptError::Refused(status)) if status.code() == Code::Unknown => {
            status.message().to_owned()
        }
        error => error.describe(RECORDS, id.unwrap_or_default()),
    }
}

fn failure(error: &CommitError, id: Option<&str>) -> Failure {
    match error {
        CommitError::Refused(cause) => Failure::reworded(cause, reason(error, id)),
        _ => Failure::Request(reason(error, id)),
    }
}

fn record(id: &str, retention: Option<Duration>) -> Record {
    Record { key: format!("{RECORDS}{id}").into(), retention }
}

const HELP: &str = "get, put, del, commit or abort";

/// Runs `txn begin`. `is_terminal` means that standard input is a terminal.
pub(crate) async fn run(
    client: Client,
    isolation: Isolation,
    id: Option<&str>,
    retention: Option<Duration>,
    is_terminal: bool,
    settings: &Settings,
    streams: &mut Streams<'_>,
) -> Result<(), Failure> {
    if settings.ack == Ack::All {
        return Err(Failure::Usage(
            "txn begin always waits for a majority; --ack all requires a three-section txn".into(),
        ));
    }
    let begun = Txn::begin(ClusterStore(client), isolation).await;
    let mut txn = begun.map_err(|error| failure(&CommitError::Refused(error.cause), id))?;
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
    let record = id.map(|id| record(id, retention));
    match txn.commit(&Records::default(), record.as_ref()).await {
        Err(error @ CommitError::NotDone) => {
            Err(Failure::Request(format!("{}: {}", reason(&error, id), txn.describe_conflict().await)))
        }
        outcome => report(outcome, id, streams),
    }
}

fn report(outcome: Result<i64, CommitError>, id: Option<&str>, streams: &mut Streams<'_>) -> Result<(), Failure> {
    match (outcome, id) {
        (Ok(revision), _) => committed(revision, streams),
        (Err(error @ CommitError::IdUsed(_)), _) => exit(ALREADY_COMMITTED, &reason(&error, id), streams),
        (Err(error @ CommitError::Refused(_)), _) => {
            Err(failure(&error, id).map_text(|text| text + "; nothing was written"))
        }
        (Err(error @ (CommitError::NotDone | CommitError::Denied | CommitError::IdClosed)), _)
        | (Err(error @ (CommitError::Lost(_) | CommitError::TooLarge { .. })), _) => Err(failure(&error, id)),
        (Err(CommitError::Unknown(_)), Some(id)) => exit(
            UNKNOWN_OUTCOME,
            &format!("it is unknown whether the transaction was committed; check with: txn outcome {id}"),
            streams,
        ),
        (Err(CommitError::Unknown(_)), None) => exit(
            UNKNOWN_OUTCOME,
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
pub(crate) async fn outcome(
    id: &str,
    retention: Option<Duration>,
    settings: &Settings,
    streams: &mut Streams<'_>,
) -> Result<(), Failure> {
    match Records::default().outcome(&ClusterStore(Client::new(settings)), &record(id, retention)).await {
        Ok(Some(revision)) => committed(revision, streams),
        Ok(None) => Err(Failure::Request(
            "not committed, and a commit that is still in flight will be rejected. Only IDs given with `txn begin --id` \
             are recorded, and with --retention only for that long"
                .to_owned(),
        )),
        Err(error) => {
            exit(UNKNOWN_OUTCOME, &format!("cannot determine the outcome: {}", reason(&error, Some(id))), streams)
        }
    }
}

fn exit(code: u8, reason: &str, streams: &mut Streams<'_>) -> Result<(), Failure> {
    // If standard error is closed, the exit code still reports the outcome.
    let _ = writeln!(streams.err, "Error: {reason}");
    Err(Failure::Exit(code))
}

fn committed(revision: i64, streams: &mut Streams<'_>) -> Result<(), Failure> {
    // A closed output must not make a commit look like a failure.
    let _ = writeln!(streams.out, "committed at revision {revision}");
    Ok(())
}

/// Executes one line, and returns the key-value pairs that it read.
async fn step(txn: &mut Txn<ClusterStore>, line: &str) -> Result<Vec<(Bytes, Bytes)>, Failure> {
    let plain = |is_plain: bool| match is_plain {
        true => Ok(()),
        false => {
            Err(Failure::Usage(format!("{line}: only keys, values, ranges and --prefix are supported in txn begin")))
        }
    };
    match parse_operation(line).map_err(Failure::Usage)?.request {
        Some(Request::RequestPut(put)) => {
            plain(put.lease == 0 && !put.prev_kv && !put.ignore_value && !put.ignore_lease)?;
            txn.put(put);
        }
        Some(Request::RequestDeleteRange(delete)) => {
            plain(!delete.prev_kv)?;
            if delete.range_end.is_empty() {
                txn.delete(delete.key);
            } else {
                // Deleting the range itself would need write permission for all of it.
                for (key, _) in txn.range(delete.key, delete.range_end).await? {
                    txn.delete(key);
                }
            }
        }
        Some(Request::RequestRange(range)) => {
            let RangeRequest { key, range_end, .. } = range.clone();
            plain(range == RangeRequest { key: key.clone(), range_end: range_end.clone(), ..Default::default() })?;
            if !range_end.is_empty() {
                return txn.range(key, range_end).await.map_err(Failure::from);
            }
            let value = txn.get(key.clone()).await?;
            return Ok(value.map(|value| (key, value)).into_iter().collect());
        }
        _ => plain(false)?,
    }
    Ok(Vec::new())
}
