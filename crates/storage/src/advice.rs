//! Advice for the operator of a node whose data is unusable.
//!
//! Invariant: a message that recommends an empty data directory also says when that loses data.

/// The advice appended to a corruption error.
pub(crate) const REPLACE_NODE: &str = "if a majority of the other members is running, remove this node from the \
    cluster and add it again with an empty data directory: it will receive the data from them. If they are lost, keep \
    this directory, and recover from the data of another member (`sinew recover`) or from a snapshot \
    (`sinew snapshot restore`)";
