//! Carries out the actions of a node's oracle as its host would, and checks them against the invariants.

use base::{GroupId, Index, NodeId, Revision};
use kernel::ReadId;
use node::revision_oracle::{Action, Allocation, End, Message, To};

use super::transactions::OUTSIDER;
use super::{Call, Command, Config, Packet, SOURCE, Situation, State, VOTER, group_id, id_of, importer, top};

impl State {
    /// Executes the actions of a node's oracle until there are no more.
    pub(super) fn carry_out(
        &mut self,
        config: &Config,
        at: usize,
        mut actions: Vec<Action<u8, u8>>,
    ) -> Result<(), String> {
        if let Some(leader) = self.groups[0].led_on_by(id_of(at)) {
            let node = &mut self.nodes[at];
            node.clock.follow_log(Index(leader.log.len() as u64), Index(node.applied[0].0 as u64));
        }
        self.nodes[at].clock.advance(&mut actions);
        for action in actions {
            match action {
                Action::Send(To::Node(OUTSIDER), _) => {}
                // This saves states, and an early promise is the most likely to confirm a replaced leader.
                Action::Send(_, Message::Probe { number }) if config.transactions > 0 => {
                    self.promise(id_of(at), number)
                }
                Action::Send(to, Message::AllocateFor { number, shares, .. })
                    if config.has_unnamed_requests && at + 1 == self.nodes.len() =>
                {
                    let count = shares.iter().map(|(_, count)| count).sum();
                    self.send(at, to, Message::Allocate { number, count })?;
                }
                Action::Send(to, message) => self.send(at, to, message)?,
                Action::Append(group, revision, write) => {
                    self.on_outcome(config, write, Some(revision))?;
                    let group = &mut self.groups[usize::try_from(group.0).expect("few groups")];
                    // Without a leader here the host gives the command back to its client.
                    if group.led_on_by(id_of(at)).is_some() {
                        group.append(id_of(at), Command::Write(write, revision));
                    }
                }
                Action::Veto(_, write) => self.on_outcome(config, write, None)?,
                Action::ReportEnd { to, number, group } => {
                    let log = &self.groups[usize::try_from(group.0).expect("few groups")];
                    let commit = Index(self.nodes[at].applied[usize::try_from(group.0).expect("few groups")].0 as u64);
                    if let Some(leader) = log.led_on_by(id_of(at)) {
                        let end = End::of_log(leader.ballot, Index(leader.log.len() as u64), commit);
                        self.send(at, To::Node(to), Message::Settled { number, group, end })?;
                    }
                }
                Action::ReportPromise { to, number } => self.promise(to, number),
                Action::Readable(read, groups, revision) if groups.is_empty() => {
                    let grants = self.nodes[at].clock.known_grants().for_holder(&self.known_partitions(), revision);
                    self.calls.push(Call { read, revision, grants: grants.expect("searches with calls have grants") });
                }
                Action::Readable(read, _, revision) => {
                    self.serve(at, read, revision).and_then(|()| self.check_idle(at))?
                }
            }
        }
        self.confirm(at);
        if let Some(until) = self.nodes[at].clock.wants_extension()
            && self.groups[0].led_on_by(id_of(at)).is_some()
        {
            let index = self.groups[0].append(id_of(at), Command::Reserve(until));
            self.nodes[at].clock.extending(index, until);
            // With a planted defect, the reservation takes effect immediately.
            return self.carry_out(config, at, Vec::new());
        }
        Ok(())
    }

    /// Sends the response of [`VOTER`] to a probe.
    fn promise(&mut self, to: NodeId, number: u64) {
        let ballot = self.groups[0].ballot();
        let message = Message::Promise { number, ballot };
        self.net.push(Packet { from: NodeId(VOTER), to: Some(to), message, ballot });
    }

