//! JSON log lines, with the keys of `tracing` and those that pipelines for etcd's logs expect.

use std::fmt;

use tracing::field::{Field, Visit};
use tracing::{Event, Metadata, Subscriber};
use tracing_subscriber::fmt::format::{Format, Json, Writer};
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

/// Puts `ts`, `caller` and `msg` in front of what `tracing` writes. The key `level` is common to both.
pub(super) struct WithEtcdKeys {
    rest: Format<Json, ()>,
}

impl WithEtcdKeys {
    pub(super) fn new(rest: Format<Json>) -> Self {
        // Read the clock once for both time keys.
        Self { rest: rest.without_time() }
    }
}

impl<S, N> FormatEvent<S, N> for WithEtcdKeys
where
    S: Subscriber + for<'lookup> LookupSpan<'lookup>,
    N: for<'writer> FormatFields<'writer> + 'static,
{
    fn format_event(&self, context: &FmtContext<'_, S, N>, mut writer: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        let mut time = String::new();
        SystemTime.format_time(&mut Writer::new(&mut time))?;
        let mut message = Message::default();
        event.record(&mut message);
        let mut line = String::new();
        self.rest.format_event(context, Writer::new(&mut line), event)?;
        let rest = line.strip_prefix('{').ok_or(fmt::Error)?;
        let quoted = |text: &str| serde_json::to_string(text).map_err(|_| fmt::Error);
        let (time, caller, message) = (quoted(&time)?, quoted(&caller(event.metadata()))?, quoted(&message.0)?);
        write!(writer, "{{\"timestamp\":{time},\"ts\":{time},\"caller\":{caller},\"msg\":{message},{rest}")
    }
}

/// File and line, with one directory, that of the crate if there is no other: `serve/mod.rs:42`, `server/start.rs:7`.
fn caller(metadata: &Metadata<'_>) -> String {
    let file = metadata.file().unwrap_or_default().replace("/src/", "/");
    let short = file.rmatch_indices('/').nth(1).map_or(&*file, |(at, _)| &file[at + 1..]);
    format!("{short}:{}", metadata.line().unwrap_or_default())
}

/// The text of an event, without its other fields.
#[derive(Default)]
struct Message(String);

impl Visit for Message {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        if field.name() == "message" {
            self.0 = format!("{value:?}");
        }
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        if field.name() == "message" {
            value.clone_into(&mut self.0);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{self, Write};
    use std::sync::Arc;

    use parking_lot::Mutex;

    use super::*;

    #[derive(Default)]
    struct Lines(Mutex<Vec<u8>>);

    impl Write for &Lines {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn lines_have_the_keys_of_etcd_and_those_of_tracing() {
        let lines = Arc::<Lines>::default();
        let builder = tracing_subscriber::fmt().json().map_event_format(WithEtcdKeys::new);
        let subscriber = builder.with_writer(Arc::clone(&lines)).finish();
        tracing::subscriber::with_default(subscriber, || tracing::warn!(size = 3, "a \"quoted\" {}", "word"));
        let text = String::from_utf8(lines.0.lock().clone()).expect("text");
        assert_eq!(text.lines().count(), 1, "{text}");
        let line: serde_json::Value = serde_json::from_str(&text).expect("JSON");
        assert_eq!(line["msg"], "a \"quoted\" word");
        assert_eq!((&line["level"], &line["fields"]["size"]), (&"WARN".into(), &3.into()));
        assert_eq!((&line["fields"]["message"], &line["ts"]), (&line["msg"], &line["timestamp"]));
        assert!(line["target"].as_str().is_some_and(|target| target.starts_with("sinew::")), "{text}");
        let caller = line["caller"].as_str().expect("text");
        assert!(caller.starts_with("logging/json.rs:"), "{caller}");
        let time = line["ts"].as_str().expect("text");
        assert!(time.len() == "2026-01-02T03:04:05.000000Z".len() && time.ends_with('Z'), "{time}");
    }
}
