//! Lints the scripts of the conformance tests and of CI: Python with ruff and mypy, and shell with ShellCheck. Also
//! lints the Go and Rust programs that are outside the workspace. `repository` lints the dependencies and the
//! workflows.

mod repository;

use std::path::Path;
use std::process::Command;

use super::{
    GO_ROOT, PYTHON, RUST_CLIENT, etcd_client_cargo, faults, go, guide, install, install_clientv3, install_etcd_client,
    install_requirements, limits, run_command, unpack,
};
use crate::{output_of, say};

/// Its name on the command line.
pub(super) const NAME: &str = "lint";

const SHELLCHECK: &str = "shellcheck";
/// Patterns for `git ls-files`.
const SHELL_SCRIPTS: [&str; 4] = [".ci/run", "packaging/*.sh", "tests/conformance/etcdctl.sh", "tests/containers/*.sh"];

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
    let ruff = ["--quiet", "--no-cache", "--config=pyproject.toml", "."];
    run_command(tool("ruff").arg("check").args(ruff))?;
    run_command(tool("ruff").args(["format", "--diff"]).args(ruff))?;
    let cache = work.join(PYTHON).join("mypy");
    run_command(tool("mypy").arg("--cache-dir").arg(cache).args(["--no-error-summary", "."]))?;
    let shellcheck = work.join(SHELLCHECK).join("usr/bin/shellcheck");
    let mut git = Command::new("git");
    let scripts = output_of(git.args(["ls-files", "--error-unmatch"]).args(SHELL_SCRIPTS).current_dir(root))?;
    run_command(Command::new(&shellcheck).args(scripts.lines()).current_dir(root))?;
    repository::run(root, work, &shellcheck)?;
    lint_go(root, work)?;
    lint_rust(root, work)
}

fn lint_go(root: &Path, work: &Path) -> Result<(), String> {
    install("clientv3", work, install_clientv3)?;
    say("==> gofmt and go vet");
    let folder = work.join("clientv3");
    for program in [faults::PROGRAM, limits::PROGRAM, guide::GO].map(|path| root.join(path)) {
        let difference = output_of(Command::new(folder.join(GO_ROOT).join("bin/gofmt")).arg("-d").arg(&program))?;
        if !difference.is_empty() {
            return Err(format!("run gofmt:\n{difference}"));
        }
        run_command(go(&folder).arg("vet").arg(&program))?;
    }
    Ok(())
}

fn lint_rust(root: &Path, work: &Path) -> Result<(), String> {
    install(RUST_CLIENT, work, install_etcd_client)?;
    say("==> rustfmt and clippy");
    let scripts = root.join("tests/conformance");
    let cargo = |subcommand| etcd_client_cargo(subcommand, &work.join(RUST_CLIENT), &scripts);
    run_command(cargo("fmt").arg("--check"))?;
    // Unlike `cargo clippy`, this shares the compiled dependencies with the client's script.
    run_command(cargo("build").arg("--bin=load").env("RUSTC_WORKSPACE_WRAPPER", "clippy-driver"))
}
