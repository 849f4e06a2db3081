//! What an archive can restore, from the names of its objects and the last segment of each run.
//!
//! Invariant: a range begins with a snapshot, and all of its segments exist. They may yet be damaged: only a reader of
//! all of them knows, and it removes those from the catalog first.

use std::fmt::Write as _;
use std::ops::RangeInclusive;

use base::HistoryId;

use crate::catalog::{Catalog, SnapshotName, Span, segment_damage, segment_name};
use crate::error::{Damage, Error};
use crate::objects::{Archive, CHANGES};
use crate::retention::Policy;
use crate::segment::{Mark, Segment};
use crate::time;

/// Consecutive segments of one chain.
#[derive(Debug, Clone, PartialEq)]
pub struct Run {
    /// Their sequence numbers.
    pub segments: RangeInclusive<u64>,
    /// The [successor](crate::Stored::successor) of the last one.
    pub next: Segment,
}

/// States that can be restored.
#[derive(Debug, Clone, PartialEq)]
pub struct Range {
    /// The snapshots to begin from, oldest first; at least one.
    pub snapshots: Vec<SnapshotName>,
    /// The last time and the last revision.
    pub to: Mark,
    /// The last segment; that of the snapshot if there is no other.
    pub last_sequence: u64,
    /// The cluster, unless no segment says it.
    pub cluster_id: Option<u64>,
    /// Its history, if that is known.
    pub history_id: Option<HistoryId>,
}

/// The state of an archive.
#[derive(Debug, Clone, PartialEq)]
pub struct Survey {
    /// Its objects.
    pub catalog: Catalog,
    /// The runs that a restore can need, and always the last one; oldest first.
    pub runs: Vec<Run>,
    /// Oldest first.
    pub ranges: Vec<Range>,
    /// The damage that was found, in the order of sequence numbers.
    pub damage: Vec<Damage>,
}

/// Where an archive continues.
#[derive(Debug, Clone, PartialEq)]
pub struct End {
    /// Its snapshots, as they were last listed. The segments are omitted.
    pub catalog: Catalog,
    /// The [successor](crate::Stored::successor) of the last readable segment.
    pub next: Option<Segment>,
    /// The first free number. It is above that of `next` if the last segment is damaged.
    pub sequence: u64,
}

impl End {
    /// The current policy, unless the archive is empty or release 0.4 wrote its last segment.
    #[must_use]
    pub fn policy(&self) -> Option<&Policy> {
        self.next.as_ref()?.policy.as_ref()
    }

    /// The last recorded time; 0 if there is none.
    #[must_use]
    pub fn unix_ms(&self) -> u64 {
        self.next.as_ref().map_or(0, |next| next.last_mark().unix_ms)
    }
}

impl Archive {
    /// Finds the end, even if the store does not list the newest segments yet.
    ///
    /// # Errors
    /// The store failed.
    pub async fn end(&self) -> Result<End, Error> {
        let catalog = self.list_snapshots().await?;
        let mut recent = self.survey_part(catalog.clone(), i64::MAX).await?;
        let mut end =
            End { next: recent.runs.pop().map(|run| run.next), sequence: recent.catalog.next_sequence(), catalog };
        loop {
            match self.find_segment(end.sequence).await {
                Ok(Some(stored)) => (end.sequence, end.next) = (end.sequence + 1, Some(stored.successor())),
                // A writer finds the damage when it tries to create that segment.
                Ok(None) | Err(Error::Damaged(_)) => return Ok(end),
                Err(error) => return Err(error),
            }
        }
    }

    /// Lists the objects, and finds the ranges.
    ///
    /// # Errors
    /// The store failed.
    pub async fn survey(&self) -> Result<Survey, Error> {
        self.survey_without(self.list().await?, Vec::new()).await
    }

    /// Like [`Self::survey`], but omits what precedes the newest snapshot below a revision.
    ///
    /// # Errors
    /// The store failed.
    pub async fn survey_from(&self, revision: i64) -> Result<Survey, Error> {
        self.survey_part(self.list_snapshots().await?, revision).await
    }

    async fn survey_part(&self, listed: Catalog, revision: i64) -> Result<Survey, Error> {
        let mut snapshots = listed.snapshots;
        let first = snapshots.iter().rfind(|it| it.revision < revision).map_or(0, |it| it.sequence);
        snapshots.retain(|snapshot| snapshot.sequence >= first);
        let part = self.extend(Catalog { snapshots, ..Catalog::default() }, CHANGES, Span::starting_at(first)).await?;
        let survey = self.survey_without(part, Vec::new()).await?;
        if survey.runs.is_empty() && first > 0 {
            // The last readable segment, which names the cluster and has the policy, is an earlier one.
            return self.survey().await;
        }
        Ok(survey)
    }

