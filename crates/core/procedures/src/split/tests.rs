//! Tests of the procedure, on state machines in memory and a clock that advances while the copier sleeps. The orders of
//! events are the concern of `explore::split`.

use std::assert_matches;
use std::cell::{Cell, RefCell};
use std::future::{pending as never, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use base::limits::{SPLIT_SEALED_MAX, SPLIT_STALL_MAX};
use base::{GroupId, Instant, NodeId};
use bytes::Bytes;
use futures_util::FutureExt;
use mvcc::{AddedRules, Command, Outcome, Put, Reject, SplitState, SplitStep, TopologyChange, View};
use placement::{Division, Factor, Growth, PartitionId, PartitionMap, Table, Topology};

use super::{Milestone, SplitHost, pending, run, serve};
use crate::host::test_cluster::{Base, Member, Scenario, deref_to_base};
use crate::remote::{Call, CallFailure, HolderError, Locator, Reply};
use crate::routing::Routing;

const ME: NodeId = NodeId(1);
const KEYS: u64 = 40;
/// This member votes in the first target. Members 2 and 3 hold the second.
const TARGETS: [GroupId; 2] = [GroupId(1), GroupId(2)];

/// What goes wrong.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Trouble {
    None,
    Unreachable(&'static [u64]),
    FrozenAfterSeal,
    NoSpace,
    /// The planner changes the topology just before each of the first three switches.
    BusyPlanner,
}

/// A cluster with one partition that is being split. It plays all members.
struct Cluster {
    trouble: Trouble,
    base: Base,
    switches: Cell<u32>,
    milestones: RefCell<Vec<Milestone>>,
}

deref_to_base!(Cluster);

impl Cluster {
    fn new(trouble: Trouble) -> Self {
        let (switches, milestones) = Default::default();
        let cluster = Self { trouble, base: Base::new(1, 0), switches, milestones };
        for number in 0..KEYS {
            let put = Put { key: format!("/{number}/{number}/key").into(), ..Put::default() };
            cluster.apply(GroupId::META, &Command::Put(put));
        }
        let mut topology = Topology::of_table([1, 2, 3].map(NodeId), &Table::from_iter([]), Factor::One);
        topology.growth = Some(Growth::new(2, vec![PartitionId(0)], 2, Division::Hash(Vec::new())));
        topology.start_attempt(&[vec![ME], vec![NodeId(2), NodeId(3)]]).unwrap();
        cluster.store_topology(&topology);
        cluster
    }

    fn state(&self, group: GroupId) -> mvcc::State {
        mvcc::state(&*self.view(group)).unwrap()
    }

    fn apply(&self, group: GroupId, command: &Command) -> Outcome {
        self.execute(group, &command.encode())
    }

    fn host(&self) -> Member<'_, Self> {
        Member::new(self, ME.0, Locator::new(ME))
    }

    fn topology(&self) -> Arc<Topology> {
        let (_, stored) = mvcc::topology(&*self.view(GroupId::META)).unwrap().unwrap();
        Arc::new(Topology::decode(stored).unwrap())
    }

    fn store_topology(&self, topology: &Topology) {
        let (version, topology) = (topology.version, topology.encode());
        let change = TopologyChange { version, topology, founders: Vec::new(), step: None };
        self.apply(GroupId::META, &Command::Topology(Box::new(change)));
    }
}

impl Scenario for Cluster {
    async fn send(&self, to: NodeId, call: &Call) -> Result<Reply, CallFailure> {
        assert_eq!(call.partitions, [TARGETS[1]], "a local target is reached without a call");
        match self.trouble {
            Trouble::Unreachable(members) if members.contains(&to.0) => Err(CallFailure::NotSent),
            Trouble::FrozenAfterSeal if self.state(GroupId::META).is_sealed() => never().await,
            _ => Ok(Reply {
                leaders: Vec::new(),
                result: serve(&self.host(), &call.partitions, call.body.clone()).await,
            }),
        }
    }

    /// The time passes only if the sleep is polled again, so that whatever else is ready comes first.
    async fn pause(&self, duration: Duration) {
        let mut was_polled = false;
        poll_fn(|_| if std::mem::replace(&mut was_polled, true) { Poll::Ready(()) } else { Poll::Pending }).await;
        self.now.set(self.now.get() + duration);
    }

    fn routing(&self) -> Arc<Routing> {
        Arc::new(Routing::new(&PartitionMap::default(), &self.topology().splits, &AddedRules::default()).unwrap())
    }
}

