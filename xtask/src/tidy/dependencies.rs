//! Checks the dependencies between crates: each may use only lower layers, and asynchronous libraries stay above the
//! purity line.
//!
//! `ARCHITECTURE.md` shows the layers. Add a new dependency to the table below in a commit of its own.

use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

use super::Violation;

/// Every crate of the project and the crates of the project it may depend on, tests included.
const ALLOWED: &[(&str, &[&str])] = &[
    ("base", &[]),
    ("check", &[]),
    // For the tests of any crate that decodes bytes.
    ("fuzz", &["base"]),
    ("kernel", &["base"]),
    ("txn", &["base", "fuzz"]),
    // It applies the entries of transactions over several groups.
    ("mvcc", &["base", "txn", "fuzz"]),
    ("placement", &["base", "fuzz"]),
    ("watch_hub", &["base", "mvcc"]),
    ("node", &["base", "kernel", "mvcc", "placement", "txn", "fuzz", "watch_hub"]),
    ("jobs", &["base", "mvcc"]),
    ("explore", &["base", "kernel", "mvcc", "node", "placement", "txn"]),
    ("durable", &[]),
    ("duty", &[]),
    ("platform", &[]),
    ("storage", &["base", "platform", "kernel", "mvcc", "durable", "fuzz", "test_machine"]),
    ("api", &[]),
    ("etcd_files", &["base", "mvcc", "api", "fuzz"]),
    ("archive", &["durable", "tls", "api", "base", "fuzz"]),
    ("client", &["api", "tls", "fake_server"]),
    ("tls", &["base", "durable"]),
    (
        "member",
        &[
            "base",
            "platform",
            "duty",
            "kernel",
            "mvcc",
            "txn",
            "node",
            "watch_hub",
            "placement",
            "storage",
            "api",
            "tls",
            "fuzz",
        ],
    ),
    (
        "api_server",
        &[
            "base",
            "mvcc",
            "txn",
            "node",
            "watch_hub",
            "placement",
            "jobs",
            "storage",
            "api",
            "tls",
            "connect",
            "member",
            "fuzz",
        ],
    ),
    (
        "offline",
        &["base", "kernel", "mvcc", "node", "placement", "jobs", "durable", "storage", "api", "etcd_files", "member"],
    ),
    ("edge", &["base", "mvcc", "node", "watch_hub", "storage", "api", "tls", "connect", "member", "api_server"]),
    ("server", &["base", "kernel", "mvcc", "node", "placement", "storage", "member", "api_server", "offline"]),
    ("sim", &["base", "kernel", "mvcc", "txn", "placement", "node", "watch_hub", "jobs", "storage", "check"]),
    // For tests only.
    ("fake_server", &[]),
    ("test_machine", &[]),
    // The command-line tools. They do not depend on `node` or `member`, so they compile in parallel with those.
    ("connect", &["base", "platform", "api", "client", "tls", "fake_server"]),
    ("ctl", &["base", "platform", "duty", "mvcc", "placement", "api", "archive", "client", "txn", "jobs", "connect"]),
    ("check_cluster", &["base", "mvcc", "api", "check", "connect"]),
    ("bench", &["base", "platform", "mvcc", "api", "tls", "connect", "fake_server"]),
    // The binary. It uses xtask only in tests.
    (
        "sinew",
        &[
            "base",
            "platform",
            "kernel",
            "node",
            "placement",
            "storage",
            "api",
            "member",
            "edge",
            "offline",
            "server",
            "check",
            "tls",
            "txn",
            "sim",
            "connect",
            "ctl",
            "bench",
            "check_cluster",
            "mvcc",
            "jobs",
            "archive",
            "fake_server",
            "test_machine",
            "xtask",
            "client",
            "etcd_files",
            "durable",
        ],
    ),
    ("xtask", &[]),
];

/// Crates that may use sockets, tasks and protobuf.
const ASYNC_CRATES: &[&str] = &[
    "api",
    "api_server",
    "bench",
    "check_cluster",
    "client",
    "connect",
    "ctl",
    "edge",
    "etcd_files",
    "archive",
    "fake_server",
    "member",
    "offline",
    "platform",
    "server",
    "sinew",
    "tls",
    "xtask",
];

