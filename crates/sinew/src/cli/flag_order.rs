//! Accepts the flags of a client subcommand before its name, as etcdctl does. Kubernetes' documentation relies on this:
//! `etcdutl --data-dir DIR snapshot restore FILE`.
//!
//! Invariant: a word is skipped as the value of a flag only if the selected subcommand reads it as that value.
//! Otherwise `--prefix get del` would delete keys.

use std::ffi::OsString;

use clap::{Arg, Command};

/// Moves the names of the subcommands before all flags. Returns nothing if the arguments select no subcommand.
pub(super) fn subcommands_first(mut root: Command, args: &[OsString]) -> Option<Vec<OsString>> {
    root.build();
    let (mut command, mut words) = (&root, args.iter());
    let (mut names, mut flags, mut with_values) = (vec![words.next()?], Vec::new(), Vec::new());
    while command.has_subcommands() {
        let word = words.next()?;
        let text = word.to_str().filter(|text| *text != "--")?;
        if !text.starts_with('-') {
            command = command.find_subcommand(text)?;
            names.push(word);
        } else if takes_next_word(command, text) {
            flags.extend([word, words.next()?]);
            with_values.push(text);
        } else {
            flags.push(word);
        }
    }
    let is_consistent = with_values.iter().all(|flag| takes_next_word(command, flag));
    is_consistent.then(|| names.into_iter().chain(flags).chain(words).cloned().collect())
}

/// Whether the word after `flag` is its value, in `command` or in any command below it.
fn takes_next_word(command: &Command, flag: &str) -> bool {
    let is_named = |argument: &&Arg| {
        argument.get_long().is_some_and(|long| flag == format!("--{long}"))
            || argument.get_short().is_some_and(|short| flag == format!("-{short}"))
    };
    match command.get_arguments().find(is_named) {
        Some(argument) => argument.get_action().takes_values() && !argument.is_require_equals_set(),
        None => command.get_subcommands().any(|inner| takes_next_word(inner, flag)),
    }
}
