//! Builds a bbolt file from sorted records, from the leaves up and in one pass.
//!
//! Invariants: memory holds one unfinished node per level. Every page of the file is in use, so the freelist is empty.
//! Every branch has at least two children, which bbolt asserts when it deletes a record.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::FileExt;

use bytes::{BufMut, Bytes};

use super::page::{BRANCH, BUCKET, ELEMENT_BYTES, Element, FREELIST, HEADER_BYTES, Header, LEAF, Meta};

/// bbolt's limit.
const KEY_BYTES_MAX: usize = 32_768;
/// Keeps the 32-bit positions in a node of two records from overflowing.
const VALUE_BYTES_MAX: usize = 1 << 30;
const BUFFER_BYTES: usize = 256 * 1024;
/// Follows the two meta pages.
const FREELIST_PAGE: u64 = 2;

/// A file that is being written.
#[derive(Debug)]
pub(crate) struct Builder<'a> {
    out: BufWriter<&'a File>,
    page_bytes: usize,
    /// The pages that have been written.
    pages: u64,
    /// The names and root pages of the finished buckets.
    buckets: Vec<(&'static str, u64)>,
}

/// A tree that is being written: the unfinished node of each level, starting with the leaf.
#[derive(Debug, Default)]
pub(crate) struct Tree {
    levels: Vec<Pending>,
}

#[derive(Debug, Default)]
struct Pending {
    elements: Vec<Element>,
    /// The size of the elements with their keys and values.
    bytes: usize,
}

impl Pending {
    fn push(&mut self, element: Element) {
        self.bytes += size(&element);
        self.elements.push(element);
    }
}

impl<'a> Builder<'a> {
    /// `file` is empty.
    pub(crate) fn new(file: &'a File, page_bytes: usize) -> Self {
        Self { out: BufWriter::with_capacity(BUFFER_BYTES, file), page_bytes, pages: 0, buckets: Vec::new() }
    }

    /// Adds a record, whose key must be greater than all others in the tree.
    pub(crate) fn push(&mut self, tree: &mut Tree, key: Bytes, value: Bytes) -> io::Result<()> {
        if key.is_empty() || key.len() > KEY_BYTES_MAX || value.len() > VALUE_BYTES_MAX {
            let sizes = format!("a name of {} bytes and a value of {} bytes", key.len(), value.len());
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                format!("etcd cannot store a record with {sizes}"),
            ));
        }
        let last = tree.levels.first().and_then(|leaf| leaf.elements.last());
        assert!(last.is_none_or(|last| last.key < key), "key {key:?} is out of order");
        self.add(tree, 0, Element { key, value, target: 0 })
    }

    /// Completes a tree, and makes it a bucket.
    pub(crate) fn finish_bucket(&mut self, name: &'static str, tree: Tree) -> io::Result<()> {
        let root = self.finish_tree(tree)?;
        self.buckets.push((name, root));
        Ok(())
    }

    /// Completes the file, and returns its size. The file is not synced.
    pub(crate) fn finish(mut self) -> io::Result<u64> {
        let mut buckets = std::mem::take(&mut self.buckets);
        buckets.sort_unstable();
        let mut tree = Tree::default();
        for (name, root) in buckets {
            let value = [root.to_le_bytes(), [0; 8]].concat().into();
            self.add(&mut tree, 0, Element { key: name.into(), value, target: BUCKET.into() })?;
        }
        let root = self.finish_tree(tree)?;
        self.out.flush()?;
        let (file, page_bytes) = (self.out.get_ref(), self.page_bytes as u64);
        let mut freelist = Vec::new();
        Header { id: FREELIST_PAGE, flags: FREELIST, count: 0, overflow: 0 }.encode(&mut freelist);
        file.write_all_at(&freelist, FREELIST_PAGE * page_bytes)?;
        // bbolt writes transaction `n` to page `n % 2`.
        for id in [0, 1] {
            let (freelist, pages) = (FREELIST_PAGE, self.pages);
            let meta = Meta { page_bytes: page_bytes as u32, root, freelist, pages, transaction: 2 + id };
            file.write_all_at(&meta.encode(id), id * page_bytes)?;
        }
        Ok(self.pages * page_bytes)
    }

    fn add(&mut self, tree: &mut Tree, level: usize, element: Element) -> io::Result<()> {
        if tree.levels.len() == level {
            tree.levels.push(Pending::default());
        }
        // A full branch passes its last child on to the next one, so that the last branch of a level has two.
        let carried = usize::from(level > 0);
        let pending = &mut tree.levels[level];
        let bytes = HEADER_BYTES + pending.bytes;
        if pending.elements.len() >= 2 + carried && bytes + size(&element) > bytes.next_multiple_of(self.page_bytes) {
            let mut full = std::mem::take(pending).elements;
            full.drain(full.len() - carried..).for_each(|child| pending.push(child));
            self.close(tree, level, &full)?;
        }
        tree.levels[level].push(element);
        Ok(())
    }

    /// Writes a node that is not the root, and adds it to its parent.
    fn close(&mut self, tree: &mut Tree, level: usize, elements: &[Element]) -> io::Result<()> {
        let target = self.write_node(level == 0, elements)?;
        self.add(tree, level + 1, Element { key: elements[0].key.clone(), value: Bytes::new(), target })
    }

    /// Returns the root page.
    fn finish_tree(&mut self, mut tree: Tree) -> io::Result<u64> {
        let mut level = 0;
        while level + 1 < tree.levels.len() {
            let last = std::mem::take(&mut tree.levels[level]);
            self.close(&mut tree, level, &last.elements)?;
            level += 1;
        }
        self.write_node(level == 0, &tree.levels.pop().unwrap_or_default().elements)
    }

    /// Returns the node's first page.
    fn write_node(&mut self, is_leaf: bool, elements: &[Element]) -> io::Result<u64> {
        if self.pages == 0 {
            self.pages = FREELIST_PAGE + 1;
            self.write_zeros(self.pages as usize * self.page_bytes)?;
        }
        let bytes = HEADER_BYTES + elements.iter().map(size).sum::<usize>();
        let (id, pages) = (self.pages, bytes.div_ceil(self.page_bytes));
        let count = u16::try_from(elements.len()).expect("a node has two elements, and those that fit in one page");
        let mut table = Vec::with_capacity(HEADER_BYTES + elements.len() * ELEMENT_BYTES);
        Header { id, flags: if is_leaf { LEAF } else { BRANCH }, count, overflow: pages as u32 - 1 }.encode(&mut table);
        let mut position = elements.len() * ELEMENT_BYTES;
        for Element { key, value, target } in elements {
            if is_leaf {
                for field in [*target as usize, position, key.len(), value.len()] {
                    table.put_u32_le(field as u32);
                }
            } else {
                table.put_u32_le(position as u32);
                table.put_u32_le(key.len() as u32);
                table.put_u64_le(*target);
            }
            position = position + key.len() + value.len() - ELEMENT_BYTES;
        }
        self.out.write_all(&table)?;
        for element in elements {
            self.out.write_all(&element.key)?;
            self.out.write_all(&element.value)?;
        }
        self.write_zeros(pages * self.page_bytes - bytes)?;
        self.pages += pages as u64;
        Ok(id)
    }

    fn write_zeros(&mut self, bytes: usize) -> io::Result<()> {
        self.out.write_all(&vec![0; bytes])
    }
}

fn size(element: &Element) -> usize {
    ELEMENT_BYTES + element.key.len() + element.value.len()
}
