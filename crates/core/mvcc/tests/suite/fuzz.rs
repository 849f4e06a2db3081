//! Corrupted commands and outcomes are either rejected or executed like any other.

use std::assert_matches;

use bytes::Bytes;
use mvcc::{Command, Engine, Machine, MemEngine, Outcome, OutcomeResult};
use proptest::strategy::{Strategy, ValueTree};
use proptest::test_runner::TestRunner;

use crate::codec::{import_steps, split_steps};
use crate::generate;
use crate::group::Group;
use crate::import::{import, standby};
use crate::split::step;

/// Encoded commands of every kind.
fn commands() -> Vec<Vec<u8>> {
    let mut runner = TestRunner::deterministic();
    let mut command = || generate::command().new_tree(&mut runner).expect("a command").current();
    (0..60).map(|_| command().encode().to_vec()).collect()
}

#[test]
fn a_command_is_executed_or_refused() {
    let fuzz = commands().into_iter().fold(fuzz::Fuzz::new("command", env!("CARGO_MANIFEST_DIR")), fuzz::Fuzz::seed);
    let engine = MemEngine::new();
    fuzz.run(|input| {
        let Ok(command) = Command::decode(Bytes::copy_from_slice(input)) else { return };
        let again = Command::decode(command.encode());
        assert_eq!(again.as_ref(), Ok(&command), "the bytes of a command lead back to it");
        assert_eq!(mvcc::since(&command.encode()), command.since(), "{command:?}");
        let mut machine = Machine::open(&engine).expect("a machine");
        let mut apply = machine.begin(engine.view()).expect("a batch");
        let outcome = apply.execute(&command, true).expect("no fault").expect("an outcome");
        let state = apply.state();
        let (batch, _) = apply.finish(Bytes::from_static(b"mark"));
        if matches!(outcome.result, OutcomeResult::Rejected(_)) {
            assert_eq!(batch.rows.len(), 2, "a refused command writes state and mark alone");
        } else if state.keys < 100 {
            engine.write(batch).expect("written");
        }
    });
}

#[test]
fn a_step_of_an_import_is_executed_or_refused() {
    let steps = import_steps().map(|(step, _)| import(step).encode());
    steps.into_iter().fold(fuzz::Fuzz::new("import", env!("CARGO_MANIFEST_DIR")), fuzz::Fuzz::seed).run(|input| {
        let Ok(command @ Command::Import(_)) = Command::decode(Bytes::copy_from_slice(input)) else { return };
        for (group, floor) in [(0, -1), (0, 2), (1, -1)] {
            let mut store = standby(&Default::default(), group, base::Revision(floor));
            store.apply(&command);
            assert_eq!(Machine::open(&store.engine), Ok(store.machine));
        }
    });
}

/// Each input is applied after each prefix of the valid steps, as a source in group 0 and as a target.
#[test]
fn a_step_of_a_split_is_executed_or_refused() {
    let steps = split_steps().map(|(next, _)| step(next));
    let fuzz = fuzz::Fuzz::new("split", env!("CARGO_MANIFEST_DIR")).slow(8);
    steps.iter().map(Command::encode).fold(fuzz, fuzz::Fuzz::seed).run(|input| {
        let Ok(command @ Command::Split(_)) = Command::decode(Bytes::copy_from_slice(input)) else { return };
        assert_eq!(Command::decode(command.encode()).as_ref(), Ok(&command));
        for (group, before) in [(0, 0..0), (0, 0..2), (1, 0..0), (1, 2..3), (1, 2..4)] {
            let mut store = Group::open(&Default::default(), group);
            let commands: Vec<_> = steps[before].iter().chain([&command]).cloned().collect();
            match store.try_apply_all(&commands) {
                Ok((outcome, _)) => assert_eq!(Outcome::decode(outcome.encode()), Ok(outcome)),
                // An opening may name a cluster version that this release does not know.
                Err(fault) => assert_matches!(fault, base::Fault::Refused(_), "{fault}"),
            }
            assert_eq!(Machine::open(&store.engine), Ok(store.machine));
        }
    });
}

#[test]
fn an_outcome_is_read_or_refused() {
    let engine = MemEngine::new();
    let mut outcomes = fuzz::Fuzz::new("outcome", env!("CARGO_MANIFEST_DIR"));
    let mut machine = Machine::open(&engine).expect("a machine");
    for command in commands() {
        let mut apply = machine.begin(engine.view()).expect("a batch");
        let outcome = apply.command(&command.into(), true).expect("no fault").expect("an outcome");
        outcomes = outcomes.seed(outcome.encode());
        engine.write(apply.finish(Bytes::new()).0).expect("written");
    }
    outcomes.run(|input| {
        if let Ok(outcome) = Outcome::decode(Bytes::copy_from_slice(input)) {
            assert_eq!(Outcome::decode(outcome.encode()), Ok(outcome));
        }
    });
}
