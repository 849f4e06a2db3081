//! The keys and values of the scenario `size`, which resemble those of Kubernetes.
//!
//! Invariant: keys are numbered in their order, and the number determines the size of the value. Overwrites therefore
//! do not change the size of the live data.

use std::fs::File;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::io::Read as _;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;

/// The resource of each tenth of the keys.
const RESOURCES: [&str; 10] =
    ["configmaps", "configmaps", "deployments", "events", "pods", "pods", "pods", "pods", "pods", "secrets"];
const VALUE_BYTES_MAX: usize = 8000;
/// The average size of a key with its value.
const PAIR_BYTES: u64 = 2550;
/// Far more than the window of a compression algorithm.
const NOISE_BYTES: usize = 12 << 20;

/// About how well the values compress.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Compression {
    Twofold,
    Tenfold,
}

pub(super) struct Data {
    pub(super) compression: Compression,
    pub(super) keys: u64,
    /// The size of all keys and values.
    pub(super) bytes: u64,
    /// The parts of values are slices of these two. They are in base64 already, because this program is not optimized
    /// and would otherwise need more CPU time than the members.
    noise: String,
    text: String,
    draws: AtomicU64,
}

impl Data {
    /// About `bytes` of keys and values.
    pub(super) fn new(bytes: u64) -> Result<Self, String> {
        let mut noise = vec![0; NOISE_BYTES];
        let read = File::open("/dev/urandom").and_then(|mut file| file.read_exact(&mut noise));
        read.map_err(|cause| format!("reading /dev/urandom: {cause}"))?;
        let text = BASE64.encode(r#"{"f:metadata":{"f:labels":{}}},"#.repeat(VALUE_BYTES_MAX));
        let keys = (bytes / PAIR_BYTES).next_multiple_of(10);
        let mut data = Self {
            compression: Compression::Twofold,
            keys,
            bytes: 0,
            noise: BASE64.encode(noise),
            text,
            draws: AtomicU64::new(0),
        };
        data.bytes = (0..keys).map(|number| data.pair_bytes(number)).sum();
        Ok(data)
    }

    pub(super) fn key(&self, number: u64) -> String {
        let resource = RESOURCES[(number * 10 / self.keys) as usize];
        format!("{}namespace-{:06}/object-{number:09}", prefix(resource), number / 1000)
    }

    /// The numbers of the keys of a resource.
    pub(super) fn numbers(&self, resource: &str) -> Range<u64> {
        let bound = |tenths: usize| tenths as u64 * self.keys / 10;
        bound(RESOURCES.partition_point(|it| *it < resource))..bound(RESOURCES.partition_point(|it| *it <= resource))
    }

    pub(super) fn random_number(&self) -> u64 {
        self.draw() % self.keys
    }

    /// A new value for this key, in base64. Its first part is random.
    pub(super) fn value(&self, number: u64) -> String {
        let length = value_bytes(number) / 3 * 4;
        let random = match self.compression {
            Compression::Twofold => length / 2,
            // Less than a tenth, because the key and the text also take some space.
            Compression::Tenfold => (length / 24).next_multiple_of(4),
        };
        let start = self.draw() as usize % (self.noise.len() - random);
        [&self.noise[start..start + random], &self.text[..length - random]].concat()
    }

    pub(super) fn pair_bytes(&self, number: u64) -> u64 {
        (self.key(number).len() + value_bytes(number)) as u64
    }

    fn draw(&self) -> u64 {
        hash(!self.draws.fetch_add(1, Ordering::Relaxed))
    }
}

pub(super) fn prefix(resource: &str) -> String {
    format!("/registry/{resource}/")
}

/// From 1 to 8 kB, and 2.5 kB on average. A multiple of six, so that neither half needs padding in base64.
fn value_bytes(number: u64) -> usize {
    let uniform = hash(number) as f64 / u64::MAX as f64;
    // The mean of this power is 3/14.
    (1002 + ((VALUE_BYTES_MAX - 1002) as f64 * uniform.powf(11.0 / 3.0)) as usize) / 6 * 6
}

fn hash(number: u64) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(number)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_have_1_to_8_kb_and_2500_bytes_on_average() {
        let sizes: Vec<_> = (0..50_000).map(value_bytes).collect();
        assert_eq!(sizes.iter().min(), Some(&1002));
        assert!((7900..=8000).contains(sizes.iter().max().unwrap()));
        assert!((2470..2530).contains(&(sizes.iter().sum::<usize>() / sizes.len())));
    }

    #[test]
    fn data_is_ordered_and_has_the_requested_size() {
        let data = Data::new(20_000_000).unwrap();
        assert!(data.bytes.abs_diff(20_000_000) < 500_000, "{}", data.bytes);
        assert!((0..data.keys).map(|number| data.key(number)).is_sorted_by(|a, b| a < b));
        for (resource, tenths) in [("pods", 5), ("events", 1)] {
            let found: Vec<_> = (0..data.keys).filter(|it| data.key(*it).starts_with(&prefix(resource))).collect();
            assert_eq!(found, data.numbers(resource).collect::<Vec<_>>());
            assert_eq!(found.len() as u64, data.keys * tenths / 10);
        }

        let [old, new] = [7, 7].map(|number| BASE64.decode(data.value(number)).unwrap());
        let half = value_bytes(7) / 2;
        assert_eq!((old.len(), new.len()), (2 * half, 2 * half));
        assert_ne!(old[..half], new[..half]);
        assert_eq!(old[half..], new[half..]);

        let data = Data { compression: Compression::Tenfold, ..data };
        let [old, new] = [7, 7].map(|number| BASE64.decode(data.value(number)).unwrap());
        assert_eq!(old.len(), 2 * half);
        assert_ne!(old, new);
        assert_eq!(old[half / 5..], new[half / 5..]);
    }
}
