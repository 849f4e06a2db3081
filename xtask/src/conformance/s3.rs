//! Runs the black-box tests that need an S3 server. They start it themselves, on loopback, because they also kill it.

use std::path::Path;
use std::process::Command;

use super::run_command;
use super::tools::{Packages, Tool};
use crate::say;

/// Its name on the command line.
pub(super) const NAME: &str = "s3";

const MINIO: Tool = Tool::new(NAME, &[Packages::Conda("minio-server=2025.01.20")]);

pub(super) fn run(root: &Path, work: &Path, binary: &Path) -> Result<(), String> {
    let server = MINIO.program(work, "minio")?;
    say("==> backups to MinIO");
    let mut tests = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    tests.args(["test", "--test", "black_box", "--", "--ignored", "minio::"]).current_dir(root);
    run_command(tests.env("SINEW_TEST_BINARY", binary).env("SINEW_TEST_MINIO", server))
}
