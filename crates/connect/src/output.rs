//! The output format that the user has chosen, and the formatting of numbers and lists.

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
