//! What every handler receives: the time, the groups, the connections, and the effects collected so far.
//!
//! All other state belongs to one part of the node, and only that part's methods change it.

use base::{GroupId, Instant, NodeId};
use kernel::ReadId;

use crate::config::NodeConfig;
use crate::group::{Groups, Load};
use crate::peer_liveness::Peers;
use crate::protocol::{Effect, PeerMessage, Response, Ticket};

/// The state that all handlers share. The node keeps one, sets `now` on every call, and drains `effects` after a turn.
#[derive(Debug)]
pub(crate) struct Turn {
    pub(crate) now: Instant,
    pub(crate) config: NodeConfig,
    pub(crate) groups: Groups,
    pub(crate) peers: Peers,
    /// As measured at the end of the previous turn.
    pub(crate) load: Load,
    /// The id of the next leadership confirmation for reads or leases.
    pub(crate) next_read: ReadId,
    pub(crate) effects: Vec<Effect>,
}

impl Turn {
    /// The deadline of a request that arrives now.
    pub(crate) fn request_deadline(&self) -> Instant {
        self.now + self.config.request_timeout
    }

    pub(crate) fn reply(&mut self, ticket: Ticket, response: Response) {
        self.effects.push(Effect::Reply(ticket, response));
    }

    pub(crate) fn send(&mut self, to: NodeId, message: PeerMessage) {
        self.effects.push(Effect::Send(to, message));
    }

    /// Whether the leader of group 0 is known, and is this node or connected to it.
    pub(crate) fn can_reach_oracle(&self) -> bool {
        let leader = self.groups.leader(GroupId::META);
        leader.is_some_and(|leader| leader == self.config.id || self.peers.is_connected(leader))
    }
}
