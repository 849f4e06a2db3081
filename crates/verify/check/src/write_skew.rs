//! Property 5: two transactions that each saw neither key of a pair do not both create one, whether they compared both
//! keys (write skew) or the range that holds them (a phantom).
//!
//! Every response that shows both keys of a pair shows at most one that exists. O(size of the responses).

use crate::history::{Bytes, History, Span, Workload};
use crate::observed::{Observed, observed};
use crate::verdict::{Impossible, Verdict};

/// Checks `history`.
#[must_use]
pub fn check(history: &History) -> Verdict {
    let mut judged = 0;
    for workload in &history.header.workloads {
        let Workload::WriteSkew { prefix } = workload else { continue };
        for operation in &history.operations {
            let Some(shown) = observed(operation) else { continue };
            if let Some(pair) = both(&shown, prefix) {
                let reason = format!("both keys of the pair {pair} exist");
                return Impossible::new(reason, [operation.id]).into();
            }
            judged += usize::from(shown.spans.iter().any(|span| is_about(span, prefix)));
        }
    }
    Verdict::Possible { judged }
}

fn is_about(span: &Span<'_>, prefix: &Bytes) -> bool {
    match span {
        Span::Key(key) => key.starts_with(prefix),
        span => span.contains(prefix),
    }
}

/// A pair of which both keys exist.
fn both(shown: &Observed<'_>, prefix: &Bytes) -> Option<Bytes> {
    shown.pairs.keys().filter(|key| key.starts_with(prefix)).find_map(|key| {
        // Where each key is a directory of its own, a slash ends it.
        let ends = [(&b"/a"[..], &b"/b"[..]), (b"a/", b"b/")];
        let (stem, end) = ends.into_iter().find_map(|(one, other)| Some((key.strip_suffix(one)?, other)))?;
        shown.pairs.contains_key(&[stem, end].concat()[..]).then(|| Bytes::from(stem))
    })
}
