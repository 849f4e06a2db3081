//! Makes a new or repaired replica readable once it votes and has passed a read barrier.
//!
//! Invariant: without such a replica there is no timer and no message.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use base::GroupId;
use tokio::sync::{mpsc, watch};
use tracing::{debug, info};

use crate::host::maintenance::Maintenance;
use crate::shared::damage::Damage;
use crate::shared::mailbox::Mailbox;
use crate::store::Stores;

/// The pause after a barrier has failed, for example because the node has not started the replica yet.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Runs until `stop` changes. Each partition has its own barrier, so one without a majority delays no other.
pub async fn run(
    stores: Arc<Stores>,
    maintenance: Arc<Maintenance>,
    damage: Arc<Damage>,
    mailbox: Arc<Mailbox>,
    mut stop: watch::Receiver<bool>,
) {
    let mut changed = stores.held_changed();
    let (mut attempted, (ended, mut endings)) = (BTreeSet::new(), mpsc::unbounded_channel());
    loop {
        for partition in stores.filling_voters().into_iter().filter(|partition| attempted.insert(*partition)) {
            let (stores, maintenance) = (Arc::clone(&stores), Arc::clone(&maintenance));
            let (damage, mailbox, ended) = (Arc::clone(&damage), Arc::clone(&mailbox), ended.clone());
            tokio::spawn(async move {
                // A replica without its state remembers an applied index, with which it could pass a barrier.
                match damage.lacks(partition) {
                    true => tokio::time::sleep(RETRY_PAUSE).await,
                    false => try_to_complete(&stores, &maintenance, &mailbox, partition).await,
                }
                // The receiver is gone only while the process stops.
                ended.send(partition).ok()
            });
        }
        tokio::select! {
            Some(partition) = endings.recv() => attempted.retain(|other| *other != partition),
            _ = changed.changed() => {}
            _ = stop.changed() => return,
        }
    }
}

async fn try_to_complete(stores: &Stores, maintenance: &Maintenance, mailbox: &Arc<Mailbox>, partition: GroupId) {
    let Ok(store) = stores.of(partition) else { return };
    match mailbox.read_partitions(vec![partition]).await {
        Ok(revision) if stores.complete(&store, revision) => {
            info!(partition = partition.0, "the new replica serves clients");
            // After a restart the replica is readable at once only if its stored state includes its promotion.
            maintenance.flush();
        }
        Ok(_) => {}
        Err(error) => {
            debug!(partition = partition.0, %error, "the new replica is not complete yet");
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
}
