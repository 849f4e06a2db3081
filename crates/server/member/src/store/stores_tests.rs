//! Tests of which stores can be read while replicas move and partitions are split.

use base::Consistency;
use placement::{Division, Growth};
use procedures::consistency::Plan;
use storage::EngineOptions;

use procedures::routing::Layout;

use super::*;
use crate::clock;

fn open_all(stores: &Stores) -> Result<Vec<Box<dyn View>>, StoreError> {
    stores.open_each(&stores.routing.partitions())
}

#[test]
fn targets_are_readable_only_after_the_switch_and_their_barrier() {
    let directory = tempfile::tempdir().expect("temporary directory");
    let engine = LsmEngine::open(directory.path(), EngineOptions::default()).expect("an engine");
    let stores = Stores::new(Arc::new(engine), Partitioning::default()).expect("stores");
    let (me, targets) = (NodeId(1), [GroupId(1), GroupId(2)]);
    let source = stores.routing.get().map().partitions().next().expect("the only partition");
    let mut topology = Topology::default();
    topology.growth = Some(Growth::new(2, vec![source], 2, Division::Hash(Vec::new())));
    topology.start_attempt(&[vec![me], vec![me]]).expect("an attempt");
    stores.follow(me, &Arc::new(topology.clone())).expect("followed");
    targets.into_iter().try_for_each(|target| stores.add_filling(target)).expect("added");
    stores.freshness.applied(GroupId::META, &[], &State { revision: Revision(9), ..State::FRESH });
    assert!(matches!(stores.routing.layout(), Layout::Single));
    assert_eq!((stores.filling_voters(), stores.held(), stores.placement()), (vec![], vec![GroupId::META], None));
    assert!(matches!(stores.view(targets[0]), Err(StoreError::NotHere(_))));
    assert!(!stores.complete(&stores.of(targets[0]).expect("a target"), Revision(9)));

    stores.follow(me, &Arc::new(topology.switched(1).expect("switched"))).expect("followed");
    assert_eq!(
        (stores.routing.layout().epoch(), stores.routing.epoch(), stores.filling_voters()),
        (1, 1, targets.to_vec())
    );
    assert!(matches!(stores.open(&Reach::One(source), None), Err(StoreError::Moved)));
    assert!(matches!(open_all(&stores), Err(StoreError::NotHere(_))));
    assert_eq!(stores.revision(), Ok(Revision(9)), "the revision of the source is not forgotten");

    for target in targets {
        assert!(stores.complete(&stores.of(target).expect("a target"), Revision(9)));
    }
    assert_eq!((open_all(&stores).expect("views").len(), stores.holds_all()), (2, true));
    let level = Consistency::Session(Revision(9));
    let plan = stores.freshness.with(|freshness| freshness.plan(clock::now(), &targets, None, level, Revision(0)));
    assert_eq!(plan, Plan::Local { revision: Revision(9), refresh: false });
}

#[test]
fn a_replica_is_readable_from_its_barrier_until_its_deletion_and_held_while_it_votes() {
    let directory = tempfile::tempdir().expect("temporary directory");
    let engine = LsmEngine::open(directory.path(), EngineOptions::default()).expect("an engine");
    let partitioning = "2 1".parse().expect("two partitions");
    let stores = Stores::holding(Arc::new(engine), partitioning, Arc::default(), &[0, 1].map(GroupId)).expect("stores");
    let (me, moving) = (NodeId(1), GroupId(2));
    let table = |voter| Table::from_iter([(GroupId(1), vec![me]), (moving, vec![voter])]);
    let place = |voter| stores.change(|replicas| replicas.place(me, Some(table(voter))));
    let states = || (stores.view(moving).is_ok(), open_all(&stores).is_ok(), stores.holds_all());

    place(NodeId(2));
    stores.add_filling(moving).expect("added");
    assert_eq!(stores.filling_voters(), []);
    place(me);
    assert_eq!((stores.filling_voters(), states()), (vec![moving], (false, false, false)));

    let deleted = stores.of(moving).expect("a filling replica");
    stores.remove(moving);
    stores.add_filling(moving).expect("added again");
    assert!(!stores.complete(&deleted, Revision(5)), "the barrier was that of another replica");
    assert!(stores.complete(&stores.of(moving).expect("a filling replica"), Revision(5)));
    assert_eq!((stores.filling_voters(), states()), (vec![], (true, true, true)));

    place(NodeId(2));
    assert_eq!((stores.held(), states()), (vec![GroupId(1)], (true, true, false)));
    stores.remove(moving);
    assert_eq!(states(), (false, false, false));
}

#[test]
fn a_partition_that_is_not_held_is_never_opened() {
    let directory = tempfile::tempdir().expect("temporary directory");
    let engine = LsmEngine::open(directory.path(), EngineOptions::default()).expect("an engine");
    let partitioning = "2 1".parse().expect("two partitions");
    let stores = Stores::holding(Arc::new(engine), partitioning, Arc::default(), &[0, 1].map(GroupId)).expect("stores");
    let errors = [
        stores.of(GroupId(2)).err(),
        stores.open(&Reach::All, Some(Revision(1))).err(),
        stores.open_backup(Revision(1)).err(),
        stores.open(&Reach::All, None).err(),
        open_all(&stores).err(),
        stores.open_each(&[GroupId(2)]).err(),
    ];
    assert!(errors.iter().all(|error| matches!(error, Some(StoreError::NotHere(GroupId(2))))), "{errors:?}");

    stores.freshness.completed(&stores.held(), Revision(9));
    assert_eq!(stores.freshness.complete_to(), Revision(0), "a barrier over the held partitions does not cover all");
    assert_eq!(stores.revision(), Ok(Revision(9)));
}
