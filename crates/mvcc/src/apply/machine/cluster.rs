//! Applies the commands that change alarms, members, the cluster version, partition rules, users and roles.
//!
//! Invariant: none of them advances the revision.

use std::sync::Arc;

use base::{ClusterVersion, Fault};
use bytes::Bytes;

use super::Apply;
use crate::metadata::alarm;
use crate::metadata::auth::Auth;
use crate::metadata::member::members;
use crate::metadata::partition_rules::AddedRules;
use crate::metadata::quota_reserve::Reserve;
use crate::model::auth::AuthChange;
use crate::model::command::{AlarmChange, MemberChange, MemberStep};
use crate::model::member::MemberRecord;
use crate::model::outcome::OutcomeResult;
use crate::model::reject::{ReadError, Reject};
use crate::model::rule_step::RuleStep;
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

    pub(super) fn member(&mut self, change: &MemberChange) -> Result<OutcomeResult, ReadError> {
        let mut members = members(&self.staged)?;
        let mut written = Vec::new();
        if members.is_empty() {
            members.clone_from(&change.founders);
            written.clone_from(&change.founders);
        }
        let find = |id| members.iter().find(|member| member.id == id);
        let present = |id| find(id).filter(|member| !member.removed).ok_or(Reject::MemberNotFound);
        let next = match &change.step {
            MemberStep::Add(member) if find(member.id).is_some() => return Err(Reject::MemberExists.into()),
            MemberStep::Add(member) => member.clone(),
            MemberStep::Update(id, urls) => MemberRecord { peer_urls: urls.clone(), ..present(*id)?.clone() },
            MemberStep::Remove(id) => MemberRecord { removed: true, ..present(*id)?.clone() },
        };
        if members.iter().any(|member| member.collides(&next)) {
            return Err(Reject::PeerUrlsExist.into());
        }
        // Of two rows with the same key, the last one wins.
        written.push(next);
        for member in written {
            self.staged.put(keys::member(member.id).into(), member.encode());
        }
        self.members_changed = true;
        Ok(OutcomeResult::Member)
    }

    /// Consecutive leaders may both propose it: a version that has already been reached changes nothing.
    pub(super) fn raise_cluster_version(&mut self, to: ClusterVersion) -> Result<OutcomeResult, Fault> {
        let mut versions = self.versions.as_ref().unwrap_or(&self.machine.versions).clone();
        if versions.raise(to, self.state.revision)? {
            self.staged.put(Bytes::from_static(keys::CLUSTER_VERSION), versions.encode());
            self.versions = Some(versions);
        }
        Ok(OutcomeResult::ClusterVersion)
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
        for (row_key, row) in next.change(change)? {
            match row {
                Some(row) => self.staged.put(row_key, row),
                None => self.staged.delete(row_key),
            }
        }
        self.auth = Arc::new(next);
        Ok(OutcomeResult::Auth)
    }
}
