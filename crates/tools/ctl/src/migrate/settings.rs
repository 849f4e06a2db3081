//! Copies the limits and the settings of `partition auto`, with the calls that an operator would use.
//!
//! Invariant: every change of the target is printed with what it replaces, and so is every difference that remains. A
//! standby can neither split nor merge, so the partitions themselves are not copied.

use std::cell::{Cell, RefCell};

use api::etcdserverpb::AuthUserListRequest;
use api::sinew::v1::grow_request::Action;
use api::sinew::v1::limit::Subject;
use api::sinew::v1::{AutoSettings, CancelGrowth, GrowRequest, Limit, RemoveLimitRequest, SetLimitRequest};
use archive::{Settings, time};
use connect::Failure;
use mvcc::Resource;
use tonic::Code;

use super::context::{self, Context, Print};
use crate::quote::printable;
use crate::store::{Error, Store, auto_flags, limit_flags, partitioning_differences, shares_auto};

/// Gives a standby the settings of its source.
pub(super) struct SettingsCopier<'a> {
    target: &'a Store,
    print: Print<'a>,
    /// Whether `partition auto` was on when both clusters last agreed about that. If the target still is in that state,
    /// a difference is a change of the source, and not the operator's choice for the target.
    agreed_auto: Cell<Option<bool>>,
    /// The settings that the target accepts only once its import is finished.
    deferred_auto: Cell<Option<AutoSettings>>,
    /// The warnings of the last copy, which the next one does not repeat.
    warnings: RefCell<Vec<String>>,
}

/// Copies the present settings of the source. If that is etcd, which has none, the target keeps its own.
pub(super) async fn copy(context: &Context<'_>) -> Result<(), Error> {
    // The target is read first, so that a slow process does not undo what a faster one has copied.
    let present = context.target.settings().await?;
    let Some(wanted) = context.source.settings().await? else { return Ok(()) };
    if present.as_ref() != Some(&wanted) {
        context.check_histories().await?;
    }
    context.settings.apply(&wanted, present).await
}

impl<'a> SettingsCopier<'a> {
    pub(super) fn new(target: &'a Store, print: Print<'a>) -> Self {
        let (agreed_auto, deferred_auto, warnings) = Default::default();
        Self { target, print, agreed_auto, deferred_auto, warnings }
    }

    /// Changes the `present` settings of the target to the `wanted` ones, unless its import is finished.
    pub(super) async fn apply(&self, wanted: &Settings, present: Option<Settings>) -> Result<(), Error> {
        let Some(mut present) = present else {
            return self.warn(vec!["limits and `partition auto` are not copied: upgrade the target".to_owned()]);
        };
        // Unlike the steps of an import, these calls would succeed after the finish.
        if !context::status(self.target).await?.importing {
            return Ok(());
        }
        self.remove_limits(wanted, &present).await?;
        let mut warnings = self.set_limits(wanted, &present).await?;
        warnings.extend(self.copy_auto(wanted, &mut present).await?);
        let kept = partitioning_differences(wanted, &present, ["in the source", "in the target"]);
        warnings.extend(kept.iter().map(|difference| format!("{difference}; the target keeps its own")));
        self.warn(warnings)
    }

    /// Applies what the target refused while it was a standby.
    pub(super) async fn complete(&self) -> Result<(), Error> {
        let Some(auto) = self.deferred_auto.take() else { return Ok(()) };
        let flags = auto_flags(Some(auto));
        match self.set_auto(Some(auto)).await {
            Ok(()) => (self.print)(&format!("Copied `partition auto {flags}`")),
            // The switch has succeeded, so the exit code must not keep a script from moving the clients.
            Err(error) => (self.print)(&format!(
                "Warning: {}; run `sinew partition auto {flags}` on the target",
                Failure::from(error).reason()
            )),
        }
    }

