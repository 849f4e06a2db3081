//! Edges, which serve a copy of the keys.

mod authentication;
mod histories;
mod lost_calls;
mod permissions;
mod serving;
