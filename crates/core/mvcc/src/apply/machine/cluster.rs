//! The settings of the cluster: alarms, the cluster version, partition rules, users and roles and the fence, which
//! decide which commands are admitted; and the limits for clients.
//!
//! Invariant: the settings are a function of their rows, and no change of them advances the revision.

use std::sync::Arc;

use base::{ClusterVersion, Fault};
use bytes::Bytes;

use super::staged_store::StagedStore;
use crate::apply::legacy;
use crate::metadata::alarm::{self, alarms};
use crate::metadata::auth::Auth;
use crate::metadata::limits::LimitSet;
use crate::metadata::partition_rules::AddedRules;
use crate::metadata::quota_reserve::Reserve;
use crate::metadata::replication::Replication;
use crate::model::alarm::Alarm;
use crate::model::auth::{AuthChange, Identity, Need};
use crate::model::command::{AlarmChange, Command};
use crate::model::import::ImportUsers;
use crate::model::limit::LimitChange;
use crate::model::reject::{ReadError, Reject};
use crate::model::replication::ReplicationChange;
use crate::model::rule_step::RuleStep;
use crate::store::cluster_version::VersionHistory;
use crate::store::engine::View;
use crate::store::keys;
use crate::store::staged::Staged;

/// Each batch changes its own clone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Settings {
    /// Sorted.
    alarms: Vec<Alarm>,
    reserve: Reserve,
    versions: Arc<VersionHistory>,
    auth: Arc<Auth>,
    rules: Arc<AddedRules>,
    limits: Arc<LimitSet>,
    is_fenced: bool,
}

impl Settings {
    pub(super) fn load(view: &dyn View) -> Result<Self, Fault> {
        Ok(Self {
            alarms: alarms(view)?,
            reserve: Reserve::load(view)?,
            versions: Arc::new(VersionHistory::load(view)?),
            auth: Arc::new(Auth::load(view)?),
            rules: Arc::new(AddedRules::load(view)?),
            limits: Arc::new(LimitSet::load(view)?),
            is_fenced: Replication::load(view)?.fenced_for.is_some(),
        })
    }

    pub(super) fn alarms(&self) -> &[Alarm] {
        &self.alarms
    }

    pub(super) fn cluster_version(&self) -> ClusterVersion {
        self.versions.current()
    }

    pub(super) const fn auth(&self) -> &Arc<Auth> {
        &self.auth
    }

    pub(super) const fn rules(&self) -> &Arc<AddedRules> {
        &self.rules
    }

    pub(super) const fn limits(&self) -> &Arc<LimitSet> {
        &self.limits
    }

    pub(super) const fn is_fenced(&self) -> bool {
        self.is_fenced
    }

    /// Whether a sender that knew only `known` rules may have routed these keys to the wrong partition.
    pub(super) fn have_moved(&self, known: u32, needs: impl FnOnce() -> Vec<Need>) -> bool {
        // Most clusters have no such rule.
        known < self.rules.count() && self.rules.have_moved(known, &needs())
    }

