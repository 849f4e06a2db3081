//! Decides from a survey whether a node without data creates a cluster, joins one, or waits.
//!
//! Invariant: creating a cluster needs a response from every listed node, and the cluster's ID depends on the
//! incarnations of them all. A node that has lost its data has a new incarnation, so it can neither derive its old
//! identity nor create another cluster while any listed node has data. The ID also depends on the seed, so nodes
//! that restore different states, or none, never form one cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use base::ClusterId;
use member::config::InitialMember;
use member::peer::survey::{Response, Standing};
use member::shared::member_list::{Founding, founders};

/// While a cluster is created, its nodes are briefly silent, and their DNS names may be cached as missing.
const SETTLING_TIME: Duration = Duration::from_secs(60);

/// The response of each node by name, or why there is none.
pub(super) type Responses<'a> = BTreeMap<&'a str, Result<Response, String>>;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Decision {
    /// Start as a founding member, with this cluster token.
    Create(String),
    Join,
    /// No node has data, and not all have the same seed. Request the one for the data directories with this token.
    Fetch(String),
    /// Repeat the survey, for this reason.
    Wait(String),
}

/// The snapshot that a new cluster is restored from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Seed {
    /// The cluster begins empty.
    Unwanted,
    Missing,
    /// The node has the one with this ID.
    Stored(u64),
}

impl Seed {
    /// The token of a cluster with this seed.
    fn qualify(self, token: &str) -> String {
        match self {
            Self::Unwanted => token.to_owned(),
            Self::Missing => format!("{token}-seed"),
            Self::Stored(id) => format!("{token}-seed-{id:x}"),
        }
    }
}

/// The cluster that the flags describe.
pub(super) struct Plan<'a> {
    members: &'a [InitialMember],
    token: &'a str,
    founding: Founding,
    seed: Seed,
    hash: u64,
}

impl<'a> Plan<'a> {
    pub(super) fn new(
        members: &'a [InitialMember],
        token: &'a str,
        founding: Founding,
        seed: Seed,
    ) -> Result<Self, String> {
        let (ClusterId(hash), _) = founders(members, &seed.qualify(token), founding)?;
        Ok(Self { members, token, founding, seed, hash })
    }

    /// The cluster that the data directories with this token create from a seed.
    pub(super) fn cluster(&self, token: &str, seed: Seed) -> Result<ClusterId, String> {
        Ok(founders(self.members, &seed.qualify(token), self.founding)?.0)
    }

    /// Nodes with different lists would create different clusters from the same responses, so they compare this.
    pub(super) const fn hash(&self) -> u64 {
        self.hash
    }

    /// Decides for the node `name`. `responses` has an entry for it, and for every listed node. `waited` is the
    /// time since a member first responded.
    pub(super) fn decide(&self, name: &str, responses: &Responses<'_>, waited: Duration) -> Decision {
        let members = responses.values().flatten().filter_map(|response| match *response {
            Response::Empty { .. } => None,
            Response::Member { cluster, sender, .. } => Some((cluster, sender)),
        });
        let members: Vec<(ClusterId, Standing)> = members.collect();
        if members.iter().any(|(_, standing)| *standing == Standing::Admissible) {
            return Decision::Join;
        }
        let advice =
            format!("If its data is lost, run `sinew node remove {name}`, and this node joins as a new member");
        match self.new_cluster(name, responses) {
            // Other founding members may have started already.
            Ok((id, token)) if members.iter().all(|(cluster, _)| *cluster == id) => Decision::Create(token),
            Ok(_) => Decision::Wait(format!("{name} is a member with another data directory. {advice}")),
            Err(_) if members.is_empty() && self.seed != Seed::Unwanted => {
                self.token_of(name, responses).map_or_else(Decision::Wait, Decision::Fetch)
            }
            Err(obstacle) if members.is_empty() || waited < SETTLING_TIME => Decision::Wait(obstacle),
            Err(obstacle) => Decision::Wait(format!("{name} is a member without data, and {obstacle}. {advice}")),
        }
    }

    /// The ID and the token of the cluster that the responding data directories would create.
    fn new_cluster(&self, name: &str, responses: &Responses<'_>) -> Result<(ClusterId, String), String> {
        let token = self.token_of(name, responses)?;
        if self.seed == Seed::Missing {
            return Err(String::from("a cluster exists, so nothing is restored"));
        }
        for (other, response) in responses {
            if matches!(response, Ok(Response::Empty { plan, .. }) if *plan != self.hash) {
                return Err(format!(
                    "{other} has another --initial-cluster, --initial-cluster-token or --replication-factor, or \
                     differs in --partitions auto or --restore-from"
                ));
            }
        }
        Ok((self.cluster(&token, self.seed)?, self.seed.qualify(&token)))
    }

