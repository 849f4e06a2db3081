//! `sinew completion` and `sinew manual`: shell completion scripts and man pages.
//!
//! Invariant: both are generated from the command definition that parses the arguments, so they always match `--help`.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use clap::{Args, Command};
use clap_complete::Shell;
use clap_mangen::Man;
use clap_mangen::roff::{Roff, roman};
use connect::Failure;

/// Arguments of `completion`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  source <(sinew completion bash)     Enable completion in the current shell
  sinew completion bash > ~/.local/share/bash-completion/completions/sinew
  sinew completion fish > ~/.config/fish/completions/sinew.fish")]
pub(crate) struct CompletionArgs {
    /// Shell to generate the script for
    shell: Shell,
    /// The name under which the program runs `sinew ctl`, if it was started through a link.
    #[arg(skip)]
    link: Option<&'static str>,
}

impl CompletionArgs {
    /// Makes the script complete a link such as `etcdctl`, instead of `sinew`.
    pub(crate) const fn for_link(self, link: Option<&'static str>) -> Self {
        Self { link, ..self }
    }
}

/// Arguments of `manual`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  sinew manual ~/.local/share/man/man1
      Install the pages, then read them with `man sinew` or `man sinew-serve`.")]
pub(crate) struct ManualArgs {
    /// Directory to write the pages to; created if it does not exist
    #[arg(value_name = "DIR")]
    folder: PathBuf,
}

/// Prints the script for a shell.
///
/// # Errors
/// Fails if standard output cannot be written.
pub(crate) fn completion(arguments: &CompletionArgs, grammar: Command) -> Result<(), Failure> {
    let grammar = match arguments.link {
        Some(link) => grammar.find_subcommand("ctl").expect("a subcommand").clone().name(link),
        None => grammar,
    };
    io::stdout().lock().write_all(&script(arguments.shell, grammar))?;
    Ok(())
}

/// Generates into memory, because the generator panics on a write error.
fn script(shell: Shell, grammar: Command) -> Vec<u8> {
    let mut script = Vec::new();
    let name = grammar.get_name().to_owned();
    // `sinew help COMMAND` would make it twice as long.
    clap_complete::generate(shell, &mut grammar.disable_help_subcommand(true), name, &mut script);
    script
}

/// Writes a page for each command.
///
/// # Errors
/// Fails if the directory or a page cannot be written.
pub(crate) fn manual(arguments: &ManualArgs, grammar: Command) -> Result<(), Failure> {
    let failed = |path: &Path, error: io::Error| Failure::Request(format!("cannot write {}: {error}", path.display()));
    std::fs::create_dir_all(&arguments.folder).map_err(|error| failed(&arguments.folder, error))?;
    for (name, page) in pages(grammar)? {
        let path = arguments.folder.join(name);
        std::fs::write(&path, page).map_err(|error| failed(&path, error))?;
    }
    Ok(())
}

/// The pages of all commands, with the names of their files.
fn pages(grammar: Command) -> io::Result<Vec<(String, Vec<u8>)>> {
    // The subcommands of `ctl` already have pages under their own names.
    let mut grammar = grammar.disable_help_subcommand(true).mut_subcommand("ctl", |ctl| ctl.hide(true));
    grammar.build();
    let (mut pages, mut left) = (Vec::new(), vec![grammar]);
    while let Some(command) = left.pop() {
        left.extend(command.get_subcommands().filter(|inner| !inner.is_hide_set()).cloned());
        pages.push(page(command)?);
    }
    Ok(pages)
}

/// The page of one command and its file's name.
fn page(command: Command) -> io::Result<(String, Vec<u8>)> {
    let more = command.get_after_long_help().or_else(|| command.get_after_help()).map(ToString::to_string);
    // Render the examples separately, because the generator would reflow them as a paragraph.
    let man = Man::new(command.after_help(None::<&str>).after_long_help(None::<&str>))
        .source(concat!("sinew ", env!("CARGO_PKG_VERSION")))
        .manual("Sinew");
    let mut page = Vec::new();
    man.render(&mut page)?;
    if let Some(more) = more {
        let mut section = Roff::new();
        section.control("SH", ["NOTES"]).control("nf", []);
        for line in more.lines() {
            section.text([roman(line)]);
        }
        page.extend_from_slice(section.control("fi", []).to_roff().as_bytes());
    }
    Ok((man.get_filename(), page))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn completions_omit_flags_without_effect() {
        for shell in [Shell::Bash, Shell::Zsh, Shell::Fish] {
            let script = String::from_utf8(script(shell, crate::cli::documented())).expect("text");
            for word in ["compare-protocols", "move-leader", "endpoints", "initial-cluster-state"] {
                assert!(script.contains(word), "{shell}: no {word}");
            }
            assert!(!script.contains("snapshot-count"), "{shell}: a flag without effect is offered");
        }
    }

    #[test]
    fn every_command_has_a_page_and_its_examples_keep_their_lines() {
        let pages = pages(crate::cli::documented()).expect("written to memory");
        let page = |name: &str| {
            let (_, page) = pages.iter().find(|(known, _)| known == name).unwrap_or_else(|| panic!("no {name}"));
            String::from_utf8(page.clone()).expect("text")
        };
        assert!(page("sinew.1").contains("sinew\\-serve"), "{}", page("sinew.1"));
        assert!(page("sinew-endpoint-status.1").contains("endpoints"));
        let demo = page("sinew-demo.1");
        let examples = demo.split_once(".nf\n").expect("kept as typed").1;
        assert!(
            examples.lines().any(|line| line.trim() == "sinew demo \\-\\-nodes 5 \\-\\-base\\-port 4000"),
            "{demo}"
        );
        assert!(pages.iter().all(|(name, _)| !name.contains("ctl")), "the same subcommand twice");
    }
}
