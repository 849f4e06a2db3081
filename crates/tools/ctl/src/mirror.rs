//! `make-mirror`: copies the keys with a prefix to another cluster, and then every change to them.
//!
//! Invariant: the destination receives each change once and in order. A broken watch resumes after the last revision
//! that was written, and a write that fails ends the command, because its outcome may be unknown.

use std::cell::Cell;
use std::ffi::OsString;
use std::sync::Arc;
use std::time::Duration;

use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::{DeleteRangeRequest, PutRequest, RequestOp, TxnRequest, WatchCreateRequest};
use api::mvccpb::Event;
use api::mvccpb::event::EventType;
use bytes::Bytes;
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, value_parser};
use connect::flags::go_bool;
use connect::follow::{Ended, Follow, Position, revision_of};
use connect::{Client, Failure, Settings};
use sinew_client::raw::{Call, Connection, Kind, RETRY_BACKOFF};
use tokio::time::sleep;
use tonic::Status;

use crate::kv::{bytes_of, span};
use crate::store::{DestFlags, Error, PageSource, Pages, Store};
use crate::streams::Streams;

/// How often the number of copied keys and changes is printed, as in etcdctl.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);

/// Arguments of `make-mirror`.
#[derive(Debug, Args)]
#[command(after_help = "Runs until it is stopped, and prints the number of its writes every 30 seconds. It copies
neither revisions, leases nor users, and keeps the other keys of the destination. To copy a
whole store with all of those, use `sinew migrate`.

Examples:
  sinew make-mirror 10.0.1.1:2379 --endpoints 10.0.0.1:2379
  sinew make-mirror 10.0.1.1:2379 --prefix config/ --dest-prefix east/config/")]
pub struct MirrorArgs {
    /// Endpoint of the cluster to write to
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    destination: String,
    /// Copy only the keys that start with this prefix
    #[arg(long)]
    prefix: Option<OsString>,
    /// Skip the existing keys, and copy the changes from this revision on
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    rev: i64,
    /// Maximum number of operations in a transaction at the destination; a larger revision is split
    #[arg(long, default_value_t = 128, value_name = "COUNT", value_parser = value_parser!(u32).range(1..))]
    max_txn_ops: u32,
    /// Replace the prefix by this one at the destination
    #[arg(long, value_name = "PREFIX")]
    dest_prefix: Option<OsString>,
    /// Remove the prefix at the destination
    #[arg(long)]
    no_dest_prefix: bool,
    /// Set to false to use TLS for a destination without a scheme, even if no certificate is given
    #[arg(long, num_args = 0..=1, require_equals = true, value_name = "BOOL", default_missing_value = "true",
        value_parser = go_bool)]
    dest_insecure_transport: Option<bool>,
    #[command(flatten)]
    dest: DestFlags,
}

/// The cluster that is written to.
struct Destination {
    connection: Connection,
    call: Call,
    /// The length of the prefix at the source.
    prefix_bytes: usize,
    prefix: Vec<u8>,
    txn_ops_max: usize,
    writes: Cell<usize>,
}

/// Runs `make-mirror`, which ends only with an error.
pub(crate) async fn run(arguments: &MirrorArgs, settings: Settings, streams: &mut Streams<'_>) -> Result<(), Failure> {
    let destination = Destination::new(arguments, &settings)?;
    let range = span(arguments.prefix.as_slice(), true, false)?;
    let source = Store::new("the source", "--user", settings).with_probe_of(range.0.clone()).without_exemption();
    let mut copying = std::pin::pin!(copy(&source, range, arguments.rev, &destination));
    loop {
        tokio::select! {
            Err(error) = &mut copying => return Err(error.into()),
            () = sleep(REPORT_INTERVAL) => writeln!(streams.out, "{}", destination.writes.get())?,
        }
    }
}

