//! Lints the scripts of the conformance tests and of CI: Python with ruff and mypy, and shell with ShellCheck. Also
//! lints the Go and Rust programs that are outside the workspace. `repository` lints the dependencies and the
//! workflows.

mod repository;

use std::path::Path;
use std::process::Command;

use super::tools::{self, PYTHON, Packages, Tool};
use super::{GO_ROOT, etcd_client_cargo, faults, go, guide, limits, run_command};
use crate::{output_of, say};

/// Its name on the command line.
pub(super) const NAME: &str = "lint";

const SHELLCHECK: Tool = Tool::new("shellcheck", &[Packages::Debian(&["shellcheck"])]);
/// Patterns for `git ls-files`.
const SHELL_SCRIPTS: [&str; 4] = [".ci/*", "packaging/*.sh", "tests/conformance/etcdctl.sh", "tests/containers/*.sh"];

/// Runs the checks. Their settings are in `tests/conformance/pyproject.toml`.
pub(super) fn run(root: &Path, work: &Path) -> Result<(), String> {
    let python = PYTHON.install(work)?;
    let shellcheck = SHELLCHECK.install(work)?.join("usr/bin/shellcheck");
    say("==> ruff, mypy and shellcheck");
    let tool = |name: &str| {
        let mut command = Command::new(python.join("bin").join(name));
        command.current_dir(root.join("tests/conformance"));
        command
    };
    let ruff = ["--quiet", "--no-cache", "--config=pyproject.toml", "."];
    run_command(tool("ruff").arg("check").args(ruff))?;
    run_command(tool("ruff").args(["format", "--diff"]).args(ruff))?;
    let cache = python.join("mypy");
    run_command(tool("mypy").arg("--cache-dir").arg(cache).args(["--no-error-summary", "."]))?;
    let mut git = Command::new("git");
    let scripts = output_of(git.args(["ls-files", "--error-unmatch"]).args(SHELL_SCRIPTS).current_dir(root))?;
    run_command(Command::new(&shellcheck).args(scripts.lines()).current_dir(root))?;
    repository::run(root, work, &shellcheck)?;
    lint_go(root, work)?;
    lint_rust(root, work)
}

fn lint_go(root: &Path, work: &Path) -> Result<(), String> {
    let folder = tools::GO.install(work)?;
    say("==> gofmt and go vet");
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
    let folder = tools::PROTOC.install(work)?;
    say("==> rustfmt and clippy");
    let scripts = root.join("tests/conformance");
    let cargo = |subcommand| etcd_client_cargo(subcommand, &folder, &scripts);
    run_command(cargo("fmt").arg("--check"))?;
    // Unlike `cargo clippy`, this shares the compiled dependencies with the client's script.
    run_command(cargo("build").arg("--bin=load").env("RUSTC_WORKSPACE_WRAPPER", "clippy-driver"))
}
