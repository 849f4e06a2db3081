//! Watches, locks and elections on every member continue while the cluster grows and splits under writes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use api::etcdserverpb::{WatchCreateRequest, WatchResponse};
use api::v3electionpb::LeaderRequest;
use api::v3electionpb::election_client::ElectionClient;
use tokio::task::JoinHandle;

use crate::support::client::{Client, compact, put, revision};
use crate::support::cluster::Cluster;
use crate::support::contention::{Candidate, Contended, observed};
use crate::support::environment::has_partitions;
use crate::support::scenario::{TIMEOUT, run, skip};
use crate::support::watch::{Stream, events_through, from, key, prefix, revisions, shorts};

const GROW_TO_4: &[&str] = &["partition", "grow", "--to", "4"];
const SPLIT: &[&str] = &["partition", "split", "--rule", "w0/=2", "--into", "2"];
/// The watched prefixes: one key, a directory that the rule spreads, one that stays whole, several, and unwritten keys.
const PREFIXES: [&str; 5] = ["w0/1/k", "w0/", "w1/", "w", "idle/"];
/// A watch ends with the first event that has this value.
const END: &str = "end";

/// A write: its revision, its key, and its event as [`shorts`] prints it.
type Write = (i64, String, String);

/// Writes keys of several directories until `stop` is set. A split must not fail any of them.
async fn write_until(clients: Vec<Client>, stop: Arc<AtomicBool>) -> Vec<Write> {
    let (mut writes, mut values) = (Vec::new(), BTreeMap::new());
    for number in (0usize..).take_while(|_| !stop.load(Ordering::SeqCst)) {
        let (client, key) = (&clients[number % clients.len()], format!("w{}/{}/k", number % 4, number % 5));
        let previous = values.remove(&key);
        let was = previous.map_or_default(|value| format!(" was {value}"));
        let (at, event) = if previous.is_some() && number % 7 == 0 {
            (revision(client.delete(&key).await.expect("a deletion").header.as_ref()), format!("-{key}"))
        } else {
            values.insert(key.clone(), number);
            (put(client, &key, number.to_string()).await, format!("{key}={number}"))
        };
        writes.push((at, key, format!("{event}@{at}{was}")));
    }
    writes
}

/// A watch that records its responses, and requests progress after every few of them.
struct Recorder {
    prefix: &'static str,
    start: i64,
    responses: JoinHandle<Vec<WatchResponse>>,
}

impl Recorder {
    /// Watches from `start`, or from now on if that is 0.
    async fn start(client: &Client, watched: &'static str, start: i64) -> Self {
        let is_key = watched.ends_with('k');
        let create = WatchCreateRequest { prev_kv: true, ..if is_key { key(watched) } else { prefix(watched) } };
        let mut stream = Stream::open(client).await;
        let created = stream.created(from(start, create)).await;
        assert!(!created.canceled, "{watched}: {created:?}");
        let responses = tokio::spawn(async move {
            let mut responses = Vec::new();
            loop {
                let response = stream.next_without_timeout().await;
                assert!(!response.canceled, "{watched}: {response:?}");
                if !response.events.is_empty() && responses.len() % 4 == 0 {
                    stream.request_progress();
                }
                let is_last = shorts(&response.events).iter().any(|event| event.contains(&format!("={END}")));
                responses.push(response);
                if is_last {
                    return responses;
                }
            }
        });
        let start = if start == 0 { revision(created.header.as_ref()) + 1 } else { start };
        Self { prefix: watched, start, responses }
    }

    /// Checks that the watch has received exactly these writes, and no progress ahead of them. Returns the number of
    /// progress responses.
    async fn check(self, writes: &[Write]) -> usize {
        let Self { prefix, start, responses } = self;
        let responses = tokio::time::timeout(TIMEOUT, responses).await;
        let responses = responses.unwrap_or_else(|_| panic!("{prefix} stalls")).expect("the watch continues");
        let (mut events, mut covered, mut progress) = (Vec::new(), 0, 0);
        for response in &responses {
            let found = revisions(&response.events);
            assert!(found.first().is_none_or(|first| *first > covered), "{prefix}: {found:?} follows {covered}");
            covered = covered.max(found.last().copied().unwrap_or_else(|| revision(response.header.as_ref())));
            progress += usize::from(found.is_empty());
            events.extend(shorts(&response.events));
        }
        events.retain(|event| !event.contains(&format!("={END}")));
        let due = writes.iter().filter(|(at, key, _)| *at >= start && key.starts_with(prefix));
        let due: Vec<_> = due.map(|(_, _, event)| event.clone()).collect();
        let difference = events.iter().zip(&due).find(|(event, due)| event != due);
        assert!(events == due, "{prefix} from {start}: {} events, not {}: {difference:?}", events.len(), due.len());
        progress
    }
}

