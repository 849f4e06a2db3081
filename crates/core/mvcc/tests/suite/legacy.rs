//! Entries that only the logs of earlier releases contain. They must be applied for ever, with the same results.

mod batches;
mod leases;
mod locking;
mod recorded;
