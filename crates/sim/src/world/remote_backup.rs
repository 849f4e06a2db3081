//! Saves a snapshot with the server's code (`node::remote::snapshot`), from the stores of several machines.
//!
//! Invariant: no simulated time passes and no message is sent, so saving does not affect the run. Calls go directly to
//! the holder, and some of their replies are lost, so that other holders continue.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use base::{Fault, GroupId, Instant, NodeId, Revision};
use mvcc::{Batch, Engine as _, MemEngine, View};
use node::remote::read::Error;
use node::remote::snapshot::{Download, Host, Pins, serve};
use node::remote::{Call, CallFailure, Caller, HolderError, Holders, Locator, Reply};
use placement::{Partitioning, Table};

use crate::stores::Stores;

/// Small enough for most holders to need several pages.
const PAGE_BYTES: usize = 200;
/// One reply of this many is lost.
const LOSS_PERIOD: u64 = 7;

/// The machines at one moment.
pub(crate) struct Cluster {
    stores: BTreeMap<NodeId, Stores>,
    /// The replicas that can be read at the revision.
    usable: Table,
    revision: Revision,
    pins: RefCell<BTreeMap<NodeId, Pins>>,
    calls: Cell<u64>,
    now: Cell<Instant>,
}

struct Member<'a> {
    cluster: &'a Cluster,
    id: NodeId,
    locator: RefCell<Locator>,
}

impl Cluster {
    pub(crate) fn new(stores: BTreeMap<NodeId, Stores>, usable: Table, revision: Revision) -> Self {
        let (pins, calls, now) = Default::default();
        Self { stores, usable, revision, pins, calls, now }
    }

    /// The rows of the snapshot that member `id` saves.
    pub(crate) fn save(&self, id: NodeId, founded: &Partitioning, window: u64) -> Result<Box<dyn View>, Fault> {
        let member = self.member(id);
        let saving = pin!(async {
            let (mut download, mut saved) = (Download::open(&member, 0, founded, window).await?, Batch::default());
            while let Some((rows, rest)) = download.next(&member).await? {
                saved.rows.extend(rows.into_iter().map(|(key, row)| (key, Some(row))));
                download = rest;
            }
            Ok::<_, Error<Fault>>(saved)
        });
        let Poll::Ready(saved) = saving.poll(&mut Context::from_waker(Waker::noop())) else {
            unreachable!("every future of a member is ready at once")
        };
        let engine = MemEngine::new();
        engine.write(saved.map_err(|error| Fault::Refused(format!("the download fails: {error:?}")))?)?;
        Ok(engine.view())
    }

    fn member(&self, id: NodeId) -> Member<'_> {
        let mut locator = Locator::new(id);
        locator.update(Holders::Table(self.usable.clone()));
        Member { cluster: self, id, locator: RefCell::new(locator) }
    }
}

impl Caller for Member<'_> {
    fn locator<T>(&self, with: impl FnOnce(&mut Locator) -> T) -> T {
        with(&mut self.locator.borrow_mut())
    }

    fn now(&self) -> Instant {
        self.cluster.now.get()
    }

    fn retry_timeout(&self) -> Duration {
        Duration::from_secs(3)
    }

    async fn send(&self, to: NodeId, call: &Call) -> Result<Reply, CallFailure> {
        let result = serve(&self.cluster.member(to), &call.partitions, call.body.clone()).await;
        self.cluster.calls.set(self.cluster.calls.get() + 1);
        if self.cluster.calls.get().is_multiple_of(LOSS_PERIOD) {
            return Err(CallFailure::Lost);
        }
        Ok(Reply { leaders: Vec::new(), result: result.map_err(|error| HolderError::Internal(format!("{error:?}"))) })
    }

    async fn pause(&self, duration: Duration) {
        self.cluster.now.set(self.now() + duration);
    }
}

impl Host for Member<'_> {
    type Error = Fault;
    type Caller = Self;

    fn caller(&self) -> &Self {
        self
    }

    fn has_leader(&self) -> bool {
        true
    }

    fn page_bytes(&self) -> usize {
        PAGE_BYTES
    }

    fn view(&self, group: GroupId) -> Result<Box<dyn View>, Fault> {
        Ok(self.cluster.stores[&self.id].view(group))
    }

    fn pins<T>(&self, with: impl FnOnce(&mut Pins) -> T) -> T {
        with(self.cluster.pins.borrow_mut().entry(self.id).or_default())
    }

    async fn catch_up(&self) -> Result<(), Fault> {
        Ok(())
    }

    async fn read_barrier(&self, _: Vec<GroupId>) -> Result<Revision, Fault> {
        Ok(self.cluster.revision)
    }

    async fn run<T: Send + 'static>(&self, read: impl FnOnce() -> T + Send + 'static) -> Result<T, Fault> {
        Ok(read())
    }
}
