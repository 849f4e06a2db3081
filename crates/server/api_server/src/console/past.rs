//! What has happened: the events, and the records of all members (see [`crate::recorder`]), added up on request.
//!
//! Invariant: a member that does not respond is listed as missing. It never counts as zero.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::sinew::v1::{ClientLoad, ClusterEvent, ListEventsRequest};
use base::NodeId;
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
use super::json::id;
use super::load::Load;
use super::survey::RESPONSE_TIMEOUT;
use crate::recorder::{self, RETENTION_MS, Recorder, Resources, SAMPLE_INTERVAL_MS, Sample, Samples, SlowCall};

const PAGE_EVENTS: usize = 200;
/// Any user may request the charts, so their cost must not grow with the number of requests.
const CHARTS_REUSE: Duration = Duration::from_secs(5);
/// Some members may not have taken a more recent sample yet.
const SAMPLE_AGE_MS_MIN: u64 = 1_000;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct EventsRequest {
    skip: usize,
    warnings: bool,
}

/// The last charts. Its lock is held while the next ones are gathered.
pub(super) type Cache = Mutex<Option<(Instant, Value)>>;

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

    pub(super) async fn charts(&self) -> Value {
        let mut last = self.cache.lock().await;
        if let Some((_, charts)) = last.as_ref().filter(|(at, _)| at.elapsed() < CHARTS_REUSE) {
            return charts.clone();
        }
        let (responses, missing) = self.gather(recorder::SAMPLES, self.recorder.samples()).await;
        let samples = sum(responses.values(), clock::unix_ms());
        last.insert((Instant::now(), json!({ "samples": samples, "missing": missing }))).1.clone()
    }

    pub(super) async fn minutes(&self) -> Value {
        let (responses, missing) = self.gather(recorder::MINUTES, self.recorder.minutes()).await;
        let mut minutes = BTreeMap::<u64, Vec<ClientLoad>>::new();
        for minute in responses.into_values().flat_map(|response| response.minutes) {
            minutes.entry(minute.unix_ms).or_default().extend(minute.clients);
        }
        let minute = |(unix_ms, loads): (u64, Vec<ClientLoad>)| {
            let clients: Value = ClientLoad::busiest(loads, recorder::CLIENTS_MAX).iter().map(client_load).collect();
            json!({ "unix_ms": unix_ms, "clients": clients })
        };
        let recent = minutes.split_off(&clock::unix_ms().saturating_sub(RETENTION_MS));
        json!({ "minutes": recent.into_iter().map(minute).collect::<Value>(), "missing": missing })
    }

    pub(super) async fn slow_calls(&self) -> Value {
        let (responses, missing) = self.gather(recorder::SLOW_CALLS, self.recorder.slow_calls()).await;
        let calls = responses.iter().flat_map(|(member, response)| response.calls.iter().map(|call| (*member, call)));
        let mut calls: Vec<_> = calls.collect();
        calls.sort_by_key(|(_, call)| Reverse(call.unix_ms));
        json!({
            "calls": calls.into_iter().take(recorder::SLOW_CALLS_MAX).map(slow_call).collect::<Value>(),
            "threshold_ms": self.state.config.slow_request.as_secs_f64() * 1e3,
            "missing": missing,
        })
    }

    /// The response of each member, and the IDs of those without one.
    async fn gather<R>(&self, method: &'static str, own: R) -> (BTreeMap<NodeId, R>, Value)
    where
        R: prost::Message + Default + 'static,
    {
        let mut others: Vec<NodeId> = self.state.member_list.members().iter().map(|member| member.id).collect();
        others.retain(|member| *member != self.state.me);
        let calls = others.iter().map(|&member| {
            let call = async move { Some((member, self.peers.open(member).await.ok()?.call(method, ()).await.ok()?)) };
            timeout(RESPONSE_TIMEOUT, call)
        });
        let received = join_all(calls).await.into_iter().filter_map(|response| response.ok()?);
        let responses: BTreeMap<NodeId, R> = received.chain([(self.state.me, own)]).collect();
        others.retain(|member| !responses.contains_key(member));
        (responses, others.into_iter().map(|member| id(member.0)).collect())
    }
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
