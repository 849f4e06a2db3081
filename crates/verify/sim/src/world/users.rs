//! The operator of a run with users. It alternately restricts the clients, by revoking a permission or setting the
//! fence, and lifts all restrictions. `crate::restrictions` checks the effect.
//!
//! Invariant: the operator waits for no response, and derives its commands from the state of the cluster. So a command
//! may be lost or arrive late, and every restriction is still lifted after the healing.

use std::time::Duration;

use base::planted::{Defect, planted};
use base::{GroupId, HistoryId, Prng};
use kernel::Record;
use mvcc::{Auth, AuthChange, Command, OutcomeResult, ROOT, RangeRequest, ReplicationChange};
use procedures::host::Member as _;
use procedures::procedure::{WriteContext as _, WriteHost as _};

use super::clients::{Call, Caller};
use super::expiry::commands;
use super::procedure_host::{Error, SimHost};
use super::procedures::Finished;
use super::write_context::{Sender, SimWrite};
use super::{START_US, SimEvent, World};
use crate::counters::Counter;
use crate::fault::FaultKind;
use crate::history::ClientRequest;
use crate::plan::WARM_UP_US;
use crate::random::{between, log_uniform, percent, pick, stream};
use crate::report::FailureKind;
use crate::restrictions::{PREFIXES, Restrictions, USER, permission};
use crate::workload::key_bytes;

/// The role that has the permissions of [`USER`].
const ROLE: &str = "writer";
/// A role that no user has.
const UNRELATED_ROLE: &str = "unrelated";
/// The cluster ID and the history ID of the standby, which is not simulated.
const STANDBY: u64 = 7;
/// The shortest and the longest time between two actions.
const INTERVAL_US: (u64, u64) = (100_000, 900_000);
/// The share of writes that are delayed after their authorization, so that restrictions overtake them.
const DELAYED_PERCENT: u64 = 25;
const DELAY_US: (u64, u64) = (5_000, 1_500_000);
/// The share of restrictions during which the revision oracle crashes, in a run whose plan has crashes. Its messages
/// spread the auth index within milliseconds, so the planned crashes alone would rarely leave a successor without it.
const CRASH_PERCENT: u64 = 40;

/// What the operator does next.
#[derive(Clone, Copy, Debug)]
enum Action {
    /// Lifts the fence, creates the users, grants all permissions and enables authentication, as far as necessary.
    Allow,
    Fence,
    RevokePermission(&'static str),
    RevokeRole,
    /// Outdates the writes in flight without forbidding them.
    ChangeUnrelatedRole,
}

/// The operator's state, and the ledger.
pub(super) struct Users {
    pub(super) restrictions: Restrictions,
    random: Prng,
    next_action_at: u64,
    /// Whether the leader of group 0 is to crash while it replicates the next change of permissions.
    crashes_oracle: bool,
}

impl Users {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            restrictions: Restrictions::default(),
            random: stream(seed, 101),
            next_action_at: 0,
            crashes_oracle: false,
        }
    }

    /// The sender of a write, and its [`SimWrite::delay`].
    pub(super) fn draw_write(&mut self, command: &Command) -> (Sender, Option<Duration>) {
        // The user may not compact. A lease needs no permission, so members can grant one too.
        let is_from_member = matches!(command, Command::Compact(_))
            || matches!(command, Command::LeaseGrant(_)) && percent(&mut self.random, 50);
        let is_delayed = percent(&mut self.random, DELAYED_PERCENT);
        let delay = is_delayed.then(|| Duration::from_micros(log_uniform(&mut self.random, DELAY_US.0, DELAY_US.1)));
        (if is_from_member { Sender::Member } else { Sender::User(USER) }, delay)
    }

    fn draw_action(&mut self) -> Action {
        match self.random.below(10) {
            _ if self.restrictions.are_in_effect() => Action::Allow,
            0..3 => Action::Fence,
            3..6 => {
                let prefix: &&str = pick(&mut self.random, &PREFIXES);
                Action::RevokePermission(prefix)
            }
            6..8 => Action::RevokeRole,
            _ => Action::ChangeUnrelatedRole,
        }
    }
}

