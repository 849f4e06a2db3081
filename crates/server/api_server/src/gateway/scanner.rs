//! Tracks the structure of JSON text without parsing it: where a message ends, how deep it nests, and how many values
//! it has.
//!
//! The results are exact for valid JSON, and for the valid beginning of any other text, which is all that a parser
//! reads.

/// The state after the bytes that were scanned so far.
#[derive(Debug, Default)]
pub(super) struct Scanner {
    /// The number of open objects and arrays.
    pub(super) depth: usize,
    /// The number of fields and array elements. An empty object or array counts as if it had one.
    pub(super) values: usize,
    token: Token,
}

#[derive(Debug, Default, Clone, Copy)]
enum Token {
    #[default]
    Outside,
    String,
    /// After a backslash in a string.
    Escape,
}

impl Scanner {
    pub(super) fn step(&mut self, byte: u8) {
        match (self.token, byte) {
            (Token::String, b'"') => self.token = Token::Outside,
            (Token::String, b'\\') => self.token = Token::Escape,
            (Token::Escape, _) | (Token::Outside, b'"') => self.token = Token::String,
            (Token::Outside, b'{' | b'[') => {
                self.depth += 1;
                self.values += 1;
            }
            (Token::Outside, b'}' | b']') => self.depth = self.depth.saturating_sub(1),
            (Token::Outside, b',') => self.values += 1,
            (Token::Outside | Token::String, _) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn brackets_and_commas_in_strings_are_not_structure() {
        let mut scanner = Scanner::default();
        br#"{"a":"}],\"{","b\\":[1,{"c":"#.iter().for_each(|byte| scanner.step(*byte));
        assert_eq!((scanner.depth, scanner.values), (3, 5));
        b"2}]}}".iter().for_each(|byte| scanner.step(*byte));
        assert_eq!(scanner.depth, 0);
    }
}
