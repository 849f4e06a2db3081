//! The durable steps by which a machine creates, deletes and recovers a replica.
//!
//! Invariant: the log and the rows of a deleted replica are durably gone before another replica of its group is listed.

use std::ops::Bound;
use std::rc::Rc;
use std::sync::Arc;

use base::{Ballot, Fault, GroupId, ReplicaId};
use kernel::{Mark, Record, Recovered};
use mvcc::{Batch, Engine as _, State, View};
use node::moves::{self, ReplicaChange};
use node::refound::Refounding;
use node::{Event, GroupStart};
use placement::Topology;
use storage::Wal;
use storage::wal::{RecoveredLog, WalOptions};

use super::{Machine, Process, Running, encode_mark, identity, store};
use crate::config::Config;
use crate::identity::{Holdings, Identity};
use crate::plan::Shape;
use crate::routes::Routes;

/// A change of a replica that the host is making.
#[derive(Clone)]
pub(crate) struct PendingChange {
    pub(crate) change: ReplicaChange,
    pub(crate) topology: Arc<Topology>,
    pub(crate) stage: Stage,
}

/// The next step of a change.
#[derive(Clone)]
pub(crate) enum Stage {
    /// Close the old replica once its jobs are done. A recovery first writes the new state.
    Drain,
    /// Replace the log of a recovered partition by one that starts at this mark.
    RestartLog(Mark),
    /// Write the identity file.
    List,
    DeleteLog,
    DeleteRows,
    Open,
}

impl Machine {
    /// Prepares a spare machine to join a managed cluster, which has responded with this topology.
    pub(crate) fn join(&mut self, topology: Arc<Topology>) {
        self.initial = Holdings { replicas: [(GroupId::META, ReplicaId(self.id.0))].into(), topology };
        self.replicas.replace(self.initial.replicas.clone());
    }

    /// Creates its data directory with these records in the log, and with an empty engine.
    pub(crate) fn store_logs(
        &mut self,
        shape: &Shape,
        incarnation: u64,
        batch: &[(GroupId, Vec<Record>)],
    ) -> Result<(), Fault> {
        let options = WalOptions { segment_bytes: shape.segment_bytes, may_create: true };
        let (mut wal, _) = Wal::open(Arc::new(self.disk.clone()), identity(self.id, incarnation), options)?;
        let lsn = wal.next_lsn();
        wal.append(lsn, batch)?;
        wal.sync()?;
        self.ledger.issue(lsn, batch);
        self.ledger.synced(lsn);
        Identity { incarnation, is_ready: true, holdings: None }.write(&self.disk)
    }

    /// The ID of its replica of a group.
    pub(crate) fn replica_id(&self, group: GroupId) -> Option<ReplicaId> {
        self.replicas.borrow().get(&group).copied()
    }

    /// Whether it is running, and may read its replica of a partition.
    pub(crate) fn is_readable(&self, partition: GroupId) -> bool {
        self.process.as_ref().is_some_and(|process| process.freshness.readable().any(|group| group == partition))
    }

    /// Whether its engine has rows of a group, listed or not.
    pub(crate) fn has_rows(&self, group: GroupId) -> bool {
        store(&self.engine, group).view().scan(Bound::Unbounded, Bound::Unbounded).next().is_some()
    }

    /// Makes its replica of a group inaccessible.
    pub(crate) fn close(&mut self, group: GroupId) {
        self.replicas.borrow_mut().remove(&group);
        let process = self.running();
        process.groups.set(group, None);
        process.freshness.remove(group);
    }

    /// Installs the routing by the topology that it follows. Returns the previous one, if it had other partitions.
    pub(crate) fn follow_splits(&mut self, config: &Config) -> Option<Rc<Routes>> {
        let topology = Arc::clone(&self.running().topology);
        (topology.epoch > self.routes().routing().epoch()).then(|| {
            let routes = Routes::of(config, &topology);
            self.running().freshness.follow(&routes.partitions().collect::<Vec<_>>());
            self.routes.replace(Rc::new(routes))
        })
    }

    /// Durably writes the first state of a replica of a new group, which is not listed yet.
    pub(crate) fn found(&mut self, group: GroupId, mark: &Mark) -> Result<(), Fault> {
        self.used.insert(group);
        let store = store(&self.engine, group);
        store.write(mvcc::Machine::open(&store)?.begin(store.view())?.finish(encode_mark(mark)).0)?;
        self.flush()
    }

    /// Durably lists a replica of a group, or none, together with the topology that requires it.
    pub(crate) fn list(
        &mut self,
        group: GroupId,
        replica: Option<ReplicaId>,
        topology: &Arc<Topology>,
    ) -> Result<(), Fault> {
        self.used.insert(group);
        let Process { holdings, incarnation, .. } = self.running();
        holdings.replicas.remove(&group);
        holdings.replicas.extend(replica.map(|replica| (group, replica)));
        if moves::is_newer(topology, &holdings.topology) {
            holdings.topology = Arc::clone(topology);
        }
        Identity { incarnation: *incarnation, is_ready: true, holdings: Some(holdings.clone()) }.write(&self.disk)
    }