async fn copy(source: &Store, range: (Bytes, Bytes), from: i64, destination: &Destination) -> Result<!, Error> {
    let mut copied = match from > 1 {
        true => from - 1,
        false => copy_keys(source, range.clone(), destination).await?,
    };
    loop {
        let (key, range_end) = range.clone();
        let create = WatchCreateRequest { key, range_end, start_revision: copied + 1, ..Default::default() };
        let position = || Position::new(copied, false);
        let opened = source.with_link(async |link| {
            let follow = link.in_time(Follow::open(&link.session, create.clone(), position(), usize::MAX)).await?;
            Ok((Arc::clone(link), follow))
        });
        let (link, follow) = opened.await?;
        let status = match copy_changes(follow, &mut copied, destination).await? {
            Ended::Compacted(_) => {
                return Err(Error::fatal(format!(
                    "the source has compacted the changes after revision {copied}: delete the copied keys, and start \
                     again without --rev"
                )));
            }
            Ended::Failed(status) => status,
            Ended::Closed => Status::unavailable("the watch ended"),
            Ended::Canceled(reason) => Status::unavailable(format!("the watch was canceled: {reason}")),
        };
        match source.release_if_failed(&link, Err::<!, _>(link.error(status))) {
            Err(Error::Unavailable(_)) => sleep(RETRY_BACKOFF).await,
            Err(error) => return Err(error),
        }
    }
}

/// Copies the keys at the current revision, and returns it.
async fn copy_keys(source: &Store, range: (Bytes, Bytes), destination: &Destination) -> Result<i64, Error> {
    let revision = source.revision().await?;
    let mut pages = Pages::of_range(PageSource::Store(source), revision, range);
    loop {
        pages.fill().await?;
        let Some(kv) = pages.keys.pop_front() else { return Ok(revision) };
        let put = Event { r#type: EventType::Put.into(), kv: Some(kv), prev_kv: None };
        destination.write(&[put]).await?;
    }
}

/// Copies whole revisions until the watch ends, and advances `copied` past them.
async fn copy_changes(mut follow: Follow, copied: &mut i64, destination: &Destination) -> Result<Ended, Failure> {
    // The events of a revision may arrive in several updates.
    let mut pending = Vec::new();
    loop {
        let update = match follow.next().await {
            Ok(update) => update,
            Err(ended) => return Ok(ended),
        };
        pending.extend(update.events);
        let complete = pending.partition_point(|event| revision_of(event) <= update.complete);
        for events in pending[..complete].chunk_by(|one, other| revision_of(one) == revision_of(other)) {
            destination.write(events).await?;
        }
        pending.drain(..complete);
        *copied = update.complete;
    }
}

impl Destination {
    fn new(arguments: &MirrorArgs, settings: &Settings) -> Result<Self, Failure> {
        let source_prefix = arguments.prefix.as_ref().map_or_default(bytes_of);
        let replacement = arguments.dest_prefix.as_ref().map_or_default(bytes_of);
        let prefix = match (arguments.no_dest_prefix, replacement.is_empty()) {
            (true, false) => {
                return Err(Failure::Usage(
                    "`--dest-prefix` and `--no-dest-prefix` cannot be set at the same time, choose one".to_owned(),
                ));
            }
            (false, true) => source_prefix.clone(),
            (true, true) | (false, false) => replacement,
        };
        let mut endpoint = arguments.destination.clone();
        if arguments.dest_insecure_transport == Some(false) && !endpoint.contains("://") {
            endpoint.insert_str(0, "https://");
        }
        let client = Client::new(&arguments.dest.settings(&[endpoint], settings)?);
        Ok(Self {
            connection: Connection::new(&client),
            call: client.call_options(Kind::Write),
            prefix_bytes: source_prefix.len(),
            prefix,
            txn_ops_max: arguments.max_txn_ops as usize,
            writes: Cell::new(0),
        })
    }

    /// Applies the events of one revision, atomically unless they exceed `--max-txn-ops`.
    async fn write(&self, events: &[Event]) -> Result<(), Failure> {
        for part in events.chunks(self.txn_ops_max) {
            let success = part.iter().map(|event| self.operation(event)).collect();
            let written = self.connection.call(&self.call, TxnRequest { success, ..Default::default() }).await;
            written.map_err(|error| Failure::Request(format!("cannot write to the destination: {}", error.cause)))?;
            self.writes.set(self.writes.get() + part.len());
        }
        Ok(())
    }

    fn operation(&self, event: &Event) -> RequestOp {
        let kv = event.kv.clone().unwrap_or_default();
        let rest = kv.key.get(self.prefix_bytes..).unwrap_or_default();
        let key = [&self.prefix[..], rest].concat().into();
        let request = match event.r#type() {
            EventType::Put => Request::RequestPut(PutRequest { key, value: kv.value, ..Default::default() }),
            EventType::Delete => Request::RequestDeleteRange(DeleteRangeRequest { key, ..Default::default() }),
        };
        RequestOp { request: Some(request) }
    }
}
