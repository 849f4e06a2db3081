//! Checks the objects that the Helm chart renders, and evaluates the alerts with and without the chart.

use std::path::Path;

use super::tools::{HELM, PYTHON, Packages, Tool};
use super::{drive_python, run_command};
use crate::say;

/// Their names on the command line.
pub(super) const NAME: &str = "helm";
pub(super) const ALERTS: &str = "alerts";

/// Debian's release is later than that of conda-forge.
const PROMTOOL: Tool = Tool::new("promtool", &[Packages::Debian(&["prometheus"])]);

/// Runs `tests/conformance/helm_chart.py`.
pub(super) fn run(root: &Path, work: &Path, binary: &Path) -> Result<(), String> {
    let mut command = drive_python(&PYTHON.install(work)?, &root.join("tests/conformance/helm_chart.py"));
    command.env("SINEW", binary).env("HELM", HELM.program(work, "helm")?);
    say("==> the Helm chart");
    run_command(&mut command)
}

/// Runs `tests/conformance/alerts.py`.
pub(super) fn alerts(root: &Path, work: &Path) -> Result<(), String> {
    let mut command = drive_python(&PYTHON.install(work)?, &root.join("tests/conformance/alerts.py"));
    command.env("PROMTOOL", PROMTOOL.install(work)?.join("usr/bin/promtool")).env("HELM", HELM.program(work, "helm")?);
    say("==> the alerts");
    run_command(&mut command)
}
