//! Where the settings of `serve` come from: the command line, variables, or a file in place of both.
//!
//! Invariant: all of them become flags of the command line and go through the same parser and the same checks. A
//! complaint names what the user wrote: the variable, or the key in the file.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::path::Path;

use clap::{Args as _, Command};
use connect::flags::with_environment;
use connect::{Failure, Globals};

use super::file;

/// The beginnings of variables that are settings, the stronger one first.
const PREFIXES: [&str; 2] = ["SINEW_", "ETCD_"];
const CONFIG_FILE: &str = "config-file";
/// Variables of etcd that are no settings of a member.
const OTHER_VARIABLES: [&str; 2] = ["ETCD_UNSUPPORTED_ARCH", "ETCD_VERSION"];

/// What the user wrote where, and what must be said about it when the log is open.
#[derive(Debug, Default)]
pub(crate) struct Sources {
    /// Flags that were not typed, and what was written in their place.
    written: BTreeMap<String, String>,
    /// Warnings.
    pub(crate) notes: Vec<String>,
}

impl Sources {
    /// Flags, and the variables they come from.
    pub(crate) fn from_variables(used: Vec<(String, String)>) -> Self {
        Self { written: used.into_iter().collect(), notes: Vec::new() }
    }

    /// Names in `text` what the user wrote instead of the flag it became.
    pub(crate) fn retell(&self, text: &str) -> String {
        let mut told = String::new();
        let mut rest = text;
        while let Some(at) = rest.find("--") {
            let (before, flag) = rest.split_at(at);
            told.push_str(before);
            let is_part = |character: char| character.is_ascii_alphanumeric() || character == '-';
            let end = flag.find(|character| !is_part(character)).unwrap_or(flag.len());
            let (flag, after) = flag.split_at(end);
            told.push_str(self.written.get(&flag[2..]).map_or(flag, String::as_str));
            rest = after;
        }
        told + rest
    }

    /// The same for why the command failed.
    pub(crate) fn retell_failure(&self, failure: Failure) -> Failure {
        match failure {
            Failure::Usage(text) => Failure::Usage(self.retell(&text)),
            Failure::Request(text) => Failure::Request(self.retell(&text)),
            Failure::Silent | Failure::Exit(_) => failure,
        }
    }
}

/// Adds to the words of `serve`, the program and the verb first, what stands elsewhere. As with etcd, a configuration
/// file takes the place of all other settings.
///
/// # Errors
/// A configuration file that cannot be read.
pub(crate) fn gather(
    words: Vec<OsString>,
    command: &Command,
    lookup: &dyn Fn(&str) -> Option<OsString>,
) -> Result<(Vec<OsString>, Sources), String> {
    // Who only asks something is answered, whatever the settings are.
    if words[2..].iter().any(|word| ["-h", "--help", "--version"].iter().any(|question| word == question)) {
        return Ok((words, Sources::default()));
    }
    let (mut gathered, used) = with_environment(words.clone(), 2, command, &PREFIXES, &|name| lookup(name).map(plain));
    let mut sources = Sources::from_variables(used);
    let Some(path) = value_of(&gathered[2..], CONFIG_FILE).filter(|path| !path.is_empty()) else {
        return Ok((gathered, sources));
    };

    let place = Path::new(&path).display().to_string();
    let settings = file::read(Path::new(&path), command)?;
    let ignored = others(&words[2..], &sources.written);
    if !ignored.is_empty() {
        sources.notes.push(format!("{place} overrides all other settings; ignored: {}", ignored.join(", ")));
    }
    if !settings.unknown.is_empty() {
        sources.notes.push(format!("{place} has unknown keys, ignored: {}", settings.unknown.join(", ")));
    }
    if settings.flags.is_empty() {
        sources.notes.push(format!("{place} contains no settings; using the defaults"));
    }
    gathered.truncate(2);
    sources.written.clear();
    for (flag, key, value) in settings.flags {
        gathered.push(format!("--{flag}={value}").into());
        sources.written.insert(flag, format!("{key} in {place}"));
    }
    Ok((gathered, sources))
}

/// What a variable means. `docker --env-file` and the like keep quotes and line ends that a shell takes off; they are
/// part of the value only where a file has that very name.
fn plain(value: OsString) -> OsString {
    let Some(text) = value.to_str() else { return value };
    let trimmed = text.trim();
    let inner = ['"', '\''].iter().find_map(|quote| trimmed.strip_prefix(*quote)?.strip_suffix(*quote));
    let plain = inner.unwrap_or(trimmed).trim();
    if plain == text || Path::new(text).exists() { value } else { plain.into() }
}

/// The value of a flag, in either form; the last one counts.
fn value_of(words: &[OsString], flag: &str) -> Option<OsString> {
    let flag = format!("--{flag}");
    let mut value = None;
    for (at, word) in words.iter().enumerate() {
        if *word == *flag {
            value = words.get(at + 1).cloned();
        } else if let Some(rest) = word.to_str().and_then(|word| word.strip_prefix(&flag)?.strip_prefix('=')) {
            value = Some(rest.into());
        }
    }
    value
}

