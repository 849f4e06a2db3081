//! Applies the commands that change alarms, the cluster version, partition rules, users and roles.
//!
//! Invariant: none of them advances the revision.

use std::sync::Arc;

use base::{ClusterVersion, Fault};
use bytes::Bytes;

use super::Apply;
use crate::metadata::alarm;
use crate::metadata::auth::Auth;
use crate::metadata::partition_rules::AddedRules;
use crate::metadata::quota_reserve::Reserve;
use crate::model::auth::AuthChange;
use crate::model::command::AlarmChange;
use crate::model::outcome::OutcomeResult;
use crate::model::reject::Reject;
use crate::model::rule_step::RuleStep;
use crate::store::cluster_version::VersionHistory;
use crate::store::keys;

impl Apply<'_> {
    /// Returns whether the set of alarms changed.
    pub(super) fn alarm(&mut self, change: AlarmChange) -> bool {
        let AlarmChange { alarm, raise } = change;
        let row = keys::alarm(&alarm).into();
        match (self.alarms.binary_search(&alarm), raise) {
            (Ok(_), true) | (Err(_), false) => return false,
            (Err(at), true) => {
                self.alarms.insert(at, alarm);
                self.staged.put(row, alarm::RAISED);
            }
            (Ok(at), false) => {
                self.alarms.remove(at);
                self.staged.delete(row);
                if !alarm::is_out_of_space(&self.alarms) {
                    self.reserve = Reserve::default();
                }
            }
        }
        true
    }

    /// Consecutive leaders may both propose it: a version that has already been reached changes nothing.
    pub(super) fn raise_cluster_version(&mut self, to: ClusterVersion) -> Result<OutcomeResult, Fault> {
        let mut versions = self.versions.as_ref().unwrap_or(&self.machine.versions).clone();
        if versions.raise(to, self.state.revision)? {
            self.set_versions(versions);
        }
        Ok(OutcomeResult::ClusterVersion)
    }

    pub(super) fn set_versions(&mut self, versions: VersionHistory) {
        self.staged.put(Bytes::from_static(keys::CLUSTER_VERSION), versions.encode());
        self.versions = Some(versions);
    }

    pub(super) fn step_rule(&mut self, step: &RuleStep) -> OutcomeResult {
        let mut rules = AddedRules::clone(&self.rules);
        if rules.step(step, self.machine.space.is_first()) {
            self.staged.put(Bytes::from_static(keys::RULES), rules.encode());
            self.rules = Arc::new(rules);
        }
        OutcomeResult::Rule
    }

    pub(super) fn change_auth(&mut self, change: &AuthChange) -> Result<OutcomeResult, Reject> {
        let mut next = Auth::clone(&self.auth);
        self.staged.write(next.change(change)?);
        self.auth = Arc::new(next);
        Ok(OutcomeResult::Auth)
    }
}
