//! Upgrades from earlier releases, and the data that they wrote.

mod distant;
mod jobs;
mod older_releases;
mod queues;
mod repairs;
mod rolling;
mod stored_clusters;
mod stored_data;
mod stored_logs;
mod stored_operations;
mod stored_queues;
mod stored_ranges;
mod support_window;
