//! Histories of stores with several partitions: their revisions have gaps, but they behave like a single store.

use check::Property::{self, RevisionOrder, Snapshot, Watch};
use check::history::{Outcome, Range, Request};

use crate::broken::broken;
use crate::build::{Build, kv};
use crate::generate::get;
use crate::legal::legal;
use crate::watches::{batch, on, was_deleted, was_put, watch};

legal! {
    writes_of_two_partitions_return_in_reverse_order: Build::sparse(), |h| {
        h.put(0..100, 2, "kx", "1");
        h.put(0..10, 65_540, "ky", "1");
        h.all(101..102, 70_000, "k", &[kv("kx", "1", 2, 2, 1), kv("ky", "1", 65_540, 65_540, 1)]);
    }
    a_read_has_a_revision_that_no_write_has: Build::sparse(), |h| {
        h.get(0..1, 9, "kx", &[]);
        h.put(2..3, 11, "kx", "1");
        h.past(4..5, 20, 10, "kx", &[]);
    }
    a_lease_says_nothing_of_the_revisions_of_keys: Build::sparse(), |h| {
        h.put(0..1, 90, "kx", "1");
        h.grant(2..3, 7, 5);
    }
    a_watch_delivers_what_was_written_between_the_gaps: Build::sparse(), |h| {
        h.put(0..1, 90, "kx", "1");
        h.put(2..3, 95, "kx", "2");
        let events = [was_put(kv("kx", "1", 90, 90, 1)), was_put(kv("kx", "2", 90, 95, 2))];
        let [one, two] = events.map(|event| batch(5, event.revision(), vec![event]));
        watch(h, on("kx"), vec![one, two, batch(6, 99, Vec::new())]);
    }
}

broken! {
    a_write_gets_a_revision_that_was_read_before: RevisionOrder, "was known before", Build::sparse(), |h| {
        h.get(0..1, 10, "kx", &[]);
        h.put(2..3, 7, "ky", "1");
    }
    a_read_of_one_partition_has_an_old_revision: RevisionOrder, "was known before", Build::sparse(), |h| {
        h.put(0..1, 10, "kx", "1");
        h.get(2..3, 7, "ky", &[]);
    }
    a_read_over_partitions_shows_the_later_write_alone: RevisionOrder, "a correct store returns", Build::sparse(), |h| {
        h.put(0..100, 5, "kx", "1");
        h.put(0..100, 9, "ky", "1");
        h.all(0..100, 9, "k", &[kv("ky", "1", 9, 9, 1)]);
    }
    a_read_over_partitions_shows_what_came_later: RevisionOrder, "a correct store returns", Build::sparse(), |h| {
        h.put(0..100, 5, "kx", "1");
        h.put(0..100, 9, "ky", "1");
        h.all(0..100, 7, "k", &[kv("kx", "1", 5, 5, 1), kv("ky", "1", 9, 9, 1)]);
    }
    two_partitions_have_one_revision: RevisionOrder, "two writes have revision 5", Build::sparse(), |h| {
        h.put(0..100, 5, "kx", "1");
        h.put(0..100, 5, "ky", "1");
    }
    a_compaction_requested_in_no_partition: Snapshot, "no compaction was requested", Build::sparse(), |h| {
        h.put(0..1, 9, "kx", "1");
        let reason = "etcdserver: mvcc: required revision has been compacted".to_owned();
        h.add(2..3, Request::Range(Range { revision: 4, ..get("kx") }), Outcome::Failed { reason });
    }
    a_watch_delivers_what_nobody_wrote_between_the_gaps: Watch, "where nothing was written", Build::sparse(), |h| {
        h.put(0..1, 90, "kx", "1");
        h.put(2..3, 95, "kx", "2");
        watch(h, on("kx"), vec![batch(5, 93, vec![was_deleted("kx", 93)])]);
    }
}
