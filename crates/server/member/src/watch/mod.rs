//! Delivers changes from the state machine to watch streams.
//!
//! ```text
//! apply thread ── Publisher ──► SharedSteps ► LocalHub::run ──► watch_hub::Hub ──► wakes streams
//!                                            (one per client thread)  ▲
//!                                 grpc::WatchStream ──────────────────┘   when its client can receive
//! ```
//! Invariant: watches never slow down the apply thread. The queues are bounded, and a hub whose queue dropped steps
//! reads history instead.
//!
//! On a member where partitions can be remote or have been split, the steps of all partitions come from its feed
//! instead of the apply thread; see [`procedures::remote::feed`].

mod count_limit;
mod local_hub;
#[cfg(test)]
mod partition_tests;
mod partitions;
mod publisher;
mod shared_steps;

pub use count_limit::CountLimit;
pub use local_hub::{LocalHub, Stopping};
pub use partitions::{ClusterPartitions, Partitions, PendingBarrier};
pub use publisher::Publisher;
