//! `cargo xtask dist`: builds binary packages in `target/dist`, or installs their binary.
//!
//! It produces a Debian package, a tarball for other Linux distributions, and an archive of the debug symbols for both.
//! The binary itself generates the manual pages and shell completions. Packaging needs neither `dpkg-deb` nor
//! `strip`. Files that are packaged unchanged are in `packaging/`.

mod archive;
mod debian;
pub(crate) mod documentation;
mod elf;
mod install;
mod licences;
mod optimized;
pub mod rustc_wrapper;
mod training;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::{cargo, say, target};
use archive::{Item, tar_gz};
use documentation::Documentation;
use elf::Architecture;
use optimized::Pgo;

/// The systemd units in `packaging`.
const UNITS: [&str; 3] = ["sinew.service", "sinew-backup.service", "sinew-migrate.service"];

/// What is packed.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Program {
    /// A fresh build for users.
    Release(Pgo),
    /// The debug build, for testing the packages rather than distributing them.
    Debug,
    /// A build from elsewhere, for example for another architecture.
    Given(PathBuf),
}

/// The metadata of a package.
struct Release {
    version: String,
    architecture: Architecture,
    /// The commit time, for reproducible output: as Unix time and in RFC 2822 format.
    seconds: u64,
    date: String,
}

/// Builds the packages that the arguments select, or with `--install` installs their binary.
///
/// # Errors
/// The arguments are invalid, the binary is missing or has an unsupported architecture, or a tool or I/O fails.
pub fn run(root: &Path, arguments: &[&str]) -> Result<(), String> {
    let (install_flags, others): (Vec<&str>, Vec<&str>) = arguments.iter().partition(|flag| **flag == "--install");
    let program = parse(&others)?;
    let folder = target(root).join("dist");
    let scratch = folder.join("scratch");
    if !install_flags.is_empty() {
        let directory = install::prepare_directory()?;
        return install::run(&build(root, &program)?, &directory, &scratch);
    }
    // These come first, so that they cannot fail after a long build.
    let (seconds, date) = commit_time(root)?;
    let licences = licences::of_libraries(root, "sinew")?;
    let documentation = documentation::collect(root)?;
    let binary = build(root, &program)?;
    let suffix = if program == Program::Debug { "~debug" } else { "" };
    let bytes = read(&binary)?;
    let version = format!("{}{suffix}", env!("CARGO_PKG_VERSION"));
    let architecture = Architecture::of(&bytes).map_err(|cause| format!("{}: {cause}", binary.display()))?;
    let release = Release { version, architecture, seconds, date };

    fs::create_dir_all(&scratch).map_err(|cause| format!("creating {}: {cause}", scratch.display()))?;
    let (stripped, symbols) = elf::split(&binary, &scratch)?;
    let generator = if release.architecture.is_native() { binary } else { debug_build(root)? };
    let pages = Pages::generate(&generator, &scratch.join("manual"), documentation)?;
    fs::remove_dir_all(&scratch).map_err(|cause| format!("removing {}: {cause}", scratch.display()))?;

    let (version, architecture) = (&release.version, release.architecture.debian());
    let stem = format!("sinew-{version}-linux-{architecture}");
    let package = debian::package(root, &release, &stripped, &pages, &licences)?;
    write(&folder.join(format!("sinew_{version}_{architecture}.deb")), &package)?;
    let items = tarball_items(root, &stem, stripped, &pages, licences)?;
    write(&folder.join(format!("{stem}.tar.gz")), &tar_gz(&items, release.seconds)?)?;
    let symbols = [Item::file(elf::SYMBOLS, symbols)];
    write(&folder.join(format!("{stem}-symbols.tar.gz")), &tar_gz(&symbols, release.seconds)?)
}

/// Writes the licences of the Python package's libraries to a file that its wheel then includes.
///
/// # Errors
/// Cargo has failed, or a file cannot be read or written.
pub fn write_wheel_licences(root: &Path) -> Result<(), String> {
    let path = root.join("python/LICENSES-OF-LIBRARIES");
    fs::write(&path, licences::of_libraries(root, "sinew-python")?)
        .map_err(|cause| format!("{}: {cause}", path.display()))
}

fn build(root: &Path, program: &Program) -> Result<PathBuf, String> {
    match program {
        Program::Release(pgo) => optimized::build(root, pgo),
        Program::Debug => debug_build(root),
        Program::Given(binary) => Ok(binary.clone()),
    }
}

