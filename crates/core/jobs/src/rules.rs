//! The rules of a job (attempts, timeouts, concurrency limits and retention), with their defaults and bounds.
//!
//! They are stored as part of the job's definition; see `record`.

use serde::{Deserialize, Serialize};

/// The rules of a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Rules {
    /// Runs of a task before it counts as failed.
    pub tries: u32,
    /// The backoff before the first retry. It doubles with each further retry.
    pub pause_ms: u64,
    /// The timeout of a run.
    pub timeout_ms: u64,
    /// The job is cancelled at this time.
    pub deadline_ms: Option<u64>,
    /// Maximum concurrent tasks of the job.
    pub limit: Option<u32>,
    /// Maximum concurrent tasks with the same key, across all jobs in the lane.
    pub key_limit: u32,
    /// How long the job stays after its end.
    pub keep_ms: u64,
    /// Jobs that must have ended before this one begins.
    pub after: Vec<String>,
    /// Accept any outcome of those jobs. Otherwise all their tasks must be committed.
    pub after_any: bool,
    /// Its weight among jobs that share workers.
    pub share: u32,
}

impl Default for Rules {
    fn default() -> Self {
        Self {
            tries: 5,
            pause_ms: 1000,
            timeout_ms: 15 * 60 * 1000,
            deadline_ms: None,
            limit: None,
            key_limit: 1,
            keep_ms: 7 * 24 * 3600 * 1000,
            after: Vec::new(),
            after_any: false,
            share: 10,
        }
    }
}

impl Rules {
    /// Validates the rules.
    ///
    /// # Errors
    /// A rule is out of bounds.
    pub fn check(&self) -> Result<(), String> {
        let bounds = [
            ("tries of a task", self.tries, 1_000),
            ("the limit of a job", self.limit.unwrap_or(1), 10_000),
            ("the limit of a key", self.key_limit, 10_000),
            ("the share of a job", self.share, 100),
        ];
        if let Some((what, found, most)) = bounds.into_iter().find(|(_, found, most)| !(1..=*most).contains(found)) {
            return Err(format!("{what}: {found} is not between 1 and {most}"));
        }
        if self.timeout_ms == 0 {
            return Err("the timeout of a run must be greater than zero".to_owned());
        }
        if self.after.len() > AFTER_MAX {
            return Err(format!("a job begins after at most {AFTER_MAX} others, not {}", self.after.len()));
        }
        self.after.iter().try_for_each(|name| crate::keys::check_name(name))
    }
}

/// Maximum dependencies of a job.
const AFTER_MAX: usize = 16;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_have_bounds() {
        let usual = Rules::default;
        assert_eq!(usual().check(), Ok(()));
        for (wrong, word) in [
            (Rules { tries: 0, ..usual() }, "tries"),
            (Rules { limit: Some(10_001), ..usual() }, "limit of a job"),
            (Rules { share: 101, ..usual() }, "share"),
            (Rules { timeout_ms: 0, ..usual() }, "timeout"),
            (Rules { after: vec!["a".to_owned(); 17], ..usual() }, "at most 16"),
            (Rules { after: vec!["a/b".to_owned()], ..usual() }, "'/'"),
        ] {
            assert!(wrong.check().unwrap_err().contains(word), "{word}");
        }
    }
}