    /// This comes before any limit is added, because their number is bounded.
    async fn remove_limits(&self, wanted: &Settings, present: &Settings) -> Result<(), Error> {
        for limit in current_limits(present).filter(|limit| find_limit(wanted, &limit.name).is_none()) {
            match self.target.call(RemoveLimitRequest { name: limit.name.clone() }).await {
                Err(error) if error.code() != Some(Code::NotFound) => return Err(error),
                // Another process, or an attempt with an unknown outcome, may have removed it.
                Ok(_) | Err(_) => {}
            }
            let (name, flags) = (printable(&limit.name), limit_flags(&limit));
            (self.print)(&format!("Removed the limit {name} ({flags}), which the source does not have"))?;
        }
        Ok(())
    }

    /// Returns warnings.
    async fn set_limits(&self, wanted: &Settings, present: &Settings) -> Result<Vec<String>, Error> {
        let mut warnings = Vec::new();
        for saved in &wanted.limits {
            let Some(limit) = saved.at(time::now_ms()) else { continue };
            let (name, flags) = (printable(&limit.name), limit_flags(&limit));
            if !present.limits.contains(saved) {
                // A limit outlives its user, but cannot be set without one.
                if let Some(Subject::User(user)) = &limit.subject
                    && !self.target.call(AuthUserListRequest {}).await?.users.contains(user)
                {
                    warnings.push(format!("the limit {name} is not copied while the target has no user {user:?}"));
                    continue;
                }
                self.target.call(SetLimitRequest { limit: Some(limit.clone()) }).await?;
                let replaced = find_limit(present, &limit.name).map(|old| format!("; it was {}", limit_flags(&old)));
                (self.print)(&format!("Copied the limit {name} ({flags}){}", replaced.unwrap_or_default()))?;
            }
            // It may have been set only to stop the clients of the source for the switch.
            if refuses_all_writes(&limit) {
                warnings.push(format!("the limit {name} refuses writes in the target too; see `sinew limit list`"));
            }
        }
        Ok(warnings)
    }

    /// Updates `present`, and returns a warning if the change has to wait for [`Self::complete`].
    async fn copy_auto(&self, wanted: &Settings, present: &mut Settings) -> Result<Option<String>, Error> {
        self.deferred_auto.set(None);
        if !shares_auto(wanted, present) && self.agreed_auto.get() != Some(present.auto.is_some()) {
            return Ok(None);
        }
        let (flags, old) = (auto_flags(wanted.auto), std::mem::replace(&mut present.auto, wanted.auto));
        if old != wanted.auto {
            match self.set_auto(wanted.auto).await {
                Err(error) if error.code() == Some(Code::FailedPrecondition) && wanted.auto.is_some() => {
                    self.deferred_auto.set(wanted.auto);
                    return Ok(Some(format!("the target accepts `partition auto {flags}` only after the import")));
                }
                result => result?,
            }
            (self.print)(&format!("Copied `partition auto {flags}`; it was {}", auto_flags(old)))?;
        }
        self.agreed_auto.set(Some(wanted.auto.is_some()));
        Ok(None)
    }

    async fn set_auto(&self, auto: Option<AutoSettings>) -> Result<(), Error> {
        let action = Some(auto.map_or(Action::AutoOff(CancelGrowth {}), Action::Auto));
        self.target.call(GrowRequest { action, ..GrowRequest::default() }).await.map(drop)
    }

    fn warn(&self, warnings: Vec<String>) -> Result<(), Error> {
        let printed = self.warnings.replace(warnings.clone());
        let mut new = warnings.iter().filter(|warning| !printed.contains(warning));
        new.try_for_each(|warning| (self.print)(&format!("Warning: {warning}")))
    }
}

fn current_limits(settings: &Settings) -> impl Iterator<Item = Limit> {
    settings.limits.iter().filter_map(|saved| saved.at(time::now_ms()))
}

fn find_limit(settings: &Settings, name: &str) -> Option<Limit> {
    settings.limits.iter().find(|saved| saved.definition.name == name)?.at(time::now_ms())
}

fn refuses_all_writes(limit: &Limit) -> bool {
    let is_write_rate = |name| matches!(Resource::named(name), Some(Resource::Writes | Resource::WriteBytes));
    !limit.observe && limit.bounds.iter().any(|bound| bound.max == 0 && is_write_rate(&bound.resource))
}
