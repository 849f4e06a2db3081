//! etcd's configuration file (`--config-file`): YAML whose keys are flag names.
//!
//! Nested sections hold some flags under shorter names. As in etcd, a duration is a number of nanoseconds; Sinew also
//! accepts a unit. Unknown keys and keys without a value have no effect, as in etcd.
//!
//! Invariant: a setting in a security section is either applied or fails the startup. Ignoring one could leave a port
//! unprotected.

use std::any::TypeId;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{ArgAction, Command};
use saphyr::{Mapping, Scalar, ScalarStyle, Yaml, YamlLoader};
use saphyr_parser::Parser;

/// Far larger than any hand-written file.
const FILE_BYTES_MAX: u64 = 1 << 20;

const SECURITY_SECTIONS: [&str; 2] = ["client-transport-security", "peer-transport-security"];

/// Section, key within it, and the corresponding flag.
const SECTIONS: &[(&str, &str, &str)] = &[
    ("client-transport-security", "cert-file", "cert-file"),
    ("client-transport-security", "key-file", "key-file"),
    ("client-transport-security", "client-cert-file", "client-cert-file"),
    ("client-transport-security", "client-key-file", "client-key-file"),
    ("client-transport-security", "client-cert-auth", "client-cert-auth"),
    ("client-transport-security", "trusted-ca-file", "trusted-ca-file"),
    ("client-transport-security", "auto-tls", "auto-tls"),
    ("client-transport-security", "allowed-hostname", "client-cert-allowed-hostname"),
    ("peer-transport-security", "cert-file", "peer-cert-file"),
    ("peer-transport-security", "key-file", "peer-key-file"),
    ("peer-transport-security", "client-cert-file", "peer-client-cert-file"),
    ("peer-transport-security", "client-key-file", "peer-client-key-file"),
    ("peer-transport-security", "client-cert-auth", "peer-client-cert-auth"),
    ("peer-transport-security", "trusted-ca-file", "peer-trusted-ca-file"),
    ("peer-transport-security", "auto-tls", "peer-auto-tls"),
    ("peer-transport-security", "allowed-cn", "peer-cert-allowed-cn"),
    ("peer-transport-security", "allowed-hostname", "peer-cert-allowed-hostname"),
    ("peer-transport-security", "skip-client-san-verification", "peer-skip-client-san-verification"),
    ("socket-options", "reuse-port", "socket-reuse-port"),
    ("socket-options", "reuse-address", "socket-reuse-address"),
    ("discovery-config", "token", "discovery-token"),
];

/// The contents of a configuration file.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Settings {
    /// Flag name, key in the file, and value.
    pub(super) flags: Vec<(String, String, String)>,
    /// Keys that match no flag.
    pub(super) unknown: Vec<String>,
}

/// Reads a file for the flags of `command`.
///
/// # Errors
/// Fails if the file is unreadable, too large or invalid.
pub(super) fn read(path: &Path, command: &Command) -> Result<Settings, String> {
    let with_path = |what: String| format!("--config-file: {}: {what}", path.display());
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes));
    read.map_err(|error| with_path(error.to_string()))?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(with_path(format!("the file exceeds the limit of {FILE_BYTES_MAX} bytes")));
    }
    parse(&decode(&bytes).map_err(&with_path)?, command).map_err(with_path)
}

/// Decodes UTF-8, or UTF-16 with a byte order mark.
fn decode(bytes: &[u8]) -> Result<String, String> {
    let invalid = |_| "not valid UTF-16; save it as UTF-8".to_owned();
    match bytes {
        [0xff, 0xfe, rest @ ..] => String::from_utf16le(rest).map_err(invalid),
        [0xfe, 0xff, rest @ ..] => String::from_utf16be(rest).map_err(invalid),
        _ => {
            let text = bytes.trim_prefix("\u{feff}".as_bytes());
            String::from_utf8(text.to_vec()).map_err(|_| "not valid UTF-8; save it as UTF-8".to_owned())
        }
    }
}

fn parse(text: &str, command: &Command) -> Result<Settings, String> {
    let mut loader = YamlLoader::<Yaml<'_>>::default();
    // Whether `01` is a number or a name depends on the flag.
    loader.early_parse(false);
    let loaded = Parser::new_from_str(text).load(&mut loader, true);
    if let Some(error) = loaded.as_ref().err().or(loader.error()) {
        return Err(format!("not valid YAML: {error}"));
    }
    let documents = loader.into_documents();
    let mut settings = Settings { flags: Vec::new(), unknown: Vec::new() };
    let Some(root) = documents.first().filter(|root| !is_null(root)) else { return Ok(settings) };
    for (key, value) in entries(root.as_mapping().ok_or("not a list of settings like 'name: one'")?)? {
        let is_security = SECURITY_SECTIONS.contains(&key);
        match value.as_mapping() {
            Some(section) => {
                for (inner, value) in entries(section)? {
                    let known = SECTIONS.iter().find(|(section, name, _)| (*section, *name) == (key, inner));
                    if known.is_none() && is_security && !is_empty(value) {
                        return Err(unknown_security_key(key, inner));
                    }
                    settings.add(command, known.map_or("", |(.., flag)| flag), format!("{key}: {inner}"), value)?;
                }
            }
            None if is_security && !is_empty(value) => {
                return Err(format!("'{key}' must contain indented settings like 'cert-file: server.crt'"));
            }
            None => settings.add(command, key, key.to_owned(), value)?,
        }
    }
    Ok(settings)
}

