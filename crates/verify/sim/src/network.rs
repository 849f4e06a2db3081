//! The network between the nodes, one link per direction.
//!
//! As in the production transport, a node connects to every other node and sends only on that connection. Unlike TCP, a
//! connection here may drop, duplicate and reorder the messages of replicas, which the kernel must tolerate. Forwarded
//! commands and their responses are only dropped or delayed, because they rely on TCP for at-most-once delivery.

use std::collections::{BTreeMap, VecDeque};

use base::{GroupId, NodeId, Prng};
use bytes::Bytes;

use crate::fault::{Link, Weather};
use crate::random::{between, percent};

/// Messages of a link remembered for a replay.
const REMEMBERED: usize = 64;

/// One direction between two nodes.
pub(crate) struct LinkState {
    /// Whether the sender considers the connection established.
    pub(crate) connected: bool,
    /// The receiving process has crashed, and the sender has not noticed. Nothing is delivered.
    pub(crate) severed: bool,
    /// The connection number. Messages in transit belong to one connection.
    pub(crate) epoch: u64,
    /// Cuts in force.
    pub(crate) cuts: u32,
    /// Clogs in force.
    pub(crate) clogs: u32,
    /// The size of all messages so far.
    pub(crate) sent_bytes: u64,
    /// The weather without faults.
    fair: Weather,
    /// Active weather faults. The last one applies.
    weathers: Vec<(u64, Weather)>,
    held: Vec<Bytes>,
    /// When the last message in order arrives.
    ordered: u64,
    old: VecDeque<Bytes>,
}

/// The result of sending a message.
pub(crate) enum Delivery {
    /// It does not arrive.
    Lost,
    /// It waits for the end of a clog.
    Held,
    /// The arrival time, the arrival time of a duplicate, and whether it overtakes other messages.
    Arrives(u64, Option<u64>, bool),
}

/// All links, and their faults.
pub(crate) struct Network {
    size: u64,
    links: Vec<LinkState>,
    /// The links that each active fault clogs, by its position in the plan.
    clogged: BTreeMap<usize, Vec<Link>>,
    /// The group whose messages each active fault drops.
    silent: BTreeMap<usize, GroupId>,
}

impl Network {
    pub(crate) fn new(size: u64, fair: Weather) -> Self {
        let links = (0..size * size)
            .map(|_| LinkState {
                connected: false,
                severed: false,
                epoch: 0,
                cuts: 0,
                clogs: 0,
                sent_bytes: 0,
                fair,
                weathers: Vec::new(),
                held: Vec::new(),
                ordered: 0,
                old: VecDeque::new(),
            })
            .collect();
        Self { size, links, clogged: BTreeMap::new(), silent: BTreeMap::new() }
    }

    pub(crate) fn link(&self, (from, to): Link) -> &LinkState {
        &self.links[((from.0 - 1) * self.size + to.0 - 1) as usize]
    }

    fn link_mut(&mut self, (from, to): Link) -> &mut LinkState {
        &mut self.links[((from.0 - 1) * self.size + to.0 - 1) as usize]
    }

    /// All links from and to a node.
    pub(crate) fn links_of(&self, node: NodeId) -> Vec<Link> {
        let others = (1..=self.size).map(NodeId).filter(move |other| *other != node);
        others.flat_map(|other| [(node, other), (other, node)]).collect()
    }

    /// All links.
    pub(crate) fn all(&self) -> Vec<Link> {
        let nodes = || (1..=self.size).map(NodeId);
        nodes().flat_map(|from| nodes().map(move |to| (from, to))).filter(|(from, to)| from != to).collect()
    }

    /// The delays and losses of a link.
    pub(crate) fn weather(&self, link: Link) -> Weather {
        let state = self.link(link);
        state.weathers.last().map_or(state.fair, |(_, weather)| *weather)
    }

    /// Sets the delay that a link has without faults.
    pub(crate) fn set_delay(&mut self, link: Link, delay_us: u64) {
        self.link_mut(link).fair.delay_us = delay_us;
    }

    /// Makes each link either shorter or much longer than a client's way from one node to another.
    pub(crate) fn draw_delays(&mut self, prng: &mut Prng) {
        for state in &mut self.links {
            let delay_us = if percent(prng, 40) { between(prng, 50, 200) } else { between(prng, 1_000, 5_000) };
            state.fair = Weather { delay_us, jitter_us: delay_us, ..state.fair };
        }
    }

    /// Starts a weather fault. `number` identifies it for `end_weather`.
    pub(crate) fn begin_weather(&mut self, link: Link, number: u64, weather: Weather) {
        self.link_mut(link).weathers.push((number, weather));
    }

    /// Ends a weather fault.
    pub(crate) fn end_weather(&mut self, link: Link, number: u64) {
        self.link_mut(link).weathers.retain(|(other, _)| *other != number);
    }

    pub(crate) fn begin_cut(&mut self, link: Link) {
        self.link_mut(link).cuts += 1;
    }

