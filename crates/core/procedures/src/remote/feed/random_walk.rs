//! Random walks of a feed and a hub against lagging replicas, moves, splits, compactions, and late, lost or repeated
//! responses.

use std::collections::BTreeMap;
use std::time::Duration;

use base::planted::plant;
use base::{Defect, GroupId, Prng, Revision};
use futures_util::FutureExt as _;
use mvcc::{EventBudget, Span, State};
use watch_hub::{Config, Create, Hub, Next, PageRead, Query, ResponseKind, Step, StreamId};

use super::test_cluster::{Cluster, HOLDERS, KEYS, PARTITIONS};
use super::{Fetch, Fetched, Poll, Settlement, page};
use crate::remote::{CallError, CallFailure};

const SEEDS: u64 = 400;
/// The keys of watches: each key, those of each founding partition, and all.
const SPANS: [(&str, &str); 7] = [("a", ""), ("b", ""), ("c", ""), ("d", ""), ("a", "c"), ("c", "e"), ("a", "e")];

/// A watch on a stream of its own.
struct Watch {
    span: Span,
    start: Revision,
    events: Vec<(Revision, Vec<u8>)>,
    /// It was told that it has everything up to here.
    covered: Revision,
    is_open: bool,
    /// The page that no holder has served yet.
    read: Option<PageRead>,
}

struct Walk {
    prng: Prng,
    has_splits: bool,
    has_grants: bool,
    cluster: Cluster,
    hub: Hub,
    /// Every accepted write, in the order of revisions and keys.
    writes: Vec<(Revision, &'static str)>,
    watches: Vec<Watch>,
    polls: Vec<(Fetch, Poll)>,
    responses: Vec<Fetched>,
    queries: Vec<(Query, Revision)>,
    /// The end of each partition's last step.
    cursors: BTreeMap<GroupId, Revision>,
}

impl Walk {
    fn new(seed: u64, new_hub: fn(Config) -> Hub) -> Self {
        let config = Config {
            progress_interval: Duration::from_secs(3600),
            watchers_per_stream_max: 1,
            recent_bytes_max: 100_000,
            pending_max: 4,
            budget: EventBudget { events_max: 4, bytes_max: 1000 },
            seed,
        };
        let (writes, watches, polls, responses, queries, cursors) = Default::default();
        let (prng, cluster, hub) = (Prng::new(seed), Cluster::new(), new_hub(config));
        let (has_splits, has_grants) = (seed % 2 == 1, seed % 4 >= 2);
        Self { prng, has_splits, has_grants, cluster, hub, writes, watches, polls, responses, queries, cursors }
    }

    fn below(&mut self, bound: usize) -> usize {
        self.prng.below(bound as u64) as usize
    }

    fn step(&mut self) -> Result<(), String> {
        match self.below(if self.has_splits { 17 } else { 16 }) {
            0 => self.write(),
            1 if self.below(2) == 0 => self.write(),
            1 if self.has_grants && self.below(4) == 0 => self.cluster.replace_oracle(),
            1 => drop(self.cluster.write(&[])),
            2 if self.below(8) == 0 => {
                self.cluster.compact(Revision(self.cluster.oracle.get().0 - self.prng.below(3) as i64))
            }
            2 if self.cluster.sealed.get().is_none() && self.below(16) == 0 => {
                self.cluster.compact_stamped(self.cluster.oracle.get());
            }
            2 if self.below(16) == 0 => {
                let holder = HOLDERS[self.below(3)];
                self.cluster.move_to(holder);
            }
            3..=5 => {
                let (holder, partition, count) = (HOLDERS[self.below(3)], self.some_partition(), self.below(8));
                self.cluster.apply(holder, partition, count);
            }
            6 if self.watches.len() < 6 && self.below(3) == 0 => self.create(),
            7 if !self.watches.is_empty() => {
                let stream = StreamId(self.below(self.watches.len()) as u64);
                if self.below(10) == 0 {
                    self.hub.close(stream)
                } else {
                    self.hub.progress(stream, Revision(0))
                }
                self.watches[stream.0 as usize].is_open &= self.hub.watches_of(stream) > 0;
            }
            8 | 9 => self.send()?,
            10 | 11 if !self.polls.is_empty() => {
                let (nth, fate) = (self.below(self.polls.len()), self.below(8));
                self.serve(nth, fate < 3, fate == 0);
            }
            12 | 13 if !self.responses.is_empty() => {
                let nth = self.below(self.responses.len());
                let fetched = if self.below(3) == 0 { self.responses[nth].clone() } else { self.responses.remove(nth) };
                self.receive(fetched)?;
            }
            14 | 15 => self.deliver(),
            16 => self.split(),
            _ => {}
        }
        Ok(())
    }