impl SplitHost for Member<'_, Cluster> {
    fn me(&self) -> NodeId {
        ME
    }

    fn topology(&self) -> Arc<Topology> {
        self.cluster.topology()
    }

    fn led_groups(&self) -> Vec<GroupId> {
        vec![GroupId::META, TARGETS[0]]
    }

    fn replica(&self, group: GroupId) -> Option<Box<dyn View>> {
        Some(self.cluster.view(group))
    }

    fn admit(&self, target: GroupId, space_bytes: u64) -> Result<(), Reject> {
        let is_full = self.cluster.trouble == Trouble::NoSpace && target == TARGETS[1] && space_bytes > 0;
        if is_full { Err(Reject::NoSpace) } else { Ok(()) }
    }

    async fn propose(&self, group: GroupId, payload: Bytes) -> Result<Outcome, HolderError> {
        let command = Command::decode(payload).unwrap();
        let is_switch = matches!(&command, Command::Split(step) if matches!(**step, SplitStep::Switch(_)));
        if is_switch
            && self.cluster.switches.replace(self.cluster.switches.get() + 1) < 3
            && self.cluster.trouble == Trouble::BusyPlanner
        {
            self.cluster.store_topology(&self.cluster.topology().next());
        }
        Ok(self.cluster.apply(group, &command))
    }

    async fn run_read<T: Send + 'static>(&self, read: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        Some(read())
    }

    fn page_events_max(&self) -> usize {
        16
    }

    fn report(&self, _: GroupId, _: u64, milestone: Milestone) {
        self.cluster.milestones.borrow_mut().push(milestone);
    }
}

/// Runs a copier to its end. Returns the cluster, and the reason if the attempt was aborted.
fn check(trouble: Trouble) -> (Cluster, Option<String>) {
    let cluster = Cluster::new(trouble);
    assert_eq!(pending(&cluster.host()), [GroupId::META]);
    {
        let host = cluster.host();
        let mut copier = pin!(run(&host, GroupId::META));
        assert!((0..10_000).any(|_| copier.as_mut().now_or_never().is_some()), "the copier does not end");
    }
    assert_eq!(pending(&cluster.host()), []);
    let (source, reason) = (cluster.state(GroupId::META), cluster.topology().growth.clone().map(|it| it.last_error));
    if reason.is_some() {
        assert_eq!((source.split, source.keys), (SplitState::Reopened { attempt: 1 }, KEYS));
    } else {
        assert_eq!(source.split, SplitState::Retired);
        assert_eq!(TARGETS.map(|target| cluster.state(target).keys).iter().sum::<u64>(), KEYS);
    }
    (cluster, reason)
}

#[test]
fn a_split_without_faults_takes_these_steps_and_never_sleeps() {
    let (cluster, _) = check(Trouble::None);
    let switched = Milestone::Switched { events: KEYS, copy: Duration::ZERO, pause: Duration::ZERO };
    let copies = [Milestone::Copied, Milestone::Copied, Milestone::Copied];
    let expected =
        [&[Milestone::Begun, Milestone::Receiving], &copies[..], &[Milestone::Sealed, Milestone::Opened, switched]];
    assert_eq!(*cluster.milestones.borrow(), expected.concat());
}

#[test]
fn a_switch_that_loses_against_the_planner_is_repeated_at_once() {
    let (cluster, reason) = check(Trouble::BusyPlanner);
    assert_eq!((reason, cluster.switches.get(), cluster.now.get()), (None, 4, Instant(0)));
}

#[test]
fn a_target_is_reached_through_its_next_holder() {
    assert_eq!(check(Trouble::Unreachable(&[2])).1, None);
}

#[test]
fn an_unreachable_target_aborts_the_attempt_without_a_seal() {
    let (cluster, reason) = check(Trouble::Unreachable(&[2, 3]));
    assert!(reason.as_ref().is_some_and(|it| it.contains("no progress for 60 s: group 2: member")), "{reason:?}");
    assert!(cluster.now.get().since(Instant(0)) >= SPLIT_STALL_MAX);
    assert!(!cluster.milestones.borrow().contains(&Milestone::Sealed));
}

#[test]
fn a_frozen_target_does_not_keep_the_source_sealed() {
    let (cluster, reason) = check(Trouble::FrozenAfterSeal);
    assert!(reason.as_ref().is_some_and(|it| it.contains("paused for 5 s")), "{reason:?}");
    assert!(cluster.now.get().since(Instant(0)) < SPLIT_SEALED_MAX + Duration::from_millis(100));
}

#[test]
fn a_lack_of_space_aborts_the_attempt_at_once() {
    let (cluster, reason) = check(Trouble::NoSpace);
    assert!(reason.as_ref().is_some_and(|it| it.contains("partition 2 has too little disk space")), "{reason:?}");
    assert!(cluster.now.get().since(Instant(0)) < Duration::from_secs(1));
}

#[test]
fn a_holder_proposes_only_the_steps_of_a_target() {
    let cluster = Cluster::new(Trouble::None);
    let step = |step| Command::Split(Box::new(step)).encode();
    let receive = step(SplitStep::Receive { floor: base::Revision(1) });
    let serve = |groups: &[GroupId], body: &Bytes| serve(&cluster.host(), groups, body.clone()).now_or_never().unwrap();
    for body in [Bytes::from_static(b"\xff"), step(SplitStep::Retire), Command::Put(Put::default()).encode()] {
        assert_matches!(serve(&TARGETS[..1], &body), Err(HolderError::Invalid(_)), "{body:?}");
    }
    assert_matches!(serve(&TARGETS, &receive), Err(HolderError::Invalid(_)));
    assert_eq!(serve(&[GroupId::META], &receive), Err(HolderError::NotHere));
    assert!(serve(&TARGETS[..1], &receive).is_ok());
}
