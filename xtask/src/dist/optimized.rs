//! Builds the binary of the packages, with link-time and profile-guided optimization (decision 0031).
//!
//! The builds have their own target directory, in which every crate is compiled through [`super::rustc_wrapper`].

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::rustc_wrapper::{GENERATE, USE, VARIABLE};
use super::training;
use crate::cluster::clear;
use crate::{cargo, output_of, say, target};

/// The source of the profile.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Pgo {
    /// An instrumented build runs the training load.
    Train,
    /// The merged profile of an earlier build.
    Reuse(PathBuf),
    /// There is none.
    Off,
}

/// Builds `target/dist/sinew`, and returns its path.
pub(super) fn build(root: &Path, pgo: &Pgo) -> Result<PathBuf, String> {
    // The compiler runs in the directory of each crate, so the paths of profiles must be absolute.
    let target = std::path::absolute(target(root)).map_err(|cause| format!("the target directory: {cause}"))?;
    let (work, packages) = (target.join("dist-build"), target.join("dist"));
    let profile = match pgo {
        Pgo::Train => Some(train(root, &work)?),
        Pgo::Reuse(path) => Some(fs::canonicalize(path).map_err(|cause| format!("{}: {cause}", path.display()))?),
        Pgo::Off => None,
    };
    let built = compile(root, &work, &profile.map_or_default(|path| format!("{USE}{}", path.display())))?;
    let binary = packages.join("sinew");
    let copied = fs::create_dir_all(&packages).and_then(|()| fs::copy(built, &binary));
    copied.map_err(|cause| format!("writing {}: {cause}", binary.display()))?;
    Ok(binary)
}

/// Builds and runs the instrumented binary, and returns the path of the merged profile.
fn train(root: &Path, work: &Path) -> Result<PathBuf, String> {
    let profdata = find_profdata()?;
    let (raw, merged) = (work.join("raw-profiles"), work.join("sinew.profdata"));
    let instrumented = compile(root, work, &format!("{GENERATE}{}", raw.display()))?;
    clear(&raw)?;
    training::run(&instrumented, &work.join("training"))?;
    output_of(Command::new(&profdata).args(["merge", "-o"]).args([&merged, &raw]))?;
    say(&format!("==> {}", merged.display()));
    say(output_of(Command::new(&profdata).arg("show").arg(&merged))?.trim_end());
    Ok(merged)
}

fn compile(root: &Path, work: &Path, pgo_flag: &str) -> Result<PathBuf, String> {
    let wrapper = std::env::current_exe().map_err(|cause| format!("the path of xtask: {cause}"))?;
    cargo(
        root,
        &["build", "--locked", "--profile=packaged", "--package=sinew", "--target-dir", &work.to_string_lossy()],
        // Incremental compilation would disable some of rustc's inlining.
        &[("RUSTC_WRAPPER", &wrapper.to_string_lossy()), (VARIABLE, pgo_flag), ("CARGO_INCREMENTAL", "0")],
    )?;
    Ok(work.join("packaged/sinew"))
}

/// Finds an `llvm-profdata` of rustc's LLVM version. The format of raw profiles changes between major versions.
fn find_profdata() -> Result<PathBuf, String> {
    let rustc = |argument| output_of(Command::new("rustc").arg(argument));
    let major = llvm_major(&rustc("-vV")?).ok_or("`rustc -vV` reports no LLVM version")?;
    let from_rustup = Path::new(rustc("--print=target-libdir")?.trim()).with_file_name("bin").join("llvm-profdata");
    let candidates = [from_rustup, format!("llvm-profdata-{major}").into(), "llvm-profdata".into()];
    let is_suitable = |tool: &PathBuf| {
        output_of(Command::new(tool).arg("--version")).is_ok_and(|version| llvm_major(&version) == Some(major))
    };
    candidates.into_iter().find(is_suitable).ok_or_else(|| {
        format!(
            "profile-guided optimization needs llvm-profdata of LLVM {major}, the version that rustc uses. Install it \
             with `rustup component add llvm-tools`, or pass --no-pgo"
        )
    })
}

fn llvm_major(version: &str) -> Option<u32> {
    version.split_once("LLVM version")?.1.trim_start_matches([':', ' ']).split('.').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::llvm_major;

    #[test]
    fn the_llvm_version_is_read_from_rustc_and_from_the_tool() {
        assert_eq!(llvm_major("release: 1.100.1\nLLVM version: 23.1.0\n"), Some(23));
        assert_eq!(llvm_major("Debian LLVM version 19.1.7\n  Optimized build.\n"), Some(19));
        assert_eq!(llvm_major("llvm-profdata: Unknown command!"), None);
    }
}
