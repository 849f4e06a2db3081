//! `explain`: the steps and timings of a transaction in each of its partitions.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::time::{Duration, Instant};

use api::etcdserverpb::TxnRequest;
use api::etcdserverpb::request_op::Request;
use api::sinew::v1::{ListTransactionsRequest, Transaction, TransactionPart};
use base::time::micros;
use bytes::Bytes;
use clap::Args;
use connect::{Client, Failure, Format, Settings};
use serde_json::json;

use crate::streams::Streams;
use crate::txn;
use crate::txn::subcommands;

/// The interval and number of polls while waiting for all partitions to finish.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const POLLS_MAX: usize = 25;

/// Arguments of `explain`.
#[derive(Debug, Args)]
#[command(after_help = r#"Without ID, runs a transaction from standard input (in the format of `sinew txn`) and shows
how long each step took. The output lists these events for each partition:
  admitted   the leader admitted it, and named it to the revision oracle
  revision   the revision was assigned, which is its place in the partition's queue
  vote       it was replicated, and its compares no longer depended on earlier transactions
  finished   it aborted, or wrote after the earlier transactions on its keys
Each time is relative to the arrival of the transaction at the partition's leader.

Examples:
  printf '\nput users/1 ann\nput orders/1 shoes\n\n\n' | sinew explain
  sinew txn list
  sinew explain 5e8188af9ae9c26e-7a1"#)]
pub struct ExplainArgs {
    /// ID of a transaction that is open (see `sinew txn list`) or finished in the last few seconds
    #[arg(conflicts_with = "commit_protocol")]
    id: Option<String>,
    #[command(flatten)]
    commit: txn::CommitArgs,
}

/// Runs `explain`.
pub(crate) async fn run(args: &ExplainArgs, settings: &Settings, streams: &mut Streams<'_>) -> Result<(), Failure> {
    let is_json = match settings.style.format {
        Format::Json => true,
        Format::Simple => false,
        _ => return Err(Failure::Usage("explain supports only -w simple or json".to_owned())),
    };
    let client = Client::new(settings).with_commit_protocol(args.commit.commit_protocol);
    if let Some(id) = &args.id {
        let found = subcommands::one(&client, id).await?;
        let shown = if is_json { format!("{}\n", subcommands::as_json(&found)) } else { describe(&found) };
        return Ok(write!(streams.out, "{shown}")?);
    }
    let request = txn::read(streams)?;
    let mut touched = Touched::default();
    touched.add(&request);
    let writes = txn::may_write(&request);
    let before = client.txn(TxnRequest::default()).await?.header.unwrap_or_default().revision;
    let started = Instant::now();
    let response = client.txn(request).await?;
    let took = started.elapsed();
    let header = response.header.unwrap_or_default();
    let revision = header.revision;
    let branch = if response.succeeded { "success" } else { "failure" };
    let locations = client.locate(touched.keys).await?.locations;
    let partitions: BTreeSet<u32> = locations.iter().map(|location| location.partition).collect();
    // A read, or a single-partition request that changes nothing, returns the revision of another transaction.
    let may_span = partitions.len() > 1 || touched.has_ranges;
    let may_be_own = writes && may_span && revision > before;
    let found = if may_be_own { committed_at(&client, revision).await } else { Ok(None) };
    // The transaction has run, so its result is reported even without the details, which require the root role.
    let found = match found {
        Err(Failure::Request(reason) | Failure::Server(_, reason)) => {
            writeln!(streams.err, "Warning: cannot show the steps in each partition: {reason}")?;
            None
        }
        found => found?,
    };
    match found.filter(|found| found.coordinator == header.member_id) {
        Some(found) if is_json => {
            let mut json = subcommands::as_json(&found);
            json["branch"] = branch.into();
            json["client_us"] = micros(took).into();
            writeln!(streams.out, "{json}")?;
        }
        Some(found) => {
            let (took, shown) = (ms(micros(took)), describe(&found));
            write!(streams.out, "the {branch} requests ran, {took} until the response\n{shown}")?;
        }
        // The transaction needed no cross-partition commit.
        None => {
            if is_json {
                let client_us = micros(took);
                let json = json!({
                    "branch": branch, "client_us": client_us, "revision": revision, "partitions": partitions,
                });
                writeln!(streams.out, "{json}")?;
            } else {
                let is_ordered = locations.iter().all(|location| location.rule.is_empty());
                let read = if is_ordered { "the partitions that it overlaps" } else { "all partitions" };
                let read = (may_span && !writes).then_some(read);
                write!(streams.out, "{}", describe_local(branch, took, revision, &partitions, read))?;
            }
        }
    }
    Ok(())
}