    /// Checks the sender's permissions and returns the inner command. Commands that members issue are always allowed.
    pub(super) fn permitted<'a>(&self, rows: &Staged, command: &'a Command) -> Result<&'a Command, ReadError> {
        let (who, what) = match command {
            Command::ByUser(request) => (Some(&request.identity), &request.command),
            other => (None, other),
        };
        if self.auth.is_enabled() && command.is_of_clients() {
            let carried = who.and_then(|who| self.carry_over(who, what));
            self.auth.check(carried.as_ref().or(who), &what.needs(), rows)?;
        }
        Ok(what)
    }

    /// The identity at the current auth revision, if it is older and the check here is complete. That of a revocation
    /// is not: the lease may have keys in other groups, which were checked under the older permissions.
    fn carry_over(&self, who: &Identity, command: &Command) -> Option<Identity> {
        if who.revision >= self.auth.revision() || legacy::rules::is_outdated_by_any_auth_change(self.cluster_version())
        {
            return None;
        }
        let is_revocation = matches!(command, Command::LeaseRevoke(_) | Command::LeaseStep(_));
        let is_complete = !is_revocation || self.auth.user(&who.user).is_some_and(Auth::is_root);
        is_complete.then(|| self.auth.at_current_revision(who.clone()))
    }

    /// Checks the command against the fence and the alarms, and returns how many bytes of the quota reserve it uses.
    pub(super) fn admit(&self, command: &Command) -> Result<u64, Reject> {
        if self.is_fenced && command.is_refused_by_fence() {
            return Err(Reject::Fenced);
        }
        if !alarm::is_out_of_space(&self.alarms) {
            return Ok(0);
        }
        let reserve = if legacy::rules::lacks_reserve(self.cluster_version()) { Reserve::NONE } else { self.reserve };
        reserve.admit(command.space_bytes())
    }

    pub(super) fn use_reserve(&mut self, bytes: u64) {
        self.reserve.take(bytes);
    }

    /// Stages the use of the reserve, once for a batch that began with the settings `before`.
    pub(super) fn write_reserve(&self, rows: &mut Staged, before: &Self) {
        if self.reserve != before.reserve {
            self.reserve.write(rows);
        }
    }

    /// Returns whether the set of alarms changed.
    pub(super) fn change_alarm(&mut self, rows: &mut Staged, change: AlarmChange) -> bool {
        let AlarmChange { alarm, raise } = change;
        let row = keys::alarm(&alarm).into();
        match (self.alarms.binary_search(&alarm), raise) {
            (Ok(_), true) | (Err(_), false) => return false,
            (Err(at), true) => {
                self.alarms.insert(at, alarm);
                rows.put(row, alarm::RAISED);
            }
            (Ok(at), false) => {
                self.alarms.remove(at);
                rows.delete(row);
                if !alarm::is_out_of_space(&self.alarms) {
                    self.reserve = Reserve::default();
                }
            }
        }
        true
    }

    /// Consecutive leaders may both propose it: a version that has already been reached changes nothing.
    pub(super) fn raise_cluster_version(&mut self, store: &mut StagedStore, to: ClusterVersion) -> Result<(), Fault> {
        let mut versions = VersionHistory::clone(&self.versions);
        if versions.raise(to, store.state().revision)? {
            self.set_versions(store, versions);
        }
        Ok(())
    }

    pub(super) fn set_versions(&mut self, store: &mut StagedStore, versions: VersionHistory) {
        let (before, after) = (self.cluster_version(), versions.current());
        assert!(after >= before, "the cluster version fell from {before} to {after}");
        store.rows.put(Bytes::from_static(keys::CLUSTER_VERSION), versions.encode());
        store.version = after;
        self.versions = Arc::new(versions);
    }

    pub(super) fn step_rule(&mut self, store: &mut StagedStore, step: &RuleStep) {
        let mut rules = AddedRules::clone(&self.rules);
        if rules.step(step, store.space().is_first()) {
            self.set_rules(&mut store.rows, rules);
        }
    }

    pub(super) fn set_rules(&mut self, rows: &mut Staged, rules: AddedRules) {
        rows.put(Bytes::from_static(keys::RULES), rules.encode());
        self.rules = Arc::new(rules);
    }

    /// Returns whether the limits have changed.
    pub(super) fn change_limits(&mut self, rows: &mut Staged, change: &LimitChange) -> bool {
        self.limits.changed(rows, change).map(|limits| self.limits = Arc::new(limits)).is_some()
    }

    /// Returns whether the change was accepted.
    pub(super) fn change_replication(&mut self, rows: &mut Staged, change: &ReplicationChange) -> Result<bool, Fault> {
        Ok(Replication::change(rows, change)?.map(|after| self.is_fenced = after.fenced_for.is_some()).is_some())
    }

    pub(super) fn change_auth(&mut self, rows: &mut Staged, change: &AuthChange) -> Result<(), Reject> {
        let mut next = Auth::clone(&self.auth);
        rows.write(next.change(change)?);
        self.auth = Arc::new(next);
        Ok(())
    }

    pub(super) fn replace_users(&mut self, rows: &mut Staged, users: &ImportUsers) -> Result<(), Reject> {
        if let Some((auth, changed)) = self.auth.replaced_by(users)? {
            rows.write(changed);
            self.auth = Arc::new(auth);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use base::Revision;

    use super::*;
    use crate::store::state::State;

    #[test]
    #[should_panic(expected = "the cluster version fell")]
    fn the_cluster_version_never_falls() {
        let mut store = StagedStore::empty(State::FRESH);
        let (mut settings, mut versions) = (Settings::load(&store.rows).unwrap(), VersionHistory::default());
        versions.raise(ClusterVersion::SECOND, Revision(1)).unwrap();
        settings.set_versions(&mut store, versions);
        settings.set_versions(&mut store, VersionHistory::default());
    }
}
