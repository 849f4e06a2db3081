//! Reads the buckets of a bbolt file with positioned reads. A memory map would count the file as resident memory, and
//! turn a read error into a signal.
//!
//! Invariant: a cursor reads no more pages than the file has, holds only the nodes on one path from the root, and
//! returns keys in strictly ascending order. Anything else is reported as damage.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use bytes::{Buf, Bytes};

use super::page::{BUCKET, BUCKET_HEADER_BYTES, Element, Header, META_BYTES, Meta, Node, PAGE_BYTES};
use crate::error::Problem;

/// Levels of a tree. Every branch has at least two children, so a deeper tree would not fit in any file.
const DEPTH_MAX: usize = 64;
/// Buckets in a file. etcd has ten.
const BUCKETS_MAX: usize = 64;

/// Whether the file starts like a bbolt file, or has a valid second meta page.
pub(crate) fn is_bolt(file: &File) -> io::Result<bool> {
    Ok(meta_page(file, 0)?.is_some_and(|page| Meta::has_magic(&page)) || second_meta(file)?.is_some())
}

/// An open bbolt file.
#[derive(Debug)]
pub(crate) struct Reader {
    file: File,
    meta: Meta,
    has_both_metas: bool,
}

/// The root of a bucket's tree.
#[derive(Debug, Clone)]
pub(crate) struct Bucket(Node);

impl Reader {
    pub(crate) fn open(file: File) -> Result<Self, Problem> {
        let first = meta_page(&file, 0)?.and_then(|page| Meta::decode(&page));
        let second = match first {
            Some(first) => meta_page(&file, first.page_bytes.into())?.and_then(|page| Meta::decode(&page)),
            None => second_meta(&file)?,
        };
        let Some(meta) = first.into_iter().chain(second).max_by_key(|meta| meta.transaction) else {
            return Err(Problem::Damaged("it has no valid meta page".to_owned()));
        };
        let (bytes, expected_bytes) = (file.metadata()?.len(), meta.pages.saturating_mul(meta.page_bytes.into()));
        if bytes < expected_bytes {
            return Err(Problem::Truncated { bytes, expected_bytes });
        }
        Ok(Self { file, meta, has_both_metas: first.is_some() && second.is_some() })
    }

    /// The size of the database, without preallocated space and trailer.
    pub(crate) fn bytes(&self) -> u64 {
        self.meta.pages * self.page_bytes()
    }

    /// If not, the file may be read as it was one transaction earlier.
    pub(crate) const fn has_both_metas(&self) -> bool {
        self.has_both_metas
    }

    /// The buckets with their names, in the order of their names.
    pub(crate) fn buckets(&self) -> Result<Vec<(Bytes, Bucket)>, Problem> {
        let mut pages_read = 0;
        let mut cursor = Cursor::new(self, self.node(self.meta.root, &mut pages_read)?);
        let mut buckets = Vec::new();
        while let Some(Element { key: name, mut value, target }) = cursor.next_element()? {
            let invalid = |what: &str| Problem::Damaged(format!("bucket {} {what}", buckets.len() + 1));
            if target != u64::from(BUCKET) || value.len() < BUCKET_HEADER_BYTES {
                return Err(invalid("has an invalid header"));
            }
            if buckets.len() == BUCKETS_MAX {
                return Err(invalid("is more than etcd has"));
            }
            let inline = value.split_off(BUCKET_HEADER_BYTES);
            let root = match value.get_u64_le() {
                0 => Node::decode(inline).ok().filter(|node| node.is_leaf).ok_or_else(|| invalid("is invalid"))?,
                id => self.node(id, &mut pages_read)?,
            };
            buckets.push((name, Bucket(root)));
        }
        Ok(buckets)
    }

