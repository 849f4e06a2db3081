//! Lints the Helm chart, and checks the objects that it renders.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::{PYTHON, drive_python, install, install_conda, install_requirements, run_command};
use crate::say;

/// Its name on the command line.
pub(super) const NAME: &str = "helm";

/// The package of conda-forge that is used if `helm` is not in `PATH`.
const PACKAGE: &str = "kubernetes-helm=4.2.0";

/// Runs `tests/conformance/helm_chart.py`.
pub(super) fn run(root: &Path, work: &Path, binary: &Path) -> Result<(), String> {
    install(PYTHON, work, install_requirements)?;
    let helm = find_helm(work)?;
    say("==> the Helm chart");
    let mut command = drive_python(&work.join(PYTHON), &root.join("tests/conformance/helm_chart.py"));
    run_command(command.env("SINEW", binary).env("HELM", helm))
}

fn find_helm(work: &Path) -> Result<PathBuf, String> {
    if Command::new(NAME).arg("--help").output().is_ok() {
        return Ok(NAME.into());
    }
    Ok(install_conda(NAME, work, PACKAGE)?.join(NAME))
}
