//! The entry points of a remote read: chooses its partitions and its revision, and restarts it if either is outdated.
//!
//! Invariant: a result is returned only if no holder knew of a decided partition rule that the routing lacked. A read
//! never fails as compacted because of a revision that the client did not name, unless it is a stream.

use std::sync::Arc;

use base::{Consistency, GroupId, Revision};
use mvcc::cross_partition::locked;
use mvcc::{ListCounts, Need, PairSink, RangeRequest, RangeResponse, RangeStream, Span, Txn, TxnResult};
use placement::Reach;

use super::host::{Error, RemoteReadHost};
use super::level;
use super::merge::{Budget, Merge};
use super::message::{At, Request};
use super::scatter::{Header, scatter};
use super::stream::Stream;
use super::txn;
use crate::consistency::Recency;
use crate::host::if_leader_responds;
use crate::routing::{self, Routing};

/// The maximum number of attempts for a read that compactions or new rules overtake.
const ATTEMPTS_MAX: usize = 8;

/// What is read.
#[derive(Debug, Clone, Copy)]
pub enum Subject<'a> {
    /// A range or a range stream.
    Range(&'a RangeRequest),
    /// A read-only transaction.
    Txn(&'a Txn),
}

impl Subject<'_> {
    /// The keys that it may read or compare, in any branch.
    #[must_use]
    pub fn keys(self) -> Vec<::txn::Span> {
        let span_of = |need| if let Need::Keys(_, span) = need { Some(locked(span)) } else { None };
        match self {
            Self::Range(range) => vec![locked(Span::new(&range.key, &range.range_end))],
            Self::Txn(txn) => txn.needs().into_iter().filter_map(span_of).collect(),
        }
    }

    /// The permissions that it needs.
    #[must_use]
    pub fn needs(self) -> Vec<Need> {
        match self {
            Self::Range(range) => range.needs(),
            Self::Txn(txn) => txn.needs(),
        }
    }

    /// How recent its state must be, if the client has chosen `level`.
    #[must_use]
    pub fn recency(self, level: Option<Consistency>) -> Recency {
        match self {
            Self::Range(range) => Recency { level, serializable: range.serializable, revision: range.revision },
            // etcd serves a transaction without operations from possibly stale state; Sinew reads the latest state.
            Self::Txn(txn) => Recency { level, serializable: txn.is_serializable(), revision: txn.latest_requested() },
        }
    }

    /// The partitions that may hold its keys.
    #[must_use]
    pub fn reach(self, routing: &Routing) -> Reach {
        match self {
            Self::Range(range) => routing.reach(&range.key, &range.range_end, range.revision),
            Self::Txn(txn) => routing::of_txn(routing, txn),
        }
    }
}

/// The partitions and the revision of one read. The host authorizes the read after opening it, and then calls the
/// method for the validated request with which it was opened.
#[derive(Debug, Clone)]
pub struct Snapshot {
    recency: Recency,
    routing: Arc<Routing>,
    partitions: Vec<GroupId>,
    at: At,
    attempts: usize,
}

impl Snapshot {
    /// Chooses a revision that is as recent as the read requires.
    pub async fn open<H: RemoteReadHost>(
        host: &H,
        subject: Subject<'_>,
        recency: Recency,
    ) -> Result<Self, Error<H::Error>> {
        let routing = host.routing();
        let partitions = routing.groups(&subject.reach(&routing));
        // The ranges of a transaction need their revision first. Without compares, that would take a call of its own.
        let is_one_call = partitions.len() == 1 && !matches!(subject, Subject::Txn(txn) if txn.compares.is_empty());
        // A range falls back from a direct read if no leader responds; see `Self::merge`.
        let mut at = match level::direct(host, is_one_call) {
            Some(at) if recency.is_serializable() && matches!(subject, Subject::Range(_)) => at,
            _ => level::choose(host, &partitions, recency, is_one_call).await?,
        };
        if matches!(at, At::AtLeast(_)) && partitions.len() > 1 {
            // Holders may be complete up to different revisions. All of them can serve the lowest.
            at = At::Exactly(Header::of(&scatter(host, &partitions, &Request { at, query: None }).await?).revision);
        }
        Ok(Self { recency, routing, partitions, at, attempts: 1 })
    }

    /// Whether the holder passes the only read barrier. Until the read has ended, the member may lack changes of users.
    #[must_use]
    pub const fn is_direct(&self) -> bool {
        matches!(self.at, At::Current(_))
    }

    /// Reads a range whose pairs may take at most `bytes_max` stored bytes.
    pub async fn range<H: RemoteReadHost>(
        mut self,
        host: &H,
        request: &RangeRequest,
        bytes_max: usize,
        sink: Option<&dyn PairSink>,
    ) -> Result<RangeResponse, Error<H::Error>> {
        let counts = (self.partitions.len() > 1).then(|| host.list_counts());
        let known_count = match &counts {
            Some(counts) => self.count_from_earlier_page(host, counts, request).await?,
            None => None,
        };
        loop {
            let merge = self.merge(host, request, known_count).await?;
            let revision = merge.header.revision;
            if let Some(result) = unless_overtaken(merge.assemble(host, &mut Budget::new(bytes_max), sink).await)? {
                if let Some(counts) = counts {
                    counts.remember(
                        if request.revision > Revision(0) { request.revision } else { revision },
                        request,
                        &result,
                    );
                }
                return Ok(RangeResponse { revision, result });
            }
            self.restart(host, Subject::Range(request)).await?;
        }
    }

