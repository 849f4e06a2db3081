//! Lints the Helm chart, and runs its pods and the services of the Compose file as local processes.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::{PYTHON, drive_python, install, install_conda, install_requirements, run_command, scratch};
use crate::cluster::{clear, free_ports, joined};
use crate::say;

/// Its name on the command line.
pub(super) const NAME: &str = "helm";

/// The package of conda-forge that is used if `helm` is not in `PATH`.
const PACKAGE: &str = "kubernetes-helm=4.2.0";
/// For clients, peers and probes. Each pod has its own loopback address.
const PORTS: usize = 3;

/// Runs `tests/conformance/helm_chart.py`.
pub(super) fn run(root: &Path, work: &Path, binary: &Path) -> Result<(), String> {
    install(PYTHON, work, install_requirements)?;
    let helm = find_helm(work)?;
    say("==> the Helm chart and the Compose file");
    let data = scratch(work).join("pods");
    clear(&data)?;
    let mut command = drive_python(&work.join(PYTHON), &root.join("tests/conformance/helm_chart.py"));
    command.env("SINEW", binary).env("HELM", helm).env("DATA", &data);
    run_command(command.env("PORTS", joined(&free_ports(PORTS)?)))
}

fn find_helm(work: &Path) -> Result<PathBuf, String> {
    if Command::new(NAME).arg("--help").output().is_ok() {
        return Ok(NAME.into());
    }
    Ok(install_conda(NAME, work, PACKAGE)?.join(NAME))
}
