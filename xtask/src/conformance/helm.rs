//! Lints the Helm chart, and checks the objects that it renders.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::tools::{PYTHON, Packages, Tool};
use super::{drive_python, run_command};
use crate::say;

/// Its name on the command line.
pub(super) const NAME: &str = "helm";

/// It is used if `helm` is not in `PATH`.
const HELM: Tool = Tool::new(NAME, &[Packages::Conda("kubernetes-helm=4.2.0")]);

/// Runs `tests/conformance/helm_chart.py`.
pub(super) fn run(root: &Path, work: &Path, binary: &Path) -> Result<(), String> {
    let python = PYTHON.install(work)?;
    let helm = find_helm(work)?;
    say("==> the Helm chart");
    let mut command = drive_python(&python, &root.join("tests/conformance/helm_chart.py"));
    run_command(command.env("SINEW", binary).env("HELM", helm))
}

fn find_helm(work: &Path) -> Result<PathBuf, String> {
    if Command::new(NAME).arg("--help").output().is_ok() {
        return Ok(NAME.into());
    }
    HELM.program(work, NAME)
}
