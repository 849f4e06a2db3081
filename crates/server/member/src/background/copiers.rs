//! Runs a copier for each group that this member leads and that has a step of a split to take; see
//! [`procedures::split`].

use std::collections::BTreeMap;
use std::sync::Arc;

use base::GroupId;
use procedures::split;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::clock;
use crate::request::{LocalMember, OnLearner};
use crate::store::Stores;

/// Starts copiers until `stop` changes. They run concurrently, so that a long copy does not keep another source sealed.
pub(super) async fn run(member: Arc<LocalMember>, stores: Arc<Stores>, mut stop: watch::Receiver<bool>) {
    let mut replicas_changed = stores.held_changed();
    let mut copiers = BTreeMap::<GroupId, JoinHandle<()>>::new();
    loop {
        tokio::select! {
            () = clock::next_poll(split::POLL_INTERVAL) => {}
            Ok(()) = replicas_changed.changed() => {}
            _ = stop.changed() => return copiers.values().for_each(JoinHandle::abort),
        }
        copiers.retain(|_, copier| !copier.is_finished());
        for source in split::pending(&member.host(OnLearner::Serve)) {
            let member = Arc::clone(&member);
            let copier = async move { split::run(&member.host(OnLearner::Serve), source).await };
            copiers.entry(source).or_insert_with(|| tokio::spawn(copier));
        }
    }
}