    /// Durably deletes the log of a group. With a mark, the same write starts a new log there.
    pub(crate) fn restart_log(&mut self, group: GroupId, mark: Option<&Mark>) -> Result<(), Fault> {
        let records = mark.map_or_default(|mark| {
            let (promised, commit) = (mark.position.stamp, mark.position.index);
            let hard_state = Record::HardState { promised, accepted: Ballot::ZERO, commit };
            vec![Record::Compact { base: mark.position, keep_suffix: false }, hard_state]
        });
        let wal = &mut self.running().wal;
        match mark {
            Some(mark) => wal.restart(group, mark.position)?,
            None => wal.forget(group)?,
        }
        wal.sync()?;
        self.ledger.restart(group, &records);
        Ok(())
    }

    /// Durably deletes the rows of a group.
    pub(crate) fn delete_rows(&mut self, group: GroupId) -> Result<(), Fault> {
        let store = store(&self.engine, group);
        let view = store.view();
        let rows = view.scan(Bound::Unbounded, Bound::Unbounded).map(|row| row.map(|(key, _)| (key, None)));
        store.write(Batch { rows: rows.collect::<Result<_, _>>()? })?;
        self.checkpoints.remove(&group);
        self.flush()
    }

    /// At a start, deletes what is left of the groups that are not listed.
    pub(super) fn wipe_unlisted(&mut self, wal: &mut Wal, log: &RecoveredLog) -> Result<(), Fault> {
        for group in self.used.clone() {
            if self.holds(group) {
                continue;
            }
            if log.groups().contains(&group) {
                wal.forget(group)?;
                wal.sync()?;
            }
            self.ledger.restart(group, &[]);
            if self.has_rows(group) {
                self.delete_rows(group)?;
            }
        }
        Ok(())
    }

    /// Durably writes the first state of a partition that is founded again, and returns its mark.
    pub(crate) fn refound(
        &mut self,
        config: &Config,
        shape: &Shape,
        group: GroupId,
        refounding: Refounding,
    ) -> Result<Mark, Fault> {
        let options = WalOptions { segment_bytes: shape.segment_bytes, may_create: false };
        let identity = identity(self.id, self.running().incarnation);
        let copy = self.disk.fork();
        // A power loss that is planned for the machine must not strike the copy.
        copy.power_off_after(u32::MAX.into());
        let (mut wal, log) = Wal::open(Arc::new(copy), identity, options)?;
        let Recovered { mark, entries, .. } = log.group(&mut wal, group, self.mark(&self.engine, group, config)?)?;
        let mark = refounding.run(&store(&self.engine, group), mark, entries, &*self.view(GroupId::META))?;
        self.flush()?;
        Ok(mark)
    }

    /// Opens the listed replica of a group, whose log is empty. Returns the events for the node.
    pub(crate) fn open(
        &mut self,
        config: &Config,
        shape: &Shape,
        group: GroupId,
        random: u64,
    ) -> Result<Vec<Event>, Fault> {
        let replica = self.running().holdings.replicas[&group];
        self.replicas.borrow_mut().insert(group, replica);
        self.maybe_begin_import(config, group)?;
        let mark = self.mark(&self.engine, group, config)?;
        let (base, last) = (mark.position, mark.position.index);
        let recovered = Recovered { promised: base.stamp, commit: last, base, last, mark, ..Recovered::default() };
        let running = Running::new(mvcc::Machine::open(&self.store(group))?, last);
        self.running().groups.set(group, Some(running));
        let start = Some(Box::new(GroupStart { config: self.replica(config, shape, group, random), recovered }));
        Ok([Event::ReplicaChanged { group, start }].into_iter().chain(loaded(group, &*self.view(group))?).collect())
    }

    /// Makes an empty store of a standby import. A real standby starts from a restored store, so its later replicas get
    /// a snapshot. Here they may replay the log from its start, and must then begin like the first ones.
    pub(super) fn maybe_begin_import(&self, config: &Config, group: GroupId) -> Result<(), Fault> {
        let store = self.store(group);
        if !config.imports || mvcc::mark(&*store.view())?.is_some() {
            return Ok(());
        }
        let mut state = mvcc::Machine::open(&store)?;
        let mut apply = state.begin(store.view())?;
        apply.begin_import(State::FRESH.compacted)?;
        store.write(apply.finish(encode_mark(&self.mark(&self.engine, group, config)?)).0)
    }

    /// Hides from readers what the partitions of a standby have applied beyond the cursor of group 0.
    pub(crate) fn publish_cursor(&mut self, config: &Config) {
        if let Some(process) = self.process.as_mut().filter(|_| config.imports) {
            let import = process.groups[GroupId::META].state.import();
            process.freshness.imported(import.map(|import| import.cursor.revision));
        }
    }

    fn running(&mut self) -> &mut Process {
        self.process.as_mut().expect("only a running machine changes its replicas")
    }
}

/// The topology in a state of group 0.
pub(crate) fn stored_topology(view: &dyn View) -> Result<Option<Arc<Topology>>, Fault> {
    let corrupt = |detail| Fault::corrupt("the topology", detail);
    let decode = |(_, bytes)| Topology::decode(bytes).map(Arc::new).map_err(|error| corrupt(error.to_string()));
    mvcc::topology(view)?.map(decode).transpose()
}

/// The events that tell a node what a group's state contains.
pub(crate) fn loaded(group: GroupId, view: &dyn View) -> Result<[Event; 4], Fault> {
    Ok([
        Event::LeasesLoaded { group, leases: mvcc::leases(view)? },
        Event::TransactionsLoaded { group, kept: mvcc::txn_records(view)? },
        Event::reservation_of(group, view)?,
        Event::ClusterVersionReached { group, version: mvcc::cluster_version(view)? },
    ])
}
