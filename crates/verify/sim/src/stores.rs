//! The stores of the groups that one machine holds.
//!
//! Invariant: access to an absent replica panics, which fails the run. The engine alone would show it as empty.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use base::{Fault, GroupId, NodeId, ReplicaId, Revision};
use mvcc::{AddedRules, Engine, GroupEngine, Joined, MemEngine, ReadError, Space, View};
use placement::{Role, Topology};
use procedures::routing::Routing;

use crate::routes::Routes;

/// The open replicas of a machine. Its handles share them, and so see every change.
pub(crate) type OpenReplicas = Rc<RefCell<BTreeMap<GroupId, ReplicaId>>>;

/// The routing by the newest topology that a machine follows. Its handles share it too.
pub(crate) type CurrentRoutes = Rc<RefCell<Rc<Routes>>>;

/// A handle to the stores of a machine. It is valid until the machine's disk is replaced.
#[derive(Clone)]
pub(crate) struct Stores {
    node: NodeId,
    engine: Arc<MemEngine>,
    held: OpenReplicas,
    routes: CurrentRoutes,
}

impl Stores {
    pub(crate) const fn new(node: NodeId, engine: Arc<MemEngine>, held: OpenReplicas, routes: CurrentRoutes) -> Self {
        Self { node, engine, held, routes }
    }

    /// The machine's current routing, without the added rules.
    pub(crate) fn routes(&self) -> Rc<Routes> {
        Rc::clone(&self.routes.borrow())
    }

    /// The machine's current routing, with the added rules in its state of group 0.
    pub(crate) fn routing(&self) -> Result<Routing, Fault> {
        self.routes().with_rules(&AddedRules::load(&*self.view(GroupId::META))?)
    }

    pub(crate) fn holds(&self, group: GroupId) -> bool {
        self.held.borrow().contains_key(&group)
    }

    pub(crate) fn store(&self, group: GroupId) -> GroupEngine<MemEngine> {
        GroupEngine::new(Arc::clone(&self.engine), self.space(group))
    }

    /// The current view of a group's store.
    pub(crate) fn view(&self, group: GroupId) -> Box<dyn View> {
        self.store(group).view()
    }

    /// These partitions as one store at a revision.
    pub(crate) fn joined(&self, groups: &[GroupId], revision: Revision) -> Result<Joined, ReadError> {
        Joined::of_groups(self.engine.view(), groups.iter().map(|group| self.space(*group)), revision)
    }

    /// These partitions as a member without a leader saves them.
    pub(crate) fn salvaged(&self, groups: &[GroupId], topology: &Topology) -> Result<Joined, Fault> {
        assert!(groups.iter().all(|group| self.holds(*group)), "{} lacks one of {groups:?}", self.node);
        let is_retired = |group: &GroupId| *group != GroupId::META && topology.role(*group) == Role::Retired;
        let retired: Vec<_> = self.held.borrow().keys().copied().filter(is_retired).collect();
        mvcc::cross_partition::salvage(&self.engine.view().into(), groups, &retired)
    }

    fn space(&self, group: GroupId) -> Space {
        assert!(self.holds(group), "{} has no replica of {group}", self.node);
        Space::of(group).expect("few groups")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic(expected = "has no replica of")]
    fn an_absent_replica_is_not_read_as_empty() {
        let held = [GroupId::META, GroupId(2)].map(|group| (group, ReplicaId(1)));
        let routes = Rc::new(RefCell::new(Rc::new(Routes::new(&crate::Config::new(1)))));
        let stores = Stores::new(NodeId(1), Arc::default(), Rc::new(RefCell::new(held.into())), routes);
        drop(stores.joined(&[GroupId(1), GroupId(2)], Revision(1)));
    }
}