    /// A partition that is live in the cluster, or in the map of the member.
    fn some_partition(&mut self) -> GroupId {
        let partitions = [self.cluster.map.borrow().live(), self.cluster.followed.borrow().live()].concat();
        partitions[self.below(partitions.len())]
    }

    /// Takes the next step of a split. The member follows late, and sometimes several splits at once.
    fn split(&mut self) {
        match (self.cluster.sealed.get(), self.below(4)) {
            (None, 0) => {
                let key = KEYS[self.below(4)];
                let source = self.cluster.map.borrow().home_of(key);
                self.cluster.seal(source);
            }
            (Some(_), 0) => self.cluster.abort(),
            (Some(_), 1 | 2) => self.cluster.switch(),
            (None, 1) | (Some(_), _) => self.follow(),
            (None, _) => {}
        }
    }

    fn follow(&mut self) {
        if self.cluster.map.borrow().live() != self.cluster.followed.borrow().live() {
            self.cluster.follow(&mut self.hub);
            // A partition that was not followed may continue at a later revision.
            self.cursors.clear();
        }
    }

    fn write(&mut self) {
        let keys = if self.below(5) == 0 { vec!["b", "c"] } else { vec![KEYS[self.below(4)]] };
        self.write_keys(keys);
    }

    fn write_keys(&mut self, mut keys: Vec<&'static str>) {
        let (revision, map) = (self.cluster.write(&keys), self.cluster.map.borrow().clone());
        if self.below(2) == 0 {
            for holder in HOLDERS {
                self.cluster.apply(holder, map.home_of(keys[0]), usize::MAX);
            }
        }
        keys.retain(|key| self.cluster.sealed.get().is_none_or(|(source, _)| source != map.home_of(key)));
        self.writes.extend(keys.into_iter().map(|key| (revision, key)));
    }

    fn create(&mut self) {
        let (span, now) = (SPANS[self.below(SPANS.len())], self.cluster.oracle.get());
        let start = Revision((now.0 + 1 - self.below(6) as i64).max(1));
        self.create_at(span, start);
    }

    fn create_at(&mut self, (key, range_end): (&'static str, &'static str), start: Revision) {
        let now = self.cluster.oracle.get();
        let create = Create { key: key.into(), range_end: range_end.into(), start, ..Create::default() };
        let span = Span::new(&create.key, &create.range_end);
        let source = self.cluster.followed.borrow().source_of(&span, start);
        let stream = StreamId(self.watches.len() as u64);
        self.hub.open(stream, self.cluster.now.get());
        self.hub.create_in(&source, stream, &create, &State { revision: now, ..State::FRESH }, now);
        self.cluster.feed.borrow_mut().update_hub(0, &mut self.hub);
        self.watches.push(Watch { span, start, events: Vec::new(), covered: Revision(0), is_open: true, read: None });
    }

    fn send(&mut self) -> Result<(), String> {
        self.cluster.now.set(self.cluster.now.get() + Duration::from_millis(300));
        self.cluster.feed.borrow_mut().update_hub(0, &mut self.hub);
        let idle = self.cluster.feed.borrow_mut().pass_idle();
        self.publish(idle)?;
        for fetch in self.cluster.plan() {
            let poll = self.cluster.start(fetch.holder, &fetch.call);
            self.polls.push((fetch, poll));
        }
        Ok(())
    }

    fn serve(&mut self, nth: usize, is_timed_out: bool, is_lost: bool) {
        let (fetch, poll) = &mut self.polls[nth];
        if self.cluster.run(fetch.holder, poll) == super::Next::Respond || is_timed_out {
            let (fetch, poll) = self.polls.remove(nth);
            let fetched = self.cluster.finish(fetch, poll);
            let lost = Err(CallError::Failed(CallFailure::Lost));
            self.responses.push(if is_lost { Fetched { result: lost, ..fetched } } else { fetched });
        }
    }

