//! Writes snapshots and reads them back.

use std::io::ErrorKind;

use base::{Prng, Revision};
use mvcc::Event;

use super::{PAGE_BYTES, create, delete, metadata, put, read, scratch, write};
use crate::{Metadata, Options, Source, Writer};

fn check(page_bytes: usize, events: &[Event], metadata: &Metadata) -> Vec<u8> {
    let (_dir, path) = scratch();
    write(&path, page_bytes, events, metadata);
    let (read_events, read_metadata) = read(&path, &Options::default()).unwrap();
    assert!(read_events == events);
    assert_eq!(read_metadata, *metadata);
    let file = std::fs::read(path).unwrap();
    check_pages(&file, page_bytes);
    file
}

/// Checks what bbolt needs and the reader does not: every page has one parent, and every branch two children.
fn check_pages(file: &[u8], page_bytes: usize) {
    let number = |offset: usize, bytes: usize| {
        file[offset..offset + bytes].iter().rfold(0, |sum, byte| sum << 8 | *byte as usize)
    };
    let (root, pages) = (number(32, 8), number(56, 8));
    assert_eq!(file.len(), pages * page_bytes + 32);
    let (mut used, mut pending) = (vec![0, 1, 2], vec![root]);
    while let Some(id) = pending.pop() {
        let page = id * page_bytes;
        let (is_branch, count) = (number(page + 8, 2) == 1, number(page + 10, 2));
        assert!(!is_branch || count >= 2, "branch {id} has {count} children");
        used.extend(id..=id + number(page + 12, 4));
        for element in (1..=count).map(|index| page + 16 * index) {
            if is_branch {
                pending.push(number(element + 8, 8));
            } else if number(element, 4) == 1 {
                pending.push(number(element + number(element + 4, 4) + number(element + 8, 4), 8));
            }
        }
    }
    used.sort_unstable();
    assert_eq!(used, Vec::from_iter(0..pages));
}

#[test]
fn trees_of_every_size_survive() {
    // With three records in a leaf, the last count needs three levels of branches.
    let events: Vec<_> = (0..700).map(|number| put(2 + number, format!("{number}"), vec![0; 100])).collect();
    for count in (0..60).chain([90, 91, 93, 94, 590, 600, 700]) {
        check(PAGE_BYTES, &events[..count], &metadata(count as i64 + 1, 0));
    }
}

#[test]
fn values_and_names_larger_than_a_page_survive() {
    let mut random = Prng::new(1);
    let mut events: Vec<_> = (0..300)
        .map(|number| {
            let scale = 1 << random.below(15);
            put(2 + number / 3, format!("{number}"), vec![number as u8; random.below(scale) as usize])
        })
        .collect();
    events.extend([put(200, vec![1; 32_000], vec![2; 1_500_000]), delete(200, "7"), put(200, "7", "")]);
    let mut metadata = metadata(200, 50);
    metadata.auth.roles.extend((0..20).map(|number| (format!("{number:032000}"), Vec::new())));
    check(4096, &events, &metadata);
}

#[test]
fn gaps_and_a_revision_after_the_last_event_survive() {
    check(4096, &[put(2, "a", "1"), put(9, "b", "2")], &metadata(1 << 40, 0));
    check(4096, &[put(2, "a", "1")], &metadata(7, 7));
    check(4096, &[], &metadata(7, 7));
}

/// etcd 3.4 and 3.5 have checked and restored this file, and started on it.
#[test]
fn the_file_has_golden_bytes() {
    let file = check(4096, &[put(2, "a", "1"), put(4, "b", vec![5; 5000]), delete(4, "a")], &metadata(6, 3));
    let hash: String = file[file.len() - 32..].iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(hash, "ba33f63a8e8dc358638e009f287ebcfe7f02e4c8b6a12a5c19f3d2a1839bb388");
}

#[test]
fn inconsistent_input_is_rejected() {
    let (_dir, path) = scratch();
    let finish = |metadata: Metadata| {
        let file = create(&path);
        let mut writer = Writer::new(&file);
        assert_eq!(writer.push(&put(1, "a", "")).unwrap_err().kind(), ErrorKind::InvalidInput);
        writer.push(&put(5, "a", "")).unwrap();
        assert_eq!(writer.push(&put(4, "b", "")).unwrap_err().kind(), ErrorKind::InvalidInput);
        writer.finish(&metadata).unwrap_err().kind()
    };
    assert_eq!(finish(metadata(4, 0)), ErrorKind::InvalidInput);
    assert_eq!(finish(metadata(5, 6)), ErrorKind::InvalidInput);
    let mut repeated = metadata(5, 0);
    repeated.leases.push(repeated.leases[0]);
    assert_eq!(finish(repeated), ErrorKind::InvalidInput);
    let mut unnamed = metadata(5, 0);
    unnamed.auth.roles.insert(String::new(), Vec::new());
    assert_eq!(finish(unnamed), ErrorKind::InvalidInput);
}

#[test]
fn memory_does_not_grow_with_the_file() {
    const EVENTS: i64 = 50_000;
    let (_dir, path) = scratch();
    let used = allocation_counter::measure(|| {
        let file = create(&path);
        let mut writer = Writer::new(&file);
        (0..EVENTS).for_each(|number| writer.push(&put(2 + number, format!("{number}"), vec![1; 200])).unwrap());
        let file_bytes = writer.finish(&metadata(EVENTS + 1, 0)).unwrap();
        assert!(file_bytes < 300 * EVENTS as u64, "{file_bytes} bytes");
        let source = Source::open(&path, &Options::default()).unwrap();
        assert!(source.events().map(|event| event.unwrap().kv.mod_revision).eq((2..EVENTS + 2).map(Revision)));
    });
    assert!(used.bytes_max < 1 << 20, "{} bytes", used.bytes_max);
}
