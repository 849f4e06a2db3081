//! Tests of the topology, the planner and the operator's changes.

#![cfg(test)]

mod admin;
mod advice;
mod auto;
mod damage;
mod fake;
mod formats;
mod growth;
mod leaders;
mod moves;
mod nodes;