/// Libraries that only those crates may use; `tonic-health` and the like count as `tonic`.
const ASYNC_LIBRARIES: &[&str] = &["tokio", "tonic", "prost", "hyper", "h2", "tower", "axum"];

/// The packages of the workspace, from `cargo metadata`, without asking the network.
///
/// # Errors
/// Cargo could not be run, or failed.
pub fn metadata(root: &Path) -> Result<Value, String> {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let output = Command::new(cargo)
        .args(["metadata", "--no-deps", "--format-version", "1", "--offline"])
        .current_dir(root)
        .output()
        .map_err(|cause| format!("running cargo metadata: {cause}"))?;
    if !output.status.success() {
        return Err(format!("cargo metadata failed: {}", String::from_utf8_lossy(&output.stderr)));
    }
    serde_json::from_slice(&output.stdout).map_err(|cause| format!("cargo metadata is not JSON: {cause}"))
}

/// Returns every dependency that is not allowed.
///
/// # Errors
/// The metadata does not have the shape that cargo documents.
pub fn check(metadata: &Value) -> Result<Vec<Violation>, String> {
    let mut violations = Vec::new();
    for package in array(metadata, "packages")? {
        let name = short_name(text(package, "name")?);
        let manifest = PathBuf::from(format!("Cargo.toml of {name}"));
        let Some((_, allowed)) = ALLOWED.iter().find(|(known, _)| *known == name) else {
            let message =
                format!("crate {name} is not in the table of dependencies: add it there and to ARCHITECTURE.md");
            violations.push(Violation::new(manifest, 0, message));
            continue;
        };
        for dependency in array(package, "dependencies")? {
            let target = short_name(text(dependency, "name")?);
            let ours = ALLOWED.iter().any(|(known, _)| *known == target);
            if ours && target != name && !allowed.contains(&target) {
                violations.push(Violation::new(
                    &manifest,
                    0,
                    format!("{name} must not depend on {target}: it may use only lower layers"),
                ));
            }
            if is_async(target) && !ASYNC_CRATES.contains(&name) {
                let message =
                    format!("{name} must not depend on {target}: sockets and tasks live above the purity line");
                violations.push(Violation::new(&manifest, 0, message));
            }
        }
    }
    Ok(violations)
}

/// Published packages have a prefix, which the tables above omit.
fn short_name(package: &str) -> &str {
    package.trim_prefix("sinew-")
}

fn is_async(library: &str) -> bool {
    ASYNC_LIBRARIES
        .iter()
        .any(|known| library == *known || library.strip_prefix(known).is_some_and(|rest| rest.starts_with('-')))
}

fn array<'a>(value: &'a Value, field: &str) -> Result<&'a Vec<Value>, String> {
    value[field].as_array().ok_or_else(|| format!("cargo metadata has no list {field}"))
}

fn text<'a>(value: &'a Value, field: &str) -> Result<&'a str, String> {
    value[field].as_str().ok_or_else(|| format!("cargo metadata has no text {field}"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn messages(name: &str, dependency: &str) -> Vec<String> {
        let metadata = json!({"packages": [{"name": name, "dependencies": [{"name": dependency}]}]});
        check(&metadata).expect("well-formed").into_iter().map(|violation| violation.message).collect()
    }

    #[test]
    fn a_dependency_on_a_higher_layer_is_refused() {
        assert_eq!(messages("kernel", "mvcc"), ["kernel must not depend on mvcc: it may use only lower layers"]);
        assert_eq!(messages("node", "storage"), ["node must not depend on storage: it may use only lower layers"]);
        assert_eq!(messages("api", "server"), ["api must not depend on server: it may use only lower layers"]);
        assert!(messages("server", "node").is_empty());
    }

    #[test]
    fn tokio_below_the_purity_line_is_refused() {
        assert_eq!(messages("storage", "tonic-health").len(), 1);
        assert_eq!(messages("node", "tokio").len(), 1);
        assert!(messages("server", "tokio").is_empty());
        assert!(messages("base", "tokenizer").is_empty());
    }

    #[test]
    fn an_unlisted_crate_is_refused() {
        assert_eq!(messages("surprise", "bytes").len(), 1);
    }
}
