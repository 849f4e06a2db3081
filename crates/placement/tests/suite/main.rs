//! Tests of the topology, the planner and the operator's changes.

#![cfg(test)]

mod admin;
mod fake;
mod formats;
mod leaders;
mod moves;
mod nodes;
