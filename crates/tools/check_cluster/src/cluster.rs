//! `check cluster`: runs load against a cluster while faults are injected, then checks every response.
//!
//! Invariant: existing keys are never touched. The run's keys have a previously unused prefix, and are deleted at the
//! end, even after the first Ctrl-C.

use std::cell::{Cell, RefCell};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use api::etcdserverpb::DeleteRangeRequest;
use check::Options;
use check::history::Range;
use connect::{Client, Failure, Settings, private_files};
use mvcc::end_of_prefix;
use tokio::task::LocalSet;

use crate::args::ClusterArgs;
use crate::load::{self, Names, Shared};
use crate::nemesis::Nemesis;
use crate::progress::Progress;
use crate::recorder::Recorder;
use crate::report::{Report, Run};
use crate::{convert, judge, read};

/// Exit code after a second Ctrl-C, as shells report an interrupted program.
const EXIT_INTERRUPTED: i32 = 130;
/// Interval between polls of the cluster.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long to try to delete the keys of the run.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(20);

const HINTS: &str = "\
The load is running. You can inject faults now, for example:
  - kill a member with kill -9, then restart it
  - pause a member with kill -STOP, then resume it with kill -CONT
  - kill the leader (shown by `sinew status`)
  - partition the network between two members
Press Ctrl-C to stop the load early and check the history so far.";

/// Runs the load, records the history and checks it.
pub(crate) fn run(arguments: &ClusterArgs, settings: &Settings, options: &Options) -> Result<Report, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| Failure::Request(format!("cannot start the clients: {error}")))?;
    let (path, file) = create(arguments.record.as_deref())?;
    let drive = drive(arguments, settings, file);
    let driven = LocalSet::new().block_on(&runtime, drive);
    let is_kept = arguments.record.is_some();
    let judged = driven.and_then(|run| Ok((judge(read(&path)?, options), run)));
    let (judged, mut run) = match judged {
        Ok(both) => both,
        Err(failure) => {
            remove_unless_kept(&path, is_kept);
            return Err(failure);
        }
    };
    let mut report = Report { judged, run: None };
    // Keep the history of a failed check, which is needed to investigate it.
    run.history = (is_kept || !report.is_possible()).then(|| path.display().to_string());
    remove_unless_kept(&path, run.history.is_some());
    report.run = Some(run);
    Ok(report)
}

/// Creates the history file, at `record` or in the temporary directory.
fn create(record: Option<&Path>) -> Result<(PathBuf, File), Failure> {
    let temporary =
        || std::env::temp_dir().join(format!("sinew-check-{}-{}.jsonl", unix_seconds(), std::process::id()));
    let path = record.map_or_else(temporary, Path::to_path_buf);
    let file = private_files::options().create_new(true).open(&path);
    let file = file.map_err(|error| {
        Failure::Usage(format!("{}: {error}; set --record to a file that does not exist", path.display()))
    })?;
    Ok((path, file))
}

fn remove_unless_kept(path: &Path, is_kept: bool) {
    if !is_kept {
        // A temporary file that cannot be removed does no harm.
        let _ = std::fs::remove_file(path);
    }
}

fn unix_seconds() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

async fn drive(arguments: &ClusterArgs, settings: &Settings, file: File) -> Result<Run, Failure> {
    let names = Names::new(&format!("{}-{}", unix_seconds(), std::process::id()), arguments.transactions);
    let prefix = names.prefix.clone();
    let client = Client::new(settings);
    let own = own_keys(&prefix);
    let before = client.range(convert::range(&own)).await?;
    if before.count != 0 {
        return Err(Failure::Request(format!("keys with the prefix {prefix} already exist; try again")));
    }
    let start_revision = before.header.map_or(0, |header| header.revision);
    let header = load::header(&settings.endpoints, &names, start_revision);
    let recorder = Recorder::new(file, &header)?;
    let shared = Shared::new(settings, arguments, recorder, &names, start_revision);
    let result = load_and_watch(arguments, settings, &shared).await;
    let is_clean = clean_up(&client, &own).await;
    let mut run = result?;
    run.left_behind = (!is_clean).then(|| prefix.clone());
    let shared = Rc::into_inner(shared).expect("all clients have ended");
    run.counts =
        shared.recorder.finish().map_err(|error| Failure::Request(format!("cannot write the history: {error}")))?;
    Ok(run)
}