    /// Asks a quorum to confirm the leaderships that the oracle needs confirmed.
    fn confirm(&mut self, at: usize) {
        let unconfirmed: Vec<GroupId> = self.nodes[at].clock.unconfirmed().collect();
        for group in unconfirmed {
            let node = &mut self.nodes[at];
            let id = ReadId(node.next_read);
            node.next_read += 1;
            node.clock.confirming(group, id);
            let log = &self.groups[usize::try_from(group.0).expect("few groups")];
            if log.led_on_by(id_of(at)).is_some_and(|leader| leader.ballot == log.ballot()) {
                node.confirmed.push((group, id));
            }
        }
    }

    fn send(&mut self, at: usize, to: To, message: Message) -> Result<(), String> {
        match message {
            Message::Allocate { number, count } => self.ledger.request_revisions(number, count),
            Message::AllocateFor { number, ref shares, .. } | Message::Request { number, ref shares, .. } => {
                self.ledger.request_revisions(number, shares.iter().map(|(_, count)| count).sum())
            }
            Message::Time { number, before }
            | Message::Grants { number, before, .. }
            | Message::Confirmed { number, allocation: Allocation { before, .. }, .. }
            | Message::Unconfirmed { number, allocation: Allocation { before, .. }, .. } => {
                self.ledger.give(number, before)?;
                let leader = self.groups[GroupId::META.0 as usize].led_on_by(id_of(at)).map(|leader| leader.ballot);
                let last = self.groups[0].ballot();
                if leader == Some(last) && last.round > 1 {
                    self.see(Situation::NewOracle);
                }
                if self.reservations(at).any(|(origin, _)| Some(origin) < leader) {
                    self.see(Situation::Inherited);
                }
                if leader < Some(last) && self.ledger.has_given_above(before) {
                    self.see(Situation::OldOracle);
                }
            }
            Message::Ordered { ref orders } => self.on_ordered(orders)?,
            Message::Settle { .. } | Message::Settled { .. } | Message::Probe { .. } | Message::Promise { .. } => {}
        }
        let to = match to {
            To::Node(node) => Some(node),
            To::Leader(_) => None,
            // The sender also plays the part of `VOTER`.
            To::Voters => Some(id_of(at)),
        };
        let ballot = self.groups[usize::try_from(message.group().0).expect("few groups")].ballot();
        self.net.push(Packet { from: id_of(at), to, message, ballot });
        Ok(())
    }

    /// Checks R5 for the writes that are decided. R4 shows that no others follow.
    fn check_idle(&self, at: usize) -> Result<(), String> {
        let grants = self.nodes[at].clock.known_grants();
        let known = self.known_partitions();
        let idle_since = grants.idle_since(&known);
        for (group, log) in self.groups.iter().enumerate().skip(1) {
            let partition = group_id(if self.has_split { SOURCE } else { group });
            for (_, command) in importer::effective(&log.decided) {
                if let Command::Write(_, written) | Command::Batch(written) = command
                    && idle_since(partition) < written
                    && written <= grants.through()
                {
                    return Err(format!("R5: {partition} counts as idle, but has a write at {written}"));
                }
            }
        }
        Ok(())
    }

    fn serve(&mut self, at: usize, read: u8, revision: Revision) -> Result<(), String> {
        if importer::is_in(&self.groups[SOURCE].decided[..self.nodes[at].applied[SOURCE].0], Command::Seal) {
            self.see(Situation::ReadSealed);
            return Ok(());
        }
        self.see(Situation::Read);
        if revision.0 > 0 && self.nodes[at].clock.is_standby() {
            self.see(Situation::ReadImported);
        }
        if self.nodes[at].applied.iter().skip(1).any(|(_, top)| top.round > 1) {
            self.see(Situation::ReadOvertaken);
        }
        let applied = &self.nodes[at].applied;
        let unseen = self.groups.iter().enumerate().skip(1).flat_map(|(group, log)| {
            let behind = log.decided.iter().enumerate().skip(applied[group].0);
            behind.map(move |(nth, entry)| (group_id(group), entry, top(&log.decided[..nth])))
        });
        self.ledger.read(read, revision, unseen)
    }
}
