//! Collects the settings of `serve` from the command line and the environment, or from a file that replaces both.
//!
//! Invariant: every setting becomes a command-line flag and goes through the same parser and validation. An error names
//! what the user wrote: the variable, or the key in the file.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::path::Path;

use clap::{Args as _, Command};
use connect::flags::{go_bool, with_environment};
use connect::{Failure, Globals};

use super::file;

/// Prefixes of the variables that hold settings, in order of precedence.
const PREFIXES: [&str; 2] = ["SINEW_", "ETCD_"];
const CONFIG_FILE: &str = "config-file";
/// etcd variables that are not member settings.
const OTHER_VARIABLES: [&str; 2] = ["ETCD_UNSUPPORTED_ARCH", "ETCD_VERSION"];

/// The flags of clients and edges that contain credentials.
const CREDENTIALS: [&str; 9] = [
    "user",
    "password",
    "auth-jwt-token",
    "from-user",
    "from-password",
    "against-user",
    "against-password",
    "upstream-user",
    "upstream-password",
];

/// How a flag asks for a protection.
#[derive(Clone, Copy)]
enum Protects {
    /// With any value that is not empty.
    WithValue,
    /// As a switch with this value.
    If(bool),
}

/// The flags that a configuration file must not cancel, since the member would start without its data, or admit more
/// callers than intended.
const PROTECTIONS: &[(&str, Protects)] = &[
    ("data-dir", Protects::WithValue),
    ("cert-file", Protects::WithValue),
    ("auto-tls", Protects::If(true)),
    ("client-cert-auth", Protects::If(true)),
    ("trusted-ca-file", Protects::WithValue),
    ("client-crl-file", Protects::WithValue),
    ("client-cert-allowed-hostname", Protects::WithValue),
    ("peer-cert-file", Protects::WithValue),
    ("peer-auto-tls", Protects::If(true)),
    ("peer-client-cert-auth", Protects::If(true)),
    ("peer-trusted-ca-file", Protects::WithValue),
    ("peer-crl-file", Protects::WithValue),
    ("peer-cert-allowed-cn", Protects::WithValue),
    ("peer-cert-allowed-hostname", Protects::WithValue),
    ("cipher-suites", Protects::WithValue),
    ("tls-min-version", Protects::WithValue),
    ("host-whitelist", Protects::WithValue),
    ("enable-grpc-gateway", Protects::If(false)),
    ("enable-console", Protects::If(false)),
    ("require-auth", Protects::If(true)),
    ("audit-log", Protects::WithValue),
];

/// The origin of each setting, and warnings to emit once logging is initialised.
#[derive(Debug, Default)]
pub(crate) struct Sources {
    /// For each flag that was not on the command line, the variable or file key that it came from.
    written: BTreeMap<String, String>,
    /// Warnings.
    pub(crate) notes: Vec<String>,
}

impl Sources {
    /// Flags, and the variables they come from.
    pub(crate) fn from_variables(used: Vec<(String, String)>) -> Self {
        Self { written: used.into_iter().collect(), notes: Vec::new() }
    }

    /// Adds a warning for each credential in `args` that ends with a line break, as in a Secret that was made with
    /// `echo`. The value is used unchanged, because the stored password may have the same ending.
    pub(crate) fn note_line_breaks(&mut self, args: &[OsString]) {
        let end = args.iter().position(|arg| arg == "--").unwrap_or(args.len());
        for flag in CREDENTIALS {
            if value_of(&args[..end], flag).is_some_and(|value| value.to_string_lossy().ends_with(['\r', '\n'])) {
                let note = format!("--{flag} ends with a line break, which counts as part of the credentials");
                self.notes.push(self.substitute(&note));
            }
        }
    }

    /// Replaces each flag in `text` with the variable or file key that it came from. Text in backticks is for the user
    /// to type, and stays unchanged.
    pub(crate) fn substitute(&self, text: &str) -> String {
        let parts = text.split('`').enumerate();
        let parts = parts.map(|(at, part)| if at % 2 == 0 { self.substitute_flags(part) } else { part.to_owned() });
        parts.collect::<Vec<_>>().join("`")
    }

    fn substitute_flags(&self, text: &str) -> String {
        let mut result = String::new();
        let mut rest = text;
        while let Some(at) = rest.find("--") {
            let (before, flag) = rest.split_at(at);
            result.push_str(before);
            let is_part = |character: char| character.is_ascii_alphanumeric() || character == '-';
            let end = flag.find(|character| !is_part(character)).unwrap_or(flag.len());
            let (flag, after) = flag.split_at(end);
            result.push_str(self.written.get(&flag[2..]).map_or(flag, String::as_str));
            rest = after;
        }
        result + rest
    }

    /// Applies [`Self::substitute`] to the message of a failure.
    pub(crate) fn substitute_in_failure(&self, failure: Failure) -> Failure {
        failure.map_text(|text| self.substitute(&text))
    }
}