fn own_keys(prefix: &str) -> Range {
    let range_end = end_of_prefix(prefix.as_bytes()).to_vec();
    Range { key: prefix.into(), range_end: range_end.into(), ..Range::default() }
}

async fn load_and_watch(arguments: &ClusterArgs, settings: &Settings, shared: &Rc<Shared>) -> Result<Run, Failure> {
    let progress = Progress::new();
    let clients = load::start(shared, arguments).await.map_err(Failure::Request)?;
    let nemesis = match &arguments.nemesis_hook {
        Some(command) => Some(Nemesis::start(command, arguments.nemesis_interval)?),
        None => {
            progress.println(HINTS);
            None
        }
    };
    let interrupted = Rc::new(Cell::new(false));
    tokio::task::spawn_local(watch_for_interrupt(Rc::clone(&interrupted)));
    let leaders = Rc::new(Leaders::default());
    let polling = tokio::task::spawn_local(poll_leaders(settings.clone(), Rc::clone(&leaders)));
    let started = Instant::now();
    while started.elapsed() < arguments.duration && !interrupted.get() && !shared.recorder.has_failed() {
        let left = arguments.duration.saturating_sub(started.elapsed());
        tokio::time::sleep(left.min(Duration::from_millis(100))).await;
        let counts = *shared.recorder.counts.borrow();
        progress.show(started.elapsed(), arguments.duration, &counts, &leaders.name.borrow());
        nemesis.iter().flat_map(Nemesis::messages).for_each(|line| progress.println(&line));
    }
    let lasted = started.elapsed();
    polling.abort();
    let mut faults = None;
    if let Some(nemesis) = nemesis {
        // The hook may still be running; the clients continue meanwhile.
        let finished = tokio::task::spawn_blocking(|| nemesis.finish()).await;
        let (broken, messages) = finished.map_err(|error| Failure::Request(format!("the nemesis failed: {error}")))?;
        messages.iter().for_each(|line| progress.println(line));
        faults = Some(broken);
    }
    let responded = load::finish(shared, clients).await;
    let leader_changes = leaders.changes.get();
    Ok(Run {
        clients: arguments.clients,
        endpoints: settings.endpoints.len(),
        lasted,
        counts: *shared.recorder.counts.borrow(),
        leader_changes,
        faults,
        came_back: responded,
        left_behind: None,
        history: None,
    })
}

/// The first Ctrl-C ends the load early, a second one the program.
async fn watch_for_interrupt(interrupted: Rc<Cell<bool>>) {
    // If the handler cannot be installed, Ctrl-C keeps its default action.
    if tokio::signal::ctrl_c().await.is_ok() {
        interrupted.set(true);
        if tokio::signal::ctrl_c().await.is_ok() {
            std::process::exit(EXIT_INTERRUPTED);
        }
    }
}

/// The leader, as reported by the reachable members.
#[derive(Default)]
struct Leaders {
    /// The greatest term, and its leader.
    last: Cell<(u64, u64)>,
    changes: Cell<u64>,
    name: RefCell<String>,
}

/// Polls all endpoints for the current leader.
async fn poll_leaders(settings: Settings, leaders: Rc<Leaders>) {
    let mut quick = settings.clone();
    quick.dial_timeout = POLL_INTERVAL;
    quick.command_timeout = POLL_INTERVAL;
    let client = Client::new(&quick);
    loop {
        for endpoint in &settings.endpoints {
            // Unreachable members are expected during this check.
            let Ok(status) = client.only(endpoint).status().await else { continue };
            let (term, leader) = leaders.last.get();
            if status.leader != 0 && (status.raft_term, status.leader) > (term, leader) && status.leader != leader {
                leaders.changes.set(leaders.changes.get() + u64::from(leader != 0));
                leaders.last.set((status.raft_term, status.leader));
                *leaders.name.borrow_mut() = format!("{:x}", status.leader);
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Deletes the keys of the run and returns whether that succeeded.
async fn clean_up(client: &Client, own: &Range) -> bool {
    let deadline = Instant::now() + CLEANUP_TIMEOUT;
    loop {
        let request: DeleteRangeRequest = convert::delete(&check::history::DeleteRange {
            key: own.key.clone(),
            range_end: own.range_end.clone(),
            prev_kv: false,
        });
        // Retrying is safe, because nothing else writes these keys.
        if client.delete(request).await.is_ok() {
            return true;
        }
        if Instant::now() > deadline {
            return false;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
