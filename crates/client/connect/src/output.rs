//! The output format that the user has chosen, and the formatting of numbers, keys and lists.

use api::sinew::v1::transaction_part::Step;

/// `--write-out`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// The key and the value, each on its own line.
    Simple,
    /// `"Name" : value` lines.
    Fields,
    /// One line of JSON; keys and values in base64.
    Json,
    /// A table; only for responses that have rows.
    Table,
    /// The encoded response.
    Protobuf,
}

/// The output options.
#[derive(Debug, Clone, Copy)]
pub struct Style {
    /// The output format.
    pub format: Format,
    /// Print keys, values and IDs in hexadecimal, where the format supports it.
    pub hex: bool,
    /// Omit the keys (simple format only).
    pub values_only: bool,
}

/// Returns a key unchanged if it is UTF-8 without control characters, and escaped otherwise.
pub fn escaped(key: &[u8]) -> String {
    match std::str::from_utf8(key) {
        Ok(text) if !text.contains(char::is_control) => text.to_owned(),
        _ => key.escape_ascii().to_string(),
    }
}

/// An [`escaped`] key, shortened to fit into a column or a sentence.
pub fn key_name(key: &[u8]) -> String {
    const COLUMNS_MAX: usize = 56;
    let whole = escaped(key);
    if whole.chars().count() <= COLUMNS_MAX {
        return whole;
    }
    whole.chars().take(COLUMNS_MAX - 3).chain("...".chars()).collect()
}

/// The step of an ordered transaction in one partition, for people.
pub const fn describe_step(step: Step) -> Option<&'static str> {
    match step {
        Step::None => None,
        Step::Waiting => Some("waiting for admission"),
        Step::Named => Some("named to the oracle"),
        Step::Queued => Some("queued without a vote"),
        Step::Voted => Some("voted"),
        Step::Decided => Some("waiting to write"),
    }
}

/// The first items, and the number of the others.
pub fn abridged(items: impl Iterator<Item = String>) -> String {
    const NAMED_MAX: usize = 6;
    let items: Vec<String> = items.collect();
    match items.split_at_checked(NAMED_MAX) {
        Some((named, rest @ [_, ..])) => format!("{} and {} more", named.join(", "), rest.len()),
        _ => items.join(", "),
    }
}

/// A number with a comma after every three digits from the right.
pub fn grouped(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::with_capacity(digits.len() + digits.len() / 3);
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}
