//! The scenario `kubernetes`: etcd and Sinew as the store of a real Kubernetes API server.
//!
//! `calls`, `nodes` and `configmaps` are its parts, and `api_server` runs their API servers. The last two parts write
//! `objects` through a `connection`, measure each `phase`, and end with the check of `verify`.

mod api_server;
mod calls;
mod configmaps;
mod connection;
mod nodes;
mod objects;
mod phase;
mod verify;

use super::scenario::Run;
use super::size::with_cleanup;
use crate::output_of;

const PARTS: [&str; 4] = ["calls", "nodes", "nodes-etcd", "configmaps"];

pub(super) fn measure(run: &Run) -> Result<(), String> {
    let only = &run.options.only;
    if let Some(name) = only.iter().find(|name| !PARTS.contains(&name.as_str())) {
        return Err(format!("unknown part `{name}`: --only takes {}", PARTS.join(", ")));
    }
    let [has_calls, has_nodes, has_nodes_etcd, has_configmaps] =
        PARTS.map(|part| only.is_empty() || only.iter().any(|name| name == part));
    run.check_free_space(nodes::DISK_BYTES.max(if has_configmaps { configmaps::disk_bytes(run) } else { 0 }))?;
    output_of(run.command("cert").arg(&run.data))?;
    if has_calls {
        calls::costs(run)?;
    }
    let measure_nodes = |store| with_cleanup(run, |folder| nodes::measure(run, store, folder));
    let (mut ours, mut theirs) = (Vec::new(), Vec::new());
    for _ in 0..run.rounds(super::ROUNDS) {
        ours.extend(has_nodes.then(|| measure_nodes(nodes::Store::Sinew)).transpose()?);
        theirs.extend(has_nodes_etcd.then(|| measure_nodes(nodes::Store::Etcd)).transpose()?);
    }
    if has_nodes && has_nodes_etcd {
        phase::compare(&ours, &theirs)?;
    }
    if has_configmaps {
        with_cleanup(run, |folder| configmaps::measure(run, folder))?;
    }
    Ok(())
}
