//! The subcommands of `txn`: `begin` and `outcome` for interactive transactions, and `list`, `show` and `resolve` for
//! operating cross-partition transactions.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::io::IsTerminal as _;
use std::time::Duration;

use ::txn::CommitProtocol;
use api::sinew::v1::transaction_part::{State, Step};
use api::sinew::v1::{ListTransactionsRequest, ListTransactionsResponse, Transaction, TransactionPart};
use clap::Subcommand;
use connect::{Client, Failure, Format, Settings, describe_step};
use serde_json::{Value, json};
use sinew_client::Isolation;

use super::{CommitArgs, interactive};
use crate::streams::Streams;

/// The interval and number of polls while waiting for a transaction to finish.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const POLLS_MAX: usize = 50;

/// The subcommands of `txn`.
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum TxnCommand {
    /// Start an interactive transaction: enter get, put and del commands, then commit or abort. All reads see the same
    /// snapshot
    Begin {
        /// Use snapshot isolation: only changes to keys that the transaction writes cause a conflict; changes to keys
        /// that it only reads do not
        #[arg(long)]
        snapshot: bool,
        /// Assign a unique ID to the transaction, so that you can look up its result with `sinew txn outcome`. Requires
        /// read and write permission on the key sinew-txn/ID
        #[arg(long)]
        id: Option<String>,
        /// Let the record of the ID expire after one to two times this duration. By default it stays until you
        /// delete it
        #[arg(long, requires = "id", value_parser = retention, value_name = "DURATION")]
        retention: Option<Duration>,
        #[command(flatten)]
        commit: CommitArgs,
    },
    /// Determine the final outcome of a transaction. If the transaction has not committed, this command aborts it so
    /// that it cannot commit later
    Outcome {
        /// ID given to `txn begin --id`
        id: String,
        /// Let the key that blocks a later commit expire after one to two times this duration. By default it stays
        /// until you delete it
        #[arg(long, value_parser = retention, value_name = "DURATION")]
        retention: Option<Duration>,
    },
    /// List the open cross-partition transactions, their steps and their waits
    List,
    /// Show the step and the waits of a transaction in each partition; for timings, use `sinew explain`
    Show {
        /// Transaction ID, from `txn list`
        id: String,
    },
    /// Commit or abort a transaction whose coordinator has failed. The cluster does this automatically after a few
    /// seconds. A committed transaction still writes only after the earlier ones on its keys
    Resolve {
        /// Transaction ID, from `txn list`
        id: String,
    },
}

fn retention(text: &str) -> Result<Duration, String> {
    match connect::flags::duration(text)? {
        Duration::ZERO => Err("must be greater than zero; omit it to keep the record".to_owned()),
        retention => Ok(retention),
    }
}