/// Adds the settings from the environment to `args`, which start with the program name and `serve`. As in etcd, a
/// configuration file replaces all other settings.
///
/// # Errors
/// Fails if the configuration file is unreadable or invalid, or cancels one of the [`PROTECTIONS`].
pub(crate) fn gather(
    args: Vec<OsString>,
    command: &Command,
    lookup: &dyn Fn(&str) -> Option<OsString>,
) -> Result<(Vec<OsString>, Sources), String> {
    // Help and version work even if the settings are invalid.
    if args[2..].iter().any(|arg| ["-h", "--help", "--version"].iter().any(|flag| arg == flag)) {
        return Ok((args, Sources::default()));
    }
    let (mut gathered, used) =
        with_environment(args.clone(), 2, command, &PREFIXES, &|name| lookup(name).map(unquoted));
    let mut sources = Sources::from_variables(used);
    let Some(path) = value_of(&gathered[2..], CONFIG_FILE).filter(|path| !path.is_empty()) else {
        return Ok((gathered, sources));
    };

    let shown = Path::new(&path).display().to_string();
    let settings = file::read(Path::new(&path), command)?;
    let ignored = others(&args[2..], &sources.written);
    if !ignored.is_empty() {
        sources.notes.push(format!("{shown} overrides all other settings; ignored: {}", ignored.join(", ")));
    }
    if !settings.unknown.is_empty() {
        sources.notes.push(format!("{shown} has unknown keys, ignored: {}", settings.unknown.join(", ")));
    }
    if settings.flags.is_empty() {
        sources.notes.push(format!("{shown} contains no settings; using the defaults"));
    }
    let replaced = gathered.split_off(2);
    let replaced_variables = std::mem::take(&mut sources.written);
    for (flag, key, value) in settings.flags {
        gathered.push(format!("--{flag}={value}").into());
        sources.written.insert(flag, format!("{key} in {shown}"));
    }
    let names: Vec<String> = cancelled_protections(&replaced, &gathered[2..])
        .map(|flag| replaced_variables.get(flag).cloned().unwrap_or_else(|| format!("--{flag}")))
        .collect();
    if !names.is_empty() {
        return Err(format!(
            "{shown} overrides all other settings, so these would have no effect: {}; move them into the file, or \
             remove them",
            names.join(", ")
        ));
    }
    Ok((gathered, sources))
}

/// The [`PROTECTIONS`] that `replaced` asks for, and `used` does not.
fn cancelled_protections(replaced: &[OsString], used: &[OsString]) -> impl Iterator<Item = &'static str> {
    let is_cancelled =
        |(flag, protects): &&(&str, Protects)| protects.is_among(replaced, flag) && !protects.is_among(used, flag);
    PROTECTIONS.iter().filter(is_cancelled).map(|(flag, _)| *flag)
}

impl Protects {
    fn is_among(self, args: &[OsString], flag: &str) -> bool {
        match self {
            Self::WithValue => value_of(args, flag).is_some_and(|value| !value.is_empty()),
            Self::If(expected) => switch_of(args, flag) == Some(expected),
        }
    }
}

/// The value of a switch; the last valid one counts.
fn switch_of(args: &[OsString], flag: &str) -> Option<bool> {
    args.iter().rev().find_map(|arg| match arg.to_str()?.strip_prefix("--")?.strip_prefix(flag)? {
        "" => Some(true),
        rest => go_bool(rest.strip_prefix('=')?).ok(),
    })
}

/// Strips the quotes and line endings that `docker --env-file` and similar tools keep but a shell would remove. They
/// are kept only if a file has exactly that name.
fn unquoted(value: OsString) -> OsString {
    let Some(text) = value.to_str() else { return value };
    let trimmed = text.trim();
    let inner = ['"', '\''].iter().find_map(|quote| trimmed.strip_circumfix(*quote, *quote));
    let unquoted = inner.unwrap_or(trimmed).trim();
    if unquoted == text || Path::new(text).exists() { value } else { unquoted.into() }
}

/// The value of a flag, in either form; the last one counts.
fn value_of(args: &[OsString], flag: &str) -> Option<OsString> {
    let flag = format!("--{flag}");
    let mut value = None;
    for (at, arg) in args.iter().enumerate() {
        if *arg == *flag {
            value = args.get(at + 1).cloned();
        } else if let Some(rest) = arg.to_str().and_then(|arg| arg.strip_prefix(&flag)?.strip_prefix('=')) {
            value = Some(rest.into());
        }
    }
    value
}

/// The flags and variables that a configuration file overrules.
fn others(args: &[OsString], written: &BTreeMap<String, String>) -> Vec<String> {
    let flags = args.iter().filter_map(|arg| {
        let flag = arg.to_str()?.split('=').next()?;
        flag.starts_with("--").then(|| flag.to_owned())
    });
    let variables = written.values().cloned();
    let is_other = |name: &String| !name.ends_with("CONFIG_FILE") && name.as_str() != "--config-file";
    flags.chain(variables).filter(is_other).collect()
}

