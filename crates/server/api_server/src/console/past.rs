//! What has happened: the events, and the records of all members (see [`crate::recorder`]), added up on request.
//!
//! Invariant: a response lists the members whose records it lacks, wholly or up to a restart.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::sinew::v1::{ClientLoad, ClusterEvent, ListEventsRequest, Prefix};
use base::{ClusterVersion, NodeId};
use futures_util::future::join_all;
use member::clock;
use member::errors::Error;
use member::request::{Peers, RequestPath};
use member::state::MemberState;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::Mutex;
use tokio::time::timeout;

use super::activity::client_load;
use super::json::{base64, id};
use super::load::Load;
use super::survey::RESPONSE_TIMEOUT;
use crate::recorder::prefixes::{self, PrefixMinutes};
use crate::recorder::{self, RETENTION_MS, Recorder, Resources, SAMPLE_INTERVAL_MS, Sample, Samples, SlowCall};

const PAGE_EVENTS: usize = 200;
/// Any user may request the charts, so their cost must not grow with the number of requests.
const CHARTS_REUSE: Duration = Duration::from_secs(5);
/// Some members may not have taken a more recent sample yet.
const SAMPLE_AGE_MS_MIN: u64 = 1_000;
/// A member that started this soon after the cluster's first event counts as having been there from the beginning.
const FOUNDING_MS: u64 = 5_000;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct EventsRequest {
    skip: usize,
    warnings: bool,
}

/// The samples that were gathered last. Its lock is held while the next ones are gathered.
pub(super) type Cache = Mutex<Option<(Instant, Arc<Charts>)>>;

/// What the samples of all members show.
pub(super) struct Charts {
    samples: Value,
    /// For each member that has responded, the time at which its records begin, if that is when it started.
    starts_ms: BTreeMap<NodeId, Option<u64>>,
}

/// Reports the past.
pub(super) struct Past {
    state: Arc<MemberState>,
    peers: Arc<Peers>,
    recorder: Arc<Recorder>,
    cache: Arc<Cache>,
}

impl Past {
    pub(super) fn new(path: &RequestPath, recorder: &Arc<Recorder>, cache: &Arc<Cache>) -> Self {
        let (state, peers) = (Arc::clone(&path.state), Arc::clone(&path.peers));
        Self { state, peers, recorder: Arc::clone(recorder), cache: Arc::clone(cache) }
    }

    pub(super) fn events(&self, request: EventsRequest, is_root: bool) -> Result<Value, Error> {
        let listed = member::events::read(&self.state, &ListEventsRequest::default(), is_root)?;
        let mut events = listed.events;
        events.retain(|event| event.warning || !request.warnings);
        events.sort_by_key(|event| Reverse((event.unix_ms, event.sequence)));
        let page: Value = events.iter().skip(request.skip).take(PAGE_EVENTS).map(event).collect();
        let next = Some(request.skip.saturating_add(PAGE_EVENTS)).filter(|next| *next < events.len());
        Ok(json!({ "events": page, "count": events.len(), "next": next, "incomplete": listed.incomplete }))
    }

    pub(super) async fn charts(&self) -> Result<Value, Error> {
        let charts = self.recent_charts().await;
        Ok(json!({ "samples": charts.samples, "missing": self.missing(&charts.starts_ms, &charts)? }))
    }

    pub(super) async fn minutes(&self) -> Result<Value, Error> {
        let gathering = self.gather(recorder::MINUTES, self.others(), self.recorder.minutes());
        let (responses, charts) = tokio::join!(gathering, self.recent_charts());
        let missing = self.missing(&responses, &charts)?;
        let minutes = responses.into_values().flat_map(|response| response.minutes);
        let minute = |(unix_ms, loads): (u64, Vec<ClientLoad>)| {
            let clients: Value = ClientLoad::busiest(loads, recorder::CLIENTS_MAX).iter().map(client_load).collect();
            json!({ "unix_ms": unix_ms, "clients": clients })
        };
        let minutes: Value = by_minute(minutes.map(|it| (it.unix_ms, it.clients))).into_iter().map(minute).collect();
        Ok(json!({ "minutes": minutes, "missing": missing }))
    }