/// Runs a subcommand of `txn`.
pub(crate) async fn run(
    subcommand: &TxnCommand,
    outer_protocol: Option<CommitProtocol>,
    settings: &Settings,
    streams: &mut Streams<'_>,
) -> Result<(), Failure> {
    let is_json = match settings.style.format {
        Format::Json if matches!(subcommand, TxnCommand::Begin { .. } | TxnCommand::Outcome { .. }) => {
            return Err(Failure::Usage(
                "txn begin and txn outcome support only -w simple; the exit code reports the outcome".into(),
            ));
        }
        Format::Json => true,
        Format::Simple => false,
        _ => return Err(Failure::Usage("txn list, show and resolve support only -w simple or json".to_owned())),
    };
    let client = Client::new(settings);
    let found = match subcommand {
        TxnCommand::Begin { snapshot, id, retention, commit } => {
            let client = client.with_commit_protocol(commit.commit_protocol.or(outer_protocol));
            let isolation = if *snapshot { Isolation::Snapshot } else { Isolation::Serializable };
            return interactive::run(
                client,
                isolation,
                id.as_deref(),
                *retention,
                std::io::stdin().is_terminal(),
                settings,
                streams,
            )
            .await;
        }
        TxnCommand::Outcome { id, retention } => return interactive::outcome(id, *retention, settings, streams).await,
        TxnCommand::List => warned(client.transactions(ListTransactionsRequest::default()).await?, streams)?,
        TxnCommand::Show { id } => vec![only(warned(client.transactions(named(id)).await?, streams)?, id)?],
        TxnCommand::Resolve { id } => {
            client.resolve(id.clone()).await?;
            let mut found = one(&client, id).await?;
            for _ in 0..POLLS_MAX {
                if found.age_ms == 0 || only_waits_to_write(&found) {
                    break;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
                found = one(&client, id).await?;
            }
            if only_waits_to_write(&found) {
                writeln!(streams.err, "{id} is committed, and writes when the transactions ahead of it have finished")?;
            } else if found.age_ms > 0 {
                return Err(Failure::Request(format!(
                    "{id} is still open: a partition that it needs may have no leader; see `sinew txn show {id}`"
                )));
            }
            vec![found]
        }
    };
    match is_json {
        true => writeln!(streams.out, "{}", found.iter().map(as_json).collect::<Value>())?,
        false => {
            write!(streams.out, "{}", table(&found))?;
            // Both transactions of a wait report it.
            let all: String = found.iter().map(waits).collect();
            let lines: BTreeSet<&str> = all.lines().collect();
            lines.iter().try_for_each(|line| writeln!(streams.out, "{line}"))?;
        }
    }
    Ok(())
}

pub(crate) async fn one(client: &Client, id: &str) -> Result<Transaction, Failure> {
    only(client.transactions(named(id)).await?.transactions, id)
}

fn named(id: &str) -> ListTransactionsRequest {
    ListTransactionsRequest { id: id.to_owned(), revision: 0 }
}

fn only(mut found: Vec<Transaction>, id: &str) -> Result<Transaction, Failure> {
    let unknown = || format!("no transaction {id} is known: it never existed, or its record has expired");
    found.pop().ok_or_else(|| Failure::Request(unknown()))
}

/// Returns the transactions of a response, after a warning if the list may be incomplete.
fn warned(response: ListTransactionsResponse, streams: &mut Streams<'_>) -> Result<Vec<Transaction>, Failure> {
    for member in response.silent {
        writeln!(streams.err, "Warning: member {member:x} did not respond; the output may be incomplete")?;
    }
    Ok(response.transactions)
}

/// Whether all partitions know that it is committed, but one has yet to write. Recovery cannot hasten that.
fn only_waits_to_write(txn: &Transaction) -> bool {
    txn.parts.iter().all(|part| part.state() == State::Committed)
        && txn.parts.iter().any(|part| part.step() == Step::Decided)
}

pub(crate) fn state(part: &TransactionPart) -> String {
    let state = match part.state() {
        State::Unknown => "unknown".to_owned(),
        State::Prepared => format!("prepared@{}", part.revision),
        State::Committed => format!("committed@{}", part.revision),
        State::Aborted => "aborted".to_owned(),
    };
    state + &describe_step(part.step()).map_or_default(|step| format!(" ({step})"))
}

fn table(transactions: &[Transaction]) -> String {
    let mut out =
        format!("{:<34} {:<16} {:>8} {:<12} {:>8}  partitions\n", "id", "coordinator", "age", "protocol", "waiting");
    for txn in transactions {
        let age = if txn.age_ms == 0 { "over".to_owned() } else { format!("{:.1} s", txn.age_ms as f64 / 1000.0) };
        let parts: Vec<_> = txn.parts.iter().map(|part| format!("{} {}", part.partition, state(part))).collect();
        let (id, protocol, parts) = (&txn.id, &txn.commit_protocol, parts.join(", "));
        // Writing to a `String` cannot fail.
        let _ = writeln!(out, "{id:<34} {:<16x} {age:>8} {protocol:<12} {:>8}  {parts}", txn.coordinator, txn.waiting);
    }
    out
}

/// The waits of a transaction, one line for each pair of transactions and partition.
pub(crate) fn waits(txn: &Transaction) -> String {
    let mut out = String::new();
    for part in &txn.parts {
        let (id, partition) = (&txn.id, part.partition);
        // Writing to a `String` cannot fail.
        for other in &part.waits_for {
            let _ = writeln!(out, "{id} waits for {other} in partition {partition}");
        }
        for other in &part.waiting {
            let _ = writeln!(out, "{other} waits for {id} in partition {partition}");
        }
        if part.waiting_omitted > 0 {
            let _ = writeln!(out, "others wait for {id} in partition {partition}: {}", part.waiting_omitted);
        }
        if part.waiting_writes > 0 {
            let _ = writeln!(out, "requests of partition {partition} alone wait for {id}: {}", part.waiting_writes);
        }
    }
    out
}

pub(crate) fn as_json(txn: &Transaction) -> Value {
    let part = |part: &TransactionPart| {
        json!({
            "partition": part.partition,
            "state": part.state().as_str_name().to_lowercase(),
            "step": part.step().as_str_name().to_lowercase(),
            "revision": part.revision,
            "leader": part.leader,
            "waits_for": part.waits_for,
            "waiting": part.waiting,
            "waiting_omitted": part.waiting_omitted,
            "waiting_writes": part.waiting_writes,
            "locked_us": part.locked_us,
            "stamped_us": part.stamped_us,
            "prepared_us": part.prepared_us,
            "finished_us": part.finished_us,
        })
    };
    json!({
        "id": txn.id,
        "coordinator": txn.coordinator,
        "age_ms": txn.age_ms,
        "commit_protocol": txn.commit_protocol,
        "deciding_groups": txn.deciding_groups,
        "ordered": txn.ordered,
        "failed_early": txn.failed_early,
        "waiting": txn.waiting,
        "tries": txn.tries,
        "rounds": txn.rounds,
        "took_us": txn.took_us,
        "parts": txn.parts.iter().map(part).collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transaction_needs_no_resolution_once_all_partitions_know_of_its_commit() {
        let part = |state: State, step: Step| TransactionPart {
            state: state.into(),
            step: step.into(),
            revision: 7,
            ..Default::default()
        };
        let decided = part(State::Committed, Step::Decided);
        assert_eq!(state(&decided), "committed@7 (waiting to write)");
        let with = |other| Transaction { parts: vec![decided.clone(), other], ..Default::default() };
        assert!(only_waits_to_write(&with(part(State::Committed, Step::None))));
        assert!(!only_waits_to_write(&with(part(State::Prepared, Step::Voted))));
    }

    #[test]
    fn transactions_are_formatted_as_a_table() {
        let part = |partition, state: State, revision| TransactionPart {
            partition,
            state: state.into(),
            revision,
            ..Default::default()
        };
        let txn = Transaction {
            id: "ab-1".to_owned(),
            coordinator: 0xab,
            age_ms: 1500,
            commit_protocol: "parallel".to_owned(),
            parts: vec![part(1, State::Prepared, 7), part(2, State::Unknown, 0)],
            waiting: 2,
            ..Default::default()
        };
        let over = Transaction { age_ms: 0, parts: vec![part(3, State::Committed, 9)], ..txn.clone() };
        assert_eq!(
            table(&[txn, over]),
            "id                                 coordinator           age protocol      waiting  partitions\n\
             ab-1                               ab                  1.5 s parallel            2  1 prepared@7, 2 unknown\n\
             ab-1                               ab                   over parallel            2  3 committed@9\n"
        );
    }
}