    /// Starts to stream a range that [`RangeStream::supports`].
    pub async fn stream<H: RemoteReadHost>(
        mut self,
        host: &H,
        request: &RangeRequest,
    ) -> Result<Stream, Error<H::Error>> {
        assert!(RangeStream::supports(request), "streaming a request that must be sorted or filtered: {request:?}");
        Ok(Stream::new(self.merge(host, request, None).await?, request))
    }

    /// Runs a read-only transaction whose pairs may take at most `bytes_max` stored bytes. Returns the revision too.
    pub async fn txn<H: RemoteReadHost>(
        mut self,
        host: &H,
        txn: &Txn,
        bytes_max: usize,
    ) -> Result<(Revision, TxnResult), Error<H::Error>> {
        assert!(txn.is_read_only(), "a transaction that may write was given to the read path");
        loop {
            let attempt = txn::run(host, &self.routing, &self.partitions, self.at, txn, bytes_max).await;
            if let Some((result, header)) = unless_overtaken(attempt)?
                && self.accepts(host, header).await?
            {
                return Ok((header.revision, result));
            }
            self.restart(host, Subject::Txn(txn)).await?;
        }
    }

    /// The count of a page of a list over several partitions, if this member has served an earlier page. Holders then
    /// count only the keys between the two pages.
    async fn count_from_earlier_page<H: RemoteReadHost>(
        &self,
        host: &H,
        counts: &ListCounts,
        request: &RangeRequest,
    ) -> Result<Option<u64>, Error<H::Error>> {
        let has_keys_from = |key: &[u8]| {
            self.routing.groups(&self.routing.reach(key, &request.range_end, request.revision)) == self.partitions
        };
        let Some((key, count)) = counts.known(request).filter(|(key, _)| has_keys_from(key)) else { return Ok(None) };
        if key == request.key {
            return Ok(Some(count));
        }
        let between = RangeRequest { key, range_end: request.key.clone(), count_only: true, ..request.clone() };
        Ok(count.checked_sub(self.clone().merge(host, &between, None).await?.count))
    }

    /// The first pages of a range.
    async fn merge<H: RemoteReadHost>(
        &mut self,
        host: &H,
        request: &RangeRequest,
        known_count: Option<u64>,
    ) -> Result<Merge, Error<H::Error>> {
        loop {
            let opening = Merge::open(host, self.partitions.clone(), self.at, request, known_count, host.page_bytes());
            let attempt = if self.recency.is_serializable() && self.is_direct() {
                // It is tried as a linearizable read, so that revisions do not decrease while there is a leader.
                match if_leader_responds(host, Box::pin(opening)).await {
                    None | Some(Err(Error::NoLeader | Error::Call(_) | Error::Host(_))) => {
                        self.at = level::without_confirmation(host, &self.partitions, self.recency, true).await?;
                        continue;
                    }
                    Some(attempt) => attempt,
                }
            } else {
                opening.await
            };
            if let Some(merge) = unless_overtaken(attempt)?
                && self.accepts(host, merge.header).await?
            {
                return Ok(merge);
            }
            self.restart(host, Subject::Range(request)).await?;
        }
    }

    /// Whether the read was routed by rules that are recent enough. Fails if it is behind the client's session.
    async fn accepts<H: RemoteReadHost>(&self, host: &H, header: Header) -> Result<bool, Error<H::Error>> {
        self.recency.check_session(header.revision).map_err(Error::Rejected)?;
        if header.rules > self.routing.known()
            && learns_rules(host, &self.routing, self.recency).await.map_err(Error::Host)?
        {
            return Ok(false);
        }
        if let At::Exactly(revision) = self.at {
            level::settle_local(host, &self.partitions, revision).await?;
        }
        // Reads of other partitions need not reach the revision of some.
        let is_of_all = self.partitions.len() == self.routing.map().partitions().len();
        let size = if is_of_all { self.partitions.len() } else { 1 };
        self.partitions.chunks(size).for_each(|partitions| host.acknowledge(partitions, header.revision));
        Ok(true)
    }

    /// Continues with the current rules, users and revision, which satisfies every level.
    async fn restart<H: RemoteReadHost>(&mut self, host: &H, subject: Subject<'_>) -> Result<(), Error<H::Error>> {
        if self.attempts == ATTEMPTS_MAX {
            return Err(Error::Overtaken);
        }
        self.attempts += 1;
        self.routing = host.routing();
        self.partitions = self.routing.groups(&subject.reach(&self.routing));
        self.at = At::Exactly(level::current(host).await?);
        Ok(())
    }
}

/// Catches up with group 0, because a replica has applied a rule that `used` lacks, or that is not decided yet. Returns
/// whether the read must be routed again.
pub(crate) async fn learns_rules<H: RemoteReadHost>(
    host: &H,
    used: &Routing,
    recency: Recency,
) -> Result<bool, H::Error> {
    let caught_up = host.catch_up().await;
    if !recency.is_serializable() {
        caught_up?;
    }
    Ok(host.routing().known() != used.known())
}

fn unless_overtaken<T, E>(attempt: Result<T, Error<E>>) -> Result<Option<T>, Error<E>> {
    match attempt {
        Err(Error::Overtaken) => Ok(None),
        attempt => attempt.map(Some),
    }
}