impl World<'_> {
    /// Starts the operator's next action on a random member, if one is due.
    pub(super) fn maybe_change_restrictions(&mut self) {
        let now = self.now();
        let Some(users) = self.users.as_mut().filter(|users| users.next_action_at <= now) else { return };
        if self.healed && !users.restrictions.are_in_effect() {
            return;
        }
        let (action, machine) = (users.draw_action(), users.random.below(self.machines.len() as u64) as usize);
        if !self.takes_operator_requests(machine) {
            return;
        }
        let Some(users) = &mut self.users else { return };
        users.next_action_at = now + between(&mut users.random, INTERVAL_US.0, INTERVAL_US.1);
        let may_crash = self.faults.includes(FaultKind::Crash) && now > START_US + WARM_UP_US;
        let restricts = !matches!(action, Action::Allow | Action::ChangeUnrelatedRole);
        users.crashes_oracle = may_crash && restricts && percent(&mut users.random, CRASH_PERCENT);
        let life = self.machines[machine].life;
        let call = Call { caller: Caller::Operator, machine, life, group: GroupId::META, read: None };
        let ticket = self.ticket();
        self.trace.note(now, 44, || format!("the operator starts #{ticket} on n{}: {action:?}", machine + 1));
        self.start_procedure(ticket, call, async move |host| act(&host, action).await);
    }

    fn takes_operator_requests(&self, machine: usize) -> bool {
        let state = &self.machines[machine];
        state.is_working(self.now()) && state.is_ready() && !state.is_repairing() && self.operator.is_member(state.id)
    }

    /// Sends the requests that follow a restriction, which `machine` has acknowledged at this auth revision.
    pub(super) fn follow_restriction(&mut self, machine: usize, acknowledged: u64) {
        let next = (machine + 1) % self.machines.len();
        if self.config.overtakes && self.takes_operator_requests(next) {
            self.read_after_restriction(next);
            self.log_in(next, acknowledged);
        } else {
            self.read_after_restriction(machine);
        }
    }

    /// Takes the steps with which a member finds the users for a login. Passwords are not simulated.
    fn log_in(&mut self, machine: usize, acknowledged: u64) {
        let life = self.machines[machine].life;
        let call = Call { caller: Caller::Operator, machine, life, group: GroupId::META, read: None };
        let ticket = self.ticket();
        self.start_procedure(ticket, call, async move |host| {
            if !planted(Defect::LoginWithoutReadIndex) {
                host.catch_up().await?;
            }
            Ok(Finished::Login { acknowledged, checked: host.auth().revision() })
        });
    }

    pub(super) fn check_login(&mut self, machine: usize, acknowledged: u64, checked: u64) {
        self.counters.count(Counter::OvertakingLogins);
        if checked < acknowledged {
            let id = self.machines[machine].id;
            let detail =
                format!("{id} checks a login at auth revision {checked}, after {acknowledged} was acknowledged");
            self.fail(FailureKind::Login, detail);
        }
    }

    /// Reads the revision after a restriction, as `sinew migrate` does after it has set the fence.
    fn read_after_restriction(&mut self, machine: usize) {
        let (ticket, life) = (self.ticket(), self.machines[machine].life);
        let caller = Caller::AfterRestriction { called_at: self.now() };
        let call = Call { caller, machine, life, group: GroupId::META, read: None };
        let request = RangeRequest { key: key_bytes(0).into(), ..RangeRequest::default() };
        self.submit(machine, ticket, call, ClientRequest::Read(request));
    }

    /// Schedules the crash of the revision oracle, if one is wanted and this follower is appending the restriction.
    pub(super) fn observe_restrictions(&mut self, machine: usize, batch: &[(GroupId, Vec<Record>)]) {
        let Some(users) = self.users.as_mut().filter(|users| users.crashes_oracle) else { return };
        let entries =
            batch.iter().filter(|(group, _)| *group == GroupId::META).flat_map(|(_, records)| commands(records));
        let mut leaders =
            entries.filter(|entry| mvcc::changes_permissions(&entry.payload)).map(|entry| entry.origin.node);
        let Some(leader) = leaders.find(|leader| *leader != self.machines[machine].id) else { return };
        users.crashes_oracle = false;
        // The restriction must outlast the election.
        users.next_action_at += 2 * self.plan.shape.election_timeout.as_micros() as u64;
        let delay = log_uniform(&mut users.random, 10, self.plan.shape.commit_us());
        let down_us = between(&mut users.random, 100_000, 1_000_000);
        let machine = self.index_of(leader);
        self.schedule.after(delay, SimEvent::CrashOracle { machine, life: self.machines[machine].life, down_us });
    }

    pub(super) fn crash_oracle(&mut self, machine: usize, life: u64, down_us: u64) {
        let state = &self.machines[machine];
        if !self.healed && state.life == life && state.process.is_some() {
            self.counters.count(Counter::CrashesInRestrictions);
            self.crash(machine, false, Some(down_us));
        }
    }
}

