//! `cargo xtask verify` runs all checks without changing any file; `cargo xtask fix` applies the automatic fixes.

use std::path::Path;

use crate::{codegen, say, tidy};

/// Checks formatting, lints, rustdoc, repository rules and generated code, then runs the tests. Stops at the first
/// failure.
///
/// # Errors
/// Which step failed.
pub fn verify(root: &Path) -> Result<(), String> {
    cargo(root, &["fmt", "--all", "--check"])?;
    cargo(root, &["clippy", "--workspace", "--all-targets", "--", "-D", "warnings"])?;
    let document = ["doc", "--workspace", "--no-deps", "--document-private-items"];
    crate::cargo(root, &document, &[("RUSTDOCFLAGS", "-D warnings")])?;
    step("tidy", || tidy::run(root))?;
    step("generated code is up to date", || codegen::run(true))?;
    cargo(root, &["test", "--workspace"])
}

/// Rewrites what a tool can rewrite: generated code, lints with a mechanical fix, over-long comments, format.
///
/// # Errors
/// Which step failed.
pub fn fix(root: &Path) -> Result<(), String> {
    step("codegen", || codegen::run(false))?;
    cargo(root, &["clippy", "--workspace", "--all-targets", "--fix", "--allow-dirty", "--allow-staged"])?;
    step("reflow", || reflow(root))?;
    cargo(root, &["fmt", "--all"])
}

/// Breaks comment lines that rustfmt leaves over-long.
fn reflow(root: &Path) -> Result<(), String> {
    for (path, text) in tidy::read_texts(root)? {
        let changed = crate::reflow::reflow(&text);
        let ours = path.extension().is_some_and(|extension| extension == "rs") && !tidy::source::is_generated(&path);
        if ours && changed != text {
            say(&format!("    {}", path.display()));
            std::fs::write(root.join(&path), changed)
                .map_err(|cause| format!("writing {}: {cause}", path.display()))?;
        }
    }
    Ok(())
}

fn cargo(root: &Path, arguments: &[&str]) -> Result<(), String> {
    crate::cargo(root, arguments, &[])
}

fn step(name: &str, work: impl FnOnce() -> Result<(), String>) -> Result<(), String> {
    say(&format!("==> {name}"));
    work()
}
