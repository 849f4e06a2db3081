//! The busiest prefixes of each minute of the last hour.
//!
//! Invariant: a minute has at most [`PREFIXES_MAX`] prefixes for each of three measures, and a prefix is short.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use api::sinew::v1::Prefix;
use bytes::Bytes;
use member::shared::hot_prefixes::Heat;

use super::{MINUTES_MAX, minute_of, push};

const PREFIXES_MAX: usize = 8;
const MEASURES: [fn(&Prefix) -> f64; 3] =
    [|it| it.reads_per_second, |it| it.writes_per_second, |it| it.written_bytes_per_second];

/// The busiest prefixes of one minute, with their average rates and without sizes.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct PrefixMinute {
    /// Its start.
    #[prost(uint64, tag = "1")]
    pub(crate) unix_ms: u64,
    #[prost(uint32, tag = "2")]
    samples: u32,
    #[prost(message, repeated, tag = "3")]
    pub(crate) prefixes: Vec<Prefix>,
}

/// The response to [`super::PREFIXES`], oldest first.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct PrefixMinutes {
    #[prost(message, repeated, tag = "1")]
    pub(crate) minutes: Vec<PrefixMinute>,
}

/// Adds up the rates of each prefix, and returns the prefixes that are among the first by any measure.
pub(crate) fn busiest(loads: impl IntoIterator<Item = Prefix>) -> Vec<Prefix> {
    let mut sums = BTreeMap::<Bytes, Prefix>::new();
    for load in loads {
        let sum = sums.entry(load.prefix.clone()).or_default();
        sum.prefix = load.prefix;
        sum.reads_per_second += load.reads_per_second;
        sum.writes_per_second += load.writes_per_second;
        sum.written_bytes_per_second += load.written_bytes_per_second;
    }
    let mut kept = BTreeSet::new();
    for measure in MEASURES {
        let mut ranked: Vec<_> = sums.values().filter(|sum| measure(sum) > 0.0).collect();
        ranked.sort_by(|one, other| measure(other).total_cmp(&measure(one)));
        kept.extend(ranked.into_iter().take(PREFIXES_MAX).map(|sum| sum.prefix.clone()));
    }
    sums.into_values().filter(|sum| kept.contains(&sum.prefix)).collect()
}

/// Adds the rates of the interval that ends at `unix_ms` to the averages of its minute.
pub(super) fn record(minutes: &mut VecDeque<PrefixMinute>, unix_ms: u64, rates: BTreeMap<Vec<u8>, Heat>) {
    let unix_ms = minute_of(unix_ms);
    let before = minutes.pop_back_if(|minute| minute.unix_ms == unix_ms).unwrap_or_default();
    let samples = before.samples + 1;
    let share = 1.0 / f64::from(samples);
    let earlier = before.prefixes.into_iter().map(|load| Prefix {
        reads_per_second: load.reads_per_second * (1.0 - share),
        writes_per_second: load.writes_per_second * (1.0 - share),
        written_bytes_per_second: load.written_bytes_per_second * (1.0 - share),
        ..load
    });
    let latest = rates.into_iter().map(|(prefix, heat)| Prefix {
        prefix: prefix.into(),
        reads_per_second: heat.reads * share,
        writes_per_second: heat.writes * share,
        written_bytes_per_second: heat.written_bytes * share,
        ..Prefix::default()
    });
    push(minutes, PrefixMinute { unix_ms, samples, prefixes: busiest(earlier.chain(latest)) }, MINUTES_MAX);
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::recorder::{MINUTE_MS, SAMPLE_INTERVAL_MS};

    #[test]
    fn a_burst_stays_in_its_minute_among_many_quiet_prefixes() {
        let mut minutes = VecDeque::new();
        for sample in 1..=12 {
            let quiet = (0..=255).map(|byte| (vec![byte], Heat { reads: 1.0, writes: 1.0, written_bytes: 1.0 }));
            let burst = (sample == 2).then(|| (b"cart/".to_vec(), Heat { writes: 600.0, ..Heat::default() }));
            record(&mut minutes, sample * SAMPLE_INTERVAL_MS, quiet.chain(burst).collect());
        }
        let burst = |minute: &PrefixMinute| {
            let found = minute.prefixes.iter().find(|load| load.prefix == "cart/");
            (minute.unix_ms, found.map(|load| load.writes_per_second.round()))
        };
        assert_eq!(minutes.iter().map(burst).collect::<Vec<_>>(), [(0, Some(100.0)), (MINUTE_MS, None)]);
        assert!(minutes.iter().all(|minute| minute.prefixes.len() <= MEASURES.len() * PREFIXES_MAX));
    }

    #[test]
    fn golden_bytes_of_the_response() {
        let prefixes = vec![Prefix { prefix: "p".into(), ..Prefix::default() }];
        let minutes = vec![PrefixMinute { unix_ms: 1, samples: 2, prefixes }];
        assert_eq!(PrefixMinutes { minutes }.encode_to_vec(), b"\x0a\x09\x08\x01\x10\x02\x1a\x03\x0a\x01p");
    }
}