/// Carries out an action as root, up to its first rejected command.
async fn act(host: &SimHost, action: Action) -> Result<Finished, Error> {
    host.catch_up().await?;
    let root = SimWrite { host, sender: Sender::User(ROOT), delay: None };
    let auth = host.auth();
    let allow = || {
        let lift = root.is_fenced().then(|| Command::Replication(Box::new(ReplicationChange::Fence(None))));
        lift.into_iter().chain(missing_changes(&auth).map(Command::Auth)).collect()
    };
    let revoke = |change| (vec![Command::Auth(change)], Finished::Restriction(Counter::PermissionsRevoked));
    let (commands, finished) = match action {
        Action::Fence => {
            let fence = ReplicationChange::NumberedFence(STANDBY, HistoryId::new(STANDBY));
            (vec![Command::Replication(Box::new(fence))], Finished::Restriction(Counter::FencesSet))
        }
        Action::Allow => (allow(), Finished::Background),
        _ if !auth.is_enabled() => (allow(), Finished::Background),
        Action::RevokeRole => revoke(AuthChange::UserRevoke(USER.into(), ROLE.into())),
        Action::RevokePermission(prefix) => {
            let revoked = permission(prefix);
            revoke(AuthChange::RoleRevoke(ROLE.into(), revoked.key, revoked.range_end))
        }
        Action::ChangeUnrelatedRole => {
            let change = if auth.role(UNRELATED_ROLE).is_some() { AuthChange::RoleDelete } else { AuthChange::RoleAdd };
            (vec![Command::Auth(change(UNRELATED_ROLE.into()))], Finished::Background)
        }
    };
    for command in &commands {
        if matches!(root.execute(command).await?.result, OutcomeResult::Rejected(_) | OutcomeResult::Replication(false))
        {
            // Another action was running at the same time.
            return Ok(Finished::Background);
        }
    }
    Ok(finished)
}

/// The changes after which authentication is enabled and [`USER`] has all its permissions.
fn missing_changes(auth: &Auth) -> impl Iterator<Item = AuthChange> {
    let users = [(ROOT, ROOT), (USER, ROLE)].into_iter().flat_map(|(user, role)| {
        let has_role = auth.user(user).is_some_and(|user| user.roles.contains(role));
        [
            auth.user(user).is_none().then(|| AuthChange::UserAdd(user.into(), None)),
            auth.role(role).is_none().then(|| AuthChange::RoleAdd(role.into())),
            (!has_role).then(|| AuthChange::UserGrant(user.into(), role.into())),
        ]
    });
    let missing =
        PREFIXES.into_iter().map(permission).filter(|it| !auth.role(ROLE).is_some_and(|role| role.contains(it)));
    let grants = missing.map(|permission| AuthChange::RoleGrant(ROLE.into(), permission));
    // Authentication is enabled before the grants, which makes that a restriction too.
    users.flatten().chain((!auth.is_enabled()).then_some(AuthChange::Enable)).chain(grants)
}
