//! Rule: `Cargo.lock` keeps the versions that no manifest can require, and that `cargo update` would therefore replace.

use super::Violation;

/// The name and version of each package, and what a later version would cost.
const HELD: &[(&str, &str, &str)] = &[("idna_adapter", "1.0.0", "adds 20 crates to the binary (decision 0001)")];

/// Every package in the text of `Cargo.lock` that has left its version.
#[must_use]
pub fn check(lock_file: &str) -> Vec<Violation> {
    let lines: Vec<&str> = lock_file.lines().collect();
    let mut violations = Vec::new();
    for (name, version, cost) in HELD {
        for (at, [first, second]) in lines.array_windows().enumerate() {
            if *first == format!("name = \"{name}\"") && *second != format!("version = \"{version}\"") {
                let message = format!("a later {name} {cost}: run `cargo update {name} --precise {version}`");
                violations.push(Violation::new("Cargo.lock", at + 2, message));
            }
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_updated_package_is_found() {
        let lines = |name: &str, version: &str| -> Vec<usize> {
            let violations = check(&format!("[[package]]\nname = \"{name}\"\nversion = \"{version}\"\n"));
            violations.iter().map(|violation| violation.line).collect()
        };
        assert_eq!(lines("idna_adapter", "1.2.1"), [3]);
        assert!(lines("idna_adapter", "1.0.0").is_empty());
        assert!(lines("idna", "1.2.1").is_empty());
    }
}
