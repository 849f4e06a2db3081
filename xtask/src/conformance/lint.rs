//! Lints the scripts of the conformance tests and of CI: Python with ruff and mypy, and shell with ShellCheck. Also
//! lints the load generator that shares a package with the Rust client's script.

use std::path::Path;
use std::process::Command;

use super::{
    PYTHON, RUST_CLIENT, etcd_client_cargo, install, install_etcd_client, install_requirements, run_command, unpack,
};
use crate::say;

/// Its name on the command line.
pub(super) const NAME: &str = "lint";

const SHELLCHECK: &str = "shellcheck";
const SHELL_SCRIPTS: [&str; 2] = [".ci/run", "tests/conformance/etcdctl.sh"];

/// Runs the checks. Their settings are in `tests/conformance/pyproject.toml`.
pub(super) fn run(root: &Path, work: &Path) -> Result<(), String> {
    install(PYTHON, work, install_requirements)?;
    install(SHELLCHECK, work, |folder| unpack(folder, || Ok(vec![SHELLCHECK.to_owned()])))?;
    say("==> ruff, mypy and shellcheck");
    let tool = |name: &str| {
        let mut command = Command::new(work.join(PYTHON).join("bin").join(name));
        command.current_dir(root.join("tests/conformance"));
        command
    };
    run_command(tool("ruff").args(["check", "--quiet", "--no-cache"]))?;
    run_command(tool("ruff").args(["format", "--diff", "--quiet", "--no-cache"]))?;
    run_command(tool("mypy").arg("--cache-dir").arg(work.join(PYTHON).join("mypy")).args(["--no-error-summary", "."]))?;
    run_command(Command::new(work.join(SHELLCHECK).join("usr/bin/shellcheck")).args(SHELL_SCRIPTS).current_dir(root))?;
    lint_load_generator(root, work)
}

fn lint_load_generator(root: &Path, work: &Path) -> Result<(), String> {
    install(RUST_CLIENT, work, install_etcd_client)?;
    say("==> rustfmt and clippy");
    let scripts = root.join("tests/conformance");
    let cargo = |subcommand| etcd_client_cargo(subcommand, &work.join(RUST_CLIENT), &scripts);
    run_command(cargo("fmt").arg("--check"))?;
    // Unlike `cargo clippy`, this shares the compiled dependencies with the client's script.
    run_command(cargo("build").arg("--bin=load").env("RUSTC_WORKSPACE_WRAPPER", "clippy-driver"))
}
