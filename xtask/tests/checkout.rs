//! `.ci/checkout` gives every clone the same build files, and yet runs exactly the code of the calling clone.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

use xtask::output_of;

/// A machine with a repository whose program prints a word from a module.
struct Machine(PathBuf);

impl Machine {
    fn new(name: &str) -> Self {
        let machine = Self(std::env::temp_dir().join(format!("sinew-checkout-{name}-{}", std::process::id())));
        xtask::cluster::clear(&machine.0).expect("a directory");
        machine.write("origin/Cargo.toml", "package = { name = 'word', edition = '2024' }\n[workspace]\n");
        machine.write("origin/.gitignore", "/target\nCargo.lock\n");
        machine.write("origin/src/main.rs", "mod word;\nfn main() { print!(\"{}\", word::WORD); }\n");
        machine.set_word("origin", "first");
        fs::create_dir(machine.0.join("origin/.ci")).expect("a directory");
        fs::copy(xtask::root().join(".ci/checkout"), machine.0.join("origin/.ci/checkout")).expect("the script");
        machine.succeeds("origin", "git init && git add . && git commit -m first");
        machine
    }

    fn write(&self, path: impl AsRef<Path>, text: &str) {
        let path = self.0.join(path);
        fs::create_dir_all(path.parent().expect("a parent")).expect("a directory");
        fs::write(path, text).expect("a file");
    }

    /// The file gets an old date, at which cargo would not notice its change.
    fn set_word(&self, clone: &str, word: &str) {
        let path = Path::new(clone).join("src/word.rs");
        self.write(&path, &format!("pub const WORD: &str = {word:?};\n"));
        self.set_time(path, SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000_000));
    }

    fn set_time(&self, path: impl AsRef<Path>, time: SystemTime) {
        fs::File::open(self.0.join(path)).and_then(|file| file.set_modified(time)).expect("a file");
    }

    fn shell(&self, directory: &str, script: &str) -> Result<String, String> {
        let mut shell = Command::new("sh");
        shell.args(["-c", script]).current_dir(self.0.join(directory)).env("XDG_CACHE_HOME", self.0.join("cache"));
        shell.env("GIT_CONFIG_GLOBAL", "/dev/null").env("CARGO_TERM_COLOR", "never");
        shell.envs(["GIT_AUTHOR_NAME", "GIT_COMMITTER_NAME", "EMAIL"].map(|name| (name, "sinew")));
        output_of(&mut shell)
    }

    #[track_caller]
    fn succeeds(&self, directory: &str, script: &str) -> String {
        self.shell(directory, script).expect("the command succeeds")
    }

    fn word(&self, clone: &str) -> Result<String, String> {
        self.shell(clone, ".ci/checkout cargo run --quiet --offline")
    }

    fn compiles(&self, clone: &str) -> bool {
        self.succeeds(clone, ".ci/checkout cargo build --offline 2>&1").contains("Compiling")
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        // A failure to clean up must not hide that of the test.
        let _ = fs::remove_dir_all(&self.0);
    }
}

#[test]
fn a_changed_file_a_deleted_file_and_an_older_commit_are_noticed() {
    let machine = Machine::new("changes");
    machine.succeeds("", "git clone origin older");
    assert_eq!(machine.word("origin").as_deref(), Ok("first"));
    machine.set_word("origin", "other");
    assert_eq!(machine.word("origin").as_deref(), Ok("other"));

    // The file has kept its size and date, so git notices the change only if it is made to read every file.
    machine.succeeds("origin", "git add --renormalize . && git commit -m second");
    machine.succeeds("", "git clone origin fresh");
    assert!(!machine.compiles("fresh"), "a fresh clone of what is built");
    assert_eq!(machine.word("older").as_deref(), Ok("first"));
    let head = "git rev-parse HEAD";
    assert_eq!(machine.succeeds("older", &format!(".ci/checkout {head}")), machine.succeeds("older", head));

    machine.succeeds("older", "rm src/word.rs");
    assert!(machine.word("older").is_err_and(|error| error.contains("file not found for module")));
}

#[test]
fn a_new_file_is_copied_and_the_changes_of_a_command_are_copied_back() {
    let machine = Machine::new("copies");
    machine.write("origin/new", "untracked\n");
    let failed = machine.shell("origin", ".ci/checkout sh -c 'mv new renamed && echo more >>renamed && exit 3'");
    assert!(failed.is_err_and(|error| error.contains("exit status: 3")));
    assert_eq!(machine.succeeds("origin", "git status --short && cat renamed"), "?? renamed\nuntracked\nmore\n");
    assert_eq!(machine.succeeds("origin", ".ci/checkout .ci/checkout echo nested"), "nested\n");
}

#[test]
fn nothing_that_a_killed_run_leaves_behind_affects_the_next() {
    let machine = Machine::new("killed");
    assert!(machine.compiles("origin"));
    // The orphan stands for a server of a test.
    let damage = "touch stray .git/index.lock; echo >src/word.rs; sleep 5 >/dev/null 2>&1 & kill -9 $PPID";
    assert!(machine.shell("origin", &format!(".ci/checkout sh -c '{damage}'")).is_err());
    machine.succeeds("", "flock --nonblock cache/sinew/lock true");
    assert_eq!(machine.word("origin").as_deref(), Ok("first"));
    machine.succeeds("origin", ".ci/checkout test ! -e stray");

    machine.write("cache/sinew/checkout/.git/HEAD", "");
    assert_eq!(machine.word("origin").as_deref(), Ok("first"));
}

#[test]
fn builds_are_discarded_after_the_clock_has_gone_back() {
    let machine = Machine::new("clock");
    assert!(machine.compiles("origin"));
    assert!(!machine.compiles("origin"));
    machine.set_time("cache/sinew/last-used", SystemTime::now() + Duration::from_secs(3600));
    assert!(machine.compiles("origin"));
}
