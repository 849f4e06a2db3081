//! The I/O thread: reads log entries for lagging followers, and reads and writes snapshot chunks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::time::Instant;

use base::{Fault, GroupId};
use bytes::Bytes;
use kernel::{LoadRequest, Mark, Replay};
use mvcc::Space;
use node::{Event, SnapshotId};
use storage::disk::is_full;
use storage::wal::Loaded;
use storage::{FreeSpace, LsmEngine, SnapshotReader, SnapshotWriter, WalReader};
use tokio::sync::mpsc::UnboundedSender;
use tracing::{info, warn};

use crate::host::applier::{ApplyJob, Change, Received};
use crate::host::download_space::DownloadSpace;
use crate::host::usage::ReceivedBytes;
use crate::shared::damage::Damage;
use crate::shared::disk_space::usable_bytes;

/// A job for the I/O thread, named after the effect that requests it.
pub(crate) enum IoJob {
    Load(GroupId, LoadRequest),
    SnapshotOpen(GroupId, SnapshotId),
    SnapshotRead(SnapshotId),
    SnapshotClose(SnapshotId),
    SnapshotWrite { group: GroupId, id: SnapshotId, sequence: u64, chunk: Bytes },
    SnapshotInstall { group: GroupId, id: SnapshotId, mark: Mark, replay: Option<Box<Replay>> },
    SnapshotDiscard(SnapshotId),
    ChangeReplica(Change),
}

pub(crate) struct IoThread {
    engine: Arc<LsmEngine>,
    log: WalReader,
    node: UnboundedSender<Vec<Event>>,
    apply: UnboundedSender<ApplyJob>,
    outgoing: BTreeMap<SnapshotId, (GroupId, SnapshotReader)>,
    incoming: BTreeMap<SnapshotId, (GroupId, SnapshotWriter)>,
    received: Arc<ReceivedBytes>,
    damage: Arc<Damage>,
    space: DownloadSpace,
}

impl IoThread {
    pub(crate) fn new(
        engine: Arc<LsmEngine>,
        log: WalReader,
        node: UnboundedSender<Vec<Event>>,
        apply: UnboundedSender<ApplyJob>,
        received: Arc<ReceivedBytes>,
        damage: Arc<Damage>,
    ) -> Self {
        let (outgoing, incoming, space) = Default::default();
        Self { engine, log, node, apply, outgoing, incoming, received, damage, space }
    }

    /// Runs until the jobs' sender is gone.
    pub(crate) fn run(mut self, jobs: &Receiver<IoJob>) -> Result<(), Fault> {
        while let Ok(job) = jobs.recv() {
            self.carry_out(job)?;
        }
        Ok(())
    }

    fn carry_out(&mut self, job: IoJob) -> Result<(), Fault> {
        match job {
            IoJob::Load(group, request) => {
                let entries = match self.log.load(group, request.from, request.until, request.bytes_max) {
                    Ok(Loaded::Entries(entries)) => entries,
                    // The entries were compacted meanwhile; the kernel sends a snapshot instead.
                    Ok(Loaded::Compacted(_)) => Vec::new(),
                    // The log remembers its damage, and `log_care` has it compacted.
                    Err(fault) if fault.is_corruption() && self.log.damage().is_some() => Vec::new(),
                    Err(fault) => return Err(fault),
                };
                self.notify(Event::Loaded { group, to: request.to, entries });
            }
            IoJob::SnapshotOpen(group, id) => self.open(group, id).or_else(|fault| self.fail_sending(id, fault))?,
            IoJob::SnapshotRead(id) => match self.outgoing.get_mut(&id).map(|(_, outgoing)| outgoing.next_chunk()) {
                Some(Ok(Some(chunk))) => self.notify(Event::SnapshotChunk { id, chunk: chunk.bytes, last: chunk.last }),
                Some(Err(fault)) => self.fail_sending(id, fault)?,
                Some(Ok(None)) | None => {}
            },
            IoJob::SnapshotClose(id) => drop(self.outgoing.remove(&id)),
            IoJob::SnapshotWrite { group, id, sequence, chunk } => self.write(group, id, sequence, chunk)?,
            IoJob::SnapshotInstall { group, id, mark, replay } => {
                let Some((_, incoming)) = self.incoming.remove(&id) else {
                    self.notify(Event::SnapshotFailed { id });
                    return Ok(());
                };
                info!(%group, index = %mark.position.index, "installing a snapshot");
                let built = match incoming.finish().and_then(|builder| builder.finish(&mark)) {
                    Ok(built) => built,
                    Err(fault) => return self.fail_snapshot(group, id, fault),
                };
                let received = Received { group, id, built, mark, replay, is_installed: Arc::default() };
                // The apply thread is gone only while the process stops.
                drop(self.apply.send(ApplyJob::Install(received)));
            }
            IoJob::SnapshotDiscard(id) => {
                if let Some((group, _)) = self.incoming.remove(&id) {
                    self.forget_incoming(group);
                }
            }
            IoJob::ChangeReplica(change) => {
                self.outgoing.retain(|_, (group, _)| *group != change.group);
                self.forget_incoming(change.group);
                drop(self.apply.send(ApplyJob::ChangeReplica(change)));
            }
        }
        Ok(())
    }

