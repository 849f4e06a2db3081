//! Streams the store to a client in the format of `sinew snapshot save`. Several partitions are merged into one store.
//!
//! Invariant: the last chunk and the digest are sent only after all rows, so a snapshot that fails is never a valid
//! file.

use std::sync::Arc;

use api::etcdserverpb as pb;
use base::{Fault, limits};
use member::errors::{self, Error};
use member::request::{Backups, Contents, RemoteBackup, RequestPath, WithoutLeader};
use member::shared::requester::Requester;
use member::state::MemberState;
use node::revision_oracle::WINDOW;
use procedures::backup::Backup;
use procedures::remote::snapshot::Rows;
use storage::{Chunk, ChunkBuilder, SnapshotFrames, SnapshotReader};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::SendTimeoutError;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

/// The storage version of the etcd release whose API is served.
pub(super) const STORAGE_VERSION: &str = "3.7.0";
/// Chunks of a snapshot read ahead of the client.
const SNAPSHOT_AHEAD: usize = 2;

type Piece = Result<pb::SnapshotResponse, Status>;

/// Serves snapshots to clients.
#[derive(Clone)]
pub(super) struct Snapshots {
    state: Arc<MemberState>,
    backups: Arc<Backups>,
}

impl Snapshots {
    pub(super) fn new(path: &RequestPath) -> Self {
        Self { state: Arc::clone(&path.state), backups: Arc::clone(&path.backups) }
    }

    /// The pieces of a snapshot, produced at the client's pace.
    pub(super) async fn stream(&self, without_leader: WithoutLeader) -> Result<ReceiverStream<Piece>, Error> {
        let contents = self.backups.open(without_leader).await?;
        let (sender, pieces) = mpsc::channel(SNAPSHOT_AHEAD);
        let file = FileEncoder { frames: SnapshotFrames::default(), bytes_left: self.state.maintenance.sizes.taken() };
        match contents {
            Contents::Local { cluster, partitions, permit } => {
                let (founded, runtime) = (self.state.stores.routing.founded().clone(), Handle::current());
                tokio::task::spawn_blocking(move || {
                    let backup = Backup::new(cluster, partitions, &founded, WINDOW);
                    if let Err(fault) = backup.and_then(|backup| send_local(backup, file, &sender, &runtime)) {
                        runtime.spawn(fail(sender, Error::from(fault).into()));
                    }
                    drop(permit);
                });
            }
            Contents::Remote(backup) => {
                tokio::spawn(Requester::current().scope(async move {
                    if let Err(error) = send_remote(backup, file, &sender).await {
                        fail(sender, error.into()).await;
                    }
                }));
            }
        }
        Ok(ReceiverStream::new(pieces))
    }
}

/// Converts chunks to responses.
struct FileEncoder {
    frames: SnapshotFrames,
    /// An estimate; only the zero at the end is exact.
    bytes_left: u64,
}

impl FileEncoder {
    fn encode(&mut self, chunk: &Chunk) -> pb::SnapshotResponse {
        let blob = self.frames.frame(chunk);
        self.bytes_left = if chunk.last { 0 } else { self.bytes_left.saturating_sub(blob.len() as u64).max(1) };
        let version = if chunk.sequence == 0 { STORAGE_VERSION.into() } else { String::new() };
        pb::SnapshotResponse { header: None, remaining_bytes: self.bytes_left, blob, version }
    }

    /// The responses for the chunks that these rows complete.
    fn encode_rows(&mut self, chunks: &mut ChunkBuilder, rows: Rows) -> Vec<pb::SnapshotResponse> {
        let completed = rows.into_iter().filter_map(|(key, value)| chunks.push(&key, &mvcc::saved_value(&key, value)?));
        completed.map(|chunk| self.encode(&chunk)).collect()
    }
}

/// Runs on a blocking thread.
fn send_local(
    backup: Backup,
    mut file: FileEncoder,
    sender: &mpsc::Sender<Piece>,
    runtime: &Handle,
) -> Result<(), Fault> {
    let mut reader = SnapshotReader::new(backup.rows).filter_map(mvcc::saved_value);
    while let Some(chunk) = reader.next_chunk()? {
        if !runtime.block_on(send(sender, file.encode(&chunk))) {
            break;
        }
    }
    Ok(())
}

/// Runs on a client thread, and computes the checksums on blocking threads.
async fn send_remote(
    mut backup: RemoteBackup,
    mut file: FileEncoder,
    sender: &mpsc::Sender<Piece>,
) -> Result<(), Error> {
    let mut chunks = ChunkBuilder::default();
    while let Some((rows, rest)) = backup.next().await? {
        backup = rest;
        let encoded = tokio::task::spawn_blocking(move || (file.encode_rows(&mut chunks, rows), file, chunks));
        let responses;
        (responses, file, chunks) = encoded.await.map_err(|_| errors::stopped())?;
        for response in responses {
            if !send(sender, response).await {
                return Ok(());
            }
        }
    }
    let last = tokio::task::spawn_blocking(move || file.encode(&chunks.finish()));
    send(sender, last.await.map_err(|_| errors::stopped())?).await;
    Ok(())
}

/// Sends at the client's pace, and returns whether it still reads. A client that stops loses its permit to others.
async fn send(sender: &mpsc::Sender<Piece>, response: pb::SnapshotResponse) -> bool {
    let result = sender.send_timeout(Ok(response), limits::SNAPSHOT_STALL_MAX).await;
    if let Err(SendTimeoutError::Timeout(_)) = result {
        // The error is sent by a separate task, so that the permit is released immediately.
        tokio::spawn(fail(sender.clone(), errors::snapshot_stalled()));
    }
    result.is_ok()
}

/// Ends the stream with an error, unless the client has disconnected.
async fn fail(sender: mpsc::Sender<Piece>, status: Status) {
    drop(sender.send(Err(status)).await);
}
