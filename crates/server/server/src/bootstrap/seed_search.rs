//! An exhaustive search of the restore of a cluster of three, with the real [`Plan::decide`]. Responses can be stale,
//! nodes crash at any time, and the source restarts with another seed. `search` covers the loss of volumes.

use std::collections::BTreeSet;
use std::time::Duration;

use base::ClusterId;
use member::config::InitialMember;
use member::peer::survey::{Response, Standing};
use member::shared::member_list::{Founding, founders};

use super::decision::{Decision, Plan, Seed};

const NAMES: [&str; 3] = ["a", "b", "c"];
const SOURCE_RESTARTS_MAX: u64 = 1;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Defect {
    SeedsShareAnId,
    MissingSeedIsUnwanted,
}

#[derive(Debug, PartialEq, Eq)]
enum Violation {
    /// Two members have different seeds or clusters.
    DifferentStates,
    EmptyCluster,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Volume {
    seed: Option<u64>,
    cluster: Option<ClusterId>,
}

/// What a crash loses.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    #[default]
    Idle,
    /// The next node has responded, and the one after it has not.
    Surveying(Volume),
    Requesting,
    Downloading(u64),
    Restoring(ClusterId),
}

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct State {
    volumes: [Volume; 3],
    phases: [Phase; 3],
    offered: u64,
}

impl State {
    fn step(mut self, me: usize, defect: Option<Defect>) -> Self {
        match (std::mem::take(&mut self.phases[me]), self.volumes[me].seed) {
            (Phase::Idle, _) => self.phases[me] = Phase::Surveying(self.volumes[(me + 1) % 3]),
            (Phase::Surveying(stale), _) => self.phases[me] = self.decide(me, stale, defect),
            (Phase::Requesting, None) => self.phases[me] = Phase::Downloading(self.offered),
            (Phase::Requesting, Some(id)) => self.volumes[me].seed = (id == self.offered).then_some(id),
            (Phase::Downloading(id), _) => self.volumes[me].seed = Some(id),
            (Phase::Restoring(cluster), _) => self.volumes[me].cluster = Some(cluster),
        }
        self
    }

    fn decide(mut self, me: usize, stale: Volume, defect: Option<Defect>) -> Phase {
        let members = NAMES.map(|name| InitialMember { name: name.into(), peer_urls: vec![name.into()] });
        let plan = |volume: Volume| {
            let seed = match (volume.seed, defect) {
                (Some(_), Some(Defect::SeedsShareAnId)) => Seed::Stored(0),
                (None, Some(Defect::MissingSeedIsUnwanted)) => Seed::Unwanted,
                (seed, _) => seed.map_or(Seed::Missing, Seed::Stored),
            };
            Plan::new(&members, "t", Founding::default(), seed).unwrap()
        };
        self.volumes[(me + 1) % 3] = stale;
        let responses = self.volumes.map(|volume| match volume.cluster {
            None => Response::Empty { incarnation: 0, plan: plan(volume).hash() },
            Some(cluster) => Response::Member { incarnation: 0, cluster, sender: Standing::NameInUse },
        });
        let responses = NAMES.into_iter().zip(responses.map(Ok)).collect();
        match plan(self.volumes[me]).decide(NAMES[me], &responses, Duration::ZERO) {
            Decision::Create(token) => Phase::Restoring(founders(&members, &token, Founding::default()).unwrap().0),
            Decision::Fetch(_) => Phase::Requesting,
            Decision::Join | Decision::Wait(_) => Phase::Idle,
        }
    }
}

/// Returns the seeds from which some execution creates a cluster of all three nodes.
fn check(defect: Option<Defect>) -> Result<BTreeSet<u64>, Violation> {
    let (mut visited, mut pending, mut restored) = (BTreeSet::new(), vec![State::default()], BTreeSet::new());
    while let Some(state) = pending.pop() {
        let members: Vec<_> = state.volumes.iter().filter(|volume| volume.cluster.is_some()).collect();
        if members.iter().any(|member| member.seed.is_none()) {
            return Err(Violation::EmptyCluster);
        }
        if members.iter().any(|member| *member != members[0]) {
            return Err(Violation::DifferentStates);
        }
        restored.extend(members.get(2).and_then(|member| member.seed));
        let mut successors = vec![State { offered: SOURCE_RESTARTS_MAX.min(state.offered + 1), ..state }];
        for me in (0..NAMES.len()).filter(|me| state.volumes[*me].cluster.is_none()) {
            let mut crashed = state;
            crashed.phases[me] = Phase::Idle;
            successors.extend([crashed, state.step(me, defect)]);
        }
        pending.extend(successors.into_iter().filter(|next| visited.insert(*next)));
    }
    Ok(restored)
}

#[test]
fn all_members_restore_one_seed() {
    assert_eq!(check(None), Ok((0..=SOURCE_RESTARTS_MAX).collect()));
}

#[test]
fn planted_defects_are_found() {
    assert_eq!(check(Some(Defect::SeedsShareAnId)), Err(Violation::DifferentStates));
    assert_eq!(check(Some(Defect::MissingSeedIsUnwanted)), Err(Violation::EmptyCluster));
}