    pub(super) async fn prefixes(&self) -> Result<Value, Error> {
        let is_local = self.state.member_list.cluster_version() < ClusterVersion::PREFIX_HISTORY;
        let others = if is_local { BTreeSet::new() } else { self.others() };
        let gathering = self.gather::<PrefixMinutes>(recorder::PREFIXES, others, self.recorder.prefixes());
        let (responses, charts) = tokio::join!(gathering, self.recent_charts());
        let missing = self.missing(&responses, &charts)?;
        let minutes = responses.into_values().flat_map(|response| response.minutes);
        let minute = |(unix_ms, loads): (u64, Vec<Prefix>)| {
            let busiest: Value = prefixes::busiest(loads).iter().map(prefix_load).collect();
            json!({ "unix_ms": unix_ms, "prefixes": busiest })
        };
        let minutes: Value = by_minute(minutes.map(|it| (it.unix_ms, it.prefixes))).into_iter().map(minute).collect();
        Ok(json!({ "minutes": minutes, "missing": missing, "local": is_local }))
    }

    pub(super) async fn slow_calls(&self) -> Result<Value, Error> {
        let gathering = self.gather(recorder::SLOW_CALLS, self.others(), self.recorder.slow_calls());
        let (responses, charts) = tokio::join!(gathering, self.recent_charts());
        let calls = responses.iter().flat_map(|(member, response)| response.calls.iter().map(|call| (*member, call)));
        let mut calls: Vec<_> = calls.collect();
        calls.sort_by_key(|(_, call)| Reverse(call.unix_ms));
        Ok(json!({
            "calls": calls.into_iter().take(recorder::SLOW_CALLS_MAX).map(slow_call).collect::<Value>(),
            "threshold_ms": self.state.config.slow_request.as_secs_f64() * 1e3,
            "missing": self.missing(&responses, &charts)?,
        }))
    }

    async fn recent_charts(&self) -> Arc<Charts> {
        let mut last = self.cache.lock().await;
        if let Some((_, charts)) = last.as_ref().filter(|(at, _)| at.elapsed() < CHARTS_REUSE) {
            return Arc::clone(charts);
        }
        let responses = self.gather(recorder::SAMPLES, self.others(), self.recorder.samples()).await;
        let starts_ms = responses.iter().map(|(member, samples)| (*member, start_ms(samples))).collect();
        let charts = Arc::new(Charts { samples: sum(responses.values(), clock::unix_ms()), starts_ms });
        Arc::clone(&last.insert((Instant::now(), charts)).1)
    }

    /// The members that have no response, and those whose records of the last hour begin with a start.
    fn missing<R>(&self, responses: &BTreeMap<NodeId, R>, charts: &Charts) -> Result<Value, Error> {
        let expected_from_ms = self.founded_ms()?.max(clock::unix_ms().saturating_sub(RETENTION_MS));
        let mut missing = Vec::new();
        for member in self.state.member_list.members() {
            let start_ms = charts.starts_ms.get(&member.id).copied().flatten();
            if !responses.contains_key(&member.id) {
                missing.push(json!({ "member": id(member.id.0), "until_unix_ms": null }));
            } else if start_ms > Some(expected_from_ms) {
                missing.push(json!({ "member": id(member.id.0), "until_unix_ms": start_ms }));
            }
        }
        Ok(missing.into())
    }

    /// The time by which the first members had started, or 0 if the cluster's first event is no longer stored.
    fn founded_ms(&self) -> Result<u64, Error> {
        let events = member::events::read(&self.state, &ListEventsRequest::default(), true)?.events;
        Ok(match events.iter().min_by_key(|event| event.sequence) {
            None => u64::MAX,
            Some(first) if first.sequence <= 1 => first.unix_ms.saturating_add(FOUNDING_MS),
            Some(_) => 0,
        })
    }

    fn others(&self) -> BTreeSet<NodeId> {
        let members = self.state.member_list.members();
        members.iter().map(|member| member.id).filter(|member| *member != self.state.me).collect()
    }

