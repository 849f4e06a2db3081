//! The linters of shell scripts, GitHub workflows and Helm charts.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::tree::{has_extension, read};
use super::{Linter, Tree};
use crate::conformance::tools::{self, Packages, Tool};

const SHELLCHECK_TOOL: Tool = Tool::new("shellcheck", &[Packages::Conda("shellcheck=0.11.0")]);
const ACTIONLINT_TOOL: Tool = Tool::new("actionlint", &[Packages::Conda("actionlint=1.7.12")]);

pub(super) const SHELLCHECK: Linter = Linter {
    name: "shellcheck",
    run: shellcheck,
    planted: &[("packaging/preinst", "#!/bin/sh\nrm $1\n"), ("sourced.sh", "# shellcheck shell=bash\nunused=1\n")],
    findings: &["SC2086", "SC2034"],
};

pub(super) const ACTIONLINT: Linter = Linter {
    name: "actionlint",
    run: actionlint,
    planted: &[(
        ".github/workflows/planted.yml",
        "on: no_such_event\njobs: { planted: { runs-on: ubuntu-24.04, steps: [{ run: 'echo $UNQUOTED' }] } }",
    )],
    findings: &["[events]", "SC2086"],
};

/// This lints the default values. The conformance check `helm` renders the chart with others.
pub(super) const HELM: Linter = Linter {
    name: "helm",
    run: helm,
    planted: &[
        ("planted/Chart.yaml", "{ apiVersion: v2, name: planted, version: 1.0.0 }"),
        ("planted/templates/secret.yaml", "{ apiVersion: v1, kind: Secret, metadata: { name: Invalid_Name } }"),
    ],
    findings: &["Invalid_Name"],
};

fn shellcheck(tree: &mut Tree) -> Result<(), String> {
    let mut scripts = Vec::new();
    for file in &tree.files {
        if is_shell_script(file, &read(file)?) {
            scripts.push(file);
        }
    }
    tree.run(Command::new(shellcheck_program(tree)?).args(scripts).current_dir(tree.root))
}

fn actionlint(tree: &mut Tree) -> Result<(), String> {
    let mut actionlint = Command::new(ACTIONLINT_TOOL.program(tree.work, "actionlint")?);
    tree.run(actionlint.arg("-shellcheck").arg(shellcheck_program(tree)?).current_dir(tree.root))
}

fn helm(tree: &mut Tree) -> Result<(), String> {
    let mut helm = Command::new(tools::HELM.program(tree.work, "helm")?);
    tree.run(helm.args(["lint", "--strict"]).args(tree.directories_with("Chart.yaml")))
}

fn shellcheck_program(tree: &Tree) -> Result<PathBuf, String> {
    SHELLCHECK_TOOL.program(tree.work, "shellcheck")
}

/// A script that is run names its shell in the first line. One that is only sourced has nothing but its extension.
fn is_shell_script(path: &Path, bytes: &[u8]) -> bool {
    let first_line = bytes.split(|byte| *byte == b'\n').next().unwrap_or_default();
    let interpreter = String::from_utf8_lossy(first_line.strip_prefix(b"#!").unwrap_or_default());
    let names_shell = interpreter.split([' ', '/']).any(|word| ["sh", "bash", "dash"].contains(&word));
    names_shell || has_extension(path, &["sh", "bash"])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scripts_are_recognized_by_their_first_line_or_their_extension() {
        let check = |path: &str, text: &str| is_shell_script(Path::new(path), text.as_bytes());
        assert!(check("postinst", "#!/bin/sh -e\n"));
        assert!(check("run", "#!/usr/bin/env bash\n"));
        assert!(check("steps.sh", "# Functions.\n"));
        assert!(!check("make.py", "#!/usr/bin/env python3\n"));
        assert!(!check("page.md", "Run it with sh\n#!/bin/sh\n"));
        assert!(!check("empty", ""));
    }
}
