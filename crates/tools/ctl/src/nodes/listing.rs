//! The nodes and replicas of a cluster as one member reports them, in text and in JSON.
//!
//! Invariant: names and zones are chosen by users, so text output escapes their control characters.

use std::time::Duration;

use api::sinew::v1::node::{Role, State};
use api::sinew::v1::partition_placement::Health;
use api::sinew::v1::{
    AvailabilityRequest, ListNodesRequest, ListNodesResponse, Node, PartitionPlacement, PlacementSettings, ReplicaMove,
};
use connect::assessment::{ServerText, lost_partition_remedy};
use connect::client::Kind;
use connect::server_error::ServerError;
use connect::{Client, Failure, terminal};
use serde_json::{Value, json};

use super::growth;
use crate::print::{bytes, duration, grid, readable};
use crate::quote::printable;

/// The state of placement.
#[derive(Debug, Clone)]
pub struct Listing {
    /// The member's response.
    pub response: ListNodesResponse,
}

impl Listing {
    /// Requests the listing from any member.
    ///
    /// # Errors
    /// The request failed.
    pub async fn fetch(client: &Client) -> Result<Self, Failure> {
        Ok(Self { response: client.call(Kind::Read, ListNodesRequest {}).await? })
    }

    /// Like [`Listing::fetch`]; `None` if the server is etcd.
    pub(crate) async fn fetch_if_supported(client: &Client) -> Result<Option<Self>, Failure> {
        Self::if_supported(client.call(Kind::Read, ListNodesRequest {}).await)
    }

    /// Like [`Listing::fetch_if_supported`], but through the call that every user may make.
    pub(crate) async fn fetch_availability(client: &Client) -> Result<Option<Self>, Failure> {
        Self::if_supported(client.call(Kind::Read, AvailabilityRequest {}).await)
    }

    fn if_supported(response: Result<ListNodesResponse, Failure>) -> Result<Option<Self>, Failure> {
        match response {
            Err(failure) if failure.server_error() == Some(ServerError::Unimplemented) => Ok(None),
            other => other.map(|response| Some(Self { response })),
        }
    }

    /// The placement settings.
    pub fn settings(&self) -> PlacementSettings {
        self.response.settings.clone().unwrap_or_default()
    }

    /// The node with this ID, if it is a member.
    pub fn node(&self, id: u64) -> Option<&Node> {
        self.response.nodes.iter().find(|node| node.id == id)
    }

    /// The partition with this number.
    pub fn partition(&self, number: u32) -> Option<&PartitionPlacement> {
        self.response.partitions.iter().find(|partition| partition.number == number)
    }

    /// The printable name of a node, or its ID if it has none.
    pub fn name(&self, id: u64) -> String {
        let named = self.node(id).filter(|node| !node.name.is_empty());
        named.map_or_else(|| format!("{id:x}"), |node| printable(&node.name))
    }

    /// The names of nodes, sorted and separated by commas.
    pub fn names(&self, ids: &[u64]) -> String {
        let mut names: Vec<String> = ids.iter().map(|id| self.name(*id)).collect();
        names.sort();
        names.join(",")
    }

    /// The state of a node, in one word unless it is also unreachable.
    pub fn describe_state(node: &Node) -> String {
        match (node.state(), node.reachable) {
            (state @ State::Dead, _) | (state, true) => state_name(state).to_owned(),
            (State::Serving, false) => "unreachable".to_owned(),
            (state, false) => format!("{}, unreachable", state_name(state)),
        }
    }

    /// Why pending work does not proceed, with names in place of the IDs of nodes.
    pub fn obstacle(&self) -> Option<String> {
        let waiting = &self.response.waiting;
        (!waiting.is_empty()).then(|| self.parse(&printable(waiting)).render(|id| self.name(id)))
    }

