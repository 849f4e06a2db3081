//! Processes that are forked from one parent draw different random numbers.

use std::io::{Read as _, Write as _};
use std::os::unix::process::CommandExt as _;
use std::process::Command;

/// The first number that a forked child draws.
fn draw_in_child(random: fn() -> u64) -> u64 {
    let (mut reader, mut writer) = std::io::pipe().expect("a pipe");
    let mut child = Command::new("true");
    // SAFETY: The parent has initialized the source, so the child only makes system calls, without locks or allocation.
    #[expect(unsafe_code, reason = "std has no other way to run code in a forked process")]
    unsafe {
        child.pre_exec(move || writer.write_all(&random().to_le_bytes()));
    }
    test_machine::run(&mut child);
    let mut number = [0; 8];
    reader.read_exact(&mut number).expect("a number");
    u64::from_le_bytes(number)
}

fn check(random: fn() -> u64) {
    // A generator with state is seeded now, and both children would inherit that state.
    random();
    assert_ne!(draw_in_child(random), draw_in_child(random));
}

#[test]
fn forked_clients_draw_different_numbers() {
    check(sinew_client::raw::requests::random);
}

#[test]
fn forked_members_draw_different_numbers() {
    check(member::clock::random);
}
