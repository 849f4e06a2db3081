//! The linters of Go. The files of each directory form one program.

use std::process::Command;

use super::tree::by_directory;
use super::{Linter, Tree};
use crate::conformance::tools::GO;
use crate::conformance::{GO_ROOT, go};

const PLANTED: &[(&str, &str)] =
    &[("new/main.go", "package main\n\nimport \"fmt\"\n\nfunc main() {   fmt.Printf(\"%d\", \"text\") }\n")];

pub(super) const GOFMT: Linter = Linter { name: "gofmt", run: gofmt, planted: PLANTED, findings: &["+func main() {"] };
pub(super) const VET: Linter = Linter { name: "go-vet", run: vet, planted: PLANTED, findings: &["wrong type string"] };

fn gofmt(tree: &mut Tree) -> Result<(), String> {
    let mut gofmt = Command::new(GO.install(tree.work)?.join(GO_ROOT).join("bin/gofmt"));
    // It succeeds even if a file differs.
    let difference = tree.run_for_output(gofmt.arg("-d").args(tree.with_extension(&["go"])))?;
    if !difference.is_empty() {
        tree.report(&difference);
    }
    Ok(())
}

fn vet(tree: &mut Tree) -> Result<(), String> {
    let installed = GO.install(tree.work)?;
    for program in by_directory(tree.with_extension(&["go"])) {
        tree.run(go(&installed).arg("vet").args(program))?;
    }
    Ok(())
}
