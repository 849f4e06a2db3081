//! Damages databases in specific ways, and checks that each is reported.

use std::assert_matches;
use std::fs;

use base::{NodeId, Revision};
use bytes::Bytes;
use mvcc::{Alarm, AlarmKind, Event, EventKind};
use prost::Message;

use super::{PAGE_BYTES, Records, UNCHECKED, delete, fixtures, put, read, scratch, small_snapshot, write_buckets};
use crate::schema::{EventKey, bucket, encode_event, field};
use crate::{Error, Metadata, Options, Problem, Source, Warning};

fn read_bytes(file: &[u8], options: &Options) -> Result<(Vec<Event>, Metadata), Error> {
    let (_dir, path) = scratch();
    fs::write(&path, file).unwrap();
    read(&path, options)
}

/// Overwrites bytes, and expects damage whose description includes `expected`.
#[track_caller]
fn check(file: &[u8], offset: usize, bytes: &[u8], expected: &str) {
    let mut file = file.to_vec();
    file[offset..offset + bytes.len()].copy_from_slice(bytes);
    let error = read_bytes(&file, &UNCHECKED).unwrap_err();
    assert_matches!(error.problem(), Problem::Damaged(what) if what.contains(expected), "{error}");
    assert_matches!(read_bytes(&file, &Options::default()).unwrap_err().problem(), Problem::ChecksumMismatch);
}

fn find(file: &[u8], text: &[u8]) -> usize {
    file.windows(text.len()).position(|window| window == text).unwrap()
}

fn page_at(file: &[u8], offset: usize) -> usize {
    u64::from_le_bytes(file[offset..offset + 8].try_into().unwrap()) as usize * PAGE_BYTES
}

fn record(event: &Event, position: u64) -> (Bytes, Bytes) {
    (EventKey { revision: event.kv.mod_revision, position, kind: event.kind }.encode(), encode_event(event))
}

fn read_buckets(keys: Records, meta: Records) -> Result<(Vec<Event>, Metadata), Error> {
    let (_dir, path) = scratch();
    write_buckets(&path, vec![(bucket::KEY, keys), (bucket::META, meta)]);
    read(&path, &UNCHECKED)
}

fn compaction(name: &'static [u8], revision: i64) -> (Bytes, Bytes) {
    (name.into(), EventKey::start_of(Revision(revision)).encode())
}

#[test]
fn every_truncation_is_refused() {
    let file = small_snapshot();
    let database_bytes = file.len() - 32;
    for length in (0..file.len()).step_by(61).chain([PAGE_BYTES + 32, database_bytes, file.len() - 1]) {
        let error = read_bytes(&file[..length], &Options::default()).unwrap_err();
        match error.problem() {
            Problem::NotEtcd => assert!(length < 80),
            Problem::ChecksumMismatch => assert_eq!(length % 512, 32),
            Problem::NoChecksum => assert!(length >= database_bytes),
            Problem::Truncated { bytes, expected_bytes } => {
                assert_eq!((*bytes, *expected_bytes), (length as u64, database_bytes as u64));
            }
            _ => panic!("{error}"),
        }
    }
}

#[test]
fn damaged_trees_are_refused() {
    let file = small_snapshot();
    let buckets = page_at(&file, 32);
    let key_bucket = buckets + find(&file[buckets..], b"key") + 3;
    let root = page_at(&file, key_bucket);
    let branch = page_at(&file, root + 24);
    let (leaf, second_leaf) = (page_at(&file, branch + 24), page_at(&file, branch + 40));
    let id = |page: usize| ((page / PAGE_BYTES) as u64).to_le_bytes();
    assert_eq!([root, branch, leaf].map(|page| file[page + 8]), [1, 1, 2], "two branches and a leaf");

    check(&file, branch + 24, &id(root), "cycle");
    let last_child = root + 16 * usize::from(file[root + 10]) + 8;
    check(&file, last_child, &id(root), "more pages than the file");
    check(&file, branch + 40, &id(leaf), "out of order");
    check(&file, branch + 24, &id(second_leaf), "out of order");
    check(&file, branch + 24, &u64::MAX.to_le_bytes(), "not a data page");
    check(&file, branch + 24, &1_u64.to_le_bytes(), "not a data page");
    check(&file, root + 10, &[0, 0], "without children");
    check(&file, leaf, &id(second_leaf), "header of another page");
    check(&file, leaf + 8, &[0x10], "neither a branch nor a leaf");
    check(&file, leaf + 10, &[0, 0], "is empty");
    check(&file, leaf + 10, &[1, 0], "invalid position or size");
    check(&file, leaf + 10, &[0xff, 0xff], "more elements than fit");
    check(&file, leaf + 12, &u32::MAX.to_le_bytes(), "beyond the end of the file");
    check(&file, leaf + 16, &[1], "nested bucket");
    for field in [20, 24, 28] {
        check(&file, leaf + field, &u32::MAX.to_le_bytes(), "invalid position or size");
    }
    check(&file, buckets + 16, &[0], "invalid header");
    // An inline bucket without a page.
    check(&file, key_bucket, &[0; 8], "is invalid");
    check(&file, find(&file, b"certified"), b"certifies", "bucket authUsers is invalid");
}

