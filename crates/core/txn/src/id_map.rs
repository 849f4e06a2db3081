//! A compact map for the many finished transactions that a partition retains.
//!
//! A node numbers its transactions consecutively, so identifiers are stored in blocks that share all but their low
//! bits. A B-tree would store each identifier in full, in nodes that ascending insertions leave half empty.
//!
//! Invariant: every block is sorted and not empty, so maps with the same entries are equal.

use std::collections::{BTreeMap, VecDeque};

use crate::transaction::TxnId;

/// The identifiers that a block covers. This bounds the entries that an insertion or a removal moves.
const BLOCK_IDS: u64 = 2048;

/// A map from transaction identifiers to small values.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct IdMap<T> {
    /// By the first identifier that they cover. Entries have their offset from it.
    blocks: BTreeMap<TxnId, VecDeque<(u16, T)>>,
    len: usize,
}

impl<T> Default for IdMap<T> {
    fn default() -> Self {
        Self { blocks: BTreeMap::new(), len: 0 }
    }
}

impl<T> IdMap<T> {
    /// The number of entries.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.len
    }

    /// Whether there are no entries.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The value of a transaction.
    #[must_use]
    pub fn get(&self, id: TxnId) -> Option<&T> {
        let (first, offset) = split(id);
        let block = self.blocks.get(&first)?;
        search(block, offset).ok().map(|at| &block[at].1)
    }

    /// Adds or replaces the value of a transaction.
    pub fn insert(&mut self, id: TxnId, value: T) {
        let (first, offset) = split(id);
        let block = self.blocks.entry(first).or_default();
        match search(block, offset) {
            Ok(at) => block[at].1 = value,
            Err(at) => {
                if block.len() == block.capacity() {
                    // Doubling would leave up to half of the memory unused.
                    block.reserve_exact(block.len() / 4 + 4);
                }
                block.insert(at, (offset, value));
                self.len += 1;
            }
        }
    }

    /// Removes the value of a transaction, if it has one.
    pub fn remove(&mut self, id: TxnId) {
        let (first, offset) = split(id);
        let Some(block) = self.blocks.get_mut(&first) else { return };
        let Ok(at) = search(block, offset) else { return };
        block.remove(at);
        self.len -= 1;
        if block.is_empty() {
            self.blocks.remove(&first);
        } else if block.len() < block.capacity() / 8 {
            block.shrink_to_fit();
        }
    }

    /// The entries, in the order of their identifiers.
    pub fn iter(&self) -> impl Iterator<Item = (TxnId, &T)> {
        self.blocks.iter().flat_map(|(first, block)| block.iter().map(|(offset, value)| (join(*first, *offset), value)))
    }

    /// Like [`IdMap::iter`], with mutable values.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = (TxnId, &mut T)> {
        let blocks = self.blocks.iter_mut();
        blocks.flat_map(|(first, block)| block.iter_mut().map(|(offset, value)| (join(*first, *offset), value)))
    }
}

const fn split(id: TxnId) -> (TxnId, u16) {
    let offset = id.number % BLOCK_IDS;
    (TxnId { number: id.number - offset, ..id }, offset as u16)
}

fn join(first: TxnId, offset: u16) -> TxnId {
    TxnId { number: first.number + u64::from(offset), ..first }
}

/// Most searches are for a new transaction, which belongs at the end.
fn search<T>(block: &VecDeque<(u16, T)>, offset: u16) -> Result<usize, usize> {
    match block.back() {
        Some((last, _)) if *last >= offset => block.binary_search_by_key(&offset, |(offset, _)| *offset),
        _ => Err(block.len()),
    }
}

#[cfg(test)]
mod tests {
    use base::{NodeId, Prng};

    use super::*;

    #[test]
    fn it_behaves_like_an_ordered_map() {
        let (mut map, mut model, mut random) = (IdMap::default(), BTreeMap::new(), Prng::new(1));
        for value in 0..2000 {
            let start = [0, BLOCK_IDS - 10, u64::MAX - 19][random.below(3) as usize];
            let id = TxnId { node: NodeId(random.below(2)), number: start + random.below(20) };
            assert_eq!(map.get(id), model.get(&id));
            if random.below(2) == 0 {
                map.insert(id, value);
                model.insert(id, value);
            } else {
                map.remove(id);
                model.remove(&id);
            }
            assert_eq!(map.len(), model.len());
            assert!(map.iter().eq(model.iter().map(|(id, value)| (*id, value))));
        }
        model.into_keys().for_each(|id| map.remove(id));
        assert_eq!(map, IdMap::default());
    }
}