/// Finds variables that have a settings prefix but match no flag, so that misspellings are reported.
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

    fn gathered(args: &[&str], variables: &[(&str, &str)]) -> Result<(Vec<String>, Sources), String> {
        let args = ["sinew", "serve"].iter().chain(args).map(OsString::from).collect();
        let lookup = |name: &str| variables.iter().find(|(found, _)| *found == name).map(|(_, value)| value.into());
        let (args, sources) = gather(args, &command(), &lookup)?;
        Ok((args.into_iter().skip(2).map(|arg| arg.into_string().expect("text")).collect(), sources))
    }

    #[test]
    fn quotes_and_line_endings_are_stripped_from_variables() {
        for (written, meant) in [
            ("\"http://127.0.0.1:2379\"", "http://127.0.0.1:2379"),
            ("'one'", "one"),
            ("one\r", "one"),
            (" \"one\" \r", "one"),
            ("\"one", "\"one"),
            ("it's", "it's"),
        ] {
            assert_eq!(unquoted(written.into()), OsString::from(meant), "{written}");
        }
        let directory = tempfile::tempdir().expect("temporary directory");
        let quoted = directory.path().join("\"data\"");
        std::fs::create_dir(&quoted).expect("a directory");
        assert_eq!(unquoted(quoted.clone().into()), quoted, "an existing path is left unchanged");
    }

    #[test]
    fn errors_name_what_was_written() {
        let (args, sources) = gathered(&["--name", "x"], &[("ETCD_DATA_DIR", "d"), ("ETCD_NAME", "y")]).expect("fine");
        assert_eq!(args, ["--data-dir=d", "--name", "x"]);
        let error = "--data-dir: no; '--data-dir <DIR>'; --data-dir-more, --name -- and --";
        let expected = "ETCD_DATA_DIR: no; 'ETCD_DATA_DIR <DIR>'; --data-dir-more, --name -- and --";
        assert_eq!(sources.substitute(error), expected);
        let advice = sources.substitute("run `sinew recover --data-dir d`, or change --data-dir");
        assert_eq!(advice, "run `sinew recover --data-dir d`, or change ETCD_DATA_DIR");
    }

    #[test]
    fn a_file_takes_the_place_of_flags_and_variables() {
        let directory = tempfile::tempdir().expect("temporary directory");
        let path = directory.path().join("etcd.yml");
        let path = path.to_str().expect("text");
        std::fs::write(path, "name: one\ndata-dir: e\ndata_dir: x\n").expect("a file");
        for (args, variables) in [
            (&["--config-file", path, "--name=two"][..], &[("ETCD_DATA_DIR", "d")][..]),
            (&["--name=two"], &[("ETCD_CONFIG_FILE", path), ("ETCD_DATA_DIR", "d")]),
        ] {
            let (args, sources) = gathered(args, variables).expect("fine");
            assert_eq!(args, ["--name=one", "--data-dir=e"]);
            assert_eq!(sources.substitute("--name: no"), format!("name in {path}: no"));
            let [overruled, unknown] = &sources.notes[..] else { panic!("{:?}", sources.notes) };
            assert!(overruled.ends_with("ignored: --name, ETCD_DATA_DIR"), "{overruled}");
            assert!(unknown.ends_with("ignored: data_dir"), "{unknown}");
        }
        let error = gathered(&["--config-file=/nowhere/etcd.yml"], &[]).map(|_| ()).expect_err("no such file");
        assert!(error.contains("/nowhere/etcd.yml"), "{error}");
    }

    #[test]
    fn a_protection_is_cancelled_unless_the_file_has_it_too() {
        let split = |text: &str| text.split_whitespace().map(OsString::from).collect::<Vec<_>>();
        for (replaced, used, expected) in [
            ("--client-cert-auth --data-dir d --name n", "", "data-dir client-cert-auth"),
            ("--client-cert-auth=1", "--client-cert-auth=false", "client-cert-auth"),
            ("--enable-console=false", "", "enable-console"),
            ("--client-cert-auth --data-dir=d", "--client-cert-auth=true --data-dir=e", ""),
            ("--client-cert-auth --client-cert-auth=false --enable-console --trusted-ca-file=", "", ""),
        ] {
            let cancelled: Vec<_> = cancelled_protections(&split(replaced), &split(used)).collect();
            assert_eq!(cancelled.join(" "), expected, "{replaced}, replaced by {used}");
        }
    }

    #[test]
    fn every_protection_is_a_flag() {
        let command = crate::serve::ServeFlags::augment_args(Command::new("serve"));
        for (flag, _) in PROTECTIONS {
            assert!(command.get_arguments().any(|argument| argument.get_long() == Some(flag)), "{flag}");
        }
    }

    #[test]
    fn misspelt_variables_are_found() {
        let names = ["ETCD_DATA_DIRR", "SINEW_NAME", "ETCDCTL_USER", "ETCD_UNSUPPORTED_ARCH", "PATH"].map(OsStr::new);
        assert_eq!(unknown_variables(names.into_iter(), &command()), ["ETCD_DATA_DIRR"]);
    }
}
