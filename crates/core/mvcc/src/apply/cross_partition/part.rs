//! Splits a cross-partition transaction into one part for each partition, and determines the keys of each part.
//!
//! Invariant: the nesting levels and compares of a transaction have the same numbers in all its parts. The operations
//! of a part are in execution order.

use std::borrow::Cow;
use std::collections::BTreeMap;

use base::planted::{Defect, planted};
use base::{GroupId, Revision};
use smallvec::SmallVec;
use txn::{Footprint, SpanIndex};

use super::evaluation::Chosen;
use super::reads::LATEST;
use crate::model::auth::{Need, Right, needs};
use crate::model::command::{Command, Compare, LeaseInstance, Op, Put, Txn};
use crate::model::commit_record::CommitRecord;
use crate::model::span::Span;

/// The number of the list of operations that runs at a nesting level if its compares hold.
pub(super) const fn success_of(level: u32) -> u32 {
    2 * level
}

/// The number of the list that runs if they do not.
pub(super) const fn failure_of(level: u32) -> u32 {
    2 * level + 1
}

/// The part of a transaction that concerns the keys of one group.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Part {
    /// The list that contains each nested transaction, by level. The outermost transaction is level 0 and has no entry.
    pub(crate) nested_in: Vec<u32>,
    /// The compares, each with its number and level.
    pub(crate) compares: Vec<(u32, u32, Compare)>,
    /// The operations, each with its list. None of them is a transaction.
    pub(crate) ops: Ops,
    /// The response contains only the number of deleted keys. Only cluster version 6 and earlier ones use this.
    pub(crate) counts_only: bool,
    /// Leases that end, with their keys here: in place of operations. See
    /// [`LeaseStep::End`](crate::LeaseStep::End).
    pub(crate) ends: Vec<LeaseInstance>,
    /// The number of [partition rules](crate::AddedRules) used to route these keys here.
    pub(super) rules: u32,
    /// It does nothing but refuse the transaction, see [`Part::unauthorized`].
    pub(crate) is_unauthorized: bool,
}

impl Part {
    /// Ends leases in one partition, while other partitions end theirs.
    #[must_use]
    pub fn ending(ends: Vec<LeaseInstance>) -> Self {
        Self { ends, ..Self::default() }
    }

    /// Replaces a part that its leader refuses, such as one whose client may have lost its permission. The transaction
    /// is rejected with [`Reject::OldAuthRevision`](crate::Reject::OldAuthRevision).
    #[must_use]
    pub fn unauthorized() -> Self {
        Self { is_unauthorized: true, ..Self::default() }
    }

    /// Records the number of [partition rules](crate::AddedRules) used to route this part.
    #[must_use]
    pub fn routed(self, rules: u32) -> Self {
        Self { rules, ..self }
    }

    pub(crate) const fn rules(&self) -> u32 {
        self.rules
    }

    /// The leases that end.
    #[must_use]
    pub fn ends(&self) -> &[LeaseInstance] {
        &self.ends
    }

    /// The operations of the lists that run, in their order.
    pub(crate) fn chosen<'a>(&'a self, chosen: &'a Chosen) -> impl Iterator<Item = &'a Op> + Clone {
        self.ops.iter().filter(|(list, _)| chosen.contains(*list)).map(|(_, op)| op)
    }

    /// The puts of all its lists.
    pub(crate) fn puts(&self) -> impl Iterator<Item = &Put> {
        self.ops.iter().filter_map(|(_, op)| if let Op::Put(put) = op { Some(put) } else { None })
    }

    /// The commit record that it may write, with its list.
    fn listed_record(&self) -> Option<(u32, &CommitRecord)> {
        self.ops.iter().find_map(|(list, op)| if let Op::Record(record) = op { Some((*list, &**record)) } else { None })
    }

    /// The commit record that it may write.
    pub(crate) fn record(&self) -> Option<&CommitRecord> {
        self.listed_record().map(|(_, record)| record)
    }

    /// The commit record, if its list runs.
    pub(crate) fn chosen_record(&self, chosen: &Chosen) -> Option<&CommitRecord> {
        self.listed_record().and_then(|(list, record)| chosen.contains(list).then_some(record))
    }

    /// The keys that it uses.
    #[must_use]
    pub fn footprint(&self) -> Footprint {
        footprint_of(&self.needs())
    }

    /// The positions of its deletes among its operations.
    pub(crate) fn deletes(&self) -> SpanIndex<usize> {
        let delete = |(position, (_, op)): (usize, &(u32, Op))| match op {
            Op::DeleteRange(delete) => Some((locked(Span::new(&delete.key, &delete.range_end)), position)),
            _ => None,
        };
        self.ops.iter().enumerate().filter_map(delete).collect()
    }

    /// The permissions that it requires.
    #[must_use]
    pub fn needs(&self) -> Vec<Need> {
        if !self.ends.is_empty() {
            // The keys of these leases are not known yet.
            return vec![Need::Root];
        }
        let mut needs = Vec::new();
        let compares = self.compares.iter().map(|(_, _, compare)| compare);
        needs::of_operations(compares, self.ops.iter().map(|(_, op)| op), &mut needs);
        needs
    }
}