fn unknown_security_key(section: &str, key: &str) -> String {
    let known: Vec<&str> = SECTIONS.iter().filter(|(name, ..)| *name == section).map(|(_, key, _)| *key).collect();
    format!("'{section}' has the unknown key '{key}'; remove it, or use one of {}", known.join(", "))
}

/// The entries of a mapping, with those of its merge key (`<<`). Its own keys win, then the earlier of those merged.
fn entries<'a, 'y>(mapping: &'a Mapping<'y>) -> Result<Vec<(&'a str, &'a Yaml<'y>)>, String> {
    let (mut all, mut seen, mut merged) = (Vec::new(), BTreeSet::new(), Vec::new());
    for (key, value) in mapping {
        let Yaml::Representation(key, style, _) = key else { return Err(format!("the key {key:?} is not a string")) };
        match (&**key, style, value) {
            ("<<", ScalarStyle::Plain, Yaml::Sequence(sources)) => merged.extend(sources),
            ("<<", ScalarStyle::Plain, source) => merged.push(source),
            (key, ..) if seen.insert(key) => all.push((key, value)),
            _ => return Err(format!("not valid YAML: the key '{key}' is given twice")),
        }
    }
    for source in merged {
        let source = source.as_mapping().ok_or("'<<' must name a section, as in '<<: *tls', or a list of sections")?;
        all.extend(entries(source)?.into_iter().filter(|(key, _)| seen.insert(*key)));
    }
    Ok(all)
}

impl Settings {
    fn add(&mut self, command: &Command, flag: &str, key: String, value: &Yaml<'_>) -> Result<(), String> {
        if is_null(value) {
            return Ok(());
        }
        let Some(argument) = command.get_arguments().find(|argument| argument.get_long() == Some(flag)) else {
            self.unknown.push(key);
            return Ok(());
        };
        let kind = argument.get_value_parser().type_id();
        let is_text = kind == TypeId::of::<String>() || kind == TypeId::of::<PathBuf>();
        let text = match value {
            Yaml::Sequence(items) => {
                let items: Option<Vec<String>> = items.iter().map(|item| scalar(item, is_text)).collect();
                items.map(|items| items.join(","))
            }
            single => scalar(single, is_text),
        };
        let mut text =
            text.ok_or_else(|| format!("'{key}' must be a string, a number, or a list of strings or numbers"))?;
        if matches!(argument.get_action(), ArgAction::SetTrue) || is_switch(argument) {
            // The booleans of YAML 1.1.
            text = match text.to_lowercase().as_str() {
                "y" | "yes" | "on" => "true".to_owned(),
                "n" | "no" | "off" => "false".to_owned(),
                _ => text,
            };
        }
        if kind == TypeId::of::<Duration>() && matches!(resolve(value), Some(Scalar::Integer(_))) {
            text.push_str("ns");
        }
        // As in etcd, an empty string leaves the default in place.
        if !text.is_empty() {
            self.flags.push((flag.to_owned(), key, text));
        }
        Ok(())
    }
}

/// Whether the flag can be used without a value.
fn is_switch(argument: &clap::Arg) -> bool {
    argument.get_num_args().is_some_and(|count| count.min_values() == 0)
}

/// Resolves the YAML type of a scalar.
fn resolve<'y>(value: &Yaml<'y>) -> Option<Scalar<'y>> {
    let Yaml::Representation(text, style, tag) = value else { return None };
    Scalar::parse_from_cow_and_metadata(text.clone(), *style, tag.as_ref())
}

fn is_null(value: &Yaml<'_>) -> bool {
    matches!(resolve(value), Some(Scalar::Null))
}

fn is_empty(value: &Yaml<'_>) -> bool {
    is_null(value) || value.as_sequence().is_some_and(Vec::is_empty) || scalar(value, true).as_deref() == Some("")
}

