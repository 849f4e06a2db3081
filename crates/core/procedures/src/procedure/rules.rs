//! Adds a partition rule to a running cluster.
//!
//! A rule can be added only for a prefix without keys. It is proposed in group 0 and announced to every partition. From
//! then on a partition rejects writes under the prefix from members that do not know the decision. If the prefix is
//! still empty after that, the rule takes effect; otherwise it is dropped. Any member that finds an undecided rule can
//! decide it.
//!
//! Invariant: a key is never stored in a partition other than the one it is routed to.

use base::planted::planted;
use base::{Defect, GroupId, Revision};
use bytes::Bytes;
use mvcc::{AddedRules, Command, OutcomeResult, RuleFate, RuleStep};
use placement::{BadRules, Rule};

use super::host::WriteHost;
use super::partition_write::propose_step;
use super::query::{Query, Response};
use super::scatter::{scatter, settle};
use crate::host::Failure;

/// Why a rule was not added.
#[derive(Debug, PartialEq, Eq)]
pub enum RuleRefusal {
    /// It conflicts with the existing rules.
    Invalid(BadRules),
    /// At least this many keys begin with its prefix.
    PrefixInUse(i64),
    /// Another rule was added concurrently.
    Concurrent,
}

/// Adds a rule. Adding one that is already in force succeeds.
///
/// # Errors
/// The first error of the host, or a [`Failure`]. The rule may still take effect, and the call is safe to repeat.
pub async fn add_rule<H: WriteHost>(host: &H, rule: &Rule) -> Result<Result<(), RuleRefusal>, H::Error> {
    host.catch_up().await?;
    decide_proposed_rule(host).await?;
    let routing = host.routing();
    if routing.map().rules().any(|known| known == rule) {
        return Ok(Ok(()));
    }
    if let Err(error) = routing.map().check_addition(rule) {
        return Ok(Err(RuleRefusal::Invalid(error)));
    }
    let prefix = Bytes::copy_from_slice(rule.prefix());
    let (_, keys) = count_keys(host, &prefix).await?;
    if keys > 0 {
        return Ok(Err(RuleRefusal::PrefixInUse(keys)));
    }
    let (number, text) = (routing.known() + 1, Bytes::from(rule.to_string()));
    propose(host, GroupId::META, RuleStep::Add { number, prefix, text: text.clone() }).await?;
    decide_proposed_rule(host).await?;
    let rules = added_rules(host)?;
    let added = rules.all().get(routing.known() as usize).filter(|added| added.text == text);
    Ok(match added.map(|added| added.fate) {
        Some(RuleFate::InForce(_)) => Ok(()),
        Some(RuleFate::Proposed | RuleFate::Dropped) => Err(RuleRefusal::PrefixInUse(1)),
        None => Err(RuleRefusal::Concurrent),
    })
}

/// Decides the proposed rule, if there is one, and waits until this member has applied the decision. A split
/// cannot begin while a rule is undecided, so a request for more partitions calls this first.
///
/// # Errors
/// The first error of the host, or a [`Failure`]. The call is safe to repeat.
pub async fn decide_proposed_rule<H: WriteHost>(host: &H) -> Result<(), H::Error> {
    let rules = added_rules(host)?;
    let Some(rule) = rules.proposed() else { return Ok(()) };
    let number = rules.count();
    let partitions = host.partitions();
    if !planted(Defect::RuleNotAnnounced) {
        for &partition in &partitions {
            let step = RuleStep::Add { number, prefix: rule.prefix.clone(), text: rule.text.clone() };
            propose(host, partition, step).await?;
        }
    }
    // No new write under the prefix can start. A transaction that has started may still get a later revision, but it
    // has finished once this barrier has passed.
    settle(host, &partitions).await?;
    let (revision, keys) = count_keys(host, &rule.prefix).await?;
    propose(host, GroupId::META, RuleStep::Decide { number, since: (keys == 0).then_some(revision) }).await?;
    host.catch_up().await
}

async fn propose<H: WriteHost>(host: &H, group: GroupId, step: RuleStep) -> Result<(), H::Error> {
    match propose_step(host, group, Command::Rule(step).encode()).await?.result {
        OutcomeResult::Rejected(reject) => Err(Failure::Rejected(reject).into()),
        _ => Ok(()),
    }
}

pub(super) fn added_rules<H: WriteHost>(host: &H) -> Result<AddedRules, H::Error> {
    Ok(AddedRules::load(&*host.view(GroupId::META)?).map_err(Failure::Fault)?)
}

/// Counts the keys with this prefix, each holder at its current revision. Returns the highest of those revisions too.
/// Once no write under the prefix can appear, a partition without such keys has none at that revision either.
async fn count_keys<H: WriteHost>(host: &H, prefix: &Bytes) -> Result<(Revision, i64), H::Error> {
    let expect = |response| if let Response::KeyCount(at, keys) = response { Some((at, keys)) } else { None };
    let partitions = host.partitions();
    let (mut revision, mut total) = (Revision(0), 0_i64);
    for (at, keys) in scatter(host, &partitions, &Query::CountKeys(prefix.clone()), expect).await? {
        (revision, total) = (revision.max(at), total.saturating_add(keys));
    }
    Ok((revision, total))
}
