//! The linters of Rust. They run in each workspace, which is a directory with a lock file.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::{Linter, Tree};
use crate::conformance::tools::PROTOC;
use crate::conformance::use_protoc;
use crate::tidy::source::is_generated;

const MANIFEST: &str = "package = { name = 'planted', edition = '2024' }\n[workspace]\n";
const LOCK: &str = "version = 4\n\n[[package]]\nname = \"planted\"\nversion = \"0.0.0\"\n";
/// Two workspaces, and a file that neither of them compiles.
const PLANTED: &[(&str, &str)] = &[
    ("Cargo.toml", MANIFEST),
    ("Cargo.lock", LOCK),
    ("src/lib.rs", "/// [`first_link`]\nfn _private() {}\n"),
    ("tests/planted.rs", "#[test]\nfn  first() { return; }\n"),
    ("other/Cargo.toml", MANIFEST),
    ("other/Cargo.lock", LOCK),
    ("other/src/main.rs", "/// [`second_link`]\nfn  main() { std::hint::black_box(3.14159); }\n"),
    ("src/forgotten.rs", ""),
];

pub(super) const RUSTFMT: Linter = Linter {
    name: "rustfmt",
    run: rustfmt,
    planted: PLANTED,
    findings: &["+fn first()", "+fn main()", "forgotten.rs is in no crate"],
};

pub(super) const CLIPPY: Linter = Linter {
    name: "clippy",
    run: |tree| compile(tree, &["clippy", "--all-targets"]),
    planted: PLANTED,
    findings: &["needless_return", "approx_constant"],
};

pub(super) const RUSTDOC: Linter = Linter {
    name: "rustdoc",
    run: |tree| compile(tree, &["doc", "--no-deps", "--document-private-items"]),
    planted: PLANTED,
    findings: &["unresolved link to `first_link`", "unresolved link to `second_link`"],
};

/// Also reports the files that are not a module of any crate, because the other two linters would not see them.
fn rustfmt(tree: &mut Tree) -> Result<(), String> {
    let mut formatted = BTreeSet::new();
    for workspace in tree.directories_with("Cargo.lock") {
        tree.run(cargo(&workspace).args(["fmt", "--all", "--check"]))?;
        // This run lists the files. It would bury the differences in the first one.
        let listing = cargo(&workspace).args(["fmt", "--all", "--check", "--", "--verbose"]).output();
        let listing = listing.map_err(|cause| format!("cargo fmt could not be started: {cause}"))?;
        for line in String::from_utf8_lossy(&listing.stdout).lines() {
            if let Some(path) = line.strip_prefix("Formatting ") {
                formatted.insert(canonical(Path::new(path))?);
            }
        }
    }
    for file in tree.with_extension(&["rs"]) {
        let relative = file.strip_prefix(tree.root).expect("the files of a tree are below its root");
        if !is_generated(relative) && !formatted.contains(&canonical(&file)?) {
            tree.report(&format!("{} is in no crate: declare it with `mod`, or delete it", relative.display()));
        }
    }
    Ok(())
}

/// Runs a subcommand of cargo, with warnings as errors.
fn compile(tree: &mut Tree, arguments: &[&str]) -> Result<(), String> {
    for workspace in tree.directories_with("Cargo.lock") {
        let mut command = cargo(&workspace);
        command.args(arguments).args(["--quiet", "--locked", "--keep-going", "--workspace", "--all-features"]);
        if workspace != tree.root {
            use_protoc(&mut command, &PROTOC.install(tree.work)?);
        }
        // Unlike `-D warnings`, this does not invalidate the results of an ordinary `cargo clippy`.
        tree.run(command.env("CARGO_BUILD_WARNINGS", "deny"))?;
    }
    Ok(())
}

fn cargo(workspace: &Path) -> Command {
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.current_dir(workspace);
    command
}

fn canonical(path: &Path) -> Result<PathBuf, String> {
    path.canonicalize().map_err(|cause| format!("{}: {cause}", path.display()))
}