fn parse(arguments: &[&str]) -> Result<Program, String> {
    match arguments {
        [] => Ok(Program::Release(Pgo::Train)),
        ["--no-pgo"] => Ok(Program::Release(Pgo::Off)),
        ["--pgo-data", path] => Ok(Program::Release(Pgo::Reuse(path.into()))),
        ["--debug"] => Ok(Program::Debug),
        ["--binary", path] => Ok(Program::Given(path.into())),
        _ => {
            Err("usage: cargo xtask dist [--install] [--no-pgo | --pgo-data FILE | --debug | --binary FILE]".to_owned())
        }
    }
}

/// The documentation, manual pages and shell completions.
struct Pages {
    documentation: Documentation,
    /// Names of files and their text.
    manual: Vec<(String, Vec<u8>)>,
    bash: Vec<u8>,
    zsh: Vec<u8>,
    fish: Vec<u8>,
}

impl Pages {
    fn generate(program: &Path, folder: &Path, documentation: Documentation) -> Result<Self, String> {
        let output_of = |arguments: &[&str]| {
            let output = Command::new(program).args(arguments).output();
            let output = output.map_err(|cause| format!("{} could not be started: {cause}", program.display()))?;
            if output.status.success() {
                return Ok(output.stdout);
            }
            let stderr = String::from_utf8_lossy(&output.stderr);
            Err(format!("{} {}: {stderr}", program.display(), arguments.join(" ")))
        };
        output_of(&["manual", &folder.to_string_lossy()])?;
        let entries = fs::read_dir(folder).map_err(|cause| format!("reading {}: {cause}", folder.display()))?;
        let mut manual = Vec::new();
        for entry in entries {
            let entry = entry.map_err(|cause| format!("reading {}: {cause}", folder.display()))?;
            manual.push((entry.file_name().to_string_lossy().into_owned(), read(&entry.path())?));
        }
        manual.sort();
        let completion = |shell| output_of(&["completion", shell]);
        Ok(Self {
            documentation,
            manual,
            bash: completion("bash")?,
            zsh: completion("zsh")?,
            fish: completion("fish")?,
        })
    }
}

/// The contents of the tarball: everything in one relocatable directory.
fn tarball_items(
    root: &Path,
    stem: &str,
    program: Vec<u8>,
    pages: &Pages,
    licences: Vec<u8>,
) -> Result<Vec<Item>, String> {
    let mut items = vec![Item::program(format!("{stem}/sinew"), program)];
    for name in UNITS.into_iter().chain(["sinew.default"]) {
        items.push(Item::file(format!("{stem}/{name}"), read(&root.join("packaging").join(name))?));
    }
    for (path, bytes) in &pages.documentation {
        items.push(Item::file(Path::new(stem).join(path), bytes.clone()));
    }
    items.push(Item::file(format!("{stem}/LICENSES-OF-LIBRARIES"), licences));
    for (name, page) in &pages.manual {
        items.push(Item::file(format!("{stem}/man/man1/{name}"), page.clone()));
    }
    for (name, script) in [("sinew.bash", &pages.bash), ("_sinew", &pages.zsh), ("sinew.fish", &pages.fish)] {
        items.push(Item::file(format!("{stem}/completions/{name}"), script.clone()));
    }
    Ok(items)
}

/// Builds the debug binary, which is usually up to date. It also generates the pages for a binary of another
/// architecture.
fn debug_build(root: &Path) -> Result<PathBuf, String> {
    cargo(root, &["build", "--locked", "--package", "sinew"], &[])?;
    Ok(target(root).join("debug/sinew"))
}

fn commit_time(root: &Path) -> Result<(u64, String), String> {
    let output = Command::new("git").args(["log", "-1", "--format=%ct %cD"]).current_dir(root).output();
    let output = output.map_err(|cause| format!("git could not be started: {cause}"))?;
    let line = String::from_utf8_lossy(&output.stdout);
    let (seconds, date) = line.trim().split_once(' ').ok_or("no git commit found: packages need the commit date")?;
    Ok((seconds.parse().map_err(|cause| format!("unexpected git output {line}: {cause}"))?, date.to_owned()))
}

fn read(path: &Path) -> Result<Vec<u8>, String> {
    fs::read(path).map_err(|cause| format!("reading {}: {cause}", path.display()))
}

fn write(path: &Path, bytes: &[u8]) -> Result<(), String> {
    fs::write(path, bytes).map_err(|cause| format!("writing {}: {cause}", path.display()))?;
    say(&format!("{} ({:.1} MB)", path.display(), bytes.len() as f64 / 1e6));
    Ok(())
}