async fn watch_on_all(clients: &[Client], start: i64) -> Vec<Recorder> {
    let mut recorders = Vec::new();
    for client in clients {
        for watched in PREFIXES {
            recorders.push(Recorder::start(client, watched, start).await);
        }
    }
    recorders
}

/// Writes the key `other` twice. Returns the second revision, once such a watch on every member has passed it.
async fn write_and_deliver(clients: &[Client], create: WatchCreateRequest) -> i64 {
    let (first, last) = (put(&clients[0], "other", "").await, put(&clients[0], "other", "").await);
    for client in clients {
        let mut stream = Stream::open(client).await;
        stream.created(from(first, create.clone())).await;
        let next = put(client, "other", "").await;
        events_through(&mut stream, next).await;
    }
    last
}

/// Runs the commands one after the other, under writes. Every member has watches and waits from before the first.
async fn check(cluster: &Cluster, commands: &[&[&str]]) {
    let clients = cluster.clients();
    let (holder, lease) = (&clients[0], clients[0].grant(600).await.expect("a lease"));
    let leader = Candidate(holder.clone(), lease);
    let leader_key = leader.campaign("first").await;
    let (mut locks, mut observers) = (Vec::new(), Vec::new());
    for (at, client) in clients.iter().enumerate() {
        let own = client.grant(600).await.expect("a lease");
        locks.push(Contended::new(format!("lock{at}"), (holder, lease), (client, own)).await);
        let mut election = ElectionClient::new(client.channel());
        let mut observer = election.observe(LeaderRequest { name: "election".into() }).await.expect("a stream");
        assert_eq!(observed(observer.get_mut(), "first").await, ["first"]);
        observers.push(observer.into_inner());
    }
    let last = clients.last().expect("a member");
    let successor = Candidate(last.clone(), last.grant(600).await.expect("a lease"));
    let successor = tokio::spawn(async move { successor.campaign("second").await });

    // A feed loses changes that are compacted before it has fetched them. The second pair of writes is in one
    // partition, so the compaction finds the cursors of the other partitions below its floor.
    let mut recorders = watch_on_all(&clients, 0).await;
    write_and_deliver(&clients, prefix("other")).await;
    let floor = write_and_deliver(&clients, key("other")).await;
    compact(holder, floor).await;

    let stop = Arc::new(AtomicBool::new(false));
    let writer = tokio::spawn(write_until(clients.clone(), Arc::clone(&stop)));
    for command in commands {
        // The watches from the past are created while the command runs.
        let (_, from_the_past) = tokio::join!(cluster.succeeds(0, command), watch_on_all(&clients, floor + 1));
        recorders.extend(from_the_past);
    }
    recorders.extend(watch_on_all(&clients, floor + 1).await);
    recorders.extend(watch_on_all(&clients, 0).await);

    for lock in locks {
        lock.unlock(holder).await;
    }
    assert!(!successor.is_finished(), "the election has two leaders");
    leader.proclaim(&leader_key, "grown").await;
    leader.resign(&leader_key).await;
    tokio::time::timeout(TIMEOUT, successor).await.expect("a wake-up").expect("no panic");
    for observer in &mut observers {
        assert_eq!(observed(observer, "second").await, ["grown", "second"]);
    }

    stop.store(true, Ordering::SeqCst);
    let writes = writer.await.expect("every write succeeds");
    for key in ["w0/1/k", "w1/k", "idle/k"] {
        put(holder, key, END).await;
    }
    let mut progress = 0;
    for recorder in recorders {
        progress += recorder.check(&writes).await;
    }
    assert!(progress > 0, "no progress response in {} writes", writes.len());
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn watches_and_waits_continue_from_one_partition_through_growths_and_a_split() {
        if has_partitions() {
            return skip("it chooses its own partitions");
        }
        run(async {
            let cluster = Cluster::start_with(3, &["--client-threads=2"]).await;
            check(&cluster, &[&["partition", "grow", "--to", "2"], GROW_TO_4, SPLIT]).await;
        });
    }
}

mod soak {
    use super::*;

    #[test]
    #[ignore = "soak"]
    fn watches_and_waits_continue_when_the_first_seal_enables_the_feeds() {
        run(async {
            let cluster = Cluster::start_with(3, &["--partitions=2", "--client-threads=2"]).await;
            check(&cluster, &[SPLIT]).await;
        });
    }

    #[test]
    #[ignore = "soak"]
    fn watches_and_waits_continue_on_members_that_lack_the_source() {
        run(async {
            let cluster =
                Cluster::start_with(3, &["--partitions=2", "--replication-factor=1", "--client-threads=2"]).await;
            check(&cluster, &[GROW_TO_4]).await;
        });
    }
}
