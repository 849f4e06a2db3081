//! What `cargo xtask containers` and the soak report on a machine that cannot run containers.

use std::process::Command;

/// Runs xtask without any program in `PATH`.
fn check(arguments: &str, is_ci: bool, succeeds: bool, texts: &[&str]) {
    let mut xtask = Command::new(env!("CARGO_BIN_EXE_xtask"));
    xtask.env("PATH", "/nonexistent").env("CI", is_ci.to_string());
    let output = xtask.args(arguments.split(' ')).output().expect("xtask starts");
    let printed = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.success(), succeeds, "{arguments}: {printed}");
    assert!(texts.iter().all(|text| printed.contains(text)), "{arguments}: {printed}");
}

#[test]
fn the_soak_skips_with_the_reason_except_in_ci() {
    check("soak --only containers", false, true, &["SKIPPED containers: ", "micromamba in PATH"]);
    check("soak --only containers", true, false, &["micromamba in PATH"]);
}

#[test]
fn the_task_itself_fails_with_the_reason() {
    check("containers --binary sinew --only compose", false, false, &["micromamba in PATH"]);
}

#[test]
fn invalid_arguments_are_rejected() {
    for wrong in ["--only", "--only fetch", "--only chart --only compose", "chart"] {
        check(&format!("containers {wrong}"), false, false, &["usage: cargo xtask containers"]);
    }
}
