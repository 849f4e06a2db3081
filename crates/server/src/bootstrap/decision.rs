//! Decides from a survey whether a node without data creates a cluster, joins one, or waits.
//!
//! Invariant: creating a cluster needs a response from every listed node, and the cluster's ID depends on the
//! incarnations of them all. A node that has lost its data has a new incarnation, so it can neither derive its old
//! identity nor create another cluster while any listed node has data.

use std::collections::BTreeMap;

use base::ClusterId;
use member::config::InitialMember;
use member::peer::survey::{Response, Standing};
use member::shared::member_list::{Founding, founders};

/// The response of each node by name, or why there is none.
pub(super) type Responses<'a> = BTreeMap<&'a str, Result<Response, String>>;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Decision {
    /// Start as a founding member, with this cluster token.
    Create(String),
    Join,
    /// Repeat the survey, for this reason.
    Wait(String),
}

/// The cluster that the flags describe.
pub(super) struct Plan<'a> {
    members: &'a [InitialMember],
    token: &'a str,
    founding: Founding,
    hash: u64,
}

impl<'a> Plan<'a> {
    pub(super) fn new(members: &'a [InitialMember], token: &'a str, founding: Founding) -> Result<Self, String> {
        let (ClusterId(hash), _) = founders(members, token, founding)?;
        Ok(Self { members, token, founding, hash })
    }

    /// Nodes with different lists would create different clusters from the same responses, so they compare this.
    pub(super) const fn hash(&self) -> u64 {
        self.hash
    }

    /// Decides for the node `name`. `responses` has an entry for it, and for every listed node.
    pub(super) fn decide(&self, name: &str, responses: &Responses<'_>) -> Decision {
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
            Err(obstacle) if members.is_empty() => Decision::Wait(obstacle),
            Err(obstacle) => Decision::Wait(format!("{name} is a member without data, and {obstacle}. {advice}")),
        }
    }

    /// The ID and the token of the cluster that the responding data directories would create.
    fn new_cluster(&self, name: &str, responses: &Responses<'_>) -> Result<(ClusterId, String), String> {
        let mut parts = vec![self.token.to_owned()];
        let is_listed = self.members.iter().any(|member| member.name == name);
        for (other, response) in responses {
            match response {
                Err(reason) => return Err(format!("{other} does not respond ({reason})")),
                Ok(Response::Empty { plan: 0, .. }) => return Err(format!("{other} is joining a cluster")),
                Ok(Response::Empty { plan, .. }) if *plan != self.hash => {
                    return Err(format!(
                        "{other} has another --initial-cluster, --initial-cluster-token or --replication-factor, or \
                         differs in --partitions auto"
                    ));
                }
                Ok(Response::Empty { incarnation, .. } | Response::Member { incarnation, .. }) => {
                    parts.push(format!("{incarnation:x}"));
                }
            }
        }
        if !is_listed {
            return Err(String::from("only the nodes of --initial-cluster can create a cluster"));
        }
        let token = parts.join("-");
        Ok((founders(self.members, &token, self.founding)?.0, token))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node with its incarnation. Members belong to the cluster that the incarnations 1, 2 and 3 created.
    #[derive(Clone, Copy)]
    enum Node {
        Down,
        Empty(u64),
        OtherFlags(u64),
        Member(u64, Standing),
    }
    use Node::{Down, Empty, Member, OtherFlags};
    use Standing::{Admissible, NameInUse};

    /// The decision of `name`. The nodes are a, b, c and d, and only the first three are listed.
    fn check(name: &str, nodes: &[Node]) -> Decision {
        let listed = |name: &str| InitialMember { name: name.into(), peer_urls: vec![format!("http://{name}:1")] };
        let members = ["a", "b", "c"].map(listed);
        let plan = Plan::new(&members, "t", Founding::default()).unwrap();
        let cluster = founders(&members, "t-1-2-3", Founding::default()).unwrap().0;
        let response = |node: &Node| match *node {
            Down => Err(String::from("unknown host")),
            Empty(incarnation) => Ok(Response::Empty { incarnation, plan: plan.hash() }),
            OtherFlags(incarnation) => Ok(Response::Empty { incarnation, plan: !plan.hash() }),
            Member(incarnation, sender) => Ok(Response::Member { incarnation, cluster, sender }),
        };
        plan.decide(name, &["a", "b", "c", "d"].into_iter().zip(nodes.iter().map(response)).collect())
    }

    fn waits(name: &str, nodes: &[Node], expected: &str) {
        let decision = check(name, nodes);
        assert!(matches!(&decision, Decision::Wait(reason) if reason.contains(expected)), "{decision:?}");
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
    fn one_member_is_enough_to_join() {
        assert_eq!(check("d", &[Down, Down, Member(3, Admissible), Empty(4)]), Decision::Join);
        assert_eq!(check("a", &[Empty(7), Member(2, NameInUse), Member(3, Admissible)]), Decision::Join);
    }

    #[test]
    fn a_founder_that_was_removed_before_its_first_start_joins() {
        assert_eq!(check("a", &[Empty(1), Member(2, Admissible), Member(3, Admissible)]), Decision::Join);
    }
}