#[test]
fn a_damaged_inline_bucket_is_refused() {
    let file = fs::read(fixtures("3.5").path().join("snapshot.db")).unwrap();
    let meta = if file[64] > file[4096 + 64] { 0 } else { 4096 };
    let buckets = page_at(&file, meta + 32) / PAGE_BYTES * 4096;
    let inline = buckets + find(&file[buckets..], b"lease\0\0\0\0\0\0\0\0") + 5 + 16;
    check(&file, inline + 8, &[1], "is invalid");
    check(&file, inline + 10, &[0xff], "is invalid");
    check(&file, inline + 28, &[0xff, 0xff], "is invalid");
}

#[test]
fn one_invalid_meta_page_is_a_warning_and_two_are_an_error() {
    let (_dir, path) = scratch();
    let intact = small_snapshot();
    for page in [0, PAGE_BYTES] {
        for field in [16, 24, 32, 56] {
            let mut file = intact.clone();
            file[page + field] ^= 1;
            fs::write(&path, &file).unwrap();
            assert_eq!(Source::open(&path, &UNCHECKED).unwrap().warnings(), [Warning::InvalidMetaPage]);
            assert_eq!(read(&path, &UNCHECKED).unwrap(), read_bytes(&intact, &UNCHECKED).unwrap());
        }
    }
    let mut file = intact;
    file[32] ^= 1;
    check(&file, PAGE_BYTES + 32, &[0xff], "no valid meta page");
}

#[test]
fn invalid_and_missing_events_are_refused() {
    let mut unversioned = put(3, "a", "");
    unversioned.kv.version = 0;
    let marked = |kind| EventKey { revision: Revision(3), position: 0, kind }.encode();
    for records in [
        vec![record(&put(2, "a", ""), 0), record(&put(2, "b", ""), 2)],
        vec![record(&put(2, "a", ""), 1)],
        vec![record(&put(2, "a", ""), 0), record(&delete(2, "a"), 0)],
        vec![record(&unversioned, 0)],
        vec![record(&put(3, "", "value"), 0)],
        vec![(marked(EventKind::Put), encode_event(&put(4, "a", "")))],
        vec![(marked(EventKind::Delete), Bytes::new())],
        vec![("short".into(), Bytes::new())],
    ] {
        let error = read_buckets(records, Vec::new()).unwrap_err();
        assert_matches!(error.problem(), Problem::Damaged(_), "{error}");
    }
}

#[test]
fn an_unfinished_compaction_sets_the_floor_and_the_revision() {
    // The compaction at 9 has removed the deletion at that revision, and a part of revision 6.
    let meta = vec![compaction(field::FINISHED_COMPACTION, 4), compaction(field::SCHEDULED_COMPACTION, 9)];
    let (events, metadata) = read_buckets(vec![record(&put(6, "a", ""), 1)], meta).unwrap();
    assert_eq!((events.len(), metadata.compaction_floor, metadata.revision), (1, Revision(9), Revision(9)));
}

#[test]
fn only_known_storage_versions_are_read() {
    let (_dir, path) = scratch();
    let open = |version: &'static str| {
        let meta = vec![(field::STORAGE_VERSION.into(), version.into())];
        write_buckets(&path, vec![(bucket::KEY, Vec::new()), (bucket::META, meta)]);
        Source::open(&path, &UNCHECKED)
    };
    for version in ["", "3.6.0", "3.7.0"] {
        assert_eq!(open(version).unwrap().metadata().revision, Revision(1));
    }
    for version in ["3.8.0", "3.10.0", "4.0.0"] {
        assert_matches!(open(version).unwrap_err().problem(), Problem::NewerVersion(_));
    }
    assert_matches!(open("three").unwrap_err().problem(), Problem::Damaged(_));
}

#[test]
fn the_bolt_file_of_another_program_is_refused() {
    let (_dir, path) = scratch();
    write_buckets(&path, vec![("containers", Vec::new())]);
    assert_matches!(read(&path, &UNCHECKED).unwrap_err().problem(), Problem::NotEtcd);
}

#[test]
fn alarms_are_reported() {
    let (_dir, path) = scratch();
    let stored = api::etcdserverpb::AlarmMember { member_id: 7, alarm: 2 }.encode_to_vec();
    let alarms = vec![(stored.into(), Bytes::new())];
    write_buckets(&path, vec![(bucket::ALARM, alarms), (bucket::KEY, Vec::new()), (bucket::META, Vec::new())]);
    let alarm = Alarm { member: NodeId(7), kind: AlarmKind::Corrupt };
    assert_eq!(Source::open(&path, &UNCHECKED).unwrap().warnings(), [Warning::Alarm(alarm)]);
}
