//! Runs the Python examples of `docs/jobs.md` against a Sinew cluster. etcd has no jobs, so there is nothing to compare
//! with; the test verifies that every task was counted exactly once.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use super::{install, install_python, run_command, scratch, start_cluster};
use crate::say;

/// What it is called on the command line.
pub(super) const NAME: &str = "jobs";

/// The number of tasks: more than two workers can hold at once.
const TASKS: usize = 500;

/// The example worker, patched to report that it holds a task and never finish it.
const VICTIM: &str = "import sys, time, jobs_worker
jobs_worker.work = lambda payload: (print('held', flush=True), time.sleep(600))
jobs_worker.serve(sys.argv[1], 'words', {})";

/// Has a program submit a job and wait for its results, while two workers run of which one is killed on the way.
pub(super) fn run(root: &Path, work: &Path, binary: &Path) -> Result<(), String> {
    install(NAME, work, |folder| install_python(folder, &["grpcio-tools==1.66.2", "setuptools<80"]))?;
    let folder = work.join(NAME);
    let python = folder.join("bin/python");
    let stubs = folder.join("stubs");
    fs::create_dir_all(&stubs).map_err(|cause| format!("creating {}: {cause}", stubs.display()))?;
    let proto = root.join("proto");
    let mut generate = Command::new(&python);
    generate.args(["-m", "grpc_tools.protoc", "-I"]).arg(&proto);
    for out in ["python_out", "grpc_python_out"] {
        generate.arg(format!("--{out}={}", stubs.display()));
    }
    let files = ["sinew/jobs", "etcdserverpb/kv", "etcdserverpb/header", "mvccpb/kv"];
    run_command(generate.args(files.map(|file| format!("{file}.proto"))))?;

    say("==> jobs, with workers in Python");
    let cluster = start_cluster(binary, &scratch(work).join("cluster"), Some("raft"), &[], None)?;
    let endpoints = cluster.endpoints();
    let tasks = folder.join("tasks.txt");
    let lines: String = (0..TASKS).map(|at| format!("{}\n", "word ".repeat(at % 7 + 1))).collect();
    fs::write(&tasks, lines).map_err(|cause| format!("writing {}: {cause}", tasks.display()))?;
    let sinew = |arguments: &[&str]| {
        let mut command = Command::new(binary);
        command.args(["job", "--endpoints", &endpoints]).args(arguments);
        command
    };
    let script = |name: &str, endpoints: &str| {
        let mut command = Command::new(&python);
        command.arg(root.join("tests/conformance").join(name)).arg(endpoints).arg("words");
        command.env("PYTHONPATH", &stubs).stdin(Stdio::null());
        command
    };
    let first = endpoints.split(',').next().unwrap_or_default();
    let mut submitter = script("jobs_submit.py", first);
    let submitter = submitter.arg(&tasks).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let mut submitter = submitter.map_err(|cause| format!("starting the submitter: {cause}"))?;
    // The submitter reports when all tasks are submitted, then waits for the results.
    let mut first_line = String::new();
    let read = submitter.stderr.take().map(|errors| BufReader::new(errors).read_line(&mut first_line));
    if !matches!(read, Some(Ok(_))) || first_line.trim() != format!("submitted {TASKS}") {
        return Err(format!("a program in Python could not submit a job: {first_line}"));
    }
    let mut victim = Command::new(&python);
    victim.args(["-B", "-c", VICTIM, first]).current_dir(root.join("tests/conformance"));
    let victim = victim.env("PYTHONPATH", &stubs).stdout(Stdio::piped()).spawn();
    let mut victim = victim.map_err(|cause| format!("starting a worker: {cause}"))?;
    if victim.stdout.take().and_then(|out| BufReader::new(out).lines().next()).is_none() {
        return Err("a worker in Python ended before it held a task".to_owned());
    }
    let other = script("jobs_worker.py", &endpoints).spawn();
    let mut other = other.map_err(|cause| format!("starting a worker: {cause}"))?;
    let killed = victim.kill().and_then(|()| victim.wait());
    killed.map_err(|cause| format!("killing a worker: {cause}"))?;
    let ended = other.wait().map_err(|cause| format!("waiting for a worker: {cause}"))?;
    if !ended.success() {
        return Err(format!("a worker in Python failed: {ended}\n{}", cluster.logs()));
    }
    run_command(&mut sinew(&["verify", "words"]))?;
    let status = sinew(&["status", "words", "-w", "json"]).output().map_err(|cause| format!("job status: {cause}"))?;
    let status: serde_json::Value = serde_json::from_slice(&status.stdout).unwrap_or_default();
    if status["tasks"]["repeated_after_loss"].as_u64().unwrap_or(0) == 0 {
        return Err(format!("the killed worker lost no task: {status}"));
    }
    let submitted = submitter.wait_with_output().map_err(|cause| format!("waiting for the submitter: {cause}"))?;
    let expected: String = (0..TASKS).map(|at| format!("{}\n", at % 7 + 1)).collect();
    match submitted.status.success() && String::from_utf8_lossy(&submitted.stdout) == expected {
        true => Ok(()),
        false => Err("the workers' results differ from the expected word counts".to_owned()),
    }
}
