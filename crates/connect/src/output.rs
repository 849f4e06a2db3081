//! The output format that the user has chosen, and the formatting of numbers.

/// `--write-out`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// Key line, value line.
    Simple,
    /// `"Name" : value` lines.
    Fields,
    /// One line of JSON; keys and values in base64.
    Json,
    /// A grid; only for members and endpoints.
    Table,
    /// The encoded answer itself.
    Protobuf,
}

/// How to print.
#[derive(Debug, Clone, Copy)]
pub struct Style {
    /// Which format.
    pub format: Format,
    /// Keys, values and ids in hexadecimal, where the format has a place for it.
    pub hex: bool,
    /// Leave the key lines out (simple format only).
    pub values_only: bool,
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
