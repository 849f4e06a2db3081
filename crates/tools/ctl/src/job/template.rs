//! The command of a worker, with the placeholders `{target}`, `{task}` and `{payload}`.
//!
//! Invariant: a value is inserted unchanged, or the task fails without running. Arbitrary text is accepted only as a
//! whole argument that is neither code nor an option, or as the value of `--option=`. Values are not quoted, because
//! the correct quoting depends on the language and on the text around the placeholder.

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};

use jobs::Task;

const PLACEHOLDERS: [&str; 3] = ["{target}", "{task}", "{payload}"];
/// Shells take a script after `-c`, and pass the words after the script to it as parameters.
const SHELLS: [&str; 10] = ["sh", "ash", "bash", "dash", "ksh", "mksh", "zsh", "csh", "tcsh", "fish"];
/// Other programs that take code, and the letters of the options that introduce it.
const INTERPRETERS: [(&str, &str); 10] = [
    ("su", "c"),
    ("runuser", "c"),
    ("flock", "c"),
    ("script", "c"),
    ("python", "c"),
    ("psql", "c"),
    ("perl", "eE"),
    ("ruby", "e"),
    ("node", "ep"),
    ("php", "r"),
];
/// Characters other than letters and digits that may be inserted into code.
const PLAIN_PUNCTUATION: &str = "_-./:@+,";
/// How to pass arbitrary text to a script.
pub(super) const SAFE_FORM: &str =
    "read it from standard input, or pass it as an argument: sh -c 'echo \"$1\"' sh {payload}";

/// How the command reads one of its words.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    /// An option if it starts with `-`.
    Argument,
    /// Never an option.
    Operand,
    /// Source code for a shell or an interpreter.
    Code,
}

/// A program and its arguments.
#[derive(Debug, Clone)]
pub(super) struct Template {
    arguments: Vec<OsString>,
    roles: Vec<Role>,
}

impl Template {
    pub(super) fn new(arguments: Vec<OsString>) -> Self {
        let texts: Vec<_> = arguments.iter().map(|argument| argument.to_string_lossy().into_owned()).collect();
        Self { roles: roles(&texts), arguments }
    }

    /// The program and its arguments, as they were given.
    pub(super) fn arguments(&self) -> &[OsString] {
        &self.arguments
    }

    /// The first placeholder that is used.
    pub(super) fn placeholder(&self) -> Option<&'static str> {
        self.arguments.iter().find_map(|argument| placeholder_in(&argument.to_string_lossy()))
    }

    /// Whether it has the placeholder `{target}`.
    pub(super) fn uses_target(&self) -> bool {
        self.arguments.iter().any(|argument| argument.to_string_lossy().contains("{target}"))
    }

    /// The first placeholder that inserts a user's text into code.
    pub(super) fn placeholder_in_code(&self) -> Option<&'static str> {
        let mut code = self.arguments.iter().zip(&self.roles).filter(|(_, role)| **role == Role::Code);
        code.find_map(|(argument, _)| placeholder_in(&argument.to_string_lossy().replace("{task}", "")))
    }

    /// The arguments for the task with this [`safe_name`], or why it cannot run.
    pub(super) fn expand(&self, id: &str, task: &Task) -> Result<Vec<OsString>, String> {
        let target = task.target.as_deref().map(str::as_bytes);
        // A missing payload is stored as an empty one. Only a task with a target can lack it.
        let payload = (!task.payload.is_empty() || target.is_none()).then(|| without_line_break(&task.payload));
        let values = [target, Some(id.as_bytes()), payload];
        self.arguments
            .iter()
            .zip(&self.roles)
            .map(|(argument, &role)| expand(argument.as_bytes(), role, values))
            .collect()
    }
}

/// Percent-encodes what could be code or a parent directory, so that a script can paste a task's name anywhere.
pub(super) fn safe_name(name: &str) -> String {
    let mut safe = String::new();
    for character in name.chars() {
        if is_literal(character) && !(character == '.' && safe.ends_with('.')) {
            safe.push(character);
        } else {
            safe.extend(character.encode_utf8(&mut [0; 4]).bytes().map(|byte| format!("%{byte:02X}")));
        }
    }
    safe
}

/// Drops one final LF or CRLF, which a payload from a pipe usually has.
pub(super) fn without_line_break(payload: &[u8]) -> &[u8] {
    payload.strip_suffix(b"\r\n").or_else(|| payload.strip_suffix(b"\n")).unwrap_or(payload)
}

