//! Extracts the Rust paths that a source file names, expanding `use` trees: `use std::{fs, net}` names `std::fs` and
//! `std::net`.

use super::source::{SourceFile, is_word, whole_words};

/// Every path that starts at one of `roots`, `use` trees expanded, with the line it starts in.
#[must_use]
pub fn paths(file: &SourceFile, roots: &[&str]) -> Vec<(usize, String)> {
    let mut found = Vec::new();
    for root in roots {
        for at in whole_words(&file.code, root) {
            // `a::rand` is another module, not the crate; a field or a function of that name has no `::` after it.
            if file.code[..at].ends_with("::") || !file.code[at + root.len()..].starts_with("::") {
                continue;
            }
            let line = file.line_at(at);
            expand(&file.code[at..], "", &mut |path| found.push((line, path)));
        }
    }
    found
}

/// Walks one path or `use` tree at the start of `code`, calls `emit` with each full path, returns the bytes consumed.
fn expand(code: &str, prefix: &str, emit: &mut dyn FnMut(String)) -> usize {
    let bytes = code.as_bytes();
    let mut path = prefix.to_owned();
    let mut at = 0;
    loop {
        while at < bytes.len() && bytes[at].is_ascii_whitespace() {
            at += 1;
        }
        let word = bytes[at..].iter().take_while(|byte| is_word(**byte)).count();
        path.push_str(&code[at..at + word]);
        at += word;
        if !code[at..].starts_with("::") {
            break;
        }
        at += 2;
        path.push_str("::");
        if code[at..].starts_with('{') {
            return at + 1 + expand_group(&code[at + 1..], &path, emit);
        }
    }
    // `use std::{self}` names the parent.
    emit(path.trim_end_matches("::self").trim_end_matches("::").to_owned());
    at
}

/// The inside of braces: trees between commas up to the closing brace.
fn expand_group(code: &str, prefix: &str, emit: &mut dyn FnMut(String)) -> usize {
    let bytes = code.as_bytes();
    let mut at = 0;
    while at < bytes.len() {
        match bytes[at] {
            b'}' => return at + 1,
            byte if is_word(byte) => {
                at += expand(&code[at..], prefix, emit);
                // Skip ` as name` up to the next comma or the end of the group.
                at += bytes[at..].iter().take_while(|byte| !matches!(**byte, b',' | b'}')).count();
            }
            _ => at += 1,
        }
    }
    at
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trees_are_expanded_and_paths_that_start_elsewhere_left_out() {
        let text = "use std::{fmt, io::{self, Read as R}};\nlet a = std::env::var(b); own::std::c(); // std::fs\n";
        let found = paths(&SourceFile::new("crates/x/src/a.rs", text), &["std"]);
        let named: Vec<(usize, &str)> = found.iter().map(|(line, path)| (*line, path.as_str())).collect();
        assert_eq!(named, [(1, "std::fmt"), (1, "std::io"), (1, "std::io::Read"), (2, "std::env::var")]);
    }
}
