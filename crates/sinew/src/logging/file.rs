//! A log file that rotates itself when full, and can be reopened after external rotation.
//!
//! Rotation follows etcd (`--enable-log-rotation`) in its settings and in naming old files `etcd-TIME.log` next to
//! `etcd.log`, so existing tools for those files keep working.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use serde::Deserialize;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime as _;

/// Default maximum file size, in megabytes.
const SIZE_DEFAULT_MB: u64 = 100;
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// The settings of `--log-rotation-config-json`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Rotation {
    bytes_max: u64,
    /// Old files that are kept; `None` keeps all.
    files_max: Option<usize>,
    /// How long old files are kept; `None` is for ever.
    age_max: Option<Duration>,
    compress: bool,
}

impl Rotation {
    /// Reads etcd's JSON: `{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}`, in
    /// megabytes, days and files; 0 is the default size, and no limit for the others.
    ///
    /// # Errors
    /// Returns a message that describes the invalid setting.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        #[derive(Deserialize, Default)]
        #[serde(default)]
        struct Settings {
            maxsize: u64,
            maxage: u32,
            maxbackups: usize,
            compress: bool,
        }
        let wrong = |error: serde_json::Error| {
            format!(
                "--log-rotation-config-json: {error} in '{text}'; use for example \
                 {{\"maxsize\": 100, \"maxbackups\": 5}}"
            )
        };
        // As in etcd, keys are case-insensitive.
        let object: serde_json::Map<String, serde_json::Value> = serde_json::from_str(text).map_err(wrong)?;
        let object = object.into_iter().map(|(name, value)| (name.to_lowercase(), value)).collect();
        let settings: Settings = serde_json::from_value(serde_json::Value::Object(object)).map_err(wrong)?;
        let megabytes = if settings.maxsize == 0 { SIZE_DEFAULT_MB } else { settings.maxsize };
        Ok(Self {
            bytes_max: megabytes.saturating_mul(1 << 20),
            files_max: (settings.maxbackups > 0).then_some(settings.maxbackups),
            age_max: (settings.maxage > 0).then(|| DAY * settings.maxage),
            compress: settings.compress,
        })
    }
}

/// A file that log lines are appended to.
pub(super) struct LogFile {
    path: PathBuf,
    file: File,
    bytes: u64,
    rotation: Option<Rotation>,
}

impl LogFile {
    pub(super) fn open(path: PathBuf, rotation: Option<Rotation>) -> io::Result<Self> {
        let (file, bytes) = append_to(&path)?;
        // Never rotate a device such as /dev/null.
        let rotation = if file.metadata()?.is_file() { rotation } else { None };
        Ok(Self { path, file, bytes, rotation })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Reopens the file by name, creating it if necessary.
    pub(super) fn reopen(&mut self) -> io::Result<()> {
        (self.file, self.bytes) = append_to(&self.path)?;
        Ok(())
    }

    /// Renames the full file and starts a new one.
    fn rotate(&mut self, rotation: Rotation) -> io::Result<()> {
        let old = Backups::of(&self.path);
        fs::rename(&self.path, old.new_name()?)?;
        self.reopen()?;
        // Compression takes seconds and must not block logging.
        let clean_up = move || {
            if let Err(error) = old.clean_up(rotation) {
                tracing::warn!(%error, "cannot compress or remove old log files");
            }
        };
        std::thread::Builder::new().name("log-rotation".to_owned()).spawn(clean_up).map(drop)
    }
}

fn append_to(path: &Path) -> io::Result<(File, u64)> {
    let file = OpenOptions::new().create(true).append(true).open(path)?;
    let bytes = file.metadata()?.len();
    Ok((file, bytes))
}

impl Write for LogFile {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let rotated = match self.rotation {
            Some(rotation) if self.bytes > 0 && self.bytes + line.len() as u64 > rotation.bytes_max => {
                self.rotate(rotation)
            }
            _ => Ok(()),
        };
        // Write the line even if the rotation failed.
        self.file.write_all(line)?;
        self.bytes += line.len() as u64;
        rotated.map(|()| line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// The old files of one log.
struct Backups {
    directory: PathBuf,
    /// The start of their names.
    stem: String,
    extension: String,
}

/// Suffix of a compressed file.
const COMPRESSED: &str = ".gz";

impl Backups {
    fn of(path: &Path) -> Self {
        let text = |part: Option<&std::ffi::OsStr>| part.unwrap_or_default().to_string_lossy().into_owned();
        let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let extension = path.extension().map_or_default(|found| format!(".{}", found.to_string_lossy()));
        Self { directory: directory.to_owned(), stem: format!("{}-", text(path.file_stem())), extension }
    }

    /// Returns an unused name that contains the current time.
    fn new_name(&self) -> io::Result<PathBuf> {
        loop {
            let mut time = String::new();
            let format = tracing_subscriber::fmt::time::SystemTime.format_time(&mut Writer::new(&mut time));
            format.map_err(io::Error::other)?;
            // etcd writes 2026-01-02T03:04:05.678901Z as 2026-01-02T03-04-05.678.
            let time: String = time.replace(':', "-").chars().take(TIME_PATTERN.len()).collect();
            let path = |ending: &str| self.directory.join(format!("{}{time}{}{ending}", self.stem, self.extension));
            // The order matters: compression removes the original only after the compressed file exists.
            if !path("").try_exists()? && !path(COMPRESSED).try_exists()? {
                return Ok(path(""));
            }
        }
    }

    /// The old files, the newest first.
    fn list(&self) -> io::Result<Vec<PathBuf>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.directory)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            let plain = name.trim_suffix(COMPRESSED);
            let time = plain.strip_prefix(&self.stem).and_then(|rest| rest.strip_suffix(&self.extension));
            if time.is_some_and(is_time) {
                names.push(name);
            }
        }
        names.sort_unstable_by(|one, other| other.cmp(one));
        Ok(names.into_iter().map(|name| self.directory.join(name)).collect())
    }

