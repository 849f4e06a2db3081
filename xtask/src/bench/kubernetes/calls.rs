//! The part `calls`: the CPU time that etcd and Sinew use for a call of a Kubernetes API server.
//!
//! Invariant: each store has its own API server, with the same flags, objects and calls.

use std::fs;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::api_server::{ApiServer, NAMESPACES};
use crate::bench::figures::median;
use crate::bench::meter::cpu_us;
use crate::bench::scenario::{HASHED, Run, TIMEOUT, report, wait};
use crate::cluster::Process;
use crate::deployment::{Deployment, Setup};
use Kind::{ConfigMap, Lease};
use Verb::{Create, Delete, Get, List, Update};

const CLIENTS: usize = 8;
const CALLS_PER_SECOND: f64 = 160.0;
/// Two thirds of the objects are `ConfigMap`s.
const OBJECTS: usize = 3000;
const ORDERED: &str = "--replication-factor=3";
const RANGES: usize = 16;
const WATCHES: [Kind; 4] = [ConfigMap, ConfigMap, Lease, Lease];
const IDLE_PERIOD: Duration = Duration::from_secs(10);
#[rustfmt::skip]
const MIX: [(Verb, Kind); 20] = [
    (Create, ConfigMap), (Update, Lease), (Get, ConfigMap), (Update, ConfigMap), (Update, Lease),
    (Get, Lease), (List, ConfigMap), (Update, Lease), (Delete, ConfigMap), (Get, ConfigMap),
    (Create, Lease), (Update, Lease), (Update, ConfigMap), (Get, ConfigMap), (Update, Lease),
    (List, Lease), (Delete, Lease), (Get, Lease), (Update, ConfigMap), (Update, Lease),
];

pub(super) fn costs(run: &Run) -> Result<(), String> {
    let (etcd, sinew) = (&run.options.etcd, &run.options.binary);
    let etcd = Deployment::start(etcd, sinew, Setup::plain(""), &run.data.join("etcd"))?;
    // With an older etcd, the API server would serve only Sinew's lists from its cache.
    let flags = if supports_cached_lists(&etcd)? {
        ""
    } else {
        report("this etcd is older than 3.4.31 or 3.5.13, so no API server serves lists from its cache")?;
        "--emulated-version=1.33 --feature-gates=ConsistentListFromCache=false"
    };
    let mut stores = vec![Store::start(run, "etcd", etcd, flags)?];
    for (label, size, serve_flags) in [("single", 3, ""), ("ordered", 6, ORDERED), ("hashed", 6, HASHED)] {
        let deployment = Deployment::start_plain(sinew, size, serve_flags, &run.data.join(label))?;
        run.wait_settled(&deployment)?;
        let store = Store::start(run, label, deployment, flags)?;
        if label == "ordered" {
            store.split()?;
            run.wait_settled(&store.deployment)?;
        }
        stores.push(store);
    }
    let seconds = run.options.round_seconds.unwrap_or(8.0);
    // The first round is a warm-up.
    stores.iter_mut().try_for_each(|store| store.measure(seconds / 4.0).map(drop))?;
    let mut rounds = Vec::new();
    for _ in 0..run.rounds(3) {
        rounds.push(stores.iter_mut().map(|store| store.measure(seconds)).collect::<Result<Vec<_>, _>>()?);
    }
    let totals = || stores.iter().map(|store| cpu_us(store.deployment.cluster.pids())).collect::<Vec<_>>();
    let before = totals();
    thread::sleep(IDLE_PERIOD);
    let after = totals();
    for (at, store) in stores.iter().enumerate() {
        let mut ratios: Vec<f64> = rounds.iter().map(|round| round[at][0] / round[0][0]).collect();
        let (ratio, least, most) = (median(&mut ratios), ratios[0], ratios[ratios.len() - 1]);
        let [cost_us, requests] =
            [0, 1].map(|nth| median(&mut rounds.iter().map(|round| round[at][nth]).collect::<Vec<_>>()));
        let idle_percent = (after[at] - before[at]) / IDLE_PERIOD.as_secs_f64() / 1e4;
        report(&format!(
            "{} nodes, {}: {cost_us:.0} us per call, {ratio:.2}x etcd ({least:.2} to {most:.2}), \
             {requests:.2} requests per call, {idle_percent:.1} % of a core without calls",
            store.deployment.cluster.pids().count(),
            store.label,
        ))?;
    }
    Ok(())
}

