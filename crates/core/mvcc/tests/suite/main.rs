//! Black-box tests of the state machine: individual rules, random requests against a naive model, and golden bytes.

#[cfg(test)]
mod access;
#[cfg(test)]
mod codec;
#[cfg(test)]
mod cross_partition;
#[cfg(test)]
mod driver;
#[cfg(test)]
mod fuzz;
#[cfg(test)]
mod generate;
#[cfg(test)]
mod group;
#[cfg(test)]
mod import;
#[cfg(test)]
mod legacy;
#[cfg(test)]
mod model;
#[cfg(test)]
mod multi_partition_cost;
#[cfg(test)]
mod multi_partition_reads;
#[cfg(test)]
mod random;
#[cfg(test)]
mod range_cost;
#[cfg(test)]
mod rules;
#[cfg(test)]
mod snapshots;
#[cfg(test)]
mod split;
#[cfg(test)]
mod store;
#[cfg(test)]
mod transaction;
#[cfg(test)]
mod txn_cost;
