//! `backup list` and `backup verify`: what an archive can restore, its gaps and its damage.
//!
//! `list` reads the names and a few segments, and `verify` every object. Both print the same report.

use std::io::Write;

use archive::{Archive, Catalog, Damage, Gap, Mark, Range, Segment, Survey, time};
use connect::{Failure, begin_step, progress_bar, signals};
use futures_util::StreamExt as _;
use serde_json::{Value, json};

use super::describe_retention;
use super::extract::verify_snapshot;
use crate::print::{bytes, grid, lag};
use crate::quote::counted;
use crate::snapshot::SnapshotFiles;
use crate::store::Error;

pub(super) async fn list(archive: &Archive, is_json: bool, out: &mut dyn Write) -> Result<(), Failure> {
    print(archive, &archive.survey().await.map_err(Error::from)?, is_json, out)
}

pub(super) async fn verify(
    archive: &Archive,
    snapshots: &'static dyn SnapshotFiles,
    is_json: bool,
    out: &mut dyn Write,
) -> Result<(), Failure> {
    let survey = signals::interruptible(async {
        let mut catalog = archive.list().await?;
        let mut damage = read_all(archive, &catalog, snapshots).await?;
        // A retention may have deleted the oldest objects meanwhile.
        if let Some(oldest) = archive.list().await?.snapshots.first().filter(|it| catalog.snapshots.contains(it)) {
            damage.retain(|found| found.sequence >= oldest.sequence);
            catalog.snapshots.retain(|snapshot| snapshot >= oldest);
            catalog.segments.retain(|sequence| *sequence >= oldest.sequence);
        }
        Ok::<_, Error>(archive.survey_without(catalog, damage).await?)
    });
    let survey = survey.await?;
    print(archive, &survey, is_json, out)?;
    if survey.ranges.is_empty() {
        return Err(Failure::Request(format!("{} can restore nothing", archive.location())));
    }
    if !is_json {
        writeln!(out, "Every object was read, and is intact.")?;
    }
    Ok(())
}

async fn read_all(
    archive: &Archive,
    catalog: &Catalog,
    snapshots: &'static dyn SnapshotFiles,
) -> Result<Vec<Damage>, Error> {
    // Segments and snapshots differ too much in size for one estimate.
    let template = "Verifying {msg} [{bar:30}] {human_pos} of {human_len}, {eta} left";
    let bar = progress_bar(catalog.segments.len() as u64, template).with_message("segments");
    let mut damage = Vec::new();
    let mut record = |result: Result<(), archive::Error>| {
        bar.inc(1);
        match result {
            Err(archive::Error::Damaged(found)) => damage.push(found),
            result => result?,
        }
        Ok::<_, Error>(())
    };
    let (mut segments, mut expected) = (archive.segments(catalog.segments.iter().copied()), None::<Segment>);
    while let Some(read) = segments.next().await {
        record(read.and_then(|stored| {
            let Segment { sequence, chain, .. } = stored.segment;
            let previous =
                expected.replace(stored.successor()).filter(|it| it.sequence == sequence && chain < sequence);
            Ok(previous.map_or(Ok(()), |expected| stored.check_continues(&expected))?)
        }))?;
    }
    begin_step(bar.clone(), "snapshots")(0, catalog.snapshots.len() as u64);
    for name in &catalog.snapshots {
        record(verify_snapshot(archive, *name, snapshots).await)?;
    }
    Ok(damage)
}

/// Prints the report, and fails if it has damage.
fn print(archive: &Archive, survey: &Survey, is_json: bool, out: &mut dyn Write) -> Result<(), Failure> {
    let Survey { catalog, ranges, damage, .. } = survey;
    let policy = survey.runs.last().and_then(|run| run.next.policy.as_ref());
    let hold = policy.and_then(|policy| policy.hold(time::now_ms())).map(|hold| hold.to_string());
    if is_json {
        let mark = |mark: Mark| json!({ "time": time::format(mark.unix_ms), "revision": mark.revision });
        let range = |range: &Range| {
            let (cluster, snapshots) = (range.cluster_id.map(|id| format!("{id:x}")), range.snapshots.len());
            json!({
                "from": mark(range.from()), "to": mark(range.to), "cluster_id": cluster, "snapshots": snapshots,
                "history_id": range.history_id.map(|id| id.to_string()),
            })
        };
        let report = json!({
            "ranges": ranges.iter().map(range).collect::<Value>(),
            "gaps": gaps(survey).collect::<Value>(),
            "damage": damage.iter().map(Damage::to_string).collect::<Value>(),
            "snapshots": catalog.snapshots.len(), "segments": catalog.segments.len(), "bytes": catalog.bytes,
            "retention_ms": policy.map(|policy| policy.retention_ms), "hold": hold,
        });
        writeln!(out, "{report}")?;
    } else {
        let (snapshots, segments) = (catalog.snapshots.len() as u64, catalog.segments.len() as u64);
        let (snapshots, segments) = (counted(snapshots, "snapshot"), counted(segments, "segment"));
        writeln!(out, "{} has {snapshots} and {segments}, {} in all.", archive.location(), bytes(catalog.bytes))?;
        match ranges.last() {
            None => writeln!(out, "Nothing is restorable.")?,
            Some(last) => {
                let titles = ["FROM", "TO", "FIRST REVISION", "LAST REVISION", "SNAPSHOTS", "CLUSTER"];
                let age = lag(time::now_ms().saturating_sub(last.to.unix_ms));
                let table = grid(&titles, &ranges.iter().map(row).collect::<Vec<_>>());
                writeln!(out, "{table}The newest restorable state is {age} old.")?;
            }
        }
        if let Some(policy) = policy {
            let hold = hold.map_or_default(|hold| format!(", but {hold}"));
            writeln!(out, "The retention is {}{hold}.", describe_retention(policy))?;
        }
        if let Some(history_id) = ranges.last().and_then(|range| range.history_id) {
            writeln!(out, "The newest state has the history ID {history_id}.")?;
        }
        gaps(survey).try_for_each(|gap| writeln!(out, "Gap: {gap}"))?;
        damage.iter().try_for_each(|found| writeln!(out, "Damage: {found}"))?;
    }
    match damage.first() {
        None => Ok(()),
        Some(first) => Err(Failure::Request(format!("{first}; only the listed ranges can be restored"))),
    }
}

fn row(range: &Range) -> Vec<String> {
    let (marks, cluster) = ([range.from(), range.to], range.cluster_id.map_or("-".to_owned(), |id| format!("{id:x}")));
    let (times, revisions) = (marks.map(|it| time::format(it.unix_ms)), marks.map(|it| it.revision.to_string()));
    [times, revisions, [range.snapshots.len().to_string(), cluster]].concat()
}

fn gaps(survey: &Survey) -> impl Iterator<Item = String> {
    let pairs = survey.runs.iter().zip(survey.runs.iter().skip(1));
    pairs.filter(|(one, next)| one.next.chain != next.next.chain).map(|(one, next)| {
        let reason = match next.next.gap() {
            Gap::Start | Gap::Damaged => "the last segment was damaged".to_owned(),
            Gap::Compacted => "the cluster had compacted the next changes, or was restored".to_owned(),
            Gap::FutureDate => "the recorded times were in the future".to_owned(),
            Gap::Adopted => {
                let history = next.next.history_id().map(|id| format!(" with the history ID {id}"));
                format!("cluster {:x} adopted the archive{}", next.next.cluster_id, history.unwrap_or_default())
            }
        };
        let time = time::format(one.next.last_mark().unix_ms);
        format!("after revision {} at {time}, {reason}", one.next.after)
    })
}