    /// This member's records, and those of the `others` that respond.
    async fn gather<R>(&self, method: &'static str, others: BTreeSet<NodeId>, own: R) -> BTreeMap<NodeId, R>
    where
        R: prost::Message + Default + 'static,
    {
        let calls = others.iter().map(|&member| {
            let call = async move { Some((member, self.peers.open(member).await.ok()?.call(method, ()).await.ok()?)) };
            timeout(RESPONSE_TIMEOUT, call)
        });
        let received = join_all(calls).await.into_iter().filter_map(|response| response.ok()?);
        received.chain([(self.state.me, own)]).collect()
    }
}

/// When a member started, if it still has its first sample. That is the only one without a previous one.
fn start_ms(Samples { samples }: &Samples) -> Option<u64> {
    samples.first().filter(|first| first.elapsed_ms == 0).map(|first| first.unix_ms)
}

/// Joins what the members have recorded for each minute of the last hour.
fn by_minute<T>(records: impl Iterator<Item = (u64, Vec<T>)>) -> BTreeMap<u64, Vec<T>> {
    let mut minutes = BTreeMap::<u64, Vec<T>>::new();
    for (unix_ms, loads) in records {
        minutes.entry(unix_ms).or_default().extend(loads);
    }
    minutes.split_off(&clock::unix_ms().saturating_sub(RETENTION_MS))
}

/// Adds up the samples that the members took at the same time.
fn sum<'a>(members: impl Iterator<Item = &'a Samples>, now_ms: u64) -> Value {
    let mut times = BTreeMap::<u64, BTreeMap<usize, (Option<Load>, Resources)>>::new();
    for (member, Samples { samples }) in members.enumerate() {
        for (before, Sample { unix_ms, elapsed_ms, calls, resources }) in samples.iter().zip(samples.iter().skip(1)) {
            let load = Load::between(&before.calls, calls, Duration::from_millis(*elapsed_ms));
            let rounded = unix_ms.saturating_add(SAMPLE_INTERVAL_MS / 2) / SAMPLE_INTERVAL_MS * SAMPLE_INTERVAL_MS;
            times.entry(rounded).or_default().insert(member, (load, *resources));
        }
    }
    let recent = times.range(now_ms.saturating_sub(RETENTION_MS)..=now_ms.saturating_sub(SAMPLE_AGE_MS_MIN));
    let described = recent.map(|(unix_ms, members)| {
        let resources = || members.values().map(|(_, resources)| resources);
        json!({
            "unix_ms": unix_ms,
            "members": members.len(),
            "load": members.values().filter_map(|(load, _)| *load).reduce(Load::plus).map(Load::describe),
            "bytes": resources().map(|it| it.stored_bytes).fold(0, u64::saturating_add),
            "bytes_max": resources().map(|it| it.stored_bytes).max(),
            "disk_free_bytes_min": resources().filter_map(|it| it.disk_free_bytes).min(),
            "memory_bytes_max": resources().filter_map(|it| it.memory_bytes).max(),
            "cpu_cores_max": resources().filter_map(|it| it.cpu_cores).reduce(f64::max),
        })
    });
    described.collect()
}

fn prefix_load(load: &Prefix) -> Value {
    json!({
        "prefix": base64(&load.prefix),
        "reads_per_second": load.reads_per_second,
        "writes_per_second": load.writes_per_second,
        "written_bytes_per_second": load.written_bytes_per_second,
    })
}

fn event(event: &ClusterEvent) -> Value {
    json!({
        "sequence": event.sequence.to_string(),
        "unix_ms": event.unix_ms,
        "kind": event.kind,
        "warning": event.warning,
        "text": event.text,
        "reason": event.reason,
    })
}

fn slow_call((member, call): (NodeId, &SlowCall)) -> Value {
    json!({
        "member": id(member.0),
        "unix_ms": call.unix_ms,
        "method": call.method,
        "keys": call.keys,
        "user": call.user,
        "address": call.address,
        "code": call.code,
        "took_ms": call.took_ms,
        "stages_ms": call.stages_ms,
        "response_bytes": call.response_bytes,
        "omitted": call.omitted,
    })
}

#[cfg(test)]
mod tests {
    use member::metrics::calls::kv::KvCalls;

    use super::*;

    /// A member with one error per second, which took its samples at these times.
    fn member(times_ms: &[u64]) -> Samples {
        let buckets = || vec![0; KvCalls::BOUNDS_US.len() + 1];
        let sample = |(&unix_ms, number): (&u64, u64)| Sample {
            unix_ms,
            elapsed_ms: SAMPLE_INTERVAL_MS,
            calls: KvCalls { reads: buckets(), writes: buckets(), errors: 10 * number },
            resources: Resources { stored_bytes: 7, ..Resources::default() },
        };
        Samples { samples: times_ms.iter().zip(0..).map(sample).collect() }
    }

    #[test]
    fn samples_of_the_same_time_are_added_and_absent_ones_are_not_zero() {
        let members = [member(&[1, 10_002, 20_001, 50_000, 60_000]), member(&[12_000, 19_999])];
        let samples = sum(members.iter(), 60_500);
        let row = |it: &Value| json!([it["unix_ms"], it["members"], it["load"]["errors_per_second"], it["bytes"]]);
        let rows: Value = samples.as_array().unwrap().iter().map(row).collect();
        assert_eq!(rows, json!([[10_000, 1, 1.0, 7], [20_000, 2, 2.0, 14], [50_000, 1, 1.0, 7]]));
        assert_eq!(samples[0]["cpu_cores_max"], Value::Null);
        assert_eq!(sum(members.iter(), 2 * RETENTION_MS), json!([]));
    }
}
