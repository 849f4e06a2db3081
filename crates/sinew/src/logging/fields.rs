//! Formats the fields of a text log. Names in them come from clients, and must not control a terminal.
//!
//! A coloured log has control sequences of its own, so it cannot rely on the escaping in `connect::terminal::Stream`.

use std::fmt;

use connect::terminal::printable_lines;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::FormatFields;
use tracing_subscriber::fmt::format::{DefaultFields, Writer};

/// The default format, with control characters escaped.
pub(super) struct PrintableFields;

impl<'writer> FormatFields<'writer> for PrintableFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'writer>, fields: R) -> fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&printable_lines(text.as_bytes()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_in_a_field_are_escaped() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let builder = tracing_subscriber::fmt().with_ansi(true).fmt_fields(PrintableFields);
        let subscriber = builder.with_writer(file.reopen().unwrap()).finish();
        tracing::subscriber::with_default(subscriber, || tracing::warn!(name = %"a\x1b[2J\u{202e}", "refused"));
        let line = std::fs::read_to_string(file.path()).unwrap();
        assert!(line.ends_with("refused name=a\\x1b[2J\\u202e\n"), "{line:?}");
    }
}
