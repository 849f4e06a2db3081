//! Fuzz targets: no file causes a panic, or allocations out of proportion to its size.
//!
//! Checksums are skipped or recomputed, so that the damage reaches the decoders behind them.

use std::fs;
use std::path::Path;

use base::Prng;
use bytes::Bytes;
use fuzz::Fuzz;

use super::log::{APPLIED, Log, Member, by, changes_and_lookalikes};
use super::{UNCHECKED, VERSIONS_BEFORE_3_6, create, fixtures, scratch, small_snapshot};
use crate::Source;

fn target(name: &'static str) -> Fuzz {
    Fuzz::new(name, env!("CARGO_MANIFEST_DIR")).slow(10)
}

/// Reads everything, and returns whether that succeeded.
fn read_all(path: &Path) -> bool {
    let Ok(source) = Source::open(path, &UNCHECKED) else { return false };
    let mut previous = base::Revision(0);
    let has_events = source.events().all(|event| {
        let Ok(event) = event else { return false };
        assert!(event.kv.mod_revision >= previous, "revision {} after {previous}", event.kv.mod_revision);
        previous = event.kv.mod_revision;
        true
    });
    source.status().is_ok() && has_events
}

#[test]
fn databases() {
    let (_dir, path) = scratch();
    let real = fs::read(fixtures("3.5").path().join("with-v2/member/snap/db")).unwrap();
    target("database").seed(small_snapshot()).seed(real).run(|input| {
        fs::write(&path, input).unwrap();
        read_all(&path);
    });
}

/// Most generic mutations shift the pages, or hit padding. These hit the headers and elements of pages.
#[test]
fn page_headers() {
    use std::os::unix::fs::FileExt;
    let (_dir, path) = scratch();
    let real = fs::read(fixtures("3.4").path().join("snapshot.db")).unwrap();
    for (intact, page_bytes) in [(small_snapshot(), super::PAGE_BYTES), (real, 4096)] {
        let file = create(&path);
        file.write_all_at(&intact, 0).unwrap();
        let (mut random, mut refused) = (Prng::new(1), 0);
        let pages = (intact.len() / page_bytes) as u64;
        for _ in 0..1500 {
            let offset = random.below(pages) * page_bytes as u64 + random.below(96);
            let byte = [0, 0xff, random.below(pages) as u8, random.below(256) as u8][random.below(4) as usize];
            file.write_all_at(&[byte], offset).unwrap();
            let used = allocation_counter::measure(|| refused += usize::from(!read_all(&path)));
            assert!(used.bytes_max <= 2 * intact.len() as u64, "{} bytes with {byte} at {offset}", used.bytes_max);
            file.write_all_at(&intact[offset as usize..][..1], offset).unwrap();
        }
        assert!(refused > 100, "only {refused} files were refused");
    }
}

#[test]
fn logs() {
    let member = Member::new();
    let mut target = target("log").seed(Log::new().file);
    for version in VERSIONS_BEFORE_3_6 {
        let name = "with-v2/member/wal/0000000000000000-0000000000000000.wal";
        target = target.seed(fs::read(fixtures(version).path().join(name)).unwrap());
    }
    target.run(|input| {
        member.save(0, 0, input);
        drop(member.open());
    });
}

#[test]
fn logged_requests() {
    let (member, log) = (Member::new(), Log::new());
    let requests = changes_and_lookalikes().into_iter().flatten();
    requests.fold(target("request"), |target, request| target.seed(by("root", request))).run(|input| {
        member.save(0, 0, &log.clone().entry(APPLIED + 1, Bytes::copy_from_slice(input)).file);
        drop(member.open());
    });
}
