//! Rule: identifiers, including the names of tests and modules, use the standard terms of `STYLE.md`.
//!
//! Only whole words count, so `task` does not contain `ask`. Comments, literals and generated code are not checked.

use super::Violation;
use super::source::{SourceFile, is_generated};

/// Identifiers that are part of an interface, and therefore keep their names.
const EXCEPTIONS: &[&str] = &[
    // A field of the `sinew.v1` API.
    "leader_answered",
    // A field of the log line for a slow request.
    "answer_bytes",
    // A kind of failure in the output of `sinew sim`.
    "Answers",
];

/// Every identifier that contains a forbidden word.
#[must_use]
pub fn check(file: &SourceFile) -> Vec<Violation> {
    let mut violations = Vec::new();
    if is_generated(&file.path) {
        return violations;
    }
    for (at, line) in file.code.lines().enumerate() {
        for identifier in identifiers(line).filter(|identifier| !EXCEPTIONS.contains(identifier)) {
            for word in snake_case(identifier).split(|letter: char| !letter.is_ascii_alphabetic()) {
                if let Some(term) = standard_term(word, line) {
                    let message = format!("`{identifier}` contains `{word}`: write {term} (see STYLE.md)");
                    violations.push(Violation::new(&file.path, at + 1, message));
                }
            }
        }
    }
    violations
}

/// What to write instead of `word`, if it is forbidden on this line of code.
fn standard_term(word: &str, line: &str) -> Option<&'static str> {
    Some(match word {
        "question" | "questions" => "request or query",
        "ask" | "asks" | "asked" | "asking" | "asker" => "request, query or call",
        "answer" | "answers" | "answered" | "answering" | "unanswered" => "response or respond",
        "tell" | "tells" | "telling" | "told" => "send, report or acknowledge",
        "hear" | "hears" | "hearing" | "heard" | "unheard" => "receive",
        "patience" | "patient" | "patiently" | "impatient" => "timeout, backoff or poll interval",
        "room" | "roomy" => "space or capacity",
        "fingerprint" | "fingerprints" => "hash",
        // Consistency, logging and LSM trees have levels, so the word is wrong only next to this type.
        "level" | "levels" if identifiers(line).any(|name| name == "ClusterVersion") => "cluster version",
        _ => return None,
    })
}

fn identifiers(line: &str) -> impl Iterator<Item = &str> {
    line.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_').filter(|name| !name.is_empty())
}

fn snake_case(identifier: &str) -> String {
    let mut snake = String::with_capacity(identifier.len());
    let mut follows_upper_case = false;
    for letter in identifier.chars() {
        if letter.is_ascii_uppercase() && !follows_upper_case {
            snake.push('_');
        }
        follows_upper_case = letter.is_ascii_uppercase();
        snake.push(letter.to_ascii_lowercase());
    }
    snake
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(path: &str, text: &str) -> Vec<usize> {
        check(&SourceFile::new(path, text)).iter().map(|violation| violation.line).collect()
    }

    #[test]
    fn a_forbidden_word_is_found_in_every_kind_of_identifier() {
        for planted in [
            "let answer = 1;",
            "struct LeaseAsk;",
            "const QUESTIONS_MAX: usize = 1;",
            "fn clients_are_told_why() {}",
            "mod fingerprint;",
            "peer.heard = now;",
            "make_room2();",
            "const PATIENCE: Duration = SECOND;",
            "fn level(&self) -> ClusterVersion {}",
        ] {
            assert_eq!(lines("crates/core/node/src/a.rs", &format!("fn a() {{}}\n{planted}\n")), [2], "{planted}");
        }
    }

    #[test]
    fn longer_words_prose_interfaces_and_generated_code_are_accepted() {
        for accepted in [
            "let (task, heartbeat): (Mask, TASKS_MAX);",
            "let text = \"no answer\"; // No room.",
            "fn read(level: Consistency) {}",
            "status.leader_answered",
        ] {
            assert!(lines("crates/core/node/src/a.rs", accepted).is_empty(), "{accepted}");
        }
        assert!(lines("crates/client/sinew_api/src/gen/a.rs", "struct Answer;").is_empty());
    }
}
