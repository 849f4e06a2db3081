//! The part `configmaps`: one member of Sinew with more data than etcd's recommended maximum of 8 GiB.
//!
//! Invariant: the watch cache is off for these objects, so the store serves every page of their list.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use prost::bytes::Bytes;

use super::api_server::ApiServer;
use super::objects::{Kind, Objects};
use super::phase::Meter;
use super::verify;
use crate::bench::scenario::Run;
use crate::bench::size::MEMBERS;
use crate::deployment::Deployment;

const DATA_BYTES: u64 = 8_700_000_000;
const OBJECT_BYTES: usize = 500_000;
/// The contents are slices of random data, which is far longer than the window of a compression algorithm. This number
/// of offsets is coprime to their size, so that no two are equal.
const OFFSETS: usize = (64 << 20) - 1;
const CLIENTS: usize = 4;
const PAGE_OBJECTS: usize = 100;

pub(super) fn measure(run: &Run, folder: &Path) -> Result<(), String> {
    let mut noise = vec![0; OFFSETS + OBJECT_BYTES];
    let read = File::open("/dev/urandom").and_then(|mut file| file.read_exact(&mut noise));
    read.map_err(|cause| format!("reading /dev/urandom: {cause}"))?;
    let (noise, count) = (Bytes::from(noise), (data_bytes(run) as usize).div_ceil(OBJECT_BYTES));
    let content = |number: usize| noise.slice(number * OBJECT_BYTES % OFFSETS..).slice(..OBJECT_BYTES);
    let kinds = [Objects::new(Kind::ConfigMap, count, content)];

    let flags = format!("--watch-progress-notify-interval=5s --quota-backend-bytes={}", quota_bytes(run));
    let store = Deployment::start_plain(&run.options.binary, 1, &flags, &folder.join(MEMBERS))?;
    let server = ApiServer::start(run, "configmaps", &store, "--watch-cache-sizes=configmaps#0")?;
    let gibibytes = (count * OBJECT_BYTES) as f64 / f64::from(1 << 30);
    let title = format!("Sinew, one member: {count} ConfigMaps, {gibibytes:.2} GiB, in pages of {PAGE_OBJECTS}");
    let mut meter = Meter::new(&title, server, store, folder)?;
    meter.create(CLIENTS, &kinds)?;
    verify::lists(&mut meter, &kinds, PAGE_OBJECTS)
}

/// This and the quota follow the sizing rules of `docs/production.md`.
pub(super) fn disk_bytes(run: &Run) -> u64 {
    2 * quota_bytes(run) + 1_000_000_000
}

fn quota_bytes(run: &Run) -> u64 {
    (data_bytes(run) / 4 * 5).max(2 << 30)
}

fn data_bytes(run: &Run) -> u64 {
    run.options.size_bytes.unwrap_or(DATA_BYTES * run.options.data_percent / 100)
}
