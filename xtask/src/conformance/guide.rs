//! Runs the Go program in `examples`, and checks that every code block of the client guide is an excerpt of it.

use std::fs;
use std::path::Path;
use std::process::Command;

use super::{go, run_command, scratch, start_cluster, tools};
use crate::{output_of, say};

/// Its name on the command line.
pub(super) const NAME: &str = "guide";

const PAGE: &str = "docs/clients.md";
/// What the program must print.
const OUTPUT: &str = "examples/output.txt";
const GO: &str = "examples/guide.go";
/// Ends a program whose watch waits for an event that never arrives.
const TIMEOUT: &str = "120s";

/// Runs the program against a cluster.
pub(super) fn run(root: &Path, work: &Path, binary: &Path) -> Result<(), String> {
    let read = |path: &str| fs::read_to_string(root.join(path)).map_err(|cause| format!("reading {path}: {cause}"));
    let (page, expected) = (read(PAGE)?, read(OUTPUT)?);
    check_excerpts(&page, "go", &read(GO)?).map_err(|cause| format!("{PAGE} and {GO}: {cause}"))?;
    let folder = tools::GO.install(work)?;
    let program = folder.join("guide");
    run_command(go(&folder).args(["build", "-o"]).arg(&program).arg(root.join(GO)))?;
    let cluster = start_cluster(binary, &scratch(work).join("cluster"), Some("raft"), &[], None)?;
    let endpoints = cluster.endpoints();
    // With several endpoints, a watch could reach a member that has not applied the compaction yet.
    let endpoint = endpoints.split(',').next().unwrap_or_default();
    say(&format!("==> {GO}"));
    check_output(Command::new("timeout").arg(TIMEOUT).arg(program).arg(endpoint), &expected)
        .map_err(|cause| format!("{GO}: {cause}\n{}", cluster.logs()))
}

fn check_excerpts(page: &str, language: &str, source: &str) -> Result<(), String> {
    let blocks: Vec<&str> = page.split("```").filter_map(|block| block.strip_prefix(language)).collect();
    match blocks.iter().find(|block| !source.contains(**block)) {
        Some(block) => Err(format!("this block differs from the program; copy it again:{block}")),
        None if blocks.is_empty() => Err(format!("the page has no {language} block")),
        None => Ok(()),
    }
}

fn check_output(command: &mut Command, expected: &str) -> Result<(), String> {
    let found = output_of(command)?;
    if found == expected { Ok(()) } else { Err(format!("the output differs from {OUTPUT}:\n{found}")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changed_or_missing_excerpt_is_found() {
        let check = |page| check_excerpts(page, "go", "package main\nput(a)\nget(a)\n");
        assert_eq!(check("```go\nput(a)\n```\n```rust\nother\n```\n"), Ok(()));
        assert!(check("```go\nput(a)\n```\n```go\nget(b)\n```\n").unwrap_err().contains("get(b)"));
        assert!(check("text").unwrap_err().contains("no go block"));
    }

    #[test]
    fn wrong_output_or_failure_is_found() {
        let check = |script| check_output(Command::new("sh").args(["-c", script]), "right\n");
        assert_eq!(check("echo right"), Ok(()));
        assert!(check("echo wrong").is_err());
        assert!(check("echo right; exit 1").is_err());
    }
}