    fn parse<'a>(&self, text: &'a str) -> ServerText<'a> {
        ServerText::parse(text, |id| self.node(id).is_some())
    }

    /// Names the nodes in a refusal: in place on a terminal, and otherwise on further lines, which scripts ignore.
    pub(super) fn name_nodes(&self, failure: Failure) -> Failure {
        if matches!(failure, Failure::Usage(_)) {
            return failure;
        }
        failure.map_text(|text| {
            let parsed = self.parse(&text);
            if terminal::stderr().is_terminal() {
                return parsed.render(|id| self.name(id));
            }
            let named = self.response.nodes.iter().filter(|it| !it.name.is_empty() && parsed.mentions(it.id));
            let lines: String = named.map(|node| format!("\nnode {:x} is {}", node.id, self.name(node.id))).collect();
            text + &lines
        })
    }

    /// The moves that are running or planned.
    pub(crate) fn moves(&self) -> impl Iterator<Item = &ReplicaMove> {
        self.response.partitions.iter().flat_map(|partition| &partition.moves)
    }

    /// The numbers of the partitions with this health.
    pub(crate) fn partitions_with(&self, health: Health) -> Vec<u32> {
        let partitions = self.response.partitions.iter().filter(|partition| partition.health() == health);
        partitions.map(|partition| partition.number).collect()
    }

    /// One line for each running move, a summary of all, and the progress of a growth. Empty if nothing is moving.
    pub(crate) fn movements(&self) -> Vec<String> {
        let mut lines: Vec<String> =
            self.moves().filter(|one| one.running).map(|one| self.describe_move(one)).collect();
        if self.moves().next().is_some() {
            lines.push(summarize(self.moves()));
        }
        lines.extend(self.response.growth.as_ref().and_then(growth::progress));
        lines.extend(self.obstacle().map(|obstacle| format!("waiting: {obstacle}")));
        lines.extend(self.speed());
        lines
    }

    /// The moves, the growth and their speed, without details.
    pub(crate) fn progress(&self) -> impl Iterator<Item = String> {
        let moves = self.moves().next().map(|_| summarize(self.moves()));
        [moves, self.response.growth.as_ref().and_then(growth::outline), self.speed()].into_iter().flatten()
    }

    /// How fast the moves and the current split or merge copy, and how long the rest takes at that rate.
    fn speed(&self) -> Option<String> {
        let sum = |total: u64, part| total.saturating_add(part);
        let rate = self.response.nodes.iter().map(|node| node.copy_bytes_per_second).fold(0, sum);
        let growth = self.response.growth.iter().filter(|growth| growth.running).map(|growth| growth.bytes_left);
        let left = self.moves().map(|one| one.bytes_left).chain(growth).fold(0, sum);
        let time = || duration(Duration::from_secs(left.div_ceil(rate)));
        (rate > 0 && left > 0).then(|| format!("copying {}/s, about {} left", bytes(rate), time()))
    }

    /// The line about the partitions with this health, if there are any and they need attention.
    pub(crate) fn problem(&self, health: Health) -> Option<String> {
        let (numbers, remedy) = (self.partitions_with(health), lost_partition_remedy(&self.response));
        let text = match health {
            Health::Unavailable => &format!("no majority of the replicas is reachable; {remedy}"),
            Health::UnderReplicated => "under-replicated",
            Health::Healthy => return None,
        };
        (!numbers.is_empty()).then(|| format!("{}: {text}", describe_partitions(&numbers)))
    }

    /// The warning before the removal of the node with this name or ID, if its return would restore a majority.
    pub(super) fn removal_warning(&self, selector: &str) -> Option<String> {
        let id = u64::from_str_radix(selector, 16).ok();
        let node = self.response.nodes.iter().find(|node| node.name == selector || Some(node.id) == id)?;
        let is_restored = |partition: &&PartitionPlacement| {
            let is_live = |id: &&u64| **id == node.id || self.node(**id).is_some_and(|voter| voter.reachable);
            partition.health() == Health::Unavailable
                && partition.voters.iter().filter(is_live).count() > partition.voters.len() / 2
        };
        let numbers: Vec<u32> = self.response.partitions.iter().filter(is_restored).map(|it| it.number).collect();
        (!numbers.is_empty()).then(|| {
            format!(
                "starting {} would restore the majority of {} without losing data; a removed node cannot return",
                self.name(node.id),
                describe_partitions(&numbers)
            )
        })
    }

    /// The source and the destination of a move.
    pub(crate) fn describe_route(&self, one: &ReplicaMove) -> String {
        match (one.from, one.to) {
            (0, to) => format!("add {}", self.name(to)),
            (from, 0) => format!("drop {}", self.name(from)),
            (from, to) => format!("{} -> {}", self.name(from), self.name(to)),
        }
    }

    pub(super) fn describe_move(&self, one: &ReplicaMove) -> String {
        let size = match (one.to, one.running) {
            (0, _) => String::new(),
            (_, true) => {
                format!(", {} of {}", bytes(one.bytes_done), bytes(one.bytes_done.saturating_add(one.bytes_left)))
            }
            (_, false) => format!(", {}", bytes(one.bytes_left)),
        };
        format!("partition {}: {}{size}", one.partition, self.describe_route(one))
    }

    /// The output of `node list`.
    pub fn text(&self) -> String {
        let rows: Vec<Vec<String>> = self.response.nodes.iter().map(row).collect();
        let titles = ["NAME", "ID", "STATE", "ZONE", "WEIGHT", "GROUP 0", "REPLICAS", "LEADERS", "SIZE", "ENDPOINT"];
        let mut lines = [vec![describe_settings(&self.settings())], self.movements()].concat();
        lines.extend([Health::Unavailable, Health::UnderReplicated].into_iter().filter_map(|it| self.problem(it)));
        lines.extend(self.response.growth.as_ref().and_then(growth::failure));
        format!("{}{}\n", grid(&titles, &rows), lines.join("\n"))
    }

    /// The output of `node list -w json`.
    pub(super) fn json(&self) -> Value {
        let node = |node: &Node| {
            json!({
                "id": format!("{:x}", node.id),
                "name": node.name,
                "state": state_name(node.state()),
                "reachable": node.reachable,
                "zone": node.zone,
                "weight": node.weight,
                "group_0": role_name(node.role()),
                "replicas": node.replicas,
                "leaders": node.leaders,
                "used_bytes": node.reachable.then_some(node.bytes),
                "quota_bytes": (node.quota_bytes != 0).then_some(node.quota_bytes),
                "copy_bytes_per_second": node.copy_bytes_per_second,
                "peer_urls": node.peer_urls,
                "client_urls": node.client_urls,
            })
        };
        json!({
            "settings": settings_json(&self.settings()),
            "settled": self.response.settled,
            "waiting": (!self.response.waiting.is_empty()).then_some(&self.response.waiting),
            "nodes": self.response.nodes.iter().map(node).collect::<Vec<_>>(),
            "moves": self.moves().map(|one| self.move_json(one)).collect::<Vec<_>>(),
            "growth": self.response.growth.as_ref().map(growth::json),
            "unavailable_partitions": self.partitions_with(Health::Unavailable),
            "under_replicated_partitions": self.partitions_with(Health::UnderReplicated),
        })
    }

    /// A reference to a node; null for the ID 0. IDs are strings, because many parsers round large numbers.
    pub(crate) fn node_json(&self, id: u64) -> Value {
        match id {
            0 => Value::Null,
            _ => json!({ "id": format!("{id:x}"), "name": self.node(id).map(|node| &node.name) }),
        }
    }

    pub(crate) fn nodes_json(&self, ids: &[u64]) -> Value {
        ids.iter().map(|id| self.node_json(*id)).collect()
    }

    pub(crate) fn move_json(&self, one: &ReplicaMove) -> Value {
        json!({
            "partition": one.partition,
            "from": self.node_json(one.from),
            "to": self.node_json(one.to),
            "running": one.running,
            "copied_bytes": one.bytes_done,
            "remaining_bytes": one.bytes_left,
        })
    }
}

