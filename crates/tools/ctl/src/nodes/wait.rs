//! Waits until the cluster has carried out a change, and shows the progress on standard error.
//!
//! Invariant: only a listing that includes the change can end the wait. Any member may supply it, because the endpoint
//! may fail, or be the node that is removed.

use std::io::Write;
use std::time::Duration;

use api::sinew::v1::ReplicaMove;
use api::sinew::v1::node::State;
use api::sinew::v1::partition_placement::Health;
use connect::{Client, Failure, Settings, progress_bar, signals};
use indicatif::ProgressBar;
use tokio::time::{Instant, sleep};

use super::growth;
use super::listing::Listing;
use crate::print::{bytes, duration};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The minimum time between two lines of progress without a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(5);
/// The wait fails if no member has responded for this long.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(60);
/// The length of the progress bar.
const STEPS: u64 = 1000;
/// The exit code after Ctrl-C, as shells report an interrupted program.
const EXIT_INTERRUPTED: u8 = 130;
const CONTINUES: &str = "the change continues in the cluster, and `sinew node list` shows its progress";

/// What to wait for.
#[derive(Debug, Clone, Copy)]
pub(super) enum Goal {
    /// The node has no replica and no vote.
    Drained(u64),
    /// The node is not a member.
    Removed(u64),
    /// The partition has a leader.
    Available(u32),
    /// Nothing is moving.
    Settled,
    /// The cluster has this many partitions.
    Grown(u32),
    /// This partition has been split at a key, or merged. The cluster may replace others meanwhile.
    Replaced(u32),
}

impl Goal {
    /// # Errors
    /// Another operator has cancelled the change, or a growth has stopped.
    fn is_reached(self, listing: &Listing) -> Result<bool, Failure> {
        match self {
            Self::Drained(id) | Self::Removed(id) => match (self, listing.node(id).map(|node| node.state())) {
                (_, None) | (Self::Drained(_), Some(State::Drained)) => Ok(true),
                (_, Some(State::Serving | State::Learner)) | (Self::Removed(_), Some(State::Drained)) => {
                    Err(Failure::Request(format!("the change was cancelled, and {} stays", listing.name(id))))
                }
                (_, Some(State::Joining | State::Draining | State::Drained | State::Leaving | State::Dead)) => {
                    Ok(false)
                }
            },
            Self::Available(number) => Ok(listing
                .partition(number)
                .is_some_and(|partition| partition.leader != 0 && partition.health() != Health::Unavailable)),
            Self::Settled => {
                // The moves to a new node are planned only when it has caught up.
                let is_joining =
                    listing.response.nodes.iter().any(|node| node.reachable && node.state() == State::Joining);
                Ok(listing.response.settled && !is_joining)
            }
            Self::Grown(goal) => match (listing.response.partitions.len(), &listing.response.growth) {
                (count, _) if count >= goal as usize => Ok(true),
                (_, Some(growth)) if growth.goal == goal => match growth::failure(growth).filter(|_| growth.stopped) {
                    Some(reason) => Err(Failure::Request(reason)),
                    None => Ok(false),
                },
                (count, _) => {
                    Err(Failure::Request(format!("the growth was cancelled at {count} of {goal} partitions")))
                }
            },
            Self::Replaced(number) => match &listing.response.growth {
                _ if listing.partition(number).is_none() => Ok(true),
                Some(growth) if growth.source == number => {
                    growth::failure(growth).filter(|_| growth.stopped).map_or(Ok(false), |it| Err(Failure::Request(it)))
                }
                _ => Err(Failure::Request(format!("the change was cancelled, and partition {number} stays"))),
            },
        }
    }

    fn depends_on(self, one: &ReplicaMove) -> bool {
        match self {
            Self::Drained(id) | Self::Removed(id) => one.from == id,
            Self::Available(_) | Self::Grown(_) | Self::Replaced(_) => false,
            Self::Settled => true,
        }
    }

    /// What remains to be done once no replica is moving.
    const fn last_step(self) -> &'static str {
        match self {
            Self::Drained(_) => "waiting for the node to give up its replicas and its vote",
            Self::Removed(_) => "waiting for the node to leave",
            Self::Available(_) => "waiting for the partition to elect a leader",
            Self::Settled => "waiting for the cluster to settle",
            Self::Grown(_) | Self::Replaced(_) => "waiting for the new partitions",
        }
    }
}

