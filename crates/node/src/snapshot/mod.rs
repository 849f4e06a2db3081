//! Snapshot transfers between nodes.

mod send;
