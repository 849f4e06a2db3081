//! Finds those of a fixed set of spans that overlap another, in time that is logarithmic in their number.
//!
//! The spans are sorted by their starts. Each slice of them is a tree whose root is in its middle, and knows the span
//! that ends last below it.

use std::ops::Bound;

use bytes::Bytes;

use crate::footprint::Span;

/// Spans with a value each.
#[derive(Clone, Debug)]
pub struct SpanIndex<T> {
    nodes: Vec<Node<T>>,
}

#[derive(Clone, Debug)]
struct Node<T> {
    span: Span,
    value: T,
    /// The position of the span that ends last in its subtree.
    last: usize,
}

impl<T> FromIterator<(Span, T)> for SpanIndex<T> {
    fn from_iter<I: IntoIterator<Item = (Span, T)>>(spans: I) -> Self {
        let spans = spans.into_iter().filter(|(span, _)| !span.is_empty());
        let mut nodes: Vec<Node<T>> = spans.map(|(span, value)| Node { span, value, last: 0 }).collect();
        nodes.sort_by(|one, other| one.span.start().cmp(other.span.start()));
        let mut index = Self { nodes };
        index.link(0, index.nodes.len());
        index
    }
}

impl<T: Copy + Ord> SpanIndex<T> {
    /// The values of the spans that overlap `span`, in ascending order.
    #[must_use]
    pub fn overlapping(&self, span: &Span) -> Vec<T> {
        let mut found = Vec::new();
        self.search(0, self.nodes.len(), span, &mut found);
        found.sort_unstable();
        found
    }

    fn search(&self, from: usize, to: usize, span: &Span, found: &mut Vec<T>) {
        if from == to {
            return;
        }
        let middle = from.midpoint(to);
        let node = &self.nodes[middle];
        if self.nodes[node.last].span.ends_before(span.start()) {
            return;
        }
        self.search(from, middle, span, found);
        if span.ends_before(node.span.start()) {
            return;
        }
        if node.span.overlaps(span) {
            found.push(node.value);
        }
        self.search(middle + 1, to, span, found);
    }
}

impl<T> SpanIndex<T> {
    /// Sets `last` in a subtree, and returns that of its root.
    fn link(&mut self, from: usize, to: usize) -> Option<usize> {
        if from == to {
            return None;
        }
        let middle = from.midpoint(to);
        let candidates = [self.link(from, middle), Some(middle), self.link(middle + 1, to)];
        let last = candidates.into_iter().flatten().max_by_key(|at| end_order(&self.nodes[*at].span))?;
        self.nodes[middle].last = last;
        Some(last)
    }
}

/// Orders spans by their ends.
fn end_order(span: &Span) -> (bool, Option<&Bytes>, bool) {
    match span.end() {
        Bound::Excluded(end) => (false, Some(end), false),
        Bound::Included(last) => (false, Some(last), true),
        Bound::Unbounded => (true, None, false),
    }
}

#[cfg(test)]
mod tests {
    use base::Prng;

    use super::*;

    fn random_span(prng: &mut Prng) -> Span {
        let kind = prng.below(8);
        let mut key = || Bytes::from(vec![prng.below(12) as u8]);
        match kind {
            0 => Span::Range(key(), None),
            1..4 => Span::Range(key(), Some(key())),
            _ => Span::Key(key()),
        }
    }

    #[test]
    fn it_finds_what_a_comparison_with_every_span_finds() {
        let prng = &mut Prng::new(1);
        for round in 0..2000 {
            let spans: Vec<Span> = (0..round % 20).map(|_| random_span(prng)).collect();
            let index: SpanIndex<usize> = spans.iter().cloned().zip(0..).collect();
            let wanted = random_span(prng);
            let expected: Vec<usize> = (0..spans.len()).filter(|at| spans[*at].overlaps(&wanted)).collect();
            assert_eq!(index.overlapping(&wanted), expected, "{wanted:?} in {spans:?}");
        }
    }
}