/// The flags and variables that a configuration file overrules.
fn others(words: &[OsString], written: &BTreeMap<String, String>) -> Vec<String> {
    let flags = words.iter().filter_map(|word| {
        let flag = word.to_str()?.split('=').next()?;
        flag.starts_with("--").then(|| flag.to_owned())
    });
    let variables = written.values().cloned();
    let is_other = |name: &String| !name.ends_with("CONFIG_FILE") && name.as_str() != "--config-file";
    flags.chain(variables).filter(is_other).collect()
}

/// Variables that look like settings and are none: a misspelt one must not pass unseen.
pub(crate) fn unknown_variables<'a>(names: impl Iterator<Item = &'a OsStr>, command: &Command) -> Vec<String> {
    let of_clients = Globals::augment_args(Command::new("client"));
    let has = |command: &Command, flag: &str| command.get_arguments().any(|known| known.get_long() == Some(flag));
    let known = |name: &str| {
        let flag = PREFIXES.iter().find_map(|prefix| name.strip_prefix(prefix));
        let flag = flag.map(|flag| flag.replace('_', "-").to_lowercase());
        flag.is_none_or(|flag| has(command, &flag) || has(&of_clients, &flag)) || OTHER_VARIABLES.contains(&name)
    };
    let mut unknown: Vec<String> =
        names.filter_map(OsStr::to_str).filter(|name| !known(name)).map(str::to_owned).collect();
    unknown.sort();
    unknown
}

#[cfg(test)]
mod tests {
    use clap::Arg;

    use super::*;

    fn command() -> Command {
        let flags = ["name", "data-dir", "listen-client-urls", "config-file"];
        Command::new("serve").args(flags.map(|flag| Arg::new(flag).long(flag)))
    }

    fn gathered(words: &[&str], variables: &[(&str, &str)]) -> Result<(Vec<String>, Sources), String> {
        let words = ["sinew", "serve"].iter().chain(words).map(OsString::from).collect();
        let lookup = |name: &str| variables.iter().find(|(found, _)| *found == name).map(|(_, value)| value.into());
        let (words, sources) = gather(words, &command(), &lookup)?;
        Ok((words.into_iter().skip(2).map(|word| word.into_string().expect("text")).collect(), sources))
    }

    #[test]
    fn quotes_and_line_ends_that_no_shell_took_off_are_no_part_of_a_variable() {
        for (written, meant) in [
            ("\"http://127.0.0.1:2379\"", "http://127.0.0.1:2379"),
            ("'one'", "one"),
            ("one\r", "one"),
            (" \"one\" \r", "one"),
            ("\"one", "\"one"),
            ("it's", "it's"),
        ] {
            assert_eq!(plain(written.into()), OsString::from(meant), "{written}");
        }
        let directory = tempfile::tempdir().expect("temporary directory");
        let quoted = directory.path().join("\"data\"");
        std::fs::create_dir(&quoted).expect("a directory");
        assert_eq!(plain(quoted.clone().into()), quoted, "an existing path is left unchanged");
    }

    #[test]
    fn complaints_name_what_was_written() {
        let (words, sources) = gathered(&["--name", "x"], &[("ETCD_DATA_DIR", "d"), ("ETCD_NAME", "y")]).expect("fine");
        assert_eq!(words, ["--data-dir=d", "--name", "x"]);
        let complaint = "--data-dir: no; '--data-dir <DIR>'; --data-dir-more, --name -- and --";
        let expected = "ETCD_DATA_DIR: no; 'ETCD_DATA_DIR <DIR>'; --data-dir-more, --name -- and --";
        assert_eq!(sources.retell(complaint), expected);
    }

    #[test]
    fn a_file_takes_the_place_of_flags_and_variables() {
        let directory = tempfile::tempdir().expect("temporary directory");
        let path = directory.path().join("etcd.yml");
        let path = path.to_str().expect("text");
        std::fs::write(path, "name: one\ndata_dir: x\n").expect("a file");
        for (words, variables) in [
            (&["--config-file", path, "--name=two"][..], &[("ETCD_DATA_DIR", "d")][..]),
            (&["--name=two"], &[("ETCD_CONFIG_FILE", path), ("ETCD_DATA_DIR", "d")]),
        ] {
            let (words, sources) = gathered(words, variables).expect("fine");
            assert_eq!(words, ["--name=one"]);
            assert_eq!(sources.retell("--name: no"), format!("name in {path}: no"));
            let [overruled, unknown] = &sources.notes[..] else { panic!("{:?}", sources.notes) };
            assert!(overruled.ends_with("ignored: --name, ETCD_DATA_DIR"), "{overruled}");
            assert!(unknown.ends_with("ignored: data_dir"), "{unknown}");
        }
        let error = gathered(&["--config-file=/nowhere/etcd.yml"], &[]).map(|_| ()).expect_err("no such file");
        assert!(error.contains("/nowhere/etcd.yml"), "{error}");
    }

    #[test]
    fn misspelt_variables_are_found() {
        let names = ["ETCD_DATA_DIRR", "SINEW_NAME", "ETCDCTL_USER", "ETCD_UNSUPPORTED_ARCH", "PATH"].map(OsStr::new);
        assert_eq!(unknown_variables(names.into_iter(), &command()), ["ETCD_DATA_DIRR"]);
    }
}
