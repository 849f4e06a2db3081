//! The scenario `queues`: Python workers on one member, beside RQ and Celery on a Redis that syncs every write.
//!
//! This starts the servers, and `python/tests/benchmark_queues.py` measures.

use std::net::TcpStream;
use std::path::absolute;
use std::process::Command;

use super::scenario::{Run, TIMEOUT, wait};
use crate::cluster::{Process, free_ports};
use crate::conformance::python::build_package;
use crate::conformance::run_command;
use crate::conformance::tools::{Packages, Tool};
use crate::target;

const LIBRARIES: Tool = Tool::new(
    "queue-libraries",
    &[Packages::Python(&[
        "celery==5.7.0",
        // Celery's transport for Redis imports it without declaring it.
        "packaging==26.4",
        "redis==8.2.1",
        "rq==3.1.0",
    ])],
);
const ROUNDS: u32 = 3;
const ROUND_SECONDS: f64 = 2.0;

pub(super) fn measure(run: &Run) -> Result<(), String> {
    let port = free_ports(1)?[0];
    let _redis = start_redis(run, port)?;
    let work = absolute(target(run.root).join("bench")).map_err(|cause| format!("the target directory: {cause}"))?;
    let libraries = LIBRARIES.install(&work)?;
    let installed = build_package(run.root, &work, "release")?;
    let deployment = run.start(1, "")?;
    let package = run.root.join("python");

    let mut python = Command::new(libraries.join("bin/python"));
    python.arg(package.join("tests/benchmark_queues.py")).current_dir(&run.data);
    python.arg(run.rounds(ROUNDS).to_string());
    python.arg(run.options.round_seconds.unwrap_or(ROUND_SECONDS).to_string());
    // A developer's settings, such as `CELERY_BROKER_URL`, must not direct the load to another server.
    python.env_clear().envs(std::env::var_os("LD_LIBRARY_PATH").map(|path| ("LD_LIBRARY_PATH", path)));
    python.env("PYTHONPATH", format!("{}:{}/tests", installed.display(), package.display()));
    python.env("PYTHONPYCACHEPREFIX", libraries.join("cache"));
    python.env("SINEW_ENDPOINTS", deployment.cluster.endpoints());
    python.env("BENCHMARK_REDIS_URL", format!("redis://127.0.0.1:{port}"));
    run_command(&mut python)
}

fn start_redis(run: &Run, port: u16) -> Result<Process, String> {
    let mut command = Command::new("redis-server");
    command.args(["--bind", "127.0.0.1", "--port", &port.to_string()]).current_dir(&run.data);
    command.args(["--appendonly", "yes", "--appendfsync", "always", "--save", ""]);
    let redis = Process::spawn(&mut command, &run.data.join("redis.log"))
        .map_err(|cause| format!("{cause}; install Redis (Debian: redis-server)"))?;
    wait("Redis to listen", TIMEOUT, || Ok(TcpStream::connect(("127.0.0.1", port)).is_ok()))?;
    Ok(redis)
}