    /// Removes the files that exceed the age or count limit, and compresses the rest if enabled.
    fn clean_up(&self, rotation: Rotation) -> io::Result<()> {
        // If files fill up quickly, the next rotation starts before the previous compression ends.
        static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
        let _guard = ONE_AT_A_TIME.lock();
        for (number, path) in self.list()?.into_iter().enumerate() {
            let age = || Ok::<_, io::Error>(SystemTime::now().duration_since(path.metadata()?.modified()?).ok());
            let too_many = rotation.files_max.is_some_and(|max| number >= max);
            let too_old = match rotation.age_max {
                Some(max) => age()?.is_some_and(|age| age > max),
                None => false,
            };
            if too_many || too_old {
                fs::remove_file(&path)?;
            } else if rotation.compress && path.extension().is_none_or(|extension| extension != "gz") {
                compress(&path)?;
            }
        }
        Ok(())
    }
}

/// Pattern of the time in the name of an old file.
const TIME_PATTERN: &str = "0000-00-00T00-00-00.000";

fn is_time(text: &str) -> bool {
    let like = |(found, pattern): (u8, u8)| if pattern == b'0' { found.is_ascii_digit() } else { found == pattern };
    text.len() == TIME_PATTERN.len() && text.bytes().zip(TIME_PATTERN.bytes()).all(like)
}

/// Replaces a file with a compressed copy, which appears atomically.
fn compress(path: &Path) -> io::Result<()> {
    let with = |ending: &str| {
        let mut name = path.to_owned().into_os_string();
        name.push(ending);
        PathBuf::from(name)
    };
    let part = with(".part");
    let mut packed = flate2::write::GzEncoder::new(File::create(&part)?, flate2::Compression::default());
    io::copy(&mut File::open(path)?, &mut packed)?;
    packed.finish()?;
    durable::publish(&part, &with(COMPRESSED))?;
    fs::remove_file(path)
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use super::*;

    #[test]
    fn settings_are_read_as_etcd_reads_them() {
        let defaults = r#"{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}"#;
        let unlimited = Rotation { bytes_max: 100 << 20, files_max: None, age_max: None, compress: false };
        assert_eq!(Rotation::parse(defaults), Ok(unlimited));
        assert_eq!(Rotation::parse("{}"), Ok(unlimited));
        let strict = Rotation { bytes_max: 1 << 20, files_max: Some(3), age_max: Some(DAY * 2), compress: true };
        let text = r#"{"MaxSize": 1, "maxage": 2, "maxbackups": 3, "compress": true}"#;
        assert_eq!(Rotation::parse(text), Ok(strict));
        for wrong in ["", "100", r#"{"maxsize": "100"}"#, r#"{"maxsize": -1}"#] {
            let error = Rotation::parse(wrong).expect_err(wrong);
            assert!(error.starts_with("--log-rotation-config-json: "), "{error}");
        }
    }

    #[test]
    fn devices_are_not_rotated() {
        let directory = tempfile::tempdir().expect("temporary directory");
        let path = directory.path().join("log");
        std::os::unix::fs::symlink("/dev/null", &path).expect("a link");
        let rotation = Rotation { bytes_max: 1, files_max: None, age_max: None, compress: false };
        let mut log = LogFile::open(path.clone(), Some(rotation)).expect("opens");
        (0..3).for_each(|_| log.write_all(b"line\n").expect("writes"));
        assert!(path.is_symlink());
    }

    #[test]
    fn full_files_are_rotated_and_the_oldest_deleted() {
        let directory = tempfile::tempdir().expect("temporary directory");
        let path = directory.path().join("etcd.log");
        fs::write(directory.path().join("etcd-notes.log"), "not ours").expect("a file");
        let rotation = Rotation { bytes_max: 10, files_max: Some(2), age_max: None, compress: true };
        let mut log = LogFile::open(path.clone(), Some(rotation)).expect("opens");
        for number in 0..5 {
            log.write_all(format!("line {number}\n").as_bytes()).expect("writes");
        }
        assert_eq!(fs::read_to_string(&path).expect("readable"), "line 4\n");
        let backups = Backups::of(&path);
        // The background threads may not have run yet. They will find nothing left to do.
        backups.clean_up(rotation).expect("tidied up");
        let mut texts = Vec::new();
        for file in backups.list().expect("a list") {
            let mut text = String::new();
            let file = File::open(file).expect("opens");
            flate2::read::GzDecoder::new(file).read_to_string(&mut text).expect("whole");
            texts.push(text);
        }
        assert_eq!(texts, ["line 3\n", "line 2\n"]);
        assert!(directory.path().join("etcd-notes.log").exists());
    }
}
