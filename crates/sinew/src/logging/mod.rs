//! Logging through `tracing`, for `serve`, `demo` and backups.

mod audit;
mod fields;
mod file;
mod json;

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::io::{self, Write};
use std::sync::Arc;

use connect::{Failure, terminal};
use parking_lot::Mutex;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

pub(crate) use audit::AuditFile;
use fields::PrintableFields;
use file::LogFile;
pub(crate) use file::Rotation;

/// Installs the global logger. `outputs` is a comma-separated list of `stderr`, `stdout` and file paths. Files are
/// rotated if `rotation` is set.
///
/// # Errors
/// Fails if a value is invalid or a file cannot be opened.
pub(crate) fn install(
    level: &str,
    format: &str,
    outputs: &str,
    rotation: Option<Rotation>,
) -> Result<Arc<Outputs>, Failure> {
    let level = parse_level(level).map_err(Failure::Usage)?;
    let is_json = match format.to_lowercase().as_str() {
        "console" => false,
        "json" => true,
        _ => return Err(Failure::Usage(format!("--log-format: unknown format '{format}'; use console or json"))),
    };
    let mut outputs = Outputs::open(outputs, rotation).map_err(Failure::Usage)?;
    outputs.is_coloured &= !is_json;
    let outputs = Arc::new(outputs);
    let builder = tracing_subscriber::fmt()
        .with_max_level(level)
        .with_ansi(outputs.is_coloured)
        .with_writer(Arc::clone(&outputs));
    let installed = match is_json {
        true => builder.json().map_event_format(json::WithEtcdKeys::new).try_init(),
        false => builder.fmt_fields(PrintableFields).try_init(),
    };
    installed.map_err(|error| Failure::Request(format!("cannot initialise logging: {error}")))?;
    Ok(outputs)
}

/// Installs a global logger that writes text to standard error, without the events of the module `omitted`.
///
/// # Errors
/// Fails if the level is invalid.
pub(crate) fn install_without(level: &str, omitted: &str) -> Result<(), Failure> {
    let level = parse_level(level).map_err(Failure::Usage)?;
    let outputs = Arc::new(Outputs::open("stderr", None).map_err(Failure::Usage)?);
    let builder = tracing_subscriber::fmt().with_max_level(level).with_ansi(outputs.is_coloured).with_writer(outputs);
    let filter = Targets::new().with_default(level).with_target(omitted, LevelFilter::OFF);
    let installed = builder.fmt_fields(PrintableFields).finish().with(filter).try_init();
    installed.map_err(|error| Failure::Request(format!("cannot initialise logging: {error}")))
}

/// etcd's levels above `error` are accepted and treated as `error`.
fn parse_level(text: &str) -> Result<LevelFilter, String> {
    match text.to_lowercase().as_str() {
        "trace" => Ok(LevelFilter::TRACE),
        "debug" => Ok(LevelFilter::DEBUG),
        "info" => Ok(LevelFilter::INFO),
        "warn" | "warning" => Ok(LevelFilter::WARN),
        "error" | "dpanic" | "panic" | "fatal" => Ok(LevelFilter::ERROR),
        _ => Err(format!("--log-level: unknown level '{text}'; use debug, info, warn or error")),
    }
}

/// One log destination.
enum Output {
    Standard(terminal::Stream),
    File(LogFile),
}

impl Output {
    fn writer(&mut self, is_coloured: bool) -> &mut dyn Write {
        match self {
            Self::Standard(stream) => match is_coloured {
                // `PrintableFields` has escaped everything but the colours.
                true => stream.unescaped(),
                false => stream,
            },
            Self::File(file) => file,
        }
    }
}

/// All log destinations.
pub(crate) struct Outputs {
    all: Mutex<Vec<Output>>,
    /// Whether the log is text, and is written only to terminals.
    is_coloured: bool,
}

impl Outputs {
    fn open(list: &str, rotation: Option<Rotation>) -> Result<Self, String> {
        let mut all = Vec::new();
        let names = list.split(',').map(str::trim).filter(|name| !name.is_empty()).map(|name| match name {
            // The journal captures the standard error of a service.
            "default" | "systemd/journal" => "stderr",
            other => other,
        });
        // A destination that is listed twice receives each line once.
        for name in names.collect::<BTreeSet<_>>() {
            match name {
                "stderr" => all.push(Output::Standard(terminal::stderr())),
                "stdout" => all.push(Output::Standard(terminal::stdout())),
                path => {
                    let file = LogFile::open(path.into(), rotation);
                    let file = file.map_err(|error| format!("--log-outputs: cannot open {path}: {error}"))?;
                    all.push(Output::File(file));
                }
            }
        }
        if all.is_empty() {
            return Err("--log-outputs is empty; use stderr, stdout or a file path".to_owned());
        }
        let is_coloured = all.iter().all(|output| matches!(output, Output::Standard(stream) if stream.is_terminal()));
        Ok(Self { all: Mutex::new(all), is_coloured })
    }