/// A scalar as the value of a flag: exactly as written if the flag takes text.
fn scalar(value: &Yaml<'_>, is_text: bool) -> Option<String> {
    let Yaml::Representation(written, ..) = value else { return None };
    match resolve(value)? {
        Scalar::Null => None,
        Scalar::Integer(number) if !is_text => Some(number.to_string()),
        Scalar::FloatingPoint(number) if !is_text => Some(number.to_string()),
        Scalar::Boolean(value) if !is_text => Some(value.to_string()),
        _ => Some(written.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use clap::Args as _;

    use super::*;
    use crate::serve::{ServeFlags, with_compatibility};

    fn flags(text: &str) -> Result<Vec<String>, String> {
        let command = with_compatibility(ServeFlags::augment_args(Command::new("serve")));
        let settings = parse(text, &command)?;
        assert_eq!(settings.unknown, [""; 0]);
        Ok(settings.flags.into_iter().map(|(flag, _, value)| format!("--{flag}={value}")).collect())
    }

    #[test]
    fn keys_are_flags() {
        let text = "
name: 'one'
data-dir:
cors: ''
quota-backend-bytes: 0x100000000
auto-compaction-retention: \"1\"
corrupt-check-time: 600000000000
watch-progress-notify-interval: 5s
log-outputs: [stderr, /var/log/etcd.log]
strict-reconfig-check: yes
client-transport-security:
  cert-file:
  client-cert-auth: false
peer-transport-security: {auto-tls: off, allowed-cn: [a, b]}
";
        let expected = [
            "--name=one",
            "--quota-backend-bytes=4294967296",
            "--auto-compaction-retention=1",
            "--corrupt-check-time=600000000000ns",
            "--watch-progress-notify-interval=5s",
            "--log-outputs=stderr,/var/log/etcd.log",
            "--strict-reconfig-check=true",
            "--client-cert-auth=false",
            "--peer-auto-tls=false",
            "--peer-cert-allowed-cn=a,b",
        ];
        assert_eq!(flags(text), Ok(expected.map(str::to_owned).to_vec()));
        assert_eq!(flags(&text.replace('\n', "\r\n")), Ok(expected.map(str::to_owned).to_vec()));
        assert_eq!(flags("# nothing\n"), Ok(vec![]));
    }

    #[test]
    fn merged_keys_count_unless_overridden() {
        let text = "
<<: {name: merged, data-dir: d}
name: own
client-transport-security: &tls
  <<: [{client-cert-auth: true}, {client-cert-auth: false, trusted-ca-file: ca}]
peer-transport-security:
  trusted-ca-file: peers
  <<: *tls
";
        let expected = "--name=own --client-cert-auth=true --trusted-ca-file=ca --peer-trusted-ca-file=peers \
                        --peer-client-cert-auth=true --data-dir=d";
        assert_eq!(flags(text).expect("valid").join(" "), expected);
    }

    #[test]
    fn text_stays_as_written() {
        let text = "{name: 01, data-dir: 1.10, initial-cluster-token: 0x1F, quota-backend-bytes: 8e9, \
                    peer-transport-security: {allowed-cn: [007, True], ca-file: }}";
        let expected = "--name=01 --data-dir=1.10 --initial-cluster-token=0x1F --quota-backend-bytes=8000000000 \
                        --peer-cert-allowed-cn=007,True";
        assert_eq!(flags(text).expect("valid").join(" "), expected);
    }

    #[test]
    fn every_section_names_flags_that_exist() {
        let command = with_compatibility(ServeFlags::augment_args(Command::new("serve")));
        for (_, _, flag) in SECTIONS {
            assert!(command.get_arguments().any(|argument| argument.get_long() == Some(flag)), "{flag}");
        }
    }

    #[test]
    fn invalid_files_are_rejected_with_a_reason() {
        for (text, expected) in [
            ("name: [", "not valid YAML"),
            ("--name=one", "not a list of settings"),
            ("name: {a: b}\nname: [[1]]", "not valid YAML"),
            ("name: [[1]]", "'name' must be a string"),
            ("name: a\n'name': b", "given twice"),
            ("<<: tls", "must name a section"),
            ("client-transport-security: {client-cert-auht: true}", "unknown key 'client-cert-auht'"),
            ("peer-transport-security: {<<: {ca-file: ca}}", "unknown key 'ca-file'"),
            ("client-transport-security: [client-cert-auth: true]", "must contain indented settings"),
        ] {
            let error = flags(text).expect_err(text);
            assert!(error.contains(expected), "{text}: {error}");
        }
    }

    #[test]
    fn texts_of_other_systems_are_read() {
        let wide: Vec<u8> = "\u{feff}name: ü".encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(decode(&wide), Ok("name: ü".to_owned()));
        assert_eq!(decode("\u{feff}name: ü".as_bytes()), Ok("name: ü".to_owned()));
        assert!(decode(b"name: \xfc").is_err());
    }
}
