//! Finds the one-word string literals of the binary's source, so that a name cannot be used without being documented.
//!
//! This is a textual search: it does not find a name that is assembled at run time.

use std::path::Path;

use xtask::tidy::source::{SourceFile, is_generated, whole_words};

/// Crates that are not linked into the binary.
const TEST_CRATES: [&str; 4] = ["verify/explore", "verify/fake_server", "verify/fuzz", "verify/test_machine"];

/// A string literal outside tests that consists of letters, digits, `_` and `-`.
pub(super) struct Literal {
    pub(super) text: String,
    /// File and line.
    pub(super) location: String,
    /// Its statement up to the literal, without white space. For a constant, the same for each use in its file.
    pub(super) contexts: Vec<String>,
}

impl Literal {
    /// Whether it is in the code of a member or an edge.
    pub(super) fn is_in_server(&self) -> bool {
        let crates = ["member", "job_service", "api_server", "edge", "offline", "server"];
        crates.iter().any(|name| self.location.starts_with(&format!("crates/server/{name}/")))
    }

    /// Whether it comes directly after one of these pieces of code.
    pub(super) fn follows(&self, code: &[&str]) -> bool {
        self.contexts.iter().any(|context| code.iter().any(|code| context.ends_with(code)))
    }
}

pub(super) fn of_binary(root: &Path) -> Vec<Literal> {
    let texts = xtask::tidy::read_texts(&root.join("crates")).expect("the source is readable");
    let is_source = |path: &Path| {
        let is_excluded = TEST_CRATES.iter().chain(&["sinew/src/reference"]).any(|name| path.starts_with(name));
        path.extension().is_some_and(|extension| extension == "rs") && !is_generated(path) && !is_excluded
    };
    let sources = texts.into_iter().filter(|(path, _)| is_source(path));
    sources.flat_map(|(path, text)| of_file(&SourceFile::new(Path::new("crates").join(path), text))).collect()
}

/// The literals of `code`, as if it were part of the server.
pub(super) fn planted(code: &str) -> Vec<Literal> {
    of_file(&SourceFile::new("crates/server/server/src/planted.rs", code))
}

/// Checks that the table in `file` lists exactly the names that are `used`.
pub(super) fn compare(used: &[&Literal], listed: &[&str], file: &str) -> Result<(), String> {
    if let Some(Literal { text, location, .. }) = used.iter().find(|used| !listed.contains(&used.text.as_str())) {
        return Err(format!("{location}: `{text}` is not documented; add it to {file}"));
    }
    match listed.iter().find(|name| used.iter().all(|used| used.text != **name)) {
        Some(name) => Err(format!("`{name}` was not found in the source; remove it from {file}")),
        None => Ok(()),
    }
}

fn of_file(file: &SourceFile) -> Vec<Literal> {
    // The semicolon of an array type does not end a statement.
    let code = file.code.replace("str;", "str,");
    let statement = |end: usize| code[..end].rsplit([';', '{', '}']).next().unwrap_or_default();
    let is_word = |text: &str| text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte));
    let (mut literals, mut offset) = (Vec::new(), 0);
    for (line, number) in file.text.split_inclusive('\n').zip(1..) {
        let is_code = !file.is_test_line(number) && !line.trim_start().starts_with("//");
        for (at, _) in line.match_indices('"').filter(|_| is_code) {
            let Some((text, _)) = line[at + 1..].split_once('"') else { continue };
            if !text.starts_with(char::is_alphabetic) || !is_word(text) {
                continue;
            }
            let constant = statement(offset + at).split_once("const ").and_then(|(_, rest)| rest.split_once(':'));
            let uses = constant.into_iter().flat_map(|(name, _)| whole_words(&file.code, name));
            let contexts = uses.chain([offset + at]).map(|end| statement(end).split_whitespace().collect()).collect();
            literals.push(Literal {
                text: text.to_owned(),
                location: format!("{}:{number}", file.path.display()),
                contexts,
            });
        }
        offset += line.len();
    }
    literals
}

#[test]
fn name_that_only_tests_and_comments_use_must_not_be_listed() {
    let found = planted("f(\"kept\");\n// \"removed\"\n#[cfg(test)]\nmod tests {\n f(\"removed\");\n}\n");
    let used: Vec<&Literal> = found.iter().collect();
    assert_eq!(compare(&used, &["kept"], "table"), Ok(()));
    assert!(compare(&used, &["kept", "removed"], "table").unwrap_err().contains("`removed` was not found"));
}