#[derive(Clone, Copy, PartialEq)]
enum Verb {
    Create,
    Update,
    Get,
    List,
    Delete,
}

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    ConfigMap,
    Lease,
}

impl Kind {
    fn resource(self) -> &'static str {
        if self == ConfigMap { "configmaps" } else { "leases" }
    }

    fn path(self, namespace: Option<&str>) -> String {
        let group = if self == ConfigMap { "api/v1" } else { "apis/coordination.k8s.io/v1" };
        let scope = namespace.map_or_default(|name| format!("namespaces/{name}/"));
        format!("/{group}/{scope}{}", self.resource())
    }
}

/// A filled cluster with its API server.
struct Store {
    label: &'static str,
    watches: Vec<Process>,
    server: ApiServer,
    deployment: Deployment,
    clients: Vec<Client>,
    /// The file to which each of the [`WATCHES`] writes its events.
    event_logs: Vec<PathBuf>,
}

impl Store {
    fn start(run: &Run, label: &'static str, deployment: Deployment, flags: &str) -> Result<Self, String> {
        let server = ApiServer::start(run, label, &deployment, flags)?;
        let port = server.port;
        let clients = (0..CLIENTS).map(|number| Client { number, port, ..Client::default() }).collect();
        let mut store = Self { label, watches: Vec::new(), server, deployment, clients, event_logs: Vec::new() };
        let objects = (OBJECTS * run.options.data_percent as usize / 100 / CLIENTS).max(6);
        store.in_parallel(|client| {
            (0..objects).try_for_each(|nth| client.call(Create, [ConfigMap, ConfigMap, Lease][nth % 3]))?;
            client.writes = [0; 2];
            Ok(())
        })?;
        for (nth, kind) in WATCHES.into_iter().enumerate() {
            let version = resource_version(&send(port, "GET", &format!("{}?limit=1", kind.path(None)), "")?)?;
            let path = format!("{}?watch=1&timeoutSeconds=86400&resourceVersion={version}", kind.path(None));
            let events = run.data.join(format!("{label}-watch{nth}.log"));
            store.watches.push(store.server.watch(&path, &events)?);
            store.event_logs.push(events);
        }
        Ok(store)
    }

    /// Splits the store into ranges with equal numbers of objects.
    fn split(&self) -> Result<(), String> {
        let keys = |kind: Kind| {
            let objects = self.clients.iter().flat_map(move |client| &client.objects[kind as usize]);
            objects.map(move |object| format!("/registry/{}/{}/{}", kind.resource(), object.namespace, object.name))
        };
        let mut keys: Vec<String> = keys(ConfigMap).chain(keys(Lease)).collect();
        keys.sort();
        let split = |nth| self.deployment.run(&format!("partition split --at={}", keys[nth * keys.len() / RANGES]));
        (1..RANGES).try_for_each(|nth| split(nth).map(drop))
    }