/// Whether a single false compare determines both the effect of a command and its response. With a commit record it
/// does not: the partition of the record may find that a copy of the request has committed.
#[must_use]
pub fn fails_early(command: &Command) -> bool {
    let Command::Txn(txn) = command else { return false };
    (txn.failure.is_empty() && txn.record().is_none()) || planted(Defect::EarlyFailureDropsWrites)
}

/// What a command may read and write in its store. Where that is not known before, it is everything.
#[must_use]
pub fn footprint(command: &Command) -> Footprint {
    if matches!(command, Command::Split(_)) { Footprint::default() } else { footprint_of(&command.needs()) }
}

fn footprint_of(needs: &[Need]) -> Footprint {
    let spans = |wanted: Right| {
        needs.iter().filter_map(move |need| match need {
            Need::Keys(right, span) if *right == wanted => Some(locked(span.clone())),
            Need::Root if wanted == Right::Write => Some(locked(Span::all())),
            Need::Keys(..) | Need::Root | Need::User | Need::Attached(..) | Need::AllAttached(_) => None,
        })
    };
    Footprint::new(spans(Right::Read), spans(Right::Write))
}

/// The same keys, as a footprint names them.
#[must_use]
pub fn locked(span: Span) -> txn::Span {
    match span {
        Span::Key(key) => txn::Span::Key(key),
        Span::Range(from, end) => txn::Span::Range(from, Some(end)),
        Span::From(from) => txn::Span::Range(from, None),
    }
}

/// Operations with their lists. Most parts have one.
pub(super) type Ops = SmallVec<(u32, Op), 1>;

/// The transaction that does what the command does. Anything but a put, a delete or a transaction does nothing.
pub(super) fn whole(command: &Command) -> Cow<'_, Txn> {
    let only = |op| Cow::Owned(Txn { success: vec![op], ..Txn::default() });
    match command {
        Command::Txn(txn) => Cow::Borrowed(txn),
        Command::DeleteRange(delete) => only(Op::DeleteRange(delete.clone())),
        Command::Put(put) => only(Op::Put(put.clone())),
        _ => Cow::default(),
    }
}

/// The groups that may have keys of a span in the state at a revision; 0 is the latest.
pub type GroupsOf<'a> = dyn Fn(&Span, Revision) -> Vec<GroupId> + 'a;

/// Splits a transaction or a delete into one part for each partition.
#[must_use]
pub fn split(command: &Command, groups_of: &GroupsOf) -> BTreeMap<GroupId, Part> {
    let txn = whole(command);
    let mut builder = PartBuilder { groups_of, parts: BTreeMap::new(), nested_in: Vec::new(), compares: 0 };
    builder.take(&txn, 0);
    let PartBuilder { mut parts, nested_in, .. } = builder;
    for part in parts.values_mut() {
        (part.nested_in, part.counts_only) = (nested_in.clone(), counts_only(&txn));
    }
    parts
}

struct PartBuilder<'a> {
    groups_of: &'a GroupsOf<'a>,
    parts: BTreeMap<GroupId, Part>,
    nested_in: Vec<u32>,
    /// The number of compares visited so far.
    compares: u32,
}

impl PartBuilder<'_> {
    fn take(&mut self, txn: &Txn, level: u32) {
        for compare in &txn.compares {
            for group in (self.groups_of)(&Span::new(&compare.key, &compare.range_end), LATEST) {
                self.parts.entry(group).or_default().compares.push((self.compares, level, compare.clone()));
            }
            self.compares += 1;
        }
        for (list, ops) in [(success_of(level), &txn.success), (failure_of(level), &txn.failure)] {
            for op in ops {
                let (span, revision) = match op {
                    Op::Range(range) => (Span::new(&range.key, &range.range_end), range.revision),
                    Op::Put(put) => (Span::Key(put.key.clone()), LATEST),
                    Op::DeleteRange(delete) => (Span::new(&delete.key, &delete.range_end), LATEST),
                    Op::Txn(nested) => {
                        self.nested_in.push(list);
                        self.take(nested, u32::try_from(self.nested_in.len()).expect("few operations"));
                        continue;
                    }
                    Op::Record(record) => (Span::Key(record.key.clone()), LATEST),
                    Op::Empty => continue,
                };
                for group in (self.groups_of)(&span, revision) {
                    self.parts.entry(group).or_default().ops.push((list, op.clone()));
                }
            }
        }
    }
}

/// Large ranges are usually deleted without `prev_kv`, in which case their pairs need not be sent.
fn counts_only(txn: &Txn) -> bool {
    let ([Op::DeleteRange(delete)] | [Op::DeleteRange(delete), Op::Record(_)]) = &txn.success[..] else { return false };
    !delete.prev_kv && txn.failure.is_empty()
}