/// The number of moves and the bytes that they have yet to copy.
pub(super) fn summarize<'a>(moves: impl IntoIterator<Item = &'a ReplicaMove>) -> String {
    let add = |(count, left): (usize, u64), one: &ReplicaMove| (count + 1, left.saturating_add(one.bytes_left));
    match moves.into_iter().fold((0, 0), add) {
        (0, _) => "no replica to move".to_owned(),
        (1, left) => format!("1 replica to move, {} to copy", bytes(left)),
        (count, left) => format!("{count} replicas to move, {} to copy", bytes(left)),
    }
}

fn describe_partitions(numbers: &[u32]) -> String {
    let noun = if numbers.len() == 1 { "partition" } else { "partitions" };
    format!("{noun} {}", numbers.iter().map(u32::to_string).collect::<Vec<_>>().join(", "))
}

pub(super) fn describe_settings(settings: &PlacementSettings) -> String {
    let provisional = if settings.replication_factor_chosen { "" } else { " (until a node joins with --join)" };
    let leader_zones = match settings.leader_zones.as_slice() {
        [] => String::new(),
        zones => format!("\nleader zones: {}", printable(&zones.join(","))),
    };
    format!(
        "replication factor {}{provisional}, grace period {}{}{}{leader_zones}",
        settings.replication_factor,
        readable(Duration::from_millis(settings.grace_period_ms), &terminal::stdout()),
        if settings.paused { ", moves are paused" } else { "" },
        settings.auto.map_or_default(|auto| format!("\nautomatic partitions: {}", super::auto::describe(&auto)))
    )
}

