//! `--initial-cluster-state auto`: one command line creates a cluster, joins it, or restarts a member (decision 0033).
//!
//! This module surveys the nodes of `--initial-cluster`, and rewrites the configuration into that of an ordinary start.
//! `decision` chooses between creating and joining, and `retired` handles the data of a removed member.
//!
//! Invariant: a member that has its data starts even if no other node responds.

mod decision;
mod retired;
#[cfg(test)]
mod search;

use std::time::Duration;

use base::NodeId;
use futures_util::future::join_all;
use member::clock::random;
use member::config::{ClusterState, Config, InitialMember};
use member::peer::survey::{self, Request, Response, Standing};
use member::shared::certificates::Certificates;
use member::shared::member_list::Founding;
use member::startup::{StartError, block_on};
use storage::{DataDir, Identity};
use tracing::{info, warn};

use decision::{Decision, Plan, Responses};

pub(crate) use retired::{delete_drained, record_instance_when_ready};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Completes the configuration. A node without data blocks until it can create or join a cluster.
pub(crate) fn resolve(mut config: Config, certificates: &Certificates) -> Result<Config, StartError> {
    let ClusterState::Auto { instance } = config.initial_cluster_state.clone() else { return Ok(config) };
    if let Some(token) = block_on(prepare(&config, certificates, instance.as_deref()))?? {
        config.initial_cluster_token = token;
    } else {
        config.join = others(&config).flat_map(|member| member.peer_urls.clone()).collect();
        // The flags describe a new cluster. This one may have been restored with other partitions.
        config.partitioning = None;
    }
    Ok(config)
}

/// Prepares the data directory. Returns the cluster token if this node is to be a founding member.
async fn prepare(
    config: &Config,
    certificates: &Certificates,
    instance: Option<&str>,
) -> Result<Option<String>, StartError> {
    let data_dir = &config.data_dir;
    if let Some(identity) = DataDir::identity_of(data_dir)? {
        let _lock = DataDir::lock(data_dir)?;
        if !is_removed(config, certificates, &identity).await {
            return Ok(None);
        }
        retired::set_aside(data_dir, &identity, instance)?;
    }
    let incarnation = DataDir::reserve_incarnation(data_dir, random())?;
    retired::record_instance(data_dir, instance)?;
    wait_for_decision(config, certificates, incarnation).await
}

/// A removal is committed and permanent, so the response of one member is enough.
async fn is_removed(config: &Config, certificates: &Certificates, identity: &Identity) -> bool {
    let request = Request { incarnation: identity.incarnation, node: identity.node, name: config.name.clone() };
    survey_others(config, certificates, &request).await.values().flatten().any(|response| {
        matches!(response, Response::Member { cluster, sender: Standing::Removed, .. } if *cluster == identity.cluster)
    })
}

/// There is no timeout, because all founding members must wait at the same time.
async fn wait_for_decision(
    config: &Config,
    certificates: &Certificates,
    incarnation: u64,
) -> Result<Option<String>, StartError> {
    let plan = Plan::new(&config.initial_cluster, &config.initial_cluster_token, Founding::of(config));
    let plan = plan.map_err(StartError::Config)?;
    let own = Response::Empty { incarnation, plan: plan.hash() };
    let mut responders = survey::spawn_responders(config, certificates, own)?;
    let request = Request { incarnation, node: NodeId(0), name: config.name.clone() };
    let mut logged = String::new();
    let token = loop {
        let mut responses = survey_others(config, certificates, &request).await;
        responses.insert(&config.name, Ok(own));
        match plan.decide(&config.name, &responses) {
            Decision::Create(token) => {
                info!(members = config.initial_cluster.len(), "creating a new cluster");
                break Some(token);
            }
            Decision::Join => break None,
            Decision::Wait(reason) if reason != logged => {
                warn!(%reason, "waiting to create or join a cluster");
                logged = reason;
            }
            Decision::Wait(_) => {}
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    responders.shutdown().await;
    Ok(token)
}

async fn survey_others<'a>(config: &'a Config, certificates: &Certificates, request: &Request) -> Responses<'a> {
    let responses =
        join_all(others(config).map(|member| survey::query(certificates, &member.peer_urls, request))).await;
    others(config).map(|member| member.name.as_str()).zip(responses).collect()
}

fn others(config: &Config) -> impl Iterator<Item = &InitialMember> {
    config.initial_cluster.iter().filter(|member| member.name != config.name)
}
