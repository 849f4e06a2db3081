//! A repository that a linter checks, either the real one or one with planted defects, and the findings in it.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::cluster::clear;
use crate::output_of;

/// All paths are absolute.
pub(super) struct Tree<'a> {
    pub(super) root: &'a Path,
    /// The real repository, which has the linters' settings.
    pub(super) settings: &'a Path,
    /// The directory of the installed tools.
    pub(super) work: &'a Path,
    /// The files that git tracks or would add.
    pub(super) files: Vec<PathBuf>,
    findings: String,
}

impl<'a> Tree<'a> {
    pub(super) fn new(root: &'a Path, settings: &'a Path, work: &'a Path) -> Result<Self, String> {
        let listed = output_of(git(root).args(["ls-files", "-z", "--cached", "--others", "--exclude-standard"]))?;
        // Git also lists the files that are deleted but not staged.
        let files = listed.split_terminator('\0').map(|path| root.join(path)).filter(|path| path.is_file()).collect();
        Ok(Self { root, settings, work, files, findings: String::new() })
    }

    pub(super) fn with_extension(&self, extensions: &[&str]) -> Vec<PathBuf> {
        self.files.iter().filter(|file| has_extension(file, extensions)).cloned().collect()
    }

    /// The directories that contain a file of this name.
    pub(super) fn directories_with(&self, name: &str) -> Vec<PathBuf> {
        let named = self.files.iter().filter(|file| file.ends_with(name));
        named.filter_map(|file| file.parent()).map(Path::to_path_buf).collect()
    }

    /// Runs a tool. Its output is a finding if it fails.
    pub(super) fn run(&mut self, command: &mut Command) -> Result<(), String> {
        self.run_for_output(command).map(drop)
    }

    /// Like [`Self::run`], but also returns the standard output.
    pub(super) fn run_for_output(&mut self, command: &mut Command) -> Result<String, String> {
        // The arguments are omitted, because the name of a planted file could then pass for a finding.
        let program = command.get_program().display().to_string();
        let output = command.env("NO_COLOR", "1").env("CARGO_TERM_COLOR", "never").output();
        let output = output.map_err(|cause| format!("{program} could not be started: {cause}"))?;
        let printed = String::from_utf8_lossy_owned(output.stdout);
        if !output.status.success() {
            self.report(&format!("{printed}{}{program}: {}", String::from_utf8_lossy(&output.stderr), output.status));
        }
        Ok(printed)
    }

    pub(super) fn report(&mut self, finding: &str) {
        self.findings.push_str(finding);
        self.findings.push('\n');
    }

    pub(super) fn into_findings(self) -> String {
        self.findings
    }
}

pub(super) fn has_extension(file: &Path, extensions: &[&str]) -> bool {
    file.extension().is_some_and(|found| extensions.iter().any(|extension| found == *extension))
}

/// Groups files by their directory.
pub(super) fn by_directory(files: Vec<PathBuf>) -> Vec<Vec<PathBuf>> {
    let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for file in files {
        groups.entry(file.parent().map(Path::to_path_buf)).or_default().push(file);
    }
    groups.into_values().collect()
}

/// Creates a git repository with one commit of `files`. In their texts, `ROOT` stands for its path.
pub(super) fn plant(root: &Path, files: &[(&str, &str)]) -> Result<(), String> {
    clear(root)?;
    for (path, text) in files {
        write(&root.join(path), text.replace("ROOT", &root.to_string_lossy()).as_bytes())?;
    }
    let commit = "-c user.name=Sinew -c user.email=sinew@example.com commit --message=planted";
    for arguments in ["init", "add .", commit] {
        let mut git = git(root);
        // The user's settings could require a signature.
        git.env("GIT_CONFIG_GLOBAL", "/dev/null");
        // With fixed dates, cargo caches one checkout of a planted dependency instead of one for each run.
        git.envs(["GIT_AUTHOR_DATE", "GIT_COMMITTER_DATE"].map(|name| (name, "2020-01-01T00:00:00Z")));
        output_of(git.args(arguments.split(' ')))?;
    }
    Ok(())
}

/// Writes a file, and creates its directory.
pub(super) fn write(path: &Path, bytes: &[u8]) -> Result<(), String> {
    let written = path.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| fs::write(path, bytes));
    written.map_err(|cause| format!("writing {}: {cause}", path.display()))
}

pub(super) fn read(path: &Path) -> Result<Vec<u8>, String> {
    fs::read(path).map_err(|cause| format!("reading {}: {cause}", path.display()))
}

fn git(root: &Path) -> Command {
    let mut git = Command::new("git");
    // In a git hook, these would select the real repository.
    git.env_remove("GIT_DIR").env_remove("GIT_INDEX_FILE").env_remove("GIT_WORK_TREE").current_dir(root);
    git
}