    fn receive(&mut self, fetched: Fetched) -> Result<(), String> {
        let steps = self.cluster.feed.borrow_mut().receive(fetched);
        self.publish(steps)
    }

    fn publish(&mut self, steps: Vec<Step>) -> Result<(), String> {
        for step in steps {
            self.check_step(&step)?;
            self.hub.applied_in(step.group, step.before, step.after, step.changes.as_deref());
        }
        Ok(())
    }

    fn check_step(&mut self, step: &Step) -> Result<(), String> {
        let (cursor, is_first) = (self.cursors.insert(step.group, step.after), step.before == Revision(0));
        let is_old = step.changes.iter().flatten().any(|change| change.revision <= step.before);
        if is_old || step.after <= step.before || (!is_first && cursor.is_some_and(|end| end != step.before)) {
            return Err(format!("overlap: {step:?} follows {cursor:?}"));
        }
        let has_write = self.cluster.newest.borrow().get(&step.group).is_some_and(|newest| *newest > step.before);
        if step.changes.is_none() && !is_first && !has_write {
            return Err(format!("needless gap: {step:?}"));
        }
        Ok(())
    }

    /// Serves the hub's queries, and sends the watches all that it has for them.
    fn deliver(&mut self) {
        while let Some(query) = self.hub.next_query() {
            let revision = if self.has_grants { self.cluster.read_grants() } else { self.cluster.oracle.get() };
            self.queries.push((query, revision));
        }
        for (query, revision) in std::mem::take(&mut self.queries) {
            let groups = query.groups(&self.cluster.followed.borrow().live());
            match self.cluster.feed.borrow_mut().settle(&groups, revision) {
                Settlement::Reached => self.hub.complete_query(&query, Some(revision), self.cluster.now.get()),
                Settlement::Abandoned => self.hub.complete_query(&query, None, self.cluster.now.get()),
                Settlement::Pending => self.queries.push((query, revision)),
            }
        }
        self.hub.tick(self.cluster.now.get());
        (0..self.watches.len()).for_each(|number| self.drain(number));
    }

    fn drain(&mut self, number: usize) {
        let (stream, watch) = (StreamId(number as u64), &mut self.watches[number]);
        loop {
            // If no holder can serve the page, the watch stalls until the next call.
            if let Some(page) = watch.read.as_ref().and_then(|read| page(&self.cluster.host(), 0, read).now_or_never())
            {
                self.hub.page(stream, watch.read.take().unwrap().watcher, page.unwrap(), self.cluster.now.get());
            }
            match self.hub.next(stream) {
                Next::Response(response) => match response.kind {
                    ResponseKind::Events { events, .. } => {
                        watch.events.extend(events.iter().map(|event| (event.kv.mod_revision, event.kv.key.to_vec())));
                        watch.covered = watch.events.last().unwrap().0.max(watch.covered);
                    }
                    ResponseKind::Progress => watch.covered = response.revision.max(watch.covered),
                    ResponseKind::Created => {}
                    _ => watch.is_open = false,
                },
                Next::Read(read) => watch.read = Some(read),
                Next::Yield => {}
                Next::Wait => return,
            }
        }
    }

    /// Requests progress for every watch, and completes one round of fetches.
    fn exchange(&mut self, last: Revision) -> Result<(), String> {
        (0..self.watches.len()).for_each(|number| self.hub.progress(StreamId(number as u64), last));
        self.deliver();
        self.send()?;
        while !self.polls.is_empty() {
            self.serve(0, true, false);
        }
        std::mem::take(&mut self.responses).into_iter().try_for_each(|fetched| self.receive(fetched))
    }