    fn open(&mut self, group: GroupId, id: SnapshotId) -> Result<(), Fault> {
        let view = self.engine.stream_view(Space::of(group)?);
        let Some(mark) = mvcc::mark(&*view)? else {
            // Nothing is applied yet. The receiver must not be able to stop this member.
            self.notify(Event::SnapshotFailed { id });
            return Ok(());
        };
        let mark = kernel::wire::decode_mark(mark)
            .map_err(|error| Fault::corrupt("the log position in the state", error.to_string()))?;
        info!(%group, index = %mark.position.index, "sending a snapshot");
        self.outgoing.insert(id, (group, SnapshotReader::new(view)));
        self.notify(Event::SnapshotOpened { id, mark });
        Ok(())
    }

    /// Reports a snapshot as failed if its files are damaged. This member then repairs them, and another one leads.
    fn fail_sending(&mut self, id: SnapshotId, fault: Fault) -> Result<(), Fault> {
        if !self.engine.is_damage(&fault) {
            return Err(fault);
        }
        warn!(damage = %fault.finding(), "cannot send a snapshot");
        self.outgoing.remove(&id);
        self.notify(Event::SnapshotFailed { id });
        Ok(())
    }

    fn write(&mut self, group: GroupId, id: SnapshotId, sequence: u64, chunk: Bytes) -> Result<(), Fault> {
        if sequence == 0 {
            // A group receives one snapshot at a time: a new one replaces what an earlier sender left unfinished, also
            // on disk.
            self.forget_incoming(group);
            if self.damage.needs_repair(group) && self.received.lock().is_empty() {
                self.space.measured(FreeSpace::at(self.engine.root())?.map_or(u64::MAX, usable_bytes), Instant::now());
            }
            let builder = self.engine.builder(Space::of(group)?)?;
            self.incoming.insert(id, (group, SnapshotWriter::new(builder)));
        }
        if !self.take_space(group, id, chunk.len() as u64) {
            self.forget_incoming(group);
            self.notify(Event::SnapshotFailed { id });
        }
        let Some((_, incoming)) = self.incoming.get_mut(&id) else { return Ok(()) };
        match incoming.take(chunk) {
            Ok(_) => self.notify(Event::SnapshotWritten { id, sequence }),
            Err(fault) => {
                self.incoming.remove(&id);
                return self.fail_snapshot(group, id, fault);
            }
        }
        Ok(())
    }

    /// Counts the bytes of a chunk. Returns false if it belongs to a repair, and must not be written.
    fn take_space(&mut self, group: GroupId, id: SnapshotId, bytes: u64) -> bool {
        let Some((_, incoming)) = self.incoming.get(&id) else { return true };
        *self.received.lock().entry(group).or_default() += bytes;
        if !self.damage.needs_repair(group) {
            return true;
        }
        let is_copied = group != GroupId::META || self.engine.groups().iter().any(|space| !space.is_first());
        let fits =
            !self.damage.has_failed_recently() && self.space.take(group, incoming.disk_bytes() + bytes, is_copied);
        if self.damage.set_lacks_space(!fits) && !fits {
            warn!(%group, "the disk has no space for the snapshot that repairs this replica; free space or enlarge it");
        }
        fits
    }

    fn forget_incoming(&mut self, group: GroupId) {
        self.incoming.retain(|_, (of, _)| *of != group);
        self.space.release(group);
        self.received.lock().remove(&group);
    }

    /// Reports a snapshot that is corrupt or does not fit on the disk as failed, so that it is sent again. Any other
    /// local I/O error stops the node.
    fn fail_snapshot(&self, group: GroupId, id: SnapshotId, fault: Fault) -> Result<(), Fault> {
        self.received.lock().remove(&group);
        if matches!(fault, Fault::Io { .. }) && !is_full(&fault) {
            return Err(fault);
        }
        warn!(%fault, "cannot install the snapshot; the leader will send it again");
        self.notify(Event::SnapshotFailed { id });
        Ok(())
    }

    fn notify(&self, event: Event) {
        // The node thread is gone only while the process stops.
        drop(self.node.send(vec![event]));
    }
}