/// Returns the first listing, of at least this version, in which the goal is reached. `known` supplies more endpoints.
///
/// # Errors
/// The wait was interrupted, the change was cancelled, or no member responds.
pub(super) async fn wait(
    goal: Goal,
    version: u64,
    known: &Listing,
    settings: &Settings,
    err: &mut dyn Write,
) -> Result<Listing, Failure> {
    let client = client_of_all(known, settings);
    let display = Display { bar: progress_bar(STEPS, "[{bar:20}] {percent:>3}%  {wide_msg}"), err, printed: None };
    tokio::select! {
        // The handlers must be installed before the first line appears.
        biased;
        () = signals::stop() => {}
        reached = poll(goal, version, &client, display) => return reached,
    }
    writeln!(err, "stopped waiting; {CONTINUES}")?;
    Err(Failure::Exit(EXIT_INTERRUPTED))
}

/// A client that also uses the other reachable nodes, because its endpoint may be removed.
pub(super) fn client_of_all(known: &Listing, settings: &Settings) -> Client {
    let mut settings = settings.clone();
    let reachable = known.response.nodes.iter().filter(|node| node.reachable);
    settings.endpoints.extend(reachable.filter_map(|node| node.client_urls.first().cloned()));
    Client::new(&settings)
}

async fn poll(goal: Goal, version: u64, client: &Client, mut display: Display<'_>) -> Result<Listing, Failure> {
    let mut progress = Progress::default();
    let (started, mut last_contact) = (Instant::now(), Instant::now());
    loop {
        let fetched = Listing::fetch(client).await;
        if fetched.is_ok() {
            last_contact = Instant::now();
        }
        match fetched {
            Ok(listing) if listing.response.version >= version => {
                if goal.is_reached(&listing)? {
                    return Ok(listing);
                }
                progress.update(listing.moves().filter(|one| goal.depends_on(one)));
                // A drain also waits for a split, if its node holds one of the new partitions.
                let growth = listing.response.growth.as_ref().filter(|_| !matches!(goal, Goal::Available(_)));
                let (position, text) = match (progress.describe(started.elapsed()), growth) {
                    (None, Some(growth)) => (steps(growth::fraction(growth)), growth::progress(growth)),
                    (text, _) => (progress.position(), text),
                };
                let text = text.unwrap_or_else(|| goal.last_step().to_owned());
                let obstacle = match (listing.response.leader, goal) {
                    (0, _) => {
                        // This member may be cut off from the others, or removed.
                        client.skip_endpoint();
                        Some("the member knows no leader".to_owned())
                    }
                    // A recovery does not depend on the planner.
                    (_, Goal::Available(_)) => None,
                    (_, Goal::Drained(_) | Goal::Removed(_) | Goal::Settled) => listing.obstacle(),
                    (_, Goal::Grown(_) | Goal::Replaced(_)) => {
                        growth.and_then(growth::failure).or_else(|| listing.obstacle())
                    }
                };
                display.show(position, &text, &obstacle.unwrap_or_default())?;
            }
            Ok(_) => client.skip_endpoint(),
            Err(Failure::Request(reason) | Failure::Server(_, reason)) if last_contact.elapsed() < CONTACT_TIMEOUT => {
                client.skip_endpoint();
                display.show(progress.position(), "retrying", &reason)?;
            }
            Err(failure) => return Err(failure.map_text(|text| format!("{text}; {CONTINUES}"))),
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn steps(fraction: f64) -> u64 {
    (fraction * STEPS as f64) as u64
}

/// The progress of a set of moves, which may grow.
#[derive(Default)]
struct Progress {
    moves: Countdown,
    bytes: Countdown,
}

/// An amount of work. Finished moves disappear from a listing, so what is done is the sum of all decreases.
#[derive(Default)]
struct Countdown {
    done: u64,
    left: u64,
}

impl Countdown {
    fn update(&mut self, left: u64) {
        self.done = self.done.saturating_add(self.left.saturating_sub(left));
        self.left = left;
    }

    const fn total(&self) -> u64 {
        self.done.saturating_add(self.left)
    }

    fn fraction(&self) -> Option<f64> {
        (self.total() > 0).then(|| self.done as f64 / self.total() as f64)
    }
}

impl Progress {
    fn update<'a>(&mut self, moves: impl Iterator<Item = &'a ReplicaMove>) {
        let (count, left) =
            moves.fold((0, 0_u64), |(count, left), one| (count + 1, left.saturating_add(one.bytes_left)));
        self.moves.update(count);
        self.bytes.update(left);
    }

    /// The finished part, by bytes if there are any to copy.
    fn fraction(&self) -> f64 {
        self.bytes.fraction().or_else(|| self.moves.fraction()).unwrap_or(0.0)
    }

    fn position(&self) -> u64 {
        steps(self.fraction())
    }

    /// The progress after `elapsed`, with the time left at the average rate so far. `None` if nothing is moving.
    fn describe(&self, elapsed: Duration) -> Option<String> {
        let (Self { moves, bytes: copied }, fraction) = (self, self.fraction());
        let time_left = if fraction <= 0.0 {
            "time left unknown".to_owned()
        } else if fraction >= 1.0 {
            "switching replicas".to_owned()
        } else {
            let seconds = (elapsed.as_secs_f64() * (1.0 - fraction) / fraction).ceil();
            format!("about {} left", duration(Duration::from_secs(seconds as u64)))
        };
        let size = match copied.total() {
            0 => String::new(),
            total => format!("{} of {}, ", bytes(copied.done), bytes(total)),
        };
        (moves.left > 0).then(|| format!("{size}{time_left}, {} of {} moves", moves.done, moves.total()))
    }
}

/// A progress bar on a terminal, and occasional lines elsewhere.
struct Display<'a> {
    bar: ProgressBar,
    err: &'a mut dyn Write,
    /// When the last line was printed, its progress and its obstacle.
    printed: Option<(Instant, String, String)>,
}

impl Display<'_> {
    /// `obstacle` is empty if nothing blocks the moves. It gets a line of its own, because the bar would truncate it.
    fn show(&mut self, position: u64, text: &str, obstacle: &str) -> Result<(), Failure> {
        self.bar.set_position(position);
        self.bar.set_message(crate::quote::printable(text));
        let is_new_obstacle = self.printed.as_ref().is_none_or(|(_, _, printed)| printed != obstacle);
        let is_due =
            self.printed.as_ref().is_none_or(|(at, printed, _)| printed != text && at.elapsed() >= LINE_INTERVAL);
        if is_due && self.bar.is_hidden() {
            writeln!(self.err, "{text}")?;
        }
        if is_new_obstacle && !obstacle.is_empty() {
            self.bar.suspend(|| writeln!(self.err, "waiting: {obstacle}"))?;
        }
        if is_due || is_new_obstacle {
            self.printed = Some((Instant::now(), text.to_owned(), obstacle.to_owned()));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_counts_finished_moves_and_estimates_the_time_left() {
        let mut progress = Progress::default();
        let mut check = |left: &[u64], elapsed_s, expected: Option<&str>| {
            let moves: Vec<_> =
                left.iter().map(|&bytes_left| ReplicaMove { bytes_left, ..Default::default() }).collect();
            progress.update(moves.iter());
            assert_eq!(progress.describe(Duration::from_secs(elapsed_s)).as_deref(), expected);
        };
        check(&[20_000, 60_000], 0, Some("0 B of 80 kB, time left unknown, 0 of 2 moves"));
        check(&[60_000], 30, Some("20 kB of 80 kB, about 1m30s left, 1 of 2 moves"));
        check(&[60_000, 80_000], 40, Some("20 kB of 160 kB, about 4m40s left, 1 of 3 moves"));
        check(&[0], 50, Some("160 kB of 160 kB, switching replicas, 2 of 3 moves"));
        check(&[], 60, None);
    }

    #[test]
    fn a_goal_is_reached_or_cancelled_by_the_state_of_its_node() {
        let check = |goal: Goal, state| {
            let mut listing = Listing::example(1, &[&[1]]);
            listing.response.nodes[0].set_state(state);
            goal.is_reached(&listing).ok()
        };
        let states = [State::Draining, State::Drained, State::Leaving, State::Serving];
        assert_eq!(states.map(|state| check(Goal::Drained(1), state)), [Some(false), Some(true), Some(false), None]);
        assert_eq!(states.map(|state| check(Goal::Removed(1), state)), [Some(false), None, Some(false), None]);
        assert_eq!(check(Goal::Removed(2), State::Serving), Some(true));
    }
}