    /// Runs without faults until every open watch must have reached the last revision.
    fn finish(&mut self) -> Result<(), String> {
        if self.cluster.sealed.get().is_some() {
            self.cluster.abort();
        }
        self.cluster.apply_where_sealed();
        self.follow();
        let last = self.cluster.write(&[]);
        (0..12).try_for_each(|_| self.exchange(last))?;
        for Watch { span, start, events, covered, is_open, read } in &mut self.watches {
            // The order within a revision is that of the partitions.
            events.chunk_by_mut(|one, other| one.0 == other.0).for_each(<[_]>::sort);
            let due = self.writes.iter().filter(|(at, _)| (*start..=*covered).contains(at));
            let due = due.filter(|(_, written)| span.contains(written.as_bytes()));
            let due: Vec<_> = due.map(|(at, key)| (*at, key.as_bytes().to_vec())).collect();
            if *events != due {
                return Err(format!("wrong events: {events:?} instead of {due:?}"));
            }
            if *is_open && *covered < last {
                return Err(format!("stalled: {span:?} at {covered} of {last}, reading {read:?}"));
            }
        }
        Ok(())
    }
}

/// Returns the number of events that the watches received.
fn walk(seed: u64) -> Result<usize, String> {
    let mut walk = Walk::new(seed, Hub::with_interests);
    (0..400).try_for_each(|_| walk.step())?;
    walk.finish()?;
    Ok(walk.watches.iter().map(|watch| watch.events.len()).sum())
}

#[test]
fn watches_receive_every_event_once_and_in_order() {
    let events: usize = (0..SEEDS).map(|seed| walk(seed).unwrap_or_else(|error| panic!("seed {seed}: {error}"))).sum();
    assert!(events > 10 * SEEDS as usize, "only {events} events");
}

#[test]
fn an_adopted_hub_misses_no_event_and_keeps_the_watch_of_an_idle_partition() {
    let mut walk = Walk::new(0, Hub::over_partitions);
    walk.create_at(("a", ""), Revision(2));
    walk.cluster.write(&["c"]);
    walk.cluster.compact(walk.cluster.write(&["c"]));
    // The replica has stopped publishing before the hub is adopted.
    walk.writes.push((walk.cluster.write(&["a"]), "a"));
    walk.cluster.feed.borrow_mut().adopt_hub(0, &mut walk.hub);
    walk.cursors.insert(PARTITIONS[0], Revision(1));
    walk.finish().unwrap();
    assert!(walk.watches[0].is_open);
    assert_eq!(walk.watches[0].events, [(Revision(4), b"a".to_vec())]);
}

#[test]
fn watches_of_an_idle_source_continue_below_the_floor_on_one_target_or_on_several() {
    let mut walk = Walk::new(0, Hub::over_partitions);
    walk.create_at(("a", ""), Revision(2));
    walk.create_at(("a", "c"), Revision(2));
    walk.cluster.write(&["c"]);
    walk.cluster.compact(walk.cluster.write(&["c"]));
    walk.cluster.seal(PARTITIONS[0]);
    walk.write_keys(vec!["a"]);
    walk.cluster.switch();
    walk.write_keys(vec!["a"]);
    walk.write_keys(vec!["b"]);
    walk.cluster.feed.borrow_mut().adopt_hub(0, &mut walk.hub);
    walk.finish().unwrap();
    let ends: Vec<_> = walk.watches.iter().map(|watch| (watch.is_open, watch.events.len())).collect();
    assert_eq!(ends, [(true, 1), (true, 2)]);
}

#[test]
fn a_sealed_partition_delays_no_event_of_another() {
    let mut walk = Walk::new(0, Hub::with_interests);
    walk.create_at(("a", ""), Revision(2));
    walk.create_at(("c", ""), Revision(2));
    walk.finish().unwrap();
    walk.cluster.seal(PARTITIONS[0]);
    walk.write_keys(vec!["a", "c"]);
    for _ in 0..4 {
        walk.exchange(walk.cluster.oracle.get()).unwrap();
    }
    let covered: Vec<_> = walk.watches.iter().map(|watch| watch.covered.0).collect();
    assert_eq!(covered, [2, 4]);
}

/// F1 needs an open transaction, and is found by the simulator. F8 has a scenario.
#[test]
fn planted_defects_are_found() {
    for (defect, symptom) in [
        (Defect::FeedWithoutSettling, "wrong events"),
        (Defect::FeedSettlesInFuture, "wrong events"),
        (Defect::FeedAnyResponse, "overlap"),
        (Defect::FeedOldFilter, "wrong events"),
        (Defect::FeedKeepsRecent, "wrong events"),
        (Defect::FeedIdleCompacted, "needless gap"),
        (Defect::OldGrantsInCall, "wrong events"),
        (Defect::SealedAdvancesWatches, "wrong events"),
        (Defect::IdleSinceEarlierEpoch, "wrong events"),
    ] {
        plant(Some(defect));
        let is_found = (0..SEEDS).any(|seed| walk(seed).is_err_and(|error| error.starts_with(symptom)));
        plant(None);
        assert!(is_found, "{defect:?} was not found");
    }
}
