//! The checks of the Rust dependencies: that each is used, and has an allowed licence and source, and no advisory.

use std::path::Path;
use std::process::Command;

use super::{Linter, Tree};
use crate::conformance::run_command;
use crate::conformance::tools::{Packages, Tool};
use crate::target;

// Both are the latest builds of conda-forge. Later releases would have to be compiled in each new CI environment.
const CARGO_MACHETE: Tool = Tool::new("cargo-machete", &[Packages::Conda("cargo-machete=0.9.1")]);
const CARGO_DENY: Tool = Tool::new("cargo-deny", &[Packages::Conda("cargo-deny=0.19.0")]);

/// A workspace whose package has an unused dependency from git, and a licence that is not allowed.
const PLANTED: &[(&str, &str)] = &[
    ("Cargo.toml", "workspace = { members = ['planted'], exclude = ['library'], resolver = '3' }"),
    (
        "planted/Cargo.toml",
        "package = { name = 'planted', license = 'GPL-3.0-only' }\ndev-dependencies.never_used.git = 'file://ROOT'",
    ),
    ("planted/src/lib.rs", ""),
    ("library/Cargo.toml", "package = { name = 'never_used', license = 'MIT' }\n[workspace]"),
    ("library/src/lib.rs", ""),
];

pub(super) const MACHETE: Linter =
    Linter { name: "cargo-machete", run: machete, planted: PLANTED, findings: &["never_used"] };

pub(super) const DENY: Linter = Linter {
    name: "cargo-deny",
    run: licences_and_sources,
    planted: PLANTED,
    findings: &["error[rejected]", "error[source-not-allowed]"],
};

/// `cargo xtask advisories`. It is not one of the linters, because a new advisory would fail unrelated changes.
///
/// # Errors
/// RustSec's database cannot be fetched, or a dependency is yanked or has an advisory.
pub fn check_advisories(root: &Path) -> Result<(), String> {
    let deny = CARGO_DENY.program(&root.join(target(root)).join("conformance"), "cargo-deny")?;
    run_command(Command::new(deny).args(["--locked", "--workspace", "check", "advisories"]).current_dir(root))
}

fn machete(tree: &mut Tree) -> Result<(), String> {
    let mut packages = tree.directories_with("Cargo.toml");
    // The root has no package, and a search there could enter the build directory.
    packages.retain(|directory| directory != tree.root);
    let mut machete = Command::new(CARGO_MACHETE.program(tree.work, "cargo-machete")?);
    // Without metadata it ignores dev-dependencies. With `CARGO` set, it may take an argument for its subcommand name.
    tree.run(machete.arg("--with-metadata").args(packages).env_remove("CARGO"))
}

/// Only the workspace at the root is distributed.
fn licences_and_sources(tree: &mut Tree) -> Result<(), String> {
    let mut deny = Command::new(CARGO_DENY.program(tree.work, "cargo-deny")?);
    deny.args(["--workspace", "check", "licenses", "sources", "--config"]).arg(tree.settings.join("deny.toml"));
    tree.run(deny.current_dir(tree.root))
}
