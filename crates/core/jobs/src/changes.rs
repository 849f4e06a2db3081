//! The changes of the user's keys that a task commits with its result.

use bytes::Bytes;
use mvcc::{Compare, Op, Txn};

use crate::txn;

/// What a task changes besides its own state, and under which conditions.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Changes {
    /// All must hold, or nothing is written.
    pub conditions: Vec<Compare>,
    /// Puts and deletes of the user's keys. The steps that add tasks to queues are appended after the check.
    pub ops: Vec<Op>,
}

impl Changes {
    /// Checks that the changes may be committed with a result.
    ///
    /// # Errors
    /// They exceed the limits of any transaction, or one is invalid or touches the keys of jobs.
    pub fn check(&self) -> Result<(), String> {
        for op in &self.ops {
            let (key, end) = match op {
                Op::Put(put) => (&put.key, Bytes::new()),
                Op::DeleteRange(delete) => (&delete.key, delete.range_end.clone()),
                Op::Range(_) | Op::Txn(_) | Op::Record(_) | Op::Empty => {
                    return Err("the changes of a task are puts and deletes, nothing else".to_owned());
                }
            };
            let root = Bytes::from_static(crate::keys::ROOT.as_bytes());
            let is_inside = key.starts_with(&root);
            let is_around = !end.is_empty() && *key < txn::end_of(&root) && (end > root || end == [0][..]);
            if is_inside || is_around {
                return Err(format!("a task must not change keys below {}", crate::keys::ROOT));
            }
        }
        let alone = mvcc::Command::Txn(Txn {
            compares: self.conditions.clone(),
            success: self.ops.clone(),
            failure: Vec::new(),
        });
        alone.validate(&mvcc::Limits { txn_ops_max: usize::MAX }).map_err(|reject| reject.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_to_job_keys_duplicates_and_oversized_lists_are_refused() {
        let changes = |ops| Changes { conditions: Vec::new(), ops };
        let delete = |key: &'static str, range_end: &'static [u8]| {
            Op::DeleteRange(mvcc::DeleteRange { key: key.into(), range_end: range_end.into(), prev_kv: false })
        };
        assert_eq!(changes(vec![txn::put("m/1".into(), "2".into()), delete("a", b"b")]).check(), Ok(()));
        for wrong in [
            txn::put("sinew-jobs/-/job/a".into(), "2".into()),
            delete("a", b"z"),
            delete("a", &[0]),
            delete("sinew-jobs/0", b""),
            txn::get("a".into()),
            txn::put("".into(), "".into()),
        ] {
            assert!(changes(vec![wrong.clone()]).check().is_err(), "{wrong:?}");
        }
        let twice = vec![txn::put("a".into(), "1".into()), txn::put("a".into(), "2".into())];
        assert!(changes(twice).check().is_err());
        let puts = |count: usize| changes((0..count).map(|at| txn::put(at.to_string().into(), "1".into())).collect());
        assert_eq!(puts(10_000).check(), Ok(()));
        assert!(puts(20_000).check().is_err());
    }
}