    pub(crate) fn cursor(&self, bucket: &Bucket) -> Cursor<'_> {
        Cursor::new(self, bucket.0.clone())
    }

    /// The greatest key of a bucket.
    pub(crate) fn last_key(&self, bucket: &Bucket) -> Result<Option<Bytes>, Problem> {
        let (mut node, mut pages_read) = (bucket.0.clone(), 0);
        while let Some(last) = node.get(node.len().saturating_sub(1)) {
            if node.is_leaf {
                return Ok(Some(last.key));
            }
            node = self.child(last.target, &mut pages_read)?;
        }
        Ok(None)
    }

    fn page_bytes(&self) -> u64 {
        self.meta.page_bytes.into()
    }

    fn child(&self, id: u64, pages_read: &mut u64) -> Result<Node, Problem> {
        let node = self.node(id, pages_read)?;
        // bbolt removes empty nodes before it commits.
        if node.len() == 0 { Err(damaged(id, "is empty")) } else { Ok(node) }
    }

    /// Reads a node. `pages_read` counts the pages of one traversal, which ends any cycle.
    fn node(&self, id: u64, pages_read: &mut u64) -> Result<Node, Problem> {
        if !(2..self.meta.pages).contains(&id) {
            return Err(damaged(id, "is referenced, but is not a data page of the file"));
        }
        let page_bytes = self.page_bytes();
        let mut bytes = vec![0; page_bytes as usize];
        self.file.read_exact_at(&mut bytes, id * page_bytes)?;
        let header = Header::decode(&bytes).expect("a page is larger than its header");
        if header.id != id {
            return Err(damaged(id, "has the header of another page"));
        }
        let pages = u64::from(header.overflow) + 1;
        if pages > self.meta.pages - id {
            return Err(damaged(id, "continues beyond the end of the file"));
        }
        *pages_read += pages;
        if *pages_read > self.meta.pages {
            return Err(damaged(id, "is part of a tree that has more pages than the file"));
        }
        if pages > 1 {
            bytes.resize((pages * page_bytes) as usize, 0);
            self.file.read_exact_at(&mut bytes[page_bytes as usize..], (id + 1) * page_bytes)?;
        }
        let node = Node::decode(bytes.into()).map_err(|what| damaged(id, what))?;
        if !node.is_leaf && node.len() == 0 { Err(damaged(id, "is a branch without children")) } else { Ok(node) }
    }
}

/// Iterates over the records of a bucket.
#[derive(Debug)]
pub(crate) struct Cursor<'a> {
    reader: &'a Reader,
    /// The nodes from the root down, each with the index of its next element.
    path: Vec<(Node, usize)>,
    pages_read: u64,
    /// The key of the last element that was visited, and whether it was in a leaf. The first key of a child may equal
    /// the key that its parent has for it; all other keys must be greater than the one visited before.
    previous: (Bytes, bool),
}

impl<'a> Cursor<'a> {
    fn new(reader: &'a Reader, root: Node) -> Self {
        Self { reader, path: vec![(root, 0)], pages_read: 0, previous: (Bytes::new(), false) }
    }

    /// The next key and value.
    pub(crate) fn next_record(&mut self) -> Result<Option<(Bytes, Bytes)>, Problem> {
        match self.next_element()? {
            Some(Element { key, value, target: 0 }) => Ok(Some((key, value))),
            Some(_) => Err(damaged(self.page(), "has a nested bucket, or a record with unknown flags")),
            None => Ok(None),
        }
    }

    /// The page of the last record; 0 in an inline bucket.
    pub(crate) fn page(&self) -> u64 {
        self.path.last().map_or(0, |(node, _)| node.id)
    }

    pub(crate) fn bytes_read(&self) -> u64 {
        self.pages_read * self.reader.page_bytes()
    }

    fn next_element(&mut self) -> Result<Option<Element>, Problem> {
        while let Some((node, index)) = self.path.last_mut() {
            let Some(element) = node.get(*index) else {
                self.path.pop();
                continue;
            };
            *index += 1;
            let (previous, was_leaf) = std::mem::replace(&mut self.previous, (element.key.clone(), node.is_leaf));
            if element.key < previous || (was_leaf && element.key == previous) {
                return Err(damaged(node.id, "has a key that is out of order"));
            }
            if node.is_leaf {
                return Ok(Some(element));
            }
            if self.path.len() == DEPTH_MAX || self.path.iter().any(|(node, _)| node.id == element.target) {
                return Err(damaged(element.target, "is part of a cycle"));
            }
            self.path.push((self.reader.child(element.target, &mut self.pages_read)?, 0));
        }
        Ok(None)
    }
}

fn damaged(page: u64, what: &str) -> Problem {
    Problem::Damaged(format!("page {page} {what}"))
}

/// `None` if the file is too short.
fn meta_page(file: &File, offset: u64) -> io::Result<Option<[u8; META_BYTES]>> {
    let mut page = [0; META_BYTES];
    match file.read_exact_at(&mut page, offset) {
        Ok(()) => Ok(Some(page)),
        Err(cause) if cause.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
        Err(cause) => Err(cause),
    }
}

/// Finds page 1 without knowing the page size.
fn second_meta(file: &File) -> io::Result<Option<Meta>> {
    for offset in (PAGE_BYTES.start().ilog2()..=PAGE_BYTES.end().ilog2()).map(|exponent| 1 << exponent) {
        let meta = meta_page(file, offset)?.and_then(|page| Meta::decode(&page));
        if meta.is_some_and(|meta| u64::from(meta.page_bytes) == offset) {
            return Ok(meta);
        }
    }
    Ok(None)
}
