//! Adds placement rules, and catches up on those added through other members.
//!
//! A rule is for a prefix without keys. From the moment when a partition has heard of it, it takes no write below the
//! prefix from a member that does not know what became of the rule. When all partitions have heard of it, and there is
//! still no key, it is in force. Any member that finds an undecided rule can decide it.
//!
//! Invariant: a key is never stored in a partition other than the one it is routed to.

use std::time::Duration;

use base::{GroupId, Revision};
use bytes::Bytes;
use mvcc::{AddedRules, Command, RangeRequest, Reject, RuleStep};
use node::routing::Routing;
use placement::{Reach, Rule};
use tonic::Status;

use super::{Gateway, ReadView, read_error};
use crate::errors;

/// How long a request waits before it looks again whether a rule is decided.
const PAUSE: Duration = Duration::from_millis(20);
/// After `LOOKS` checks a request decides the rule itself; after `LOOKS_MAX` it gives up.
const LOOKS: u32 = 50;
const LOOKS_MAX: u32 = 250;

impl Gateway {
    /// What a read sees of the partitions that have its keys, see [`Gateway::readable`].
    pub(crate) async fn read_view_of(
        &self,
        reach_of: impl Fn(&Routing) -> Reach,
        serializable: bool,
        revision: Revision,
    ) -> Result<ReadView, Status> {
        let stores = &self.context.stores;
        loop {
            let routing = stores.routing();
            let read_view = self.readable(reach_of(&routing), serializable, revision).await?;
            if stores.newest_rule() <= routing.known() {
                return Ok(read_view);
            }
            // A partition has applied a rule that the local replica of group 0 lacks.
            let heard = self.read_point().await;
            if !serializable || self.options.consistency.is_some() {
                heard?;
            }
            if stores.routing().known() == routing.known() {
                return Ok(read_view);
            }
        }
    }

    /// A partition knows a rule that `routing` lacks, and has refused a write. Returns when it is worth another try.
    pub(super) async fn learn_rule(&self, routing: &Routing, looks: &mut u32) -> Result<(), Status> {
        self.read_point().await?;
        *looks += 1;
        if self.context.stores.routing().known() == routing.known() {
            match *looks {
                LOOKS_MAX => return Err(errors::rejected(Reject::Moved)),
                LOOKS => self.complete_rule().await?,
                _ => tokio::time::sleep(PAUSE).await,
            }
        }
        Ok(())
    }

    /// Adds a rule for a prefix that holds no key.
    pub(crate) async fn add_rule(&self, rule: &Rule) -> Result<(), Status> {
        let stores = &self.context.stores;
        let invalid = |error: &dyn std::fmt::Display| Status::invalid_argument(format!("sinew: {error}"));
        // First decide any rule that another request has proposed.
        self.read_point().await?;
        self.complete_rule().await?;
        let routing = stores.routing();
        if routing.map().rules().any(|known| known == rule) {
            return Ok(());
        }
        routing.map().with_added([rule.clone()]).map_err(|error| invalid(&error))?;
        let prefix = Bytes::copy_from_slice(rule.prefix());
        let keys = self.keys_below(&prefix).await?.1;
        if keys > 0 {
            return Err(in_use(rule, keys));
        }
        let (number, text) = (routing.known() + 1, Bytes::from(rule.to_string()));
        let step = RuleStep::Add { number, prefix, text: text.clone() };
        self.decide(GroupId::META, Command::Rule(step).encode()).await?;
        self.complete_rule().await?;
        let added = self.added_rules()?;
        match usize::try_from(number - 1).ok().and_then(|at| added.all().get(at)) {
            Some(added) if added.text == text && matches!(added.fate, mvcc::RuleFate::InForce(_)) => Ok(()),
            Some(added) if added.text == text => Err(in_use(rule, 1)),
            _ => Err(Status::aborted("sinew: another rule was added at the same time: try again")),
        }
    }

    /// Decides a rule that is proposed.
    async fn complete_rule(&self) -> Result<(), Status> {
        let added = self.added_rules()?;
        let Some(rule) = added.proposed() else { return Ok(()) };
        let (number, prefix) = (added.count(), rule.prefix.clone());
        let step = RuleStep::Add { number, prefix: prefix.clone(), text: rule.text.clone() };
        let payload = Command::Rule(step).encode();
        for group in self.context.stores.groups(Reach::All) {
            self.decide(group, payload.clone()).await?;
        }
        // No other write below the prefix begins any more. A transaction that had begun may still get a revision above
        // this one, but it is over when the partitions have settled.
        self.latest(Reach::All).await?;
        // The keys below the prefix cannot change any more.
        let (revision, keys) = self.keys_below(&prefix).await?;
        let step = RuleStep::Decide { number, since: (keys == 0).then_some(revision) };
        self.decide(GroupId::META, Command::Rule(step).encode()).await?;
        // Wait until this member has applied the decision.
        self.read_point().await
    }

    fn added_rules(&self) -> Result<AddedRules, Status> {
        AddedRules::load(&*self.context.stores.cluster()).map_err(|fault| errors::fault(&fault))
    }

    /// The present revision, and how many keys begin with a prefix then.
    async fn keys_below(&self, prefix: &Bytes) -> Result<(Revision, i64), Status> {
        let (read_view, revision) = match self.latest(Reach::All).await? {
            ReadView::At(view, reach, revision) => (ReadView::At(view, reach, revision), revision),
            ReadView::First => return Err(Status::failed_precondition("sinew: the cluster has one partition")),
        };
        // A single zero byte is the first key there can be.
        let key = if prefix.is_empty() { Bytes::from_static(b"\0") } else { prefix.clone() };
        let range_end = mvcc::end_of_prefix(prefix);
        let request = RangeRequest { key, range_end, count_only: true, ..RangeRequest::default() };
        let counted = self.read_blocking(read_view, move |view| mvcc::range(view, &request)).await?;
        Ok((revision, counted.map_err(|error| read_error(&error))?.result.count))
    }
}

fn in_use(rule: &Rule, keys: i64) -> Status {
    let prefix = rule.prefix().escape_ascii();
    let what = if keys == 1 { "a key begins".to_owned() } else { format!("{keys} keys begin") };
    let what = if rule.prefix().is_empty() { "there are keys".to_owned() } else { format!("{what} with \"{prefix}\"") };
    Status::failed_precondition(format!(
        "sinew: {what}, and {rule} would move keys: add rules for prefixes that hold no key, or start a \
         new cluster from a snapshot"
    ))
}
