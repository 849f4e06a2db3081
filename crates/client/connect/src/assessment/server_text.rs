//! A message of a server that refers to nodes by their IDs, for printing it with their names.
//!
//! Invariant: the wording does not matter. A node is recognized by its ID alone, which is a 64-bit hash, and a name is
//! never searched for further IDs. Servers of all releases send these messages only as text; see decision 0068.

/// A message, divided into text and nodes.
pub struct ServerText<'a>(Vec<Piece<'a>>);

enum Piece<'a> {
    Text(&'a str),
    Node(u64),
}

impl<'a> ServerText<'a> {
    /// Finds the words of `text` that are the IDs of nodes.
    pub fn parse(text: &'a str, is_node: impl Fn(u64) -> bool) -> Self {
        let is_separator = |character: char| !character.is_alphanumeric();
        let mut pieces = Vec::new();
        for part in text.split_inclusive(is_separator) {
            let word = part.trim_end_matches(is_separator);
            match u64::from_str_radix(word, 16) {
                Ok(id) if is_node(id) => pieces.extend([Piece::Node(id), Piece::Text(&part[word.len()..])]),
                _ => pieces.push(Piece::Text(part)),
            }
        }
        Self(pieces)
    }

    /// Whether the message refers to this node.
    pub fn mentions(&self, node: u64) -> bool {
        self.0.iter().any(|piece| matches!(piece, Piece::Node(id) if *id == node))
    }

    /// The message with names in place of the IDs.
    pub fn render(&self, name_of: impl Fn(u64) -> String) -> String {
        let mut out = String::new();
        for piece in &self.0 {
            match piece {
                Piece::Text(text) => out.push_str(text),
                Piece::Node(id) => {
                    let name = name_of(*id);
                    // A name such as `node2` already says what it names.
                    if name.starts_with("node")
                        && let Some(before) = out.strip_suffix("node ")
                    {
                        out.truncate(before.len());
                    }
                    out.push_str(&name);
                }
            }
        }
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(text: &str, name: &str) -> String {
        ServerText::parse(text, |id| [0xa1, 0xb2].contains(&id)).render(|_| name.to_owned())
    }

    #[test]
    fn a_name_does_not_double_the_word_node() {
        assert_eq!(check("node a1 does not respond", "node2"), "node2 does not respond");
        assert_eq!(check("node a1 does not respond", "two"), "node two does not respond");
    }

    #[test]
    fn a_node_is_named_in_any_wording() {
        assert_eq!(check("learner a1, or (a1): start a1", "two"), "learner two, or (two): start two");
    }

    #[test]
    fn names_and_other_words_stay_unchanged() {
        assert_eq!(check("node a1 has a10 éa1…", "b2 x"), "node b2 x has a10 éa1…");
        assert!(!ServerText::parse("node a10", |id| id == 0xa1).mentions(0xa1));
    }
}