    /// Reopens the files by name, after external rotation.
    pub(crate) fn reopen(&self) {
        let mut outcomes = Vec::new();
        for output in self.all.lock().iter_mut() {
            if let Output::File(file) = output {
                outcomes.push((file.path().display().to_string(), file.reopen()));
            }
        }
        // Log only after releasing the lock, which logging also takes.
        for (file, outcome) in outcomes {
            match outcome {
                Ok(()) => tracing::info!(file, "reopened the log file"),
                Err(error) => tracing::warn!(file, %error, "cannot reopen the log file; continuing with the old file"),
            }
        }
    }

    /// Applies `act` to each output. A failing output (a closed pipe, a full disk) must not silence the others, so the
    /// first error is returned only after all have been tried.
    fn each(&self, mut act: impl FnMut(&mut dyn Write) -> io::Result<()>) -> io::Result<()> {
        let mut result = Ok(());
        for output in self.all.lock().iter_mut() {
            let outcome = act(output.writer(self.is_coloured));
            if result.is_ok() {
                result = outcome;
            }
        }
        result
    }
}

impl Write for &Outputs {
    /// Writes one event as exactly one line. Events can contain untrusted names, which must not be able to forge log
    /// lines.
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let line = one_line(event);
        self.each(|writer| writer.write_all(&line)).map(|()| event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.each(|writer| writer.flush())
    }
}

/// Escapes all line breaks except the final one.
fn one_line(event: &[u8]) -> Cow<'_, [u8]> {
    let (text, end) = event.split_at(event.len() - usize::from(event.ends_with(b"\n")));
    if !text.iter().any(|byte| matches!(byte, b'\n' | b'\r')) {
        return Cow::Borrowed(event);
    }
    let mut line = Vec::with_capacity(event.len() + 16);
    for byte in text {
        match byte {
            b'\n' => line.extend_from_slice(b"\\n"),
            b'\r' => line.extend_from_slice(b"\\r"),
            other => line.push(*other),
        }
    }
    line.extend_from_slice(end);
    Cow::Owned(line)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn levels_of_etcd_are_understood() {
        assert_eq!(parse_level("warn"), Ok(LevelFilter::WARN));
        assert_eq!(parse_level("WARN"), Ok(LevelFilter::WARN));
        assert_eq!(parse_level("fatal"), Ok(LevelFilter::ERROR));
        assert!(parse_level("loud").is_err());
    }

    #[test]
    fn an_event_is_one_line_whatever_it_contains() {
        for (event, line) in [
            ("a name\n", "a name\n"),
            ("a\nWARN forged\n", "a\\nWARN forged\n"),
            ("a\r\nb\n\n", "a\\r\\nb\\n\n"),
            ("no end", "no end"),
            ("", ""),
        ] {
            assert_eq!(one_line(event.as_bytes()), line.as_bytes(), "{event:?}");
        }
    }

    #[test]
    fn lines_go_to_every_output_and_to_the_new_file_after_a_reopen() {
        let directory = tempfile::tempdir().expect("temporary directory");
        let path = |name: &str| directory.path().join(name).to_str().expect("text").to_owned();
        let outputs = Outputs::open(&format!("{},{},{}", path("a"), path("b"), path("a")), None).expect("opens");
        assert!(!outputs.is_coloured);
        (&outputs).write_all(b"line\n").expect("writes");
        std::fs::rename(path("a"), path("a.1")).expect("moved away");
        (&outputs).write_all(b"late\n").expect("writes");
        outputs.reopen();
        (&outputs).write_all(b"new\n").expect("writes");
        for (name, lines) in [("a.1", "line\nlate\n"), ("a", "new\n"), ("b", "line\nlate\nnew\n")] {
            assert_eq!(std::fs::read_to_string(path(name)).expect("readable"), lines, "{name}");
        }
        assert!(Outputs::open("/nowhere/at/all", None).is_err());
        assert!(Outputs::open("", None).is_err());
    }
}