    /// The token that identifies the responding data directories.
    fn token_of(&self, name: &str, responses: &Responses<'_>) -> Result<String, String> {
        let mut parts = vec![self.token.to_owned()];
        let is_listed = self.members.iter().any(|member| member.name == name);
        for (other, response) in responses {
            match response {
                Err(reason) => return Err(format!("{other} does not respond ({reason})")),
                Ok(Response::Empty { plan: 0, .. }) => return Err(format!("{other} is joining a cluster")),
                Ok(Response::Empty { incarnation, .. } | Response::Member { incarnation, .. }) => {
                    parts.push(format!("{incarnation:x}"));
                }
            }
        }
        if !is_listed {
            return Err(String::from("only the nodes of --initial-cluster can create a cluster"));
        }
        Ok(parts.join("-"))
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    /// A node with its incarnation. Members belong to the cluster that the incarnations 1, 2 and 3 created.
    #[derive(Clone, Copy)]
    enum Node {
        Down,
        Empty(u64),
        OtherFlags(u64),
        OtherSeed(u64, Seed),
        Member(u64, Standing),
    }
    use Node::{Down, Empty, Member, OtherFlags, OtherSeed};
    use Standing::{Admissible, NameInUse};

    /// The decision of `name`. The nodes are a, b, c and d, and only the first three are listed.
    fn check(name: &str, nodes: &[Node]) -> Decision {
        check_with(Seed::Unwanted, SETTLING_TIME, name, nodes)
    }

    /// If the node wants a seed, the members were restored from seed 9.
    fn check_with(seed: Seed, waited: Duration, name: &str, nodes: &[Node]) -> Decision {
        let listed = |name: &str| InitialMember { name: name.into(), peer_urls: vec![format!("http://{name}:1")] };
        let members = ["a", "b", "c"].map(listed);
        let plan_with = |seed| Plan::new(&members, "t", Founding::default(), seed).unwrap();
        let (plan, token) = (plan_with(seed), if seed == Seed::Unwanted { "t-1-2-3" } else { "t-1-2-3-seed-9" });
        let cluster = founders(&members, token, Founding::default()).unwrap().0;
        let response = |node: &Node| match *node {
            Down => Err(String::from("unknown host")),
            Empty(incarnation) => Ok(Response::Empty { incarnation, plan: plan.hash() }),
            OtherFlags(incarnation) => Ok(Response::Empty { incarnation, plan: !plan.hash() }),
            OtherSeed(incarnation, seed) => Ok(Response::Empty { incarnation, plan: plan_with(seed).hash() }),
            Member(incarnation, sender) => Ok(Response::Member { incarnation, cluster, sender }),
        };
        plan.decide(name, &["a", "b", "c", "d"].into_iter().zip(nodes.iter().map(response)).collect(), waited)
    }

    fn waits(name: &str, nodes: &[Node], expected: &str) {
        let decision = check(name, nodes);
        assert_matches!(&decision, Decision::Wait(reason) if reason.contains(expected));
    }

    #[test]
    fn early_and_late_founders_create_the_same_cluster() {
        let create = Decision::Create("t-1-2-3".into());
        assert_eq!(check("a", &[Empty(1), Empty(2), Empty(3)]), create);
        assert_eq!(check("c", &[Member(1, NameInUse), Empty(2), Empty(3)]), create);
        assert_eq!(check("b", &[Member(1, NameInUse), Empty(2), Member(3, NameInUse)]), create);
    }

    #[test]
    fn creation_needs_every_listed_node_and_no_other() {
        waits("a", &[Empty(1), Empty(2), Down], "c does not respond (unknown host)");
        waits("a", &[Empty(1), OtherFlags(2), Empty(3)], "b has another --initial-cluster");
        waits("d", &[Empty(1), Empty(2), Empty(3), Empty(4)], "only the nodes of --initial-cluster");
    }

    #[test]
    fn a_node_that_lost_its_data_waits_while_another_may_have_some() {
        for second in [Down, Empty(8), Member(2, NameInUse)] {
            waits("a", &[Empty(7), second, Down], "does not respond");
            waits("a", &[Empty(7), second, Member(3, NameInUse)], "sinew node remove a");
        }
    }

    #[test]
    fn a_removal_is_not_advised_while_the_founders_may_be_starting() {
        let nodes = [Empty(1), Member(2, NameInUse), Down];
        let early = check_with(Seed::Unwanted, SETTLING_TIME / 2, "a", &nodes);
        assert_eq!(early, Decision::Wait("c does not respond (unknown host)".into()));
        waits("a", &nodes, "sinew node remove a");
    }

    #[test]
    fn a_restore_needs_the_same_seed_on_every_node() {
        let decide = |seed, third| check_with(seed, SETTLING_TIME, "a", &[Empty(1), Empty(2), third]);
        let fetch = Decision::Fetch("t-1-2-3".into());
        assert_eq!(decide(Seed::Missing, Empty(3)), fetch);
        for other in [Seed::Unwanted, Seed::Missing, Seed::Stored(8)] {
            assert_eq!(decide(Seed::Stored(9), OtherSeed(3, other)), fetch);
        }
        for third in [Empty(3), Member(3, NameInUse)] {
            assert_eq!(decide(Seed::Stored(9), third), Decision::Create("t-1-2-3-seed-9".into()));
        }
        waits("a", &[Empty(1), Empty(2), OtherSeed(3, Seed::Missing)], "--restore-from");
    }

    #[test]
    fn nothing_is_fetched_or_restored_while_another_node_may_have_data() {
        for seed in [Seed::Missing, Seed::Stored(8)] {
            let decide = |third| check_with(seed, SETTLING_TIME, "a", &[Empty(1), Empty(2), third]);
            assert_matches!(decide(Down), Decision::Wait(_));
            assert_matches!(decide(Member(3, NameInUse)), Decision::Wait(_));
            assert_eq!(decide(Member(3, Admissible)), Decision::Join);
        }
    }

    #[test]
    fn one_member_is_enough_to_join() {
        assert_eq!(check("d", &[Down, Down, Member(3, Admissible), Empty(4)]), Decision::Join);
        assert_eq!(check("a", &[Empty(7), Member(2, NameInUse), Member(3, Admissible)]), Decision::Join);
    }

    #[test]
    fn a_founder_that_was_removed_before_its_first_start_joins() {
        assert_eq!(check("a", &[Empty(1), Member(2, Admissible), Member(3, Admissible)]), Decision::Join);
    }
}
