//! Weak reads of a partition in which a transaction is open.

use std::sync::Arc;
use std::time::Duration;

use base::planted::{Defect, plant};
use base::{Consistency, GroupId, Instant, Revision};
use mvcc::State;
use txn::{Footprint, OpenWrites, Span};

use super::{Freshness, Plan};

const GROUP: GroupId = GroupId(1);
const BOUNDED: Consistency = Consistency::Bounded(Duration::from_secs(1));
const SESSION: Consistency = Consistency::Session(Revision(9));

/// A transaction has prepared at revision 6, and a put has followed at 7.
fn stuck() -> Freshness {
    let mut freshness = Freshness::new([GROUP, GroupId(2)]);
    freshness.passed(&[GROUP, GroupId(2)], Revision(5));
    freshness.applied(GROUP, &[Revision(6), Revision(7)], &State { revision: Revision(5), ahead: 2, ..State::FRESH });
    freshness
}

/// A read barrier passes the transaction at revision 9.
fn pass(mut freshness: Freshness) -> Freshness {
    let footprint = Footprint::writing([Span::Key("locked".into())]);
    let open = Arc::new(OpenWrites::at(Revision(9), [(Revision(6), &footprint)]));
    freshness.passed_keys(&[GROUP], Revision(9), &[(GROUP, open)]);
    freshness.confirmed(&[GROUP], Instant(0));
    freshness
}

fn finish(mut freshness: Freshness) -> Freshness {
    freshness.applied(GROUP, &[], &State { revision: Revision(7), ..State::FRESH });
    freshness
}

fn plan(mut freshness: Freshness, key: &'static str, level: Consistency) -> Plan {
    freshness.plan(Instant(0), &[GROUP], Some(&[Span::Key(key.into())]), level, Revision(0))
}

const fn local(revision: i64) -> Plan {
    Plan::Local { revision: Revision(revision), refresh: false }
}

#[test]
fn a_session_waits_for_replication_but_not_for_the_transaction() {
    assert_eq!(plan(stuck(), "free", Consistency::Session(Revision(7))), Plan::Barrier);
    assert_eq!(plan(stuck(), "free", SESSION), Plan::Behind);
}

#[test]
fn a_barrier_counts_for_other_keys_at_once_and_for_all_when_the_transaction_finishes() {
    for level in [SESSION, BOUNDED, Consistency::Eventual] {
        assert_eq!(plan(pass(stuck()), "free", level), local(9), "{level}");
        assert_eq!(plan(pass(stuck()), "locked", level), Plan::Barrier, "{level}");
        assert_eq!(plan(finish(pass(stuck())), "locked", level), local(9), "{level}");
        assert_eq!(plan(pass(finish(stuck())), "locked", level), local(9), "{level}");
    }
    assert_eq!(plan(pass(stuck()), "locked", Consistency::Session(Revision(5))), local(5));
    assert_eq!(pass(stuck()).complete_to(&[GROUP]), Revision(5));
}

#[test]
fn each_planted_defect_serves_the_locked_key() {
    for (defect, level, revision) in [
        (Defect::KeysCompleteAll, SESSION, 9),
        (Defect::PassedRevisionForgotten, Consistency::Eventual, 5),
        (Defect::KeysConfirmAll, BOUNDED, 5),
    ] {
        plant(Some(defect));
        let planned = plan(pass(stuck()), "locked", level);
        plant(None);
        assert_eq!(planned, local(revision), "{}", defect.id());
    }
}
