//! Checks that each message that the troubleshooting guide quotes as a symptom is a string in the product's code.
//!
//! This finds a misquoted or reworded message. The scenarios of each feature check when its messages are printed.

use std::path::PathBuf;

use xtask::tidy::read_texts;
use xtask::tidy::source::SourceFile;

/// These crates repeat the server's messages in order to recognize them.
const CLIENT_CRATES: [&str; 2] = ["check_cluster", "sinew_client"];

#[test]
fn the_troubleshooting_guide_quotes_real_messages() {
    let guide = std::fs::read_to_string(xtask::root().join("docs/troubleshooting.md")).expect("the guide");
    assert!(symptoms(&guide).count() >= 30, "the guide's tables are not recognized");
    let unknown = unknown_symptoms(&guide, &read_texts(&xtask::root()).expect("the repository"));
    assert!(unknown.is_empty(), "docs/troubleshooting.md quotes texts that Sinew does not print: {unknown:?}");
}

#[test]
fn a_symptom_that_the_product_does_not_print_is_found() {
    let code = "// comment\nfn name() { say(\"disk {id} is \\\n    full\") } // remark\n\
                #[cfg(test)]\nfn f() { \"unit\" }";
    let texts = [
        ("crates/server/member/src/lib.rs", code),
        ("crates/client/sinew_client/src/lib.rs", "\"matched\""),
        ("xtask/src/lib.rs", "\"tool\""),
    ];
    let texts = texts.map(|(path, text)| (PathBuf::from(path), text.to_owned()));
    let planted = ["disk ... is empty", "is full ... disk", "comment", "remark", "name", "unit", "matched", "tool"];
    let guide = format!("| `disk ... is full`, `{}` | `cause` | `remedy` |", planted.join("`, `"));
    assert_eq!(unknown_symptoms(&guide, &texts), planted);
}

/// The code spans in the first column of each table.
fn symptoms(guide: &str) -> impl Iterator<Item = &str> {
    let cells = guide.lines().filter_map(|line| line.strip_prefix('|')?.split('|').next());
    cells.flat_map(|cell| cell.split('`').skip(1).step_by(2))
}

/// The symptoms that no string in the product contains. In a symptom, `...` stands for any text.
fn unknown_symptoms<'a>(guide: &'a str, texts: &[(PathBuf, String)]) -> Vec<&'a str> {
    let sources =
        texts.iter().filter(|(path, _)| path.starts_with("crates") && path.extension() == Some("rs".as_ref()));
    let files = sources.map(|(path, text)| SourceFile::new(path, text));
    let product = files.filter(|file| !CLIENT_CRATES.contains(&file.crate_name()));
    let strings: Vec<String> = product.flat_map(|file| strings_in(&file)).collect();
    let matches = |text: &str, symptom: &str| {
        symptom.split("...").try_fold(text, |rest, part| Some(rest.split_once(part)?.1)).is_some()
    };
    symptoms(guide).filter(|symptom| !strings.iter().any(|text| matches(text, symptom))).collect()
}

/// The string literals outside tests, with their continuation lines joined.
fn strings_in(file: &SourceFile) -> Vec<String> {
    let mut kept = String::new();
    for (index, (text, code)) in file.text.lines().zip(file.code.lines()).enumerate() {
        if !file.is_test_line(index + 1) {
            // In `code`, literals and comments are blank.
            let blanked = text.char_indices().map(|(at, it)| if code.as_bytes()[at] == b' ' { it } else { '\n' });
            kept.extend(blanked.skip_while(|it| *it == ' ').chain(['\n']));
        }
    }
    kept.replace("\\\n", "").lines().filter(|piece| piece.trim_start().starts_with('"')).map(str::to_owned).collect()
}