    /// Runs a round, and returns the store's CPU time in microseconds and the API server's requests, for each call.
    fn measure(&mut self, seconds: f64) -> Result<[f64; 2], String> {
        let calls = (seconds * CALLS_PER_SECOND / CLIENTS as f64).ceil() as usize * CLIENTS;
        let requests_before = self.requests()?;
        let (before_us, started) = (cpu_us(self.deployment.cluster.pids()), Instant::now());
        self.in_parallel(|client| {
            (client.number..calls).step_by(CLIENTS).try_for_each(|nth| {
                thread::sleep(Duration::from_secs_f64(nth as f64 / CALLS_PER_SECOND).saturating_sub(started.elapsed()));
                let (verb, kind) = MIX[(client.calls + 3 * client.number) % MIX.len()];
                client.call(verb, kind)
            })
        })?;
        let used_us = cpu_us(self.deployment.cluster.pids()) - before_us;
        for (kind, log) in WATCHES.into_iter().zip(&self.event_logs) {
            let writes: usize = self.clients.iter().map(|client| client.writes[kind as usize]).sum();
            wait(&format!("{writes} events in {}", log.display()), TIMEOUT, || {
                let events = fs::read_to_string(log).map_err(|cause| cause.to_string())?;
                Ok(events.matches(r#""name":"bench-"#).count() == writes)
            })?;
        }
        Ok([used_us, self.requests()? - requests_before].map(|total| total / calls as f64))
    }

    /// The number of requests that the API server has sent to the store.
    fn requests(&self) -> Result<f64, String> {
        self.server.metrics(["etcd_requests_total{"]).map(|[requests]| requests)
    }

    fn in_parallel(&mut self, work: impl Fn(&mut Client) -> Result<(), String> + Sync) -> Result<(), String> {
        let result = thread::scope(|scope| {
            let threads: Vec<_> = self.clients.iter_mut().map(|client| scope.spawn(|| work(client))).collect();
            threads.into_iter().try_for_each(|thread| thread.join().expect("a client does not panic"))
        });
        result.map_err(|cause| format!("{}: {cause}", self.label))
    }
}

/// Each client has its own objects, so that no update conflicts.
#[derive(Default)]
struct Client {
    number: usize,
    port: u16,
    calls: usize,
    /// These two are indexed by [`Kind`].
    objects: [Vec<Object>; 2],
    writes: [usize; 2],
}

struct Object {
    namespace: &'static str,
    name: String,
    version: String,
}

impl Client {
    fn call(&mut self, verb: Verb, kind: Kind) -> Result<(), String> {
        self.calls += 1;
        self.writes[kind as usize] += usize::from(matches!(verb, Create | Update | Delete));
        let (seed, objects) = ((self.number, self.calls), &mut self.objects[kind as usize]);
        // The choices are the same for every store.
        let random = |nth: usize| BuildHasherDefault::<DefaultHasher>::default().hash_one((seed, nth)) as usize;
        if verb == Create {
            let namespace = NAMESPACES[if kind == Lease { 0 } else { random(0) % NAMESPACES.len() }];
            objects.push(Object { namespace, name: format!("bench-{:016x}", random(1)), version: String::new() });
        }
        let at = if verb == Create { objects.len() - 1 } else { random(0) % objects.len() };
        let Object { namespace, name, version } = &mut objects[at];
        let collection = kind.path(Some(namespace));
        let (method, path) = match verb {
            Create => ("POST", collection),
            Update => ("PUT", format!("{collection}/{name}")),
            Get => ("GET", format!("{collection}/{name}")),
            List => ("GET", format!("{}?limit=20", kind.path([None, Some(NAMESPACES[0])][random(1) % 2]))),
            Delete => ("DELETE", format!("{collection}/{name}")),
        };
        if matches!(verb, Create | Update) {
            let text =
                |words: usize| (2..2 + words).map(|nth| format!("{:016x}", random(nth))).collect::<Vec<_>>().concat();
            let mut body = match kind {
                ConfigMap => json!({"data": {"a": text(250)}}),
                Lease => json!({"spec": {"holderIdentity": text(1), "leaseDurationSeconds": 40}}),
            };
            body["metadata"] = json!({"name": name, "resourceVersion": version});
            *version = resource_version(&send(self.port, method, &path, &body.to_string())?)?;
        } else {
            send(self.port, method, &path, "")?;
        }
        if verb == Delete {
            objects.swap_remove(at);
        }
        Ok(())
    }
}

/// Whether the API server trusts this etcd's progress notifications, which it needs to serve lists from its cache.
fn supports_cached_lists(etcd: &Deployment) -> Result<bool, String> {
    let status = etcd.status()?;
    let text = status.first().and_then(|member| member["Status"]["version"].as_str()).ok_or("etcd has no version")?;
    Ok(matches!(crate::bench::etcd_version::parse(text), Some([3, 4, (31..)] | [3, 5, (13..)] | [3, (6..), _])))
}

fn resource_version(response: &str) -> Result<String, String> {
    let object: Value = serde_json::from_str(response).map_err(|cause| format!("{cause}: {response}"))?;
    let version = object["metadata"]["resourceVersion"].as_str();
    version.map(str::to_owned).ok_or_else(|| format!("no resource version in {response}"))
}

fn send(port: u16, method: &str, path: &str, body: &str) -> Result<String, String> {
    crate::http::send(port, method, path, body, TIMEOUT)
}
