//! How many pages a round of the copy has, and when the backlog is small enough for the seal.
//!
//! A round is read, and then committed, before the next one begins. Clients have the stores to themselves in between,
//! so a round has a single page unless they write too fast for that.

use base::Revision;

/// The most pages in a round. It bounds the memory of a copier, and how long clients wait for its entries.
pub(super) const PAGES_MAX: usize = 16;
/// A backlog that exceeds a page is accepted after this many consecutive rounds have reached the end of the source.
const ROUNDS_AT_END_MAX: u32 = 8;

/// Where the copy and the source are after a round.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) struct Position {
    /// The revision up to which all targets are filled.
    pub(super) copied: Revision,
    /// The revision up to which the source is complete.
    pub(super) complete: Revision,
    /// The newest revision of the source. Transactions may be open between the two.
    pub(super) newest: Revision,
}

/// A round that all targets have applied.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) struct Round {
    pub(super) pages: usize,
    /// Whether it had everything that the source had when it was read.
    pub(super) has_reached_end: bool,
}

/// The pace of one copy.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) struct Pace {
    pages: usize,
    /// The position after the last round of events.
    last: Option<Position>,
    rounds_at_end: u32,
    /// The newest revision when the backlog was first small. Older transactions could keep the source sealed for long.
    awaited: Option<Revision>,
}

impl Pace {
    pub(super) const fn new() -> Self {
        Self { pages: 1, last: None, rounds_at_end: 0, awaited: None }
    }

    /// The most pages in the next round.
    pub(super) const fn pages(&self) -> usize {
        self.pages
    }

    /// Whether single pages have not kept up with the clients, or the copy has reached the end of the source.
    pub(super) const fn is_hurried(&self) -> bool {
        self.pages > 1 || self.rounds_at_end > 0
    }

    /// Adapts the size of the rounds, and returns whether to seal now. `round` is what was copied since the last call;
    /// `None` if that failed. The pairs at `floor` are a fixed amount, so they need no haste.
    pub(super) fn on_position(&mut self, floor: Revision, position: Position, round: Option<Round>) -> bool {
        let Position { copied, complete, newest } = position;
        let last = std::mem::replace(&mut self.last, (round.is_some() && copied >= floor).then_some(position));
        let at_end = round.filter(|round| round.has_reached_end);
        if let Some(last) = last.filter(|_| round.is_some() && at_end.is_none()) {
            self.adapt(copied.0 - last.copied.0, complete.0 - last.complete.0);
        }
        self.rounds_at_end = if at_end.is_some() { (self.rounds_at_end + 1).min(ROUNDS_AT_END_MAX) } else { 0 };
        let is_short = at_end.is_some_and(|round| round.pages == 1);
        let is_small = copied >= complete || is_short || self.rounds_at_end == ROUNDS_AT_END_MAX;
        is_small && complete >= *self.awaited.get_or_insert(newest)
    }

    /// Keeps the copy between two and eight times as fast as the clients, as far as the size of a round can.
    fn adapt(&mut self, copied_revisions: i64, written_revisions: i64) {
        if copied_revisions / 2 < written_revisions {
            self.pages = (self.pages * 2).min(PAGES_MAX);
        } else if copied_revisions / 8 >= written_revisions {
            self.pages = (self.pages / 2).max(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Copies pages of 100 revisions while clients write some per round. Returns the rounds, the largest of them and
    /// the backlog at the seal.
    fn check(backlog: i64, written_per_round: i64) -> (usize, usize, i64) {
        let (mut pace, mut copied, mut complete, mut largest) = (Pace::new(), 0, backlog, 0);
        for rounds in 1..10_000 {
            let amount = (complete - copied).min(100 * i64::try_from(pace.pages()).unwrap());
            let pages = usize::try_from(amount).unwrap().div_ceil(100);
            let round = Round { pages, has_reached_end: copied + amount == complete };
            (copied, complete, largest) = (copied + amount, complete + written_per_round, largest.max(pages));
            let at = Position { copied: Revision(copied), complete: Revision(complete), newest: Revision(complete) };
            if pace.on_position(Revision(0), at, Some(round)) {
                return (rounds, largest, complete - copied);
            }
        }
        panic!("the copy does not converge");
    }

    #[test]
    fn rounds_have_one_page_unless_clients_write_fast() {
        assert_eq!(check(10_000, 0), (100, 1, 0));
        assert_eq!(check(10_000, 20), (125, 1, 20));
    }

    #[test]
    fn the_copy_overtakes_clients_that_write_more_than_a_page_per_round() {
        for written in [99, 100, 350, 1500] {
            let (rounds, largest, backlog) = check(10_000, written);
            assert!(rounds < 200 && largest > 1, "{written}: {rounds} rounds of up to {largest} pages");
            assert_eq!(backlog, written);
        }
    }

    #[test]
    fn the_seal_waits_for_old_transactions_but_not_for_new_ones() {
        let mut pace = Pace::new();
        let mut seals = |complete, newest| {
            let at = Position { copied: Revision(complete), complete: Revision(complete), newest: Revision(newest) };
            pace.on_position(Revision(0), at, None)
        };
        assert_eq!([seals(4, 9), seals(4, 12), seals(8, 15), seals(9, 20)], [false, false, false, true]);
    }
}
