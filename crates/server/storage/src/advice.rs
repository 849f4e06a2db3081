//! Advice for the operator of a node whose data is unusable.
//!
//! Invariant: a message that recommends an empty data directory also says when that loses data.

/// The advice appended to a corruption error.
pub(crate) const REPLACE_NODE: &str = "if a majority of the other members is running, remove this node from the \
    cluster and add it again with an empty data directory: it will receive the data from them. Otherwise keep this \
    directory: `sinew recover` salvages it, together with those of the other members, and `sinew snapshot restore` \
    restores a backup";
