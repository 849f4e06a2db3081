//! Which keys a list selects, and the requests for its pages, inside and outside transactions.

use api::ErrorCode;
use api::etcdserverpb::range_request::SortOrder;
use api::etcdserverpb::{RangeRequest, RangeResponse};
use bytes::Bytes;

use super::CallError;
use super::requests::{joined, owned, prefix_range};
use super::spans::Span;
use crate::{Error, ErrorKind};

/// The keys of one page. A page whose response is too large is requested again with fewer.
pub(super) const PAGE_KEYS_MAX: usize = 1000;

/// A range of keys with an order and a limit, such as `Scan::prefix("queue/").limit(1)`.
#[derive(Debug, Clone)]
#[must_use]
pub struct Scan {
    pub(super) span: Span,
    pub(super) limit: usize,
    pub(super) is_reverse: bool,
    /// The part of the range below the key of [`Scan::after`], in case the order is reversed afterwards.
    below: Option<Span>,
}

/// The progress of a scan.
#[derive(Debug)]
pub(crate) struct Cursor {
    rest: Scan,
    page_keys: usize,
}

impl Scan {
    /// All keys with this prefix, in ascending order.
    pub fn prefix(prefix: impl AsRef<[u8]>) -> Self {
        let (from, end) = prefix_range(prefix.as_ref());
        Self::of(Span::new(from, end))
    }

    /// All keys from one up to, but excluding, another, in ascending order. The end `b"\0"` means no upper bound.
    pub fn range(from: impl AsRef<[u8]>, end: impl AsRef<[u8]>) -> Self {
        Self::of(Span::new(owned(from), owned(end)))
    }

    /// Stops after this many keys.
    pub fn limit(self, limit: usize) -> Self {
        Self { limit, ..self }
    }

    /// Starts with the highest key, and descends.
    pub fn reverse(self) -> Self {
        Self { span: self.below.unwrap_or(self.span), is_reverse: true, below: None, ..self }
    }

    /// Continues after this key, such as the last one of a page. An empty key stands for the first page.
    ///
    /// # Errors
    /// [`ErrorKind::Invalid`] if the key is outside the range, as one without its prefix is.
    pub fn after(self, key: impl AsRef<[u8]>) -> Result<Self, Error> {
        let key = owned(key);
        if key.is_empty() {
            return Ok(self);
        }
        if !self.span.contains(&key) {
            let reason = format!(
                "a list continues after a whole key of its range, but '{}' is outside the range that begins at '{}'",
                key.escape_ascii(),
                self.span.start.escape_ascii()
            );
            return Err(Error::new(ErrorKind::Invalid, reason));
        }
        let below = self.span.before(&key);
        if self.is_reverse {
            return Ok(Self { span: below, ..self });
        }
        Ok(Self { span: self.span.after(&key), below: Some(below), ..self })
    }

    /// The key and the range end of a request for its keys.
    #[doc(hidden)]
    pub fn bounds(self) -> (Bytes, Bytes) {
        let Span { start, end } = self.span;
        // An empty end would select the first key.
        if end.is_empty() { (joined(&start, [0]), joined(&start, [0])) } else { (start, end) }
    }

    pub(super) const fn of(span: Span) -> Self {
        Self { span, limit: usize::MAX, is_reverse: false, below: None }
    }
}

impl Cursor {
    pub(crate) const fn new(scan: Scan) -> Self {
        Self { rest: scan, page_keys: PAGE_KEYS_MAX }
    }

    /// The request for the next page, without a revision; `None` after the last.
    pub(crate) fn request(&self) -> Option<RangeRequest> {
        if self.rest.limit == 0 || self.rest.span.is_empty() {
            return None;
        }
        let order = if self.rest.is_reverse { SortOrder::Descend } else { SortOrder::None };
        Some(RangeRequest {
            key: self.rest.span.start.clone(),
            range_end: self.rest.span.end.clone(),
            limit: self.page_keys.min(self.rest.limit) as i64,
            sort_order: order.into(),
            ..Default::default()
        })
    }

    pub(crate) fn on_page(&mut self, page: &RangeResponse) {
        self.rest.limit = self.rest.limit.saturating_sub(page.kvs.len());
        match page.kvs.last() {
            Some(last) if page.more && self.rest.is_reverse => self.rest.span = self.rest.span.before(&last.key),
            Some(last) if page.more => self.rest.span.start = joined(&last.key, [0]),
            Some(_) | None => self.rest.limit = 0,
        }
    }

    /// Returns the error, unless a smaller page can avoid it.
    pub(crate) fn on_error(&mut self, error: CallError) -> Result<(), CallError> {
        let requested = self.page_keys.min(self.rest.limit);
        if requested <= 1 || !error.cause.has_code(ErrorCode::ResponseTooLarge) {
            return Err(error);
        }
        self.page_keys = requested.div_ceil(10);
        Ok(())
    }
}
