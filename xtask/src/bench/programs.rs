//! The three load programs of the table: their builds, and the processes that run steps.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use serde_json::Value;

use super::cases::Trial;
use super::options::Options;
use crate::conformance::python::build_package;
use crate::conformance::tools::{Packages, Tool};
use crate::{cargo, root, target};

const PYTHON: Tool = Tool::new("python-libraries", &[Packages::Python(&["etcd-client-py==0.6.1"])]);

/// A running load program; dropping it kills the process.
pub(super) struct Driver(Child);

/// Builds the programs that the trials need, unless the command line names them.
pub(super) fn build(root: &Path, options: &mut Options, trials: &[Trial]) -> Result<(), String> {
    let work = root.join(target(root)).join("bench");
    let cases = || trials.iter().flat_map(|trial| &trial.cases);
    let uses = |name| cases().any(|case| case.preparation.iter().chain([&case.measured]).any(|it| it.contains(name)));
    if options.grpc_load.is_none() {
        let folder = work.join("etcd-client");
        let manifest = "--manifest-path=tests/conformance/etcd_client/Cargo.toml";
        let arguments = ["build", "--release", "--locked", "--no-default-features", "--bin=load", manifest];
        cargo(root, &arguments, &[("CARGO_TARGET_DIR", &folder.to_string_lossy())])
            .map_err(|cause| format!("{cause}; the etcd-client library needs protoc"))?;
        options.grpc_load = Some(folder.join("release/load"));
    }
    if options.rust_load.is_none() && uses("rust ") {
        cargo(root, &["build", "--release", "--locked", "--example=load"], &[])?;
        options.rust_load = Some(root.join(target(root)).join("release/examples/load"));
    }
    if options.python.is_none() && uses("python ") {
        options.python = Some(PYTHON.install(&work)?.join("bin/python"));
        options.python_path = Some(build_package(root, &work, "release")?);
    }
    Ok(())
}

impl Driver {
    /// Returns once the program has connected. A library has one connection.
    pub(super) fn start(
        options: &Options,
        name: &str,
        is_etcd: bool,
        endpoints: &str,
        keys: u64,
    ) -> Result<Self, String> {
        let program = match name {
            "python" => &options.python,
            "rust" if !is_etcd => &options.rust_load,
            _ => &options.grpc_load,
        };
        let mut command = Command::new(program.as_ref().expect("it is built before the first case"));
        command.env_clear().envs(options.python_path.as_ref().map(|path| ("PYTHONPATH", path)));
        if name == "python" {
            command.arg("-B").arg(root().join("python/tests/benchmark.py")).arg(if is_etcd { "etcd" } else { "sinew" });
        }
        command.args([endpoints, &keys.to_string()]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut driver = Self(command.spawn().map_err(|cause| format!("starting {command:?}: {cause}"))?);
        driver.run(if name == "grpc" { "connect" } else { "connect connections=1" })?;
        Ok(driver)
    }

    pub(super) fn id(&self) -> u32 {
        self.0.id()
    }

    pub(super) fn run(&mut self, step: &str) -> Result<Value, String> {
        let input = self.0.stdin.as_mut().expect("it is a pipe");
        input.write_all(format!("{step}\n").as_bytes()).map_err(|cause| cause.to_string())?;
        // A program prints only one line for each step, so the buffer holds nothing else.
        let line = BufReader::new(self.0.stdout.as_mut().expect("it is a pipe")).lines().next().and_then(Result::ok);
        serde_json::from_str(&line.ok_or("the program failed, see above")?).map_err(|cause| cause.to_string())
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        // An error means that the process has already exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