fn placeholder_in(argument: &str) -> Option<&'static str> {
    PLACEHOLDERS.into_iter().find(|name| argument.contains(name))
}

fn expand(mut rest: &[u8], role: Role, values: [Option<&[u8]>; 3]) -> Result<OsString, String> {
    let takes_any_text = role != Role::Code && is_separate_value(rest);
    let mut argument = Vec::new();
    while let [first, after @ ..] = rest {
        let Some((name, value)) = PLACEHOLDERS.iter().zip(values).find(|(name, _)| rest.starts_with(name.as_bytes()))
        else {
            argument.push(*first);
            rest = after;
            continue;
        };
        let noun = name.trim_matches(['{', '}']);
        let value = value.ok_or_else(|| format!("the command uses {name}, but the task has no {noun}"))?;
        if value.contains(&0) {
            return Err(format!("{name} contains a zero byte, which an argument cannot hold"));
        }
        if !takes_any_text && *name != "{task}" && !is_plain(value) {
            return Err(format!("{name} is not a plain word, and could run as code or leave a directory; {SAFE_FORM}"));
        }
        if role == Role::Argument && argument.is_empty() && value.starts_with(b"-") {
            return Err(format!("{name} starts with '-' and would be read as an option; write -- before {name}"));
        }
        argument.extend_from_slice(value);
        rest = &rest[name.len()..];
    }
    Ok(OsString::from_vec(argument))
}

/// Whether an argument is one placeholder, alone or after `--option=`.
fn is_separate_value(argument: &[u8]) -> bool {
    let is_option = |name: &[u8]| name.iter().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(byte));
    let before = PLACEHOLDERS.iter().find_map(|name| argument.strip_suffix(name.as_bytes()));
    before.is_some_and(|before| before.is_empty() || before.strip_circumfix(b"--", b"=").is_some_and(is_option))
}

/// Whether a shell reads this as one literal word, inside or outside quotes, that is neither an option nor has `..`.
fn is_plain(value: &[u8]) -> bool {
    let is_word = |text: &str| !text.is_empty() && text.chars().all(is_literal);
    str::from_utf8(value).is_ok_and(|text| is_word(text) && !text.starts_with('-') && !text.contains(".."))
}

fn is_literal(character: char) -> bool {
    character.is_alphanumeric() || PLAIN_PUNCTUATION.contains(character)
}

/// Any argument may name a program, because commands are often wrapped in `env`, `sudo`, `timeout` or `docker exec`.
fn roles(arguments: &[String]) -> Vec<Role> {
    let mut roles = vec![Role::Argument; arguments.len()];
    let mut code = Vec::new();
    for (at, argument) in arguments.iter().enumerate() {
        let next = at + 1;
        let name = argument.rsplit('/').next().unwrap_or_default();
        let name = name.trim_end_matches(|character: char| character.is_ascii_digit() || character == '.');
        if arguments.get(next).is_some_and(|argument| is_script_file(name, argument)) {
            // The options that follow belong to the script.
            continue;
        }
        if argument == "--" {
            // Any other argument after it may be a wrapped program, which has its own options.
            let count = arguments[next..].iter().take_while(|argument| placeholder_in(argument).is_some()).count();
            roles[next..next + count].fill(Role::Operand);
        } else if name == "ssh" {
            // It joins its arguments into a script for the remote shell.
            code.extend(next..arguments.len());
        } else if SHELLS.contains(&name) {
            if let Some(script) = find_code(&arguments[next..], "c") {
                code.push(next + script);
                roles[next + script..].fill(Role::Operand);
            }
        } else if let Some((_, letters)) = INTERPRETERS.iter().find(|(program, _)| *program == name) {
            code.extend(find_code(&arguments[next..], letters).map(|script| next + script));
        }
    }
    code.into_iter().for_each(|at| roles[at] = Role::Code);
    roles
}

/// Whether the first argument of a program names the script that it runs.
fn is_script_file(program: &str, argument: &str) -> bool {
    let extension = match program {
        "python" => ".py",
        "perl" => ".pl",
        "ruby" => ".rb",
        "node" => ".js",
        "php" => ".php",
        _ if SHELLS.contains(&program) => ".sh",
        _ => return false,
    };
    !argument.starts_with('-') && argument.ends_with(extension)
}

