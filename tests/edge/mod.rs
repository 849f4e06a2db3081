//! Edges, which serve a copy of the keys.

mod authentication;
mod serving;