/// Returns the cross-partition transaction that committed or failed early at `revision`, once it has finished.
async fn committed_at(client: &Client, revision: i64) -> Result<Option<Transaction>, Failure> {
    let mut polls = 0;
    loop {
        let which = ListTransactionsRequest { id: String::new(), revision };
        let found = client.transactions(which).await?.transactions.pop();
        let is_over = |part: &TransactionPart| part.leader == 0 || part.finished_us.is_some();
        polls += 1;
        if found.as_ref().is_none_or(|found| found.parts.iter().all(is_over)) || polls == POLLS_MAX {
            return Ok(found);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The keys that a transaction accesses, in both branches.
#[derive(Default)]
struct Touched {
    /// Its keys, and the start keys of its ranges.
    keys: Vec<Bytes>,
    has_ranges: bool,
}

impl Touched {
    fn add(&mut self, request: &TxnRequest) {
        request.compare.iter().for_each(|compare| self.add_span(&compare.key, &compare.range_end));
        for op in request.success.iter().chain(&request.failure).filter_map(|op| op.request.as_ref()) {
            match op {
                Request::RequestRange(range) => self.add_span(&range.key, &range.range_end),
                Request::RequestPut(put) => self.add_span(&put.key, &[]),
                Request::RequestDeleteRange(delete) => self.add_span(&delete.key, &delete.range_end),
                Request::RequestTxn(nested) => self.add(nested),
            }
        }
    }

    fn add_span(&mut self, key: &Bytes, range_end: &[u8]) {
        self.keys.push(key.clone());
        self.has_ranges |= !range_end.is_empty();
    }
}

fn ms(micros: u64) -> String {
    format!("{:.1} ms", micros as f64 / 1000.0)
}

/// Describes a transaction without a record of a cross-partition commit. `read` names the partitions that a read-only
/// one may have spanned.
fn describe_local(
    branch: &str,
    took: Duration,
    revision: i64,
    partitions: &BTreeSet<u32>,
    read: Option<&str>,
) -> String {
    let took = ms(micros(took));
    let what = match *partitions.iter().collect::<Vec<_>>() {
        [] => "the transaction has no keys".to_owned(),
        [0] => "the cluster has one partition, so no cross-partition commit was needed".to_owned(),
        _ if let Some(read) = read => format!("read-only: {read} were read at one revision"),
        [partition] => format!("all keys are in partition {partition}, so no cross-partition commit was needed"),
        _ => "the transaction spanned several partitions, but no member reports its timings".to_owned(),
    };
    format!("the {branch} requests ran, {took} until the response\nrevision {revision}: {what}\n")
}

/// Describes a cross-partition transaction.
fn describe(txn: &Transaction) -> String {
    let mut out = format!("transaction {}, {} commit\n", txn.id, txn.commit_protocol);
    // Writing to a `String` cannot fail.
    let _ = match txn.tries {
        0 => writeln!(out, "member {:x} has no record of the coordinator's timings", txn.coordinator),
        tries => {
            let (took, rounds) = (ms(txn.took_us), txn.rounds);
            let again = if tries > 1 { ", earlier attempts were aborted" } else { "" };
            writeln!(
                out,
                "member {:x}: {took} to the decision, rounds: {rounds}, tries: {tries}{again}",
                txn.coordinator
            )
        }
    };
    let _ = writeln!(
        out,
        "{:<10} {:<17} {:>9} {:>9} {:>9} {:>9}  state",
        "partition", "leader", "admitted", "revision", "vote", "finished"
    );
    for part in &txn.parts {
        let at = |step: Option<u64>| step.map_or_else(|| "-".to_owned(), ms);
        let leader = if part.leader == 0 { "unknown".to_owned() } else { format!("{:x}", part.leader) };
        let _ = writeln!(
            out,
            "{:<10} {leader:<17} {:>9} {:>9} {:>9} {:>9}  {}",
            part.partition,
            at(part.locked_us),
            at(part.stamped_us),
            at(part.prepared_us),
            at(part.finished_us),
            subcommands::state(part),
        );
    }
    if txn.failed_early {
        out += "failed early: a compare was false and the failure branch is empty, so its partitions record an abort\n";
    }
    out + &subcommands::waits(txn)
}

#[cfg(test)]
mod tests {
    use api::sinew::v1::transaction_part::State;

    use super::*;

    #[test]
    fn a_transaction_is_explained() {
        let part = TransactionPart {
            partition: 3,
            state: State::Committed.into(),
            revision: 77,
            leader: 0xab,
            locked_us: Some(20),
            stamped_us: Some(400),
            prepared_us: Some(2100),
            finished_us: Some(4900),
            ..Default::default()
        };
        let waits =
            TransactionPart { partition: 7, leader: 0xcd, waits_for: vec!["ef-2".to_owned()], ..Default::default() };
        let txn = Transaction {
            id: "ab-1".to_owned(),
            coordinator: 0xab,
            commit_protocol: "parallel".to_owned(),
            parts: vec![part, waits],
            tries: 2,
            rounds: 2,
            took_us: 5200,
            ..Default::default()
        };
        assert_eq!(
            describe(&txn),
            "transaction ab-1, parallel commit\n\
             member ab: 5.2 ms to the decision, rounds: 2, tries: 2, earlier attempts were aborted\n\
             partition  leader             admitted  revision      vote  finished  state\n\
             3          ab                   0.0 ms    0.4 ms    2.1 ms    4.9 ms  committed@77\n\
             7          cd                        -         -         -         -  unknown\n\
             ab-1 waits for ef-2 in partition 7\n"
        );
    }

    #[test]
    fn one_partition_needs_no_cross_partition_commit() {
        let shown = |partitions: &[u32]| {
            describe_local(
                "success",
                Duration::from_millis(2),
                9,
                &partitions.iter().copied().collect(),
                (partitions.len() > 1).then_some("all partitions"),
            )
        };
        assert!(
            shown(&[4]).ends_with("revision 9: all keys are in partition 4, so no cross-partition commit was needed\n")
        );
        assert!(shown(&[0]).contains("the cluster has one partition"));
        assert!(shown(&[1, 2]).contains("read-only"));
    }
}
