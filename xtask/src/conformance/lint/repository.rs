//! Lints the workspace's dependencies with cargo-machete and cargo-deny, and the workflows with actionlint.
//!
//! Each tool must first find planted violations with the same arguments and settings. Otherwise a mistake in those
//! could disable a check unnoticed.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::cluster::clear;
use crate::conformance::run_command;
use crate::conformance::tools::{Packages, Tool};
use crate::{output_of, say};

const MACHETE: Tool = Tool::new("cargo-machete", &[Packages::Conda("cargo-machete=0.9.1")]);
/// `.github/workflows/weekly.yml` installs the same version.
const DENY: Tool = Tool::new("cargo-deny", &[Packages::Conda("cargo-deny=0.19.0")]);
const ACTIONLINT: Tool = Tool::new("actionlint", &[Packages::Conda("actionlint=1.7.12")]);

/// A workspace whose package has an unused dependency from git, and a licence that is not allowed.
const PLANTED: [(&str, &str); 6] = [
    ("Cargo.toml", "workspace = { members = ['crates/planted'], exclude = ['library'] }"),
    (
        "crates/planted/Cargo.toml",
        "package = { name = 'planted', license = 'GPL-3.0-only' }\ndev-dependencies.never_used.git = 'LIBRARY_URL'",
    ),
    ("crates/planted/src/lib.rs", ""),
    ("library/Cargo.toml", "package = { name = 'never_used', license = 'MIT' }"),
    ("library/src/lib.rs", ""),
    (
        ".github/workflows/planted.yml",
        "on: no_such_event\njobs: { planted: { runs-on: ubuntu-24.04, steps: [{ run: 'echo $UNQUOTED' }] } }",
    ),
];

/// Checks the repository at `root`. actionlint passes the workflows' scripts to `shellcheck`.
pub(super) fn run(root: &Path, work: &Path, shellcheck: &Path) -> Result<(), String> {
    let planted = work.join("planted");
    plant(&planted)?;
    let check = |command: &mut Command, findings: &[&str]| {
        expect_findings(command, &planted, findings)?;
        run_command(command.current_dir(root))
    };
    say("==> cargo-machete, cargo-deny and actionlint");

    let mut machete = Command::new(MACHETE.program(work, "cargo-machete")?);
    // Without metadata it ignores dev-dependencies. With `CARGO` set, it may take an argument for its subcommand name.
    check(machete.args(["--with-metadata", "crates", "xtask"]).env_remove("CARGO"), &["never_used"])?;

    let mut deny = Command::new(DENY.program(work, "cargo-deny")?);
    deny.args(["--workspace", "check", "licenses", "sources", "--config"]).arg(root.join("deny.toml"));
    check(&mut deny, &["error[rejected]", "error[source-not-allowed]"])?;

    let mut actionlint = Command::new(ACTIONLINT.program(work, "actionlint")?);
    check(actionlint.arg("-shellcheck").arg(shellcheck), &["[events]", "SC2086"])
}

fn plant(folder: &Path) -> Result<(), String> {
    clear(folder)?;
    clear(&folder.join("xtask"))?;
    let library = folder.join("library");
    for (path, text) in PLANTED {
        let (path, text) = (folder.join(path), text.replace("LIBRARY_URL", &format!("file://{}", library.display())));
        let written = path.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| fs::write(&path, text));
        written.map_err(|cause| format!("writing {}: {cause}", path.display()))?;
    }
    let commit = "-c user.name=Sinew -c user.email=sinew@example.com commit --message=planted";
    for (directory, arguments) in [(folder, "init"), (&library, "init"), (&library, "add ."), (&library, commit)] {
        // The user's settings could require a signature, and a hook's variables would select the real repository.
        let mut git = Command::new("git");
        git.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        // With fixed dates, cargo caches one checkout instead of one for each run.
        git.envs(["GIT_AUTHOR_DATE", "GIT_COMMITTER_DATE"].map(|name| (name, "2020-01-01T00:00:00Z")));
        output_of(git.args(arguments.split(' ')).current_dir(directory))?;
    }
    Ok(())
}

/// Fails unless `command` fails in the workspace `planted`, and prints all of `findings`.
fn expect_findings(command: &mut Command, planted: &Path, findings: &[&str]) -> Result<(), String> {
    let output = command.current_dir(planted).env("CARGO_TERM_COLOR", "never").output();
    let output = output.map_err(|cause| format!("{command:?} could not be started: {cause}"))?;
    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    if output.status.success() || !findings.iter().all(|finding| printed.contains(finding)) {
        return Err(format!("{command:?} must fail with {findings:?} ({}):\n{printed}", output.status));
    }
    Ok(())
}