    /// Finds the ranges, given that some of the objects are damaged.
    ///
    /// # Errors
    /// The store failed.
    pub async fn survey_without(&self, listed: Catalog, mut damage: Vec<Damage>) -> Result<Survey, Error> {
        let mut usable = listed.clone();
        for found in &damage {
            usable.snapshots.retain(|snapshot| snapshot.to_string() != found.object);
            if found.object == segment_name(found.sequence) {
                usable.segments.remove(&found.sequence);
            }
        }
        damage.extend(holes(&listed));
        let (mut runs, mut before) = (Vec::new(), u64::MAX);
        while let Some(&last) = usable.segments.range(..before).next_back()
            && (runs.is_empty() || last + 1 >= usable.first_needed())
        {
            before = last;
            match self.segment(last).await {
                Ok(stored) => {
                    let earlier = (stored.segment.chain..last).rev();
                    before = earlier.take_while(|sequence| usable.segments.contains(sequence)).last().unwrap_or(last);
                    runs.push(Run { segments: before..=last, next: stored.successor() });
                }
                Err(Error::Damaged(found)) => damage.push(found),
                Err(error) => return Err(error),
            }
        }
        runs.reverse();
        damage.sort_by_key(|found| found.sequence);
        Ok(Survey { ranges: ranges(&usable, &runs), catalog: listed, runs, damage })
    }
}

impl Run {
    /// Whether its segments continue the snapshot.
    #[must_use]
    pub fn continues(&self, snapshot: &SnapshotName) -> bool {
        (self.next.chain.max(self.segments.start() - 1)..=*self.segments.end()).contains(&snapshot.sequence)
    }
}

impl Range {
    /// The first time and the first revision.
    #[must_use]
    pub fn from(&self) -> Mark {
        self.snapshots[0].mark()
    }
}

impl Survey {
    /// The highest revision that the archive knows of.
    #[must_use]
    pub fn revision_max(&self) -> i64 {
        let of_snapshots = self.catalog.snapshots.iter().map(|snapshot| snapshot.revision);
        self.runs.iter().map(|run| run.next.after).chain(of_snapshots).max().unwrap_or(0)
    }

    /// The ranges for an error message, each on a line of its own.
    #[must_use]
    pub fn describe_ranges(&self) -> String {
        let mut text = if self.ranges.is_empty() { "Nothing is restorable." } else { "Restorable are:" }.to_owned();
        for range in &self.ranges {
            let [from, to] = [range.from(), range.to].map(|mark| (time::format(mark.unix_ms), mark.revision));
            write!(text, "\n  {} to {}, revisions {} to {}", from.0, to.0, from.1, to.1).expect("a string takes it");
        }
        text
    }
}

/// The segments that a restore can need and that do not exist; one entry for consecutive ones.
fn holes(catalog: &Catalog) -> Vec<Damage> {
    let (mut expected, mut holes) = (catalog.first_needed(), Vec::new());
    for sequence in catalog.segments.range(expected..).copied().chain([catalog.next_sequence()]) {
        match sequence.saturating_sub(expected) {
            0 => {}
            1 => holes.push(segment_damage(expected, "is missing")),
            _ => holes.push(segment_damage(expected, &format!("to {} are missing", segment_name(sequence - 1)))),
        }
        expected = sequence.saturating_add(1);
    }
    holes
}

fn ranges(catalog: &Catalog, runs: &[Run]) -> Vec<Range> {
    let mut ranges = Vec::<Range>::new();
    for snapshot in &catalog.snapshots {
        let run = runs.iter().find(|run| run.continues(snapshot));
        let (mut to, last_sequence) = match run.filter(|run| run.next.after >= snapshot.revision) {
            Some(run) => (Mark { revision: run.next.after, ..run.next.last_mark() }, *run.segments.end()),
            // The snapshot is ahead of the segments, or they are lost.
            None => (snapshot.mark(), snapshot.sequence),
        };
        to.unix_ms = to.unix_ms.max(snapshot.unix_ms);
        match ranges.last_mut().filter(|last| (last.last_sequence, last.to.revision) == (last_sequence, to.revision)) {
            Some(last) => {
                last.snapshots.push(*snapshot);
                last.to.unix_ms = last.to.unix_ms.max(to.unix_ms);
            }
            None => {
                let cluster_id = run.map(|run| run.next.cluster_id);
                let history_id = run.and_then(|run| run.next.history_id());
                ranges.push(Range { snapshots: vec![*snapshot], to, last_sequence, cluster_id, history_id });
            }
        }
    }
    ranges
}