/// The position of the code that an option with one of these letters introduces.
fn find_code(arguments: &[String], letters: &str) -> Option<usize> {
    let introduces_code = |argument: &String| match argument.strip_prefix("--") {
        Some(long) => long.starts_with("command") || long.starts_with("eval"),
        None => argument.strip_prefix('-').is_some_and(|short| {
            short.chars().take_while(char::is_ascii_alphabetic).any(|letter| letters.contains(letter))
        }),
    };
    let option = arguments.iter().position(introduces_code)?;
    // The code may be attached to the option, or follow further options such as `-o pipefail`.
    (option..arguments.len()).find(|&at| {
        let is_setting = at > option && arguments[at - 1].starts_with(['-', '+']) && arguments[at - 1].ends_with('o');
        placeholder_in(&arguments[at]).is_some() || !(arguments[at].starts_with(['-', '+']) || is_setting)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Expands a command whose words are separated by `|`.
    fn expanded(command: &str, target: Option<&str>, payload: &str) -> Result<String, String> {
        let task = Task { target: target.map(str::to_owned), payload: payload.to_owned().into(), ..Task::default() };
        let arguments = Template::new(command.split('|').map(OsString::from).collect()).expand("j/1", &task)?;
        Ok(arguments.iter().map(|argument| argument.to_string_lossy()).collect::<Vec<_>>().join("|"))
    }

    #[test]
    fn only_plain_words_are_inserted_into_code_or_other_text() {
        for command in [
            "sh|-c|echo \"{payload}\"",
            "sh|-c|--|{payload}",
            "timeout|5|/bin/bash|-euo|pipefail|-c|echo {payload}",
            "bash|-co|pipefail|echo {payload}",
            "sh|-c|exec \"$@\"|sh|sh|-c|{payload}",
            "python3.12|-cprint('{payload}')",
            "su|ann|--command=echo {payload}",
            "ssh|host|echo|{payload}",
            "awk|BEGIN { print \"Hello, {payload}\" }",
            "rm|-r|cache/{payload}",
            "ls|{payload}.txt",
            "a|--name=prefix {payload}",
        ] {
            for payload in ["price $(touch made)", "a b", "a'", "`a`", "a\nb", "*", "-n", "", "../a"] {
                assert!(expanded(command, None, payload).unwrap_err().contains(SAFE_FORM), "{command} {payload}");
            }
            assert_eq!(expanded(command, None, "/m/é-1.txt"), Ok(command.replace("{payload}", "/m/é-1.txt")));
        }
    }

    #[test]
    fn arguments_take_any_text_but_do_not_become_options() {
        let text = "-a $(b) {task}";
        for command in ["sh|-c|echo \"$1\"|sh|{payload}", "rm|--|{payload}", "a|--name={payload}"] {
            assert_eq!(expanded(command, None, text), Ok(command.replace("{payload}", text)));
        }
        for command in ["ls|{payload}", "env|--|ls|{payload}"] {
            assert!(expanded(command, None, text).unwrap_err().contains("as an option"), "{command}");
        }
    }

    #[test]
    fn options_of_a_script_file_do_not_introduce_code() {
        for command in ["python3|tool.py|-c|{payload}", "bash|./run.sh|--command|{payload}", "node|a.js|-p|{payload}"] {
            assert_eq!(expanded(command, None, "a b"), Ok(command.replace("{payload}", "a b")));
        }
    }

    #[test]
    fn names_are_distinct_and_safe_in_any_script() {
        assert_eq!(safe_name("mail/é-1.txt"), "mail/é-1.txt");
        assert_eq!(safe_name("q/a b\\n€"), "q/a%20b%5Cn%E2%82%AC");
        assert_eq!(safe_name("q/../.../"), "q/.%2E/.%2E./");
        assert_eq!(safe_name("q/a%20b"), "q/a%2520b");
    }

    #[test]
    fn one_final_line_break_is_dropped() {
        for (payload, argument) in [("a\n", "a"), ("a\r\n", "a"), ("a\n\n", "a\n"), ("a\r", "a\r")] {
            assert_eq!(expanded("ls|{payload}", None, payload), Ok(format!("ls|{argument}")));
        }
    }

    #[test]
    fn missing_values_and_zero_bytes_are_errors() {
        assert!(expanded("ls|cache/{target}", None, "old").unwrap_err().contains("has no target"));
        assert!(expanded("ls|cache/{payload}", Some("old"), "").unwrap_err().contains("has no payload"));
        assert!(expanded("ls|{payload}", None, "a\0b").unwrap_err().contains("zero byte"));
    }
}
