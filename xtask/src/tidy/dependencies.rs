//! Checks the dependencies between crates: each may use only its own folder and the earlier ones, and asynchronous
//! libraries stay out of the deterministic crates. `ARCHITECTURE.md` describes the folders.

use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

use super::Violation;

/// The folders of `crates`, in order. The last is the binary itself.
const FOLDERS: [&str; 7] = ["core", "os", "client", "server", "verify", "tools", "sinew"];

/// The crates that the tests of any crate may use, and no other code.
const TEST_HELPERS: [&str; 4] = ["fuzz", "fake_server", "test_machine", "xtask"];

/// What the order of the folders would allow: these crates or folders, what they must not use, and why.
const FORBIDDEN: &[(&[&str], &[&str], &str)] = &[
    (&["kernel", "mvcc"], &["kernel", "mvcc"], "consensus and the state machine know nothing of each other"),
    (&["check"], &["core", "os", "client", "server"], "the checker shares no code with the store"),
    (&["client", "tools"], &["node", "procedures", "server", "sim"], "clients compile in parallel with the server"),
];

/// The crates and folders that the simulator runs, or that judge its results.
const DETERMINISTIC: [&str; 5] = ["core", "storage", "sim", "explore", "check"];

/// Libraries that those must not use; `tonic-health` and the like count as `tonic`.
const ASYNC_LIBRARIES: &[&str] = &["tokio", "tonic", "prost", "hyper", "h2", "tower", "axum"];

/// A crate of the workspace.
#[derive(Clone, Copy)]
struct Crate<'a> {
    name: &'a str,
    /// Its position in [`FOLDERS`], if it is in one.
    folder: Option<usize>,
}

impl<'a> Crate<'a> {
    fn new(package: &'a str, root: &Path, directory: &Path) -> Self {
        // The binding is beside its Python package, and has the rules of a client.
        let directory =
            if directory.starts_with(root.join("python")) { &root.join("crates/client") } else { directory };
        let folder = FOLDERS.iter().position(|folder| directory.starts_with(root.join("crates").join(folder)));
        Self { name: short_name(package), folder }
    }

    /// Whether the list names this crate or its folder.
    fn is_in(self, names: &[&str]) -> bool {
        names.contains(&self.name) || self.folder.is_some_and(|folder| names.contains(&FOLDERS[folder]))
    }

    /// Why this crate must not depend on `target`, if it must not.
    fn objection(self, target: Self, is_for_tests: bool) -> Option<&'static str> {
        if TEST_HELPERS.contains(&target.name) {
            return (!is_for_tests).then_some("only tests may use it");
        }
        if target.folder > self.folder {
            return Some("it may use only its own folder and the earlier ones");
        }
        let rule = FORBIDDEN.iter().find(|(users, targets, _)| self.is_in(users) && target.is_in(targets));
        rule.map(|(.., reason)| *reason)
    }
}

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
    let root = Path::new(text(metadata, "workspace_root")?);
    let mut violations = Vec::new();
    for package in array(metadata, "packages")? {
        let user = Crate::new(text(package, "name")?, root, Path::new(text(package, "manifest_path")?));
        let name = user.name;
        let manifest = PathBuf::from(format!("Cargo.toml of {name}"));
        if user.folder.is_none() && name != "xtask" {
            let message = format!("{name} is in none of the folders of crates: {}", FOLDERS.join(", "));
            violations.push(Violation::new(manifest, 0, message));
            continue;
        }
        for dependency in array(package, "dependencies")? {
            let target = text(dependency, "name")?;
            let objection = match dependency["path"].as_str() {
                Some(path) => user.objection(Crate::new(target, root, Path::new(path)), dependency["kind"] == "dev"),
                None if is_async(target) && user.is_in(&DETERMINISTIC) => Some("it must stay deterministic"),
                None => None,
            };
            if let Some(reason) = objection {
                violations.push(Violation::new(&manifest, 0, format!("{name} must not depend on {target}: {reason}")));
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

    /// The violations of a crate at `user` below `crates`, which depends on a library or on the crate at `target`.
    fn messages(user: &str, target: &str, kind: Option<&str>) -> Vec<String> {
        let name = |path: &str| path.rsplit('/').next().map(str::to_owned);
        let path = target.contains('/').then(|| format!("/workspace/crates/{target}"));
        let package = json!({
            "name": name(user),
            "manifest_path": format!("/workspace/crates/{user}/Cargo.toml"),
            "dependencies": [{"name": name(target), "path": path, "kind": kind}],
        });
        let metadata = json!({"workspace_root": "/workspace", "packages": [package]});
        check(&metadata).expect("well-formed").into_iter().map(|violation| violation.message).collect()
    }

    #[test]
    fn a_dependency_on_a_later_folder_is_refused() {
        let expected = ["node must not depend on storage: it may use only its own folder and the earlier ones"];
        assert_eq!(messages("core/node", "server/storage", None), expected);
        assert_eq!(messages("core/node", "server/storage", Some("dev")), expected);
        assert!(messages("server/member", "core/node", None).is_empty());
        assert!(messages("server/member", "server/storage", None).is_empty());
    }

    #[test]
    fn forbidden_pairs_are_refused() {
        for (user, target) in [
            ("core/kernel", "core/mvcc"),
            ("core/mvcc", "core/kernel"),
            ("verify/check", "core/base"),
            ("tools/ctl", "server/member"),
            ("client/connect", "core/node"),
        ] {
            assert_eq!(messages(user, target, None).len(), 1, "{user} may use {target}");
        }
    }

    #[test]
    fn only_tests_may_use_the_test_helpers() {
        assert!(messages("core/mvcc", "verify/fuzz", Some("dev")).is_empty());
        assert_eq!(messages("tools/ctl", "verify/fuzz", None).len(), 1);
    }

    #[test]
    fn tokio_in_a_deterministic_crate_is_refused() {
        assert_eq!(messages("server/storage", "tonic-health", None).len(), 1);
        assert_eq!(messages("core/node", "tokio", None).len(), 1);
        assert!(messages("server/server", "tokio", None).is_empty());
        assert!(messages("core/base", "tokenizer", None).is_empty());
    }

    #[test]
    fn a_crate_outside_the_folders_is_refused() {
        assert_eq!(messages("surprise", "bytes", None).len(), 1);
    }
}
