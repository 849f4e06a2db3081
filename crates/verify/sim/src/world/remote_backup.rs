//! Saves a snapshot with the server's code (`procedures::remote::snapshot`), from the stores of several machines.
//!
//! Invariant: no simulated time passes and no message is sent, so saving does not affect the run. Calls go directly to
//! the holder, and some of their replies are lost, so that other holders continue.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use base::{Fault, Instant, NodeId, Revision};
use mvcc::{Batch, Engine as _, MemEngine, View};
use node::{Request, Response};
use placement::{Partitioning, Table};
use procedures::consistency::Freshness;
use procedures::remote::read;
use procedures::remote::snapshot::{Download, Pins, SnapshotHost, serve};
use procedures::remote::{Call, CallFailure, HolderError, Holders, Locator, Reply};

use super::procedure_host::{Completion, Error, SimHost, Step};
use crate::machine::Machine;

/// Small enough for most holders to need several pages.
const PAGE_BYTES: usize = 200;
/// One reply of this many is lost.
const LOSS_PERIOD: u64 = 7;

/// The machines at one moment.
pub(super) struct Cluster {
    hosts: BTreeMap<NodeId, SimHost>,
    revision: Revision,
    calls: Cell<u64>,
    now: Cell<Instant>,
}

impl Cluster {
    /// `usable` has the replicas that can be read at the revision.
    pub(super) fn new<'a>(machines: impl Iterator<Item = &'a Machine>, usable: &Table, revision: Revision) -> Self {
        let host = |machine: &Machine| {
            let id = machine.id;
            let mut locator = Locator::new(id);
            locator.update(Holders::Table(usable.clone()));
            let host = SimHost::new(machine, Rc::new(RefCell::new(locator)));
            host.freshness.replace(Freshness::new(usable.held_by(id)));
            host.has_leader.set(true);
            (id, host)
        };
        Self { hosts: machines.map(host).collect(), revision, calls: Cell::new(0), now: Cell::default() }
    }

    /// The rows of the snapshot that member `id` saves.
    pub(super) fn save(&self, id: NodeId, founded: &Partitioning, window: u64) -> Result<Box<dyn View>, Fault> {
        let host = &self.hosts[&id];
        let saved = self.run(host, async {
            let (mut download, mut saved) = (Download::open(host, 0, founded, window).await?, Batch::default());
            while let Some((rows, rest)) = download.next(host).await? {
                saved.rows.extend(rows.into_iter().map(|(key, row)| (key, Some(row))));
                download = rest;
            }
            Ok::<_, read::Error<Error>>(saved)
        });
        let engine = MemEngine::new();
        engine.write(saved.map_err(|error| Fault::Refused(format!("the download fails: {error:?}")))?)?;
        Ok(engine.view())
    }

    /// Runs a procedure of `host` to its end, and completes each of its steps at once.
    fn run<T>(&self, host: &SimHost, procedure: impl Future<Output = T>) -> T {
        let mut procedure = pin!(procedure);
        loop {
            host.now.set(self.now.get());
            if let Poll::Ready(result) = procedure.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
                return result;
            }
            for (step, promise) in host.steps.take() {
                promise.fulfill(match step {
                    Step::Request(Request::Read { .. }) => Completion::Response(Response::ReadReady),
                    Step::Request(_) | Step::Transact(..) => Completion::Response(Response::ReadReadyAt(self.revision)),
                    Step::Call(to, call) => Completion::Reply(self.call(&self.hosts[&to], &call)),
                    Step::Sleep(duration) => {
                        self.now.set(self.now.get() + duration);
                        Completion::Elapsed
                    }
                });
            }
        }
    }

    fn call(&self, holder: &SimHost, call: &Call) -> Result<Reply, CallFailure> {
        let result = self.run(holder, serve(holder, &call.partitions, call.body.clone()));
        self.calls.set(self.calls.get() + 1);
        if self.calls.get().is_multiple_of(LOSS_PERIOD) {
            return Err(CallFailure::Lost);
        }
        Ok(Reply { leaders: Vec::new(), result: result.map_err(|error| HolderError::Internal(format!("{error:?}"))) })
    }
}

impl SnapshotHost for SimHost {
    fn page_bytes(&self) -> usize {
        PAGE_BYTES
    }

    fn pins<T>(&self, with: impl FnOnce(&mut Pins) -> T) -> T {
        with(&mut self.pins.borrow_mut())
    }
}
