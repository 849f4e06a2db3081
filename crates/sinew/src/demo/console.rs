//! The commands that the demo reads from standard input.
//!
//! Invariant: without `--until-eof`, the demo keeps running whatever happens to its input. It sends no request of its
//! own before the first command.

use std::io::{self, BufRead as _, Read as _};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use api::sinew::v1::{ConfigureNodesRequest, DrainNodeRequest, JoinTokenRequest, RemoveNodeRequest};
use connect::Failure;
use parking_lot::Mutex;
use rustix::{process, termios};

use super::members::Members;
use super::moves::{self, Follower};
use super::output::report;
use super::requests::{change, list};
use crate::signals::Monitor;

const HELP: &str = "\
add [ZONE]    add a node; replicas move to it
drain NODE    move all replicas off a node
remove NODE   drain a node, and remove it from the cluster
kill NODE     stop a node as a crash would; the other nodes replace its replicas
start NODE    start a killed node again
list          show the nodes and the partitions that they hold";

/// Replaces the default grace period, which is too long to watch.
const GRACE_PERIOD: Duration = Duration::from_secs(5);
/// The lifetime of the token of one `add`.
const TOKEN_TTL: Duration = Duration::from_secs(60);
/// A longer line is read in parts.
const LINE_BYTES_MAX: u64 = 1024;
/// How often a terminal is checked for input.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Executes commands on a background thread, until the input ends. Then it stops the demo through `at_eof`.
pub(super) fn spawn(members: Arc<Mutex<Members>>, at_eof: Option<Monitor>) -> io::Result<()> {
    let mut console = Console { members, is_following: false };
    let work = move || {
        while let Some(line) = read_line() {
            if let Err(failure) = console.execute(&line.split_whitespace().collect::<Vec<_>>()) {
                report(&format!("error: {}", failure.reason()));
            }
        }
        if let Some(monitor) = at_eof {
            monitor.stop();
        }
    };
    thread::Builder::new().name("console".to_owned()).spawn(work).map(drop)
}

/// The next line; `None` if the input has ended or cannot be read, as under `nohup`.
fn read_line() -> Option<String> {
    let input = io::stdin();
    // The system suspends a background job that reads from its terminal, so only read what is known to be there.
    while let Ok(foreground) = termios::tcgetpgrp(&input)
        && (foreground != process::getpgrp() || rustix::io::ioctl_fionread(&input) == Ok(0))
    {
        thread::sleep(POLL_INTERVAL);
    }
    let mut line = Vec::new();
    let read = input.lock().take(LINE_BYTES_MAX).read_until(b'\n', &mut line);
    let count = read.inspect_err(|error| tracing::info!(%error, "cannot read commands from standard input")).ok()?;
    (count > 0).then(|| String::from_utf8_lossy_owned(line))
}

struct Console {
    members: Arc<Mutex<Members>>,
    is_following: bool,
}

impl Console {
    fn execute(&mut self, arguments: &[&str]) -> Result<(), Failure> {
        match *arguments {
            [] => {}
            ["help"] => report(HELP),
            ["list"] => {
                let listing = list(&self.members)?;
                report(&format!("{}\n{}", listing.text(), moves::map(&listing)));
            }
            ["add"] => self.add("")?,
            ["add", zone] => self.add(zone)?,
            ["drain", node] => {
                self.follow()?;
                change(&self.members, DrainNodeRequest { node: node.to_owned(), ..Default::default() })?;
            }
            ["remove", node] => {
                self.follow()?;
                let removed = change(&self.members, RemoveNodeRequest { node: node.to_owned(), ..Default::default() })?;
                self.members.lock().on_removal(&removed.node_name)?;
            }
            ["kill", node] => {
                self.follow()?;
                self.members.lock().kill(node)?;
                report(&format!("killed {node}"));
            }
            ["start", node] => {
                self.members.lock().restart(node)?;
                report(&format!("started {node}"));
            }
            _ => return Err(Failure::Usage(format!("unknown command {:?}; type `help`", arguments.join(" ")))),
        }
        Ok(())
    }

    fn add(&mut self, zone: &str) -> Result<(), Failure> {
        placement::admin::check_zone(zone).map_err(|refusal| Failure::Usage(refusal.to_string()))?;
        self.follow()?;
        if Duration::from_millis(list(&self.members)?.settings().grace_period_ms) == placement::GRACE_PERIOD {
            let grace_period_ms = Some(GRACE_PERIOD.as_millis() as u64);
            change(&self.members, ConfigureNodesRequest { grace_period_ms, ..Default::default() })?;
            report(&format!("this demo rebuilds the replicas of a lost node after {GRACE_PERIOD:?}"));
        }
        let token = change(&self.members, JoinTokenRequest { ttl_ms: TOKEN_TTL.as_millis() as u64 })?.token;
        let (name, url) = self.members.lock().add(zone.to_owned(), token)?;
        report(&format!("added {name}  {url}"));
        Ok(())
    }

    /// Starts reporting the changes of placement from now on.
    fn follow(&mut self) -> Result<(), Failure> {
        if !self.is_following {
            Follower::start(Arc::clone(&self.members))?;
            self.is_following = true;
        }
        Ok(())
    }
}
