//! Adds partition rules that race with the first write under their prefix, and checks where the keys end up.
//!
//! Only keys of the long-fork workload get rules. They are read only as one range over all partitions, so the routes
//! of simulated reads and watches need not follow the added rules.

use base::GroupId;
use mvcc::{Command, RangeRequest};
use placement::{Rule, Split};
use procedures::procedure::add_rule;

use super::World;
use super::clients::{Call, Caller};
use super::cluster::cluster;
use super::procedures::Finished;
use crate::history::ClientRequest;
use crate::random::between;
use crate::report::FailureKind;
use crate::workload::{FORKS, prefix_end};

/// The most rules that one run tries to add.
const RULES_MAX: u32 = 12;
/// The steps of adding a rule that take a round trip, apart from one for each partition.
const RULE_STEPS: u64 = 6;

impl World<'_> {
    /// If `request` creates a key that can get a rule, starts adding that rule on some machine. Returns by how many
    /// microseconds to delay the write, so that it arrives during any step of the procedure.
    pub(super) fn race_with_rule(&mut self, request: &ClientRequest) -> u64 {
        let ClientRequest::Write(Command::Put(put)) = request else { return 0 };
        let is_wanted = self.routes.is_partitioned() && self.rules_started < RULES_MAX && !self.healed;
        if !is_wanted || !put.key.starts_with(FORKS.as_bytes()) {
            return 0;
        }
        let machine = self.random.network.below(self.machines.len() as u64) as usize;
        if !self.is_serving(machine) || !self.machines[machine].is_partitioned() {
            return 0;
        }
        self.rules_started += 1;
        let directory = put.key.iter().rposition(|byte| *byte == b'/').map_or(0, |slash| slash + 1);
        let rule = Rule::new(&put.key[..directory], Split::Parts(2)).expect("the key has two leading parts");
        let (ticket, life) = (self.ticket(), self.machines[machine].life);
        let call = Call { caller: Caller::Operator, machine, life, group: GroupId::META, read: None };
        self.start_procedure(ticket, call, async move |host| add_rule(&*host, &rule).await.map(Finished::AddRule));
        let shape = &self.plan.shape;
        let round_trip_us = 1_000 + shape.sync_us.1 + shape.apply_us.1;
        let steps = RULE_STEPS + self.routes.partitions().count() as u64;
        between(&mut self.random.network, 0, steps * round_trip_us)
    }

    /// Checks that every member stores each key in the partition that its rules name. All must have caught up.
    pub(super) fn check_placement(&mut self) {
        let misplaced = cluster!(self).running().filter(|machine| machine.process.is_some()).try_for_each(|machine| {
            let routing = machine.stores().routing().map_err(|fault| fault.to_string())?;
            let request =
                RangeRequest { key: FORKS.into(), range_end: prefix_end(FORKS).into(), ..RangeRequest::default() };
            for group in routing.partitions().into_iter().filter(|group| machine.holds(*group)) {
                let stored = mvcc::range(&*machine.view(group), &request).map_err(|error| error.to_string())?;
                for pair in stored.result.kvs {
                    let routed = routing.map().partition_of(&pair.key).group();
                    if routed != group {
                        return Err(format!(
                            "{} stores {:?} in {group}, but routes it to {routed}",
                            machine.id, pair.key
                        ));
                    }
                }
            }
            Ok(())
        });
        self.check(FailureKind::Agreement, misplaced);
    }
}
