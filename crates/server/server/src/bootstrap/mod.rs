//! `--initial-cluster-state auto`: one command line creates a cluster, joins it, or restarts a member (decision 0033).
//!
//! This module surveys the nodes of `--initial-cluster`, and rewrites the configuration into that of an ordinary start.
//! `decision` chooses between creating and joining, and `retired` handles the data of a removed member. `seed`
//! holds the snapshot of `--restore-from`.
//!
//! Invariant: a member that has its data starts even if no other node responds.

mod decision;
mod retired;
#[cfg(test)]
mod search;
mod seed;
#[cfg(test)]
mod seed_search;

use std::time::{Duration, Instant};

use base::NodeId;
use futures_util::future::join_all;
use member::clock::random;
use member::config::{ClusterState, Config, InitialMember};
use member::peer::seed::Download;
use member::peer::survey::{self, Request, Response, Standing};
use member::shared::certificates::Certificates;
use member::shared::member_list::Founding;
use member::startup::{StartError, block_on};
use storage::{DataDir, Identity};
use tracing::{info, warn};

use decision::{Decision, Plan, Responses, Seed};

pub(crate) use retired::{delete_drained, record_instance_when_ready};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Completes the configuration. A node without data blocks until it can create or join a cluster.
pub(crate) fn resolve(mut config: Config, certificates: &Certificates) -> Result<Config, StartError> {
    let ClusterState::Auto { instance, restore_from } = config.initial_cluster_state.clone() else { return Ok(config) };
    let token = block_on(prepare(&config, certificates, instance.as_deref(), restore_from.as_deref()))??;
    seed::delete(&config.data_dir)?;
    if let Some(token) = token {
        config.initial_cluster_token = token;
    } else {
        config.join = others(&config).flat_map(|member| member.peer_urls.clone()).collect();
        // The flags describe a new cluster. This one may have been restored with other partitions.
        config.partitioning = None;
    }
    Ok(config)
}

/// Prepares the data directory. Returns the cluster token if this node is to found an empty cluster.
async fn prepare(
    config: &Config,
    certificates: &Certificates,
    instance: Option<&str>,
    restore_from: Option<&str>,
) -> Result<Option<String>, StartError> {
    let data_dir = &config.data_dir;
    if restore_from.is_some() {
        offline::remove_interrupted_restore(data_dir)?;
    }
    if let Some(identity) = DataDir::identity_of(data_dir)? {
        let _lock = DataDir::lock(data_dir)?;
        if !is_removed(config, certificates, &identity).await {
            return Ok(None);
        }
        retired::set_aside(data_dir, &identity, instance)?;
    }
    let incarnation = DataDir::reserve_incarnation(data_dir, random())?;
    retired::record_instance(data_dir, instance)?;
    EmptyNode { config, certificates, incarnation, restore_from }.wait_for_cluster().await
}

/// A removal is committed and permanent, so the response of one member is enough.
async fn is_removed(config: &Config, certificates: &Certificates, identity: &Identity) -> bool {
    let request = Request { incarnation: identity.incarnation, node: identity.node, name: config.name.clone() };
    survey_others(config, certificates, &request).await.values().flatten().any(|response| {
        matches!(response, Response::Member { cluster, sender: Standing::Removed, .. } if *cluster == identity.cluster)
    })
}

/// A node without data.
struct EmptyNode<'a> {
    config: &'a Config,
    certificates: &'a Certificates,
    incarnation: u64,
    restore_from: Option<&'a str>,
}

/// Why a node stops surveying.
enum Outcome {
    Create(String),
    Join,
    /// It has stored a seed, and must announce that.
    SeedStored,
    /// Its source has another seed. The old one is deleted only once it is no longer announced.
    SeedOutdated,
}

impl EmptyNode<'_> {
    /// There is no timeout, because all founding members must wait at the same time.
    async fn wait_for_cluster(&self) -> Result<Option<String>, StartError> {
        let &Self { config, certificates, incarnation, restore_from } = self;
        loop {
            let seed = if restore_from.is_some() { seed::find(&config.data_dir)? } else { Seed::Unwanted };
            let plan = Plan::new(&config.initial_cluster, &config.initial_cluster_token, Founding::of(config), seed);
            let plan = plan.map_err(StartError::Config)?;
            let own = Response::Empty { incarnation, plan: plan.hash() };
            let mut responders = survey::spawn_responders(config, certificates, own)?;
            let outcome = self.survey(&plan, seed, own).await;
            if let (Outcome::Create(token), Seed::Stored(id)) = (&outcome, seed) {
                seed::restore(Config { initial_cluster_token: token.clone(), ..config.clone() }, id, incarnation)
                    .await?;
            }
            responders.shutdown().await;
            match outcome {
                Outcome::Create(token) => return Ok((seed == Seed::Unwanted).then_some(token)),
                Outcome::Join => return Ok(None),
                Outcome::SeedStored => {}
                Outcome::SeedOutdated => seed::delete(&config.data_dir)?,
            }
        }
    }

    async fn survey(&self, plan: &Plan<'_>, seed: Seed, own: Response) -> Outcome {
        let &Self { config, certificates, incarnation, .. } = self;
        let request = Request { incarnation, node: NodeId(0), name: config.name.clone() };
        let (mut logged, mut member_seen_at) = (String::new(), None::<Instant>);
        loop {
            let mut responses = survey_others(config, certificates, &request).await;
            responses.insert(&config.name, Ok(own));
            let has_member = responses.values().any(|response| matches!(response, Ok(Response::Member { .. })));
            member_seen_at = has_member.then(|| member_seen_at.unwrap_or_else(Instant::now));
            let waited = member_seen_at.map_or(Duration::ZERO, |since| since.elapsed());
            let reason = match plan.decide(&config.name, &responses, waited) {
                Decision::Create(token) => {
                    info!(members = config.initial_cluster.len(), "creating a new cluster");
                    return Outcome::Create(token);
                }
                Decision::Join => return Outcome::Join,
                Decision::Fetch(token) => match self.fetch(plan, seed, &token).await {
                    Ok(outcome) => return outcome,
                    Err(reason) => reason,
                },
                Decision::Wait(reason) => reason,
            };
            if reason != logged {
                warn!(%reason, "waiting to create or join a cluster");
                logged = reason;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Compares the node's seed with that of the source. An error is a reason to keep waiting.
    async fn fetch(&self, plan: &Plan<'_>, seed: Seed, token: &str) -> Result<Outcome, String> {
        let url = self.restore_from.expect("only a node with a source wants a seed");
        let failed = |reason| format!("cannot fetch the snapshot to restore from {url}: {reason}");
        let founders = plan.cluster(token, Seed::Missing)?.0;
        let download = Download::request(self.config, self.certificates, url, founders).await.map_err(failed)?;
        let offered = Seed::Stored(download.offer.id);
        if seed == offered {
            return Err(String::from("another node does not have the snapshot yet, or has other flags; see its log"));
        }
        if seed != Seed::Missing {
            return Ok(Outcome::SeedOutdated);
        }
        seed::store(&self.config.data_dir, download, plan.cluster(token, offered)?).await.map_err(failed)?;
        Ok(Outcome::SeedStored)
    }
}

async fn survey_others<'a>(config: &'a Config, certificates: &Certificates, request: &Request) -> Responses<'a> {
    let responses =
        join_all(others(config).map(|member| survey::query(certificates, &member.peer_urls, request))).await;
    others(config).map(|member| member.name.as_str()).zip(responses).collect()
}

fn others(config: &Config) -> impl Iterator<Item = &InitialMember> {
    config.initial_cluster.iter().filter(|member| member.name != config.name)
}