    pub(crate) fn end_cut(&mut self, link: Link) {
        self.link_mut(link).cuts -= 1;
    }

    /// Holds the messages of these links until the fault with this number ends.
    pub(crate) fn begin_clog(&mut self, number: usize, links: Vec<Link>) {
        links.iter().for_each(|link| self.link_mut(*link).clogs += 1);
        self.clogged.insert(number, links);
    }

    /// Ends the clog of a fault, if it has one. Returns the links whose messages can now be released.
    pub(crate) fn end_clog(&mut self, number: usize) -> Vec<Link> {
        let mut links = self.clogged.remove(&number).unwrap_or_default();
        links.retain(|link| {
            let state = self.link_mut(*link);
            state.clogs -= 1;
            state.clogs == 0
        });
        links
    }

    /// Drops all messages between the replicas of a group until the fault with this number ends.
    pub(crate) fn begin_silence(&mut self, number: usize, group: GroupId) {
        self.silent.insert(number, group);
    }

    pub(crate) fn end_silence(&mut self, number: usize) {
        self.silent.remove(&number);
    }

    pub(crate) fn is_silent(&self, group: GroupId) -> bool {
        self.silent.values().any(|silent| *silent == group)
    }

    pub(crate) fn has_silence(&self) -> bool {
        !self.silent.is_empty()
    }

    /// Ends all faults. The messages that clogs have held still have to be released.
    pub(crate) fn heal(&mut self) {
        self.clogged.clear();
        self.silent.clear();
        for state in &mut self.links {
            (state.cuts, state.clogs) = (0, 0);
            state.weathers.clear();
        }
    }

    /// Whether all links between these nodes are connected and free of faults.
    pub(crate) fn are_connected(&self, nodes: &[NodeId]) -> bool {
        let pairs = nodes.iter().flat_map(|from| nodes.iter().map(move |to| (*from, *to)));
        pairs.filter(|(from, to)| from != to).map(|link| self.link(link)).all(|state| {
            state.connected && !state.severed && state.cuts == 0 && state.clogs == 0 && state.weathers.is_empty()
        })
    }

    /// Decides on a message that is sent now. `repeatable`: whether it may arrive twice and be replayed.
    pub(crate) fn send(&mut self, prng: &mut Prng, now: u64, link: Link, frame: &Bytes, repeatable: bool) -> Delivery {
        let weather = self.weather(link);
        let state = self.link_mut(link);
        state.sent_bytes += frame.len() as u64;
        if repeatable {
            if state.old.len() == REMEMBERED {
                state.old.pop_front();
            }
            state.old.push_back(frame.clone());
        }
        if state.cuts > 0 || prng.below(1000) < weather.drop {
            return Delivery::Lost;
        }
        if state.clogs > 0 {
            state.held.push(frame.clone());
            return Delivery::Held;
        }
        let delay = |prng: &mut Prng| weather.delay_us + prng.below(weather.jitter_us + 1);
        let arrival = now + delay(prng);
        let overtakes = repeatable && prng.below(1000) < weather.reorder && arrival < state.ordered;
        let arrival = if overtakes { arrival } else { arrival.max(state.ordered) };
        state.ordered = state.ordered.max(arrival);
        let again = (repeatable && prng.below(1000) < weather.duplicate).then(|| arrival + delay(prng));
        Delivery::Arrives(arrival, again, overtakes)
    }

    /// Releases the messages that a clog has held, with their arrival times.
    pub(crate) fn release(&mut self, prng: &mut Prng, now: u64, link: Link) -> Vec<(u64, Bytes)> {
        let state = self.link_mut(link);
        let mut at = now.max(state.ordered);
        let released: Vec<_> = std::mem::take(&mut state.held)
            .into_iter()
            .map(|frame| {
                at += between(prng, 1, 200);
                (at, frame)
            })
            .collect();
        state.ordered = at;
        released
    }

    /// The last messages of a link, to be replayed.
    pub(crate) fn old(&self, link: Link, count: u64) -> Vec<Bytes> {
        let old = &self.link(link).old;
        old.iter().skip(old.len().saturating_sub(count as usize)).cloned().collect()
    }

    pub(crate) fn connect(&mut self, link: Link) {
        self.link_mut(link).connected = true;
    }

    /// The receiver has crashed. Returns the number of the connection, if there is one.
    pub(crate) fn sever(&mut self, link: Link) -> Option<u64> {
        let state = self.link_mut(link);
        state.severed |= state.connected;
        state.connected.then_some(state.epoch)
    }

    /// Closes the connection and drops its messages. Returns whether it was established.
    pub(crate) fn disconnect(&mut self, link: Link) -> bool {
        let state = self.link_mut(link);
        state.epoch += 1;
        state.severed = false;
        state.held.clear();
        state.ordered = 0;
        std::mem::replace(&mut state.connected, false)
    }
}
