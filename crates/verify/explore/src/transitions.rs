//! The transition cache: interns hosts and packets, and computes the result of each (host, input) pair once.
//!
//! A cluster has far fewer distinct hosts than distinct states, so nearly every transition is a look-up. Invariant: a
//! number means the same host or packet for the life of the cache.

use std::rc::Rc;

use base::Ballot;
use kernel::Body;

use crate::config::Config;
use crate::coverage::Situations;
use crate::hashing::{FixedMap, Interner};
use crate::host::{Event, Host, Input, Packet};

/// A transition in terms of interned hosts and packets.
#[derive(Debug)]
pub(crate) struct Outcome {
    pub(crate) host: u32,
    pub(crate) sent: Vec<u32>,
    pub(crate) events: Vec<Event>,
    pub(crate) situations: Situations,
    pub(crate) round: u64,
    pub(crate) violation: Option<String>,
}

/// The interned hosts and packets, and the transitions computed so far.
pub(crate) struct TransitionCache {
    pub(crate) config: Rc<Config>,
    pub(crate) hosts: Interner<Host>,
    pub(crate) packets: Interner<Packet>,
    host_numbers: Vec<u64>,
    steps: FixedMap<(u32, Input), Rc<Outcome>>,
    dead: FixedMap<(u32, u32), bool>,
    /// For each packet, the index of its receiver among all hosts.
    receivers: Vec<usize>,
}

impl TransitionCache {
    pub(crate) fn new(config: &Config) -> Self {
        Self {
            config: Rc::new(config.clone()),
            host_numbers: config.hosts(),
            hosts: Interner::new(),
            packets: Interner::new(),
            steps: FixedMap::default(),
            dead: FixedMap::default(),
            receivers: Vec::new(),
        }
    }

    /// What `input` does at `host`.
    pub(crate) fn step(&mut self, host: u32, input: Input) -> Rc<Outcome> {
        if let Some(known) = self.steps.get(&(host, input)) {
            return Rc::clone(known);
        }
        let step = self.hosts.get(host).clone().step(&self.config, &self.packets, input);
        let sent = step.sent.into_iter().filter_map(|packet| self.intern(packet)).collect();
        let outcome = Rc::new(Outcome {
            host: self.hosts.intern(step.host),
            sent,
            events: step.events,
            situations: step.situations,
            round: step.round,
            violation: step.violation,
        });
        self.steps.insert((host, input), Rc::clone(&outcome));
        outcome
    }

    /// The packet's number, unless it goes to a host that is not there.
    fn intern(&mut self, packet: Packet) -> Option<u32> {
        let receiver = self.host_numbers.iter().position(|number| *number == packet.to())?;
        let number = self.packets.intern(packet);
        if number as usize == self.receivers.len() {
            self.receivers.push(receiver);
        }
        Some(number)
    }

    /// The index of the packet's receiver among all hosts.
    pub(crate) fn position(&self, packet: u32) -> usize {
        self.receivers[packet as usize]
    }

    /// Whether `packet` can never affect `host`, so that it may be dropped: a response in a ballot below the host's
    /// durable promise, which never decreases, that does not report a higher promise either.
    pub(crate) fn is_dead(&mut self, host: u32, packet: u32) -> bool {
        let (hosts, packets) = (&self.hosts, &self.packets);
        *self.dead.entry((host, packet)).or_insert_with(|| {
            let durable = hosts.get(host).disk.durable.promised;
            match &**packets.get(packet) {
                Packet::Message(message) => message.ballot < durable && reports_at_most(&message.body, durable),
                Packet::Snapshot { .. } => false,
            }
        })
    }

    /// The number of transitions computed.
    pub(crate) fn computed(&self) -> usize {
        self.steps.len()
    }
}

/// Whether `body` is a response that reports no promise above `durable`.
fn reports_at_most(body: &Body, durable: Ballot) -> bool {
    match body {
        Body::PreVoteReply { promised, .. }
        | Body::ElectReply { promised, .. }
        | Body::AppendReply { promised, .. } => *promised <= durable,
        Body::FetchLogReply { .. } | Body::SnapshotInstalled { .. } => true,
        Body::PreVote { .. }
        | Body::Elect { .. }
        | Body::FetchLog { .. }
        | Body::Append { .. }
        | Body::ReadIndex { .. }
        | Body::ReadIndexReply { .. }
        | Body::TimeoutNow { .. }
        | Body::FetchMark { .. }
        | Body::FetchMarkReply { .. }
        | Body::Reminder { .. }
        | Body::Removed { .. } => false,
    }
}
