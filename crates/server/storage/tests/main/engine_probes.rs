//! [`View::may_have_rows`] never hides a row, and rules out empty ranges while the current rows are in memory.

use std::sync::Arc;

use base::{GroupId, Prng};
use bytes::Bytes;
use mvcc::{Batch, Engine as _, MemEngine, Space, View};
use storage::{EngineOptions, LsmEngine};

/// Compares the engine with a model, with rows in tables and in buffers. Returns how often it could not rule out an
/// empty range.
fn false_positives(cache_bytes: u64) -> usize {
    let dir = tempfile::tempdir().expect("temporary directory");
    let engine = LsmEngine::open(dir.path(), EngineOptions { cache_bytes, ..EngineOptions::default() }).expect("open");
    let (model, mut prng, mut count) = (MemEngine::new(), Prng::new(1), 0);
    let key = |number: u64| Bytes::from(format!("c{number:04}"));
    let spaces = [0, 1, 2, 300].map(|group| Space::of(GroupId(group)).expect("a small number"));
    for step in 0..400 {
        let row = (spaces[step % spaces.len()].placed(&key(prng.below(500))), Some(Bytes::from(vec![7; 100])));
        engine.write(Batch { rows: vec![row.clone()] }).expect("write");
        model.write(Batch { rows: vec![row] }).expect("write");
        if step % 150 == 149 {
            engine.flush_all().expect("flush");
        }
        let views: [Arc<dyn View>; 2] = [engine.view().into(), model.view().into()];
        for space in spaces {
            let first = prng.below(500);
            let (first, last) = (key(first), key(first + prng.below(8)));
            let [found, exists] = views.each_ref().map(|view| space.part_of(view).may_have_rows(&first, &last));
            assert!(found || !exists, "a row from {first:?} through {last:?} is hidden in {space:?}");
            count += usize::from(found != exists);
        }
    }
    count
}

#[test]
fn a_range_is_ruled_out_only_if_it_is_empty() {
    assert_eq!(false_positives(1 << 20), 0);
    assert!(false_positives(1 << 10) > 0, "the rows were expected not to fit in memory");
}