pub(super) fn settings_json(settings: &PlacementSettings) -> Value {
    let mut json = json!({
        "managed": settings.managed,
        "replication_factor": settings.replication_factor,
        "paused": settings.paused,
        "grace_period_ms": settings.grace_period_ms,
    });
    if !settings.leader_zones.is_empty() {
        json["leader_zones"] = json!(settings.leader_zones);
    }
    if let Some(auto) = settings.auto {
        json["auto"] = json!({
            "split_bytes": auto.split_bytes,
            "split_rate": auto.split_rate,
            "spread_bytes": auto.spread_bytes,
            "merge_after_ms": auto.merge_after_ms,
        });
    }
    json
}

fn row(node: &Node) -> Vec<String> {
    let or_dash = |text: &str| if text.is_empty() { "-".to_owned() } else { printable(text) };
    vec![
        or_dash(&node.name),
        format!("{:x}", node.id),
        Listing::describe_state(node),
        or_dash(&node.zone),
        node.weight.to_string(),
        role_name(node.role()).to_owned(),
        node.replicas.to_string(),
        node.leaders.to_string(),
        if node.reachable { bytes(node.bytes) } else { "-".to_owned() },
        or_dash(node.client_urls.first().map_or("", String::as_str)),
    ]
}

const fn state_name(state: State) -> &'static str {
    match state {
        State::Serving => "serving",
        State::Joining => "joining",
        State::Learner => "learner",
        State::Draining => "draining",
        State::Drained => "drained",
        State::Leaving => "leaving",
        State::Dead => "dead",
    }
}

const fn role_name(role: Role) -> &'static str {
    match role {
        Role::None => "none",
        Role::NonVoter => "non-voter",
        Role::Voter => "voter",
        Role::Leader => "leader",
    }
}

#[cfg(test)]
impl Listing {
    /// Nodes `m1` and so on, of which the first three vote, and partitions from 1 on with these voters.
    pub(crate) fn example(nodes: u64, voters: &[&[u64]]) -> Self {
        let node = |id| Node {
            id,
            name: format!("m{id}"),
            weight: 100,
            reachable: true,
            role: if id <= 3 { Role::Voter } else { Role::NonVoter }.into(),
            replicas: voters.iter().filter(|voters| voters.contains(&id)).count() as u32,
            ..Node::default()
        };
        let partition = |(number, voters): (u32, &&[u64])| PartitionPlacement {
            number,
            voters: voters.to_vec(),
            leader: voters[0],
            ..PartitionPlacement::default()
        };
        let settings = PlacementSettings {
            managed: true,
            replication_factor: "3".to_owned(),
            replication_factor_chosen: true,
            paused: false,
            grace_period_ms: 600_000,
            auto: None,
            leader_zones: Vec::new(),
        };
        let response = ListNodesResponse {
            settings: Some(settings),
            nodes: (1..=nodes).map(node).collect(),
            partitions: (1..).zip(voters).map(partition).collect(),
            leader: 1,
            ..ListNodesResponse::default()
        };
        Self { response }
    }

