//! Collects the licences of the libraries linked into a package. Most require their text to accompany every copy.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::Value;

/// The name prefixes of licence files.
const NAMES: [&str; 5] = ["LICENSE", "LICENCE", "COPYING", "NOTICE", "COPYRIGHT"];

/// The text of every licence, each once, below the libraries that it is about.
pub(super) fn of_libraries(root: &Path, package: &str) -> Result<Vec<u8>, String> {
    let linked = linked(root, package)?;
    let metadata = cargo(root, &["metadata", "--locked", "--format-version", "1"])?;
    let metadata: Value = serde_json::from_slice(&metadata).map_err(|cause| format!("cargo metadata: {cause}"))?;
    let packages = metadata["packages"].as_array().ok_or("cargo metadata lists no packages")?;
    let mut texts: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for package in packages {
        let text = |field: &str| package[field].as_str().unwrap_or_default();
        let name = format!("{} v{}", text("name"), text("version"));
        // Workspace crates have no `source`.
        if package["source"].is_null() || !linked.contains(&name) {
            continue;
        }
        let folder = Path::new(text("manifest_path")).parent().ok_or("a manifest path has no parent directory")?;
        let found = texts_in(folder)?;
        let licence = text("license");
        if found.is_empty() {
            let licence_text = format!("{licence}: the library does not include the licence text.\n");
            texts.entry(licence_text).or_default().push(name.clone());
        }
        for licence_text in found {
            texts.entry(licence_text).or_default().push(format!("{name} ({licence})"));
        }
    }
    let mut page = String::new();
    for (licence_text, names) in texts {
        page.push_str(&format!("{}\n\n{}\n\n{}\n\n", names.join("\n"), licence_text.trim_end(), "=".repeat(80)));
    }
    Ok(page.into_bytes())
}

/// Names and versions of all that `cargo tree` sees in a package.
fn linked(root: &Path, package: &str) -> Result<BTreeSet<String>, String> {
    let tree = ["tree", "--locked", "--package", package, "--edges", "normal", "--prefix", "none", "--format", "{p}"];
    let lines = String::from_utf8_lossy(&cargo(root, &tree)?).into_owned();
    // More may follow a version: a path, or that it is a macro.
    Ok(lines.lines().map(|line| line.split(' ').take(2).collect::<Vec<_>>().join(" ")).collect())
}

fn texts_in(folder: &Path) -> Result<Vec<String>, String> {
    let entries = fs::read_dir(folder).map_err(|cause| format!("reading {}: {cause}", folder.display()))?;
    let mut paths: Vec<_> =
        entries.filter_map(|entry| Some(entry.ok()?.path())).filter(|path| path.is_file()).collect();
    paths.retain(|path| {
        let name = path.file_name().unwrap_or_default().to_string_lossy().to_uppercase();
        NAMES.iter().any(|known| name.starts_with(known))
    });
    paths.sort();
    let read = |path: &Path| fs::read_to_string(path).map_err(|cause| format!("reading {}: {cause}", path.display()));
    paths.iter().map(|path| read(path)).collect()
}

fn cargo(root: &Path, arguments: &[&str]) -> Result<Vec<u8>, String> {
    let program = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let output = Command::new(program).args(arguments).current_dir(root).output();
    let output = output.map_err(|cause| format!("cargo {}: {cause}", arguments[0]))?;
    if output.status.success() {
        return Ok(output.stdout);
    }
    Err(format!("cargo {} failed: {}", arguments[0], String::from_utf8_lossy(&output.stderr)))
}
