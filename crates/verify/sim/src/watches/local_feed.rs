//! The feed of one node, and the feed calls that it serves.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use base::{GroupId, Revision};
use mvcc::EventCache;
use procedures::remote::feed::{Feed, Holder, Poll};
use watch_hub::Query;

/// A node serves feed calls whether or not its own feed is enabled.
pub(crate) struct LocalFeed {
    /// Whether the feed is the only source of the hub's steps.
    pub(crate) is_enabled: bool,
    /// Shared with the procedures that send its calls.
    pub(crate) feed: Rc<RefCell<Feed>>,
    /// The hub's queries that wait for the feed to reach a revision in some partitions.
    pub(crate) settling: Vec<(Query, Vec<GroupId>, Revision)>,
    /// Whether the next plan is scheduled.
    pub(crate) is_planning: bool,
    /// World time of the last backoff for which a timer was set.
    pub(crate) backoff_at: u64,
    pub(crate) holder: RefCell<Holder>,
    /// Also for the pages that the hub reads without the feed.
    pub(crate) event_cache: EventCache,
    /// The calls that it serves, by ticket.
    pub(crate) polls: BTreeMap<u64, Poll>,
    /// Whether the next check of those calls is scheduled.
    pub(crate) is_polling: bool,
}

impl LocalFeed {
    pub(crate) fn new(partitions: Vec<GroupId>, is_enabled: bool) -> Self {
        Self {
            is_enabled,
            feed: Rc::new(RefCell::new(Feed::new(partitions))),
            settling: Vec::new(),
            is_planning: false,
            backoff_at: 0,
            holder: RefCell::default(),
            event_cache: EventCache::default(),
            polls: BTreeMap::new(),
            is_polling: false,
        }
    }
}