    /// Adds a move, which is running if it has copied anything.
    pub(crate) fn with_move(
        mut self,
        partition: u32,
        (from, to): (u64, u64),
        bytes_done: u64,
        bytes_left: u64,
    ) -> Self {
        let one = ReplicaMove { partition, from, to, running: bytes_done > 0, bytes_done, bytes_left };
        self.response.partitions[partition as usize - 1].moves.push(one);
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_moves_and_problems_are_listed() {
        let mut listing = Listing::example(4, &[&[1, 2, 3], &[1, 2, 4]]).with_move(1, (2, 4), 1_000, 3_000).with_move(
            2,
            (2, 3),
            0,
            9_000,
        );
        listing.response.nodes[1].set_state(State::Draining);
        listing.response.nodes[2].reachable = false;
        listing.response.partitions[0].set_health(Health::UnderReplicated);
        listing.response.waiting = "node 3 does not respond".to_owned();
        listing.response.nodes[3].copy_bytes_per_second = 160;
        let expected = "\
+------+----+-------------+------+--------+-----------+----------+---------+------+----------+
| NAME | ID |    STATE    | ZONE | WEIGHT |  GROUP 0  | REPLICAS | LEADERS | SIZE | ENDPOINT |
+------+----+-------------+------+--------+-----------+----------+---------+------+----------+
|   m1 |  1 |     serving |    - |    100 |     voter |        2 |       0 |  0 B |        - |
|   m2 |  2 |    draining |    - |    100 |     voter |        2 |       0 |  0 B |        - |
|   m3 |  3 | unreachable |    - |    100 |     voter |        1 |       0 |    - |        - |
|   m4 |  4 |     serving |    - |    100 | non-voter |        1 |       0 |  0 B |        - |
+------+----+-------------+------+--------+-----------+----------+---------+------+----------+
replication factor 3, grace period 10m0s
partition 1: m2 -> m4, 1.0 kB of 4.0 kB
2 replicas to move, 12 kB to copy
waiting: node m3 does not respond
copying 160 B/s, about 1m15s left
partition 1: under-replicated
";
        assert_eq!(listing.text(), expected);
    }

    #[test]
    fn names_and_zones_stay_text() {
        let mut listing = Listing::example(2, &[&[1]]).with_move(1, (1, 2), 1, 1);
        (listing.response.nodes[0].name, listing.response.nodes[0].zone) = ("a\n\u{1b}[2J\"".into(), "007".into());
        let text = listing.text();
        assert!(!text.contains('\u{1b}') && text.lines().count() == 9, "{text}");
        let json = listing.json();
        assert_eq!(json["moves"][0]["from"]["name"], "a\n\u{1b}[2J\"");
        assert_eq!(json["nodes"][0]["zone"], "007");
    }

    #[test]
    fn the_removal_of_a_node_that_could_restore_a_majority_has_a_warning() {
        let mut listing = Listing::example(6, &[&[1, 2, 4], &[3, 4, 5], &[4, 5, 6]]);
        listing.response.nodes[3..].iter_mut().for_each(|node| node.reachable = false);
        listing.response.partitions[1..].iter_mut().for_each(|partition| partition.set_health(Health::Unavailable));
        let warning = listing.removal_warning("m4").expect("a warning");
        assert!(warning.starts_with("starting m4 would restore the majority of partition 2 without"), "{warning}");
        assert_eq!(
            ["4", "m3", "m6", "m7"].map(|node| listing.removal_warning(node)),
            [Some(warning), None, None, None]
        );
    }
}
