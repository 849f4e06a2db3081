//! The keys and bytes that a quota counts: those of the latest versions.
//!
//! Invariant: a scan of a view, plus the [changes](crate::Apply::take_usage_changes) of all later batches, equals a
//! scan of the store after them.

use std::ops::{AddAssign, ControlFlow, Neg};

use base::Fault;
use bytes::Bytes;

use crate::model::span::{Span, end_of_prefix};
use crate::read::scan;
use crate::store::engine::View;
use crate::store::rows::{self, Header};

/// What reading a key costs in addition to its size.
const ROW_BYTES: i64 = 128;

/// A number of keys and the size of their keys and values, or a change of both.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Usage {
    /// Keys.
    pub keys: i64,
    /// Bytes of keys and values.
    pub bytes: i64,
}

base::codec!(struct Usage { keys, bytes });

impl Usage {
    /// Adds up the keys with a prefix, beginning with the key `from`, until about `bytes_max` are read. Returns the key
    /// at which to continue, if there is one.
    ///
    /// # Errors
    /// [`Fault`] of the engine.
    pub fn scan(view: &dyn View, prefix: &[u8], from: &Bytes, bytes_max: i64) -> Result<(Self, Option<Bytes>), Fault> {
        view.pin();
        let (mut usage, mut next) = (Self::default(), None);
        scan::visit_headers(view, &Span::new(from, &end_of_prefix(prefix)), None, &mut |key, row| {
            if usage.bytes + usage.keys * ROW_BYTES > bytes_max {
                next = Some(key);
                return Ok(ControlFlow::Break(()));
            }
            usage += Self::of_row(&key, &rows::read_header(&row)?, &row);
            Ok(ControlFlow::Continue(()))
        })?;
        Ok((usage, next))
    }

    pub(crate) fn of_row(key: &[u8], header: &Header, row: &[u8]) -> Self {
        Self { keys: 1, bytes: (key.len() + rows::whole_bytes(row) - header.value_at) as i64 }
    }
}

impl AddAssign for Usage {
    fn add_assign(&mut self, other: Self) {
        *self = Self { keys: self.keys.saturating_add(other.keys), bytes: self.bytes.saturating_add(other.bytes) };
    }
}

impl Neg for Usage {
    type Output = Self;

    fn neg(self) -> Self {
        Self { keys: -self.keys, bytes: -self.bytes }
    }
}

#[cfg(test)]
mod tests {
    use base::{LeaseId, Prng};

    use super::*;
    use crate::{Command, DeleteRange, Engine, LeaseGrant, LeaseRevoke, Machine, MemEngine, Op, Put, Txn};

    fn scan_in_pages(view: &dyn View) -> Usage {
        let (mut total, mut next) = (Usage::default(), Some(Bytes::from_static(b"b")));
        while let Some(from) = next {
            let page;
            (page, next) = Usage::scan(view, b"b", &from, 200).unwrap();
            total += page;
        }
        total
    }

    fn random_command(prng: &mut Prng) -> Command {
        let key = |prng: &mut Prng| Bytes::from(vec![b'a' + prng.below(3) as u8, prng.below(6) as u8]);
        let (value, lease) = (vec![0; prng.below(50) as usize].into(), LeaseId(prng.below(2) as i64));
        let put = Put { key: key(prng), value, lease, ..Put::default() };
        let delete = DeleteRange { key: key(prng), range_end: key(prng), prev_kv: false };
        match prng.below(12) {
            0 => Command::DeleteRange(delete),
            1 => Command::LeaseGrant(LeaseGrant { id: LeaseId(1), ttl_s: 9 }),
            2 => Command::LeaseRevoke(LeaseRevoke { id: LeaseId(1) }),
            3 => Command::Put(Put { value: Bytes::new(), ignore_value: true, ..put }),
            4 => Command::Txn(Txn { success: vec![Op::Put(put), Op::DeleteRange(delete)], ..Txn::default() }),
            _ => Command::Put(put),
        }
    }

    #[test]
    fn the_sum_of_all_changes_equals_a_scan() {
        let (engine, mut prng, mut sum) = (MemEngine::new(), Prng::new(7), Usage::default());
        let (mut machine, mut keys_max) = (Machine::open(&engine).unwrap(), 0);
        for _ in 0..300 {
            let mut apply = machine.begin(engine.view()).unwrap();
            apply.keep_usage_changes();
            (0..3).for_each(|_| drop(apply.execute(&random_command(&mut prng), false).unwrap()));
            let changes = apply.take_usage_changes().unwrap();
            changes.into_iter().filter(|(key, _)| key.starts_with(b"b")).for_each(|(_, change)| sum += change);
            engine.write(apply.finish(Bytes::new()).0).unwrap();
            assert_eq!(sum, scan_in_pages(&*engine.view()));
            keys_max = keys_max.max(sum.keys);
        }
        assert!(keys_max >= 4, "the commands create too few keys for several pages");
    }
}
