//! The linters of JavaScript, and of the console's other files. Their versions and settings are in `tests/console`.
//!
//! They run on a copy below the installed packages, in which the console has the same layout as for its tests. All
//! other JavaScript files are copied to `scripts`.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::tree::{has_extension, read, write};
use super::{Linter, Tree};
use crate::cluster::clear;
use crate::conformance::console::{PACKAGES, PAGES, TESTS};

const EXTENSIONS: [&str; 6] = ["js", "mjs", "cjs", "ts", "mts", "cts"];
const SETTINGS: [&str; 4] = ["package.json", "eslint.config.js", "tsconfig.json", "tsconfig.scripts.json"];

const PLANTED: &[(&str, &str)] = &[
    ("crates/server/api_server/console/page.js", "export const show = (text)=>(document.body.innerHTML = text);\n"),
    ("new/script.mjs", "export const isLong = Math.PI.length==1;\n"),
];

pub(super) const PRETTIER: Linter = Linter {
    name: "prettier",
    run: |tree| run(tree, "prettier", &[&["--print-width=120", "--check", "."]]),
    planted: PLANTED,
    findings: &["page.js", "script.mjs"],
};

pub(super) const ESLINT: Linter = Linter {
    name: "eslint",
    run: |tree| run(tree, "eslint", &[&["--max-warnings=0", "."]]),
    planted: PLANTED,
    findings: &["no-restricted-properties", "eqeqeq"],
};

pub(super) const TSC: Linter = Linter {
    name: "tsc",
    run: |tree| run(tree, "tsc", &[&[], &["--project", "tsconfig.scripts.json"]]),
    planted: PLANTED,
    findings: &["TS7006", "TS2339"],
};

/// Runs a program of the packages once with each list of arguments.
fn run(tree: &mut Tree, program: &str, runs: &[&[&str]]) -> Result<(), String> {
    let packages = PACKAGES.install(tree.work)?;
    let copy = packages.join("lint");
    clear(&copy)?;
    for name in SETTINGS {
        write(&copy.join(name), &read(&tree.settings.join(TESTS).join(name))?)?;
    }
    for file in &tree.files {
        let relative = file.strip_prefix(tree.root).expect("the files of a tree are below its root");
        if let Some(path) = path_in_copy(relative) {
            write(&copy.join(path), &read(file)?)?;
        }
    }
    for arguments in runs {
        tree.run(Command::new(packages.join("node_modules/.bin").join(program)).args(*arguments).current_dir(&copy))?;
    }
    Ok(())
}

/// Returns `None` for a file that these linters do not check.
fn path_in_copy(file: &Path) -> Option<PathBuf> {
    if let Ok(test) = file.strip_prefix(TESTS) {
        Some(test.into())
    } else if let Ok(page) = file.strip_prefix(PAGES) {
        Some(Path::new("console").join(page))
    } else {
        has_extension(file, &EXTENSIONS).then(|| Path::new("scripts").join(file))
    }
}
