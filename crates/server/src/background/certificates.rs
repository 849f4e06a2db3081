//! Reloads changed certificate files, and warns before a certificate expires.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tls::LoadedCertificate;
use tls::certificate::{Expiry, date, now};
use tokio::sync::watch;
use tracing::warn;

use crate::shared::certificates::Certificates;

/// How often the files are looked at.
const LOOK: Duration = Duration::from_secs(1);
/// How often an expiry warning is repeated.
const REPEAT: Duration = Duration::from_secs(24 * 3600);

/// Reloads certificates and warns of their expiry until `stop` changes.
pub(crate) async fn keep_current(certificates: Arc<Certificates>, mut stop: watch::Receiver<bool>) {
    if certificates.client.is_none() && certificates.peer.is_none() {
        return;
    }
    let mut reminders = Reminders::default();
    loop {
        let looked_at = Arc::clone(&certificates);
        // On a blocking thread, since the files may be on a network mount. The task fails only at shutdown.
        drop(tokio::task::spawn_blocking(move || looked_at.refresh()).await);
        reminders.say(certificates.kept());
        tokio::select! {
            () = tokio::time::sleep(LOOK) => {}
            _ = stop.changed() => return,
        }
    }
}

/// The expiry state last logged for each certificate, and when it was logged.
#[derive(Default)]
struct Reminders(BTreeMap<(&'static str, PathBuf), (Expiry, Instant)>);

impl Reminders {
    fn say(&mut self, kept: Vec<(&'static str, LoadedCertificate)>) {
        for (who, kept) in kept {
            let term = kept.facts.expiry(now());
            if !self.is_due(who, &kept.file, term, Instant::now()) {
                continue;
            }
            let (file, until) = (kept.file.display(), date(kept.facts.not_after));
            match term {
                Expiry::Distant => {}
                Expiry::Soon => warn!(used_for = who, %file, %until, "a certificate ends soon: replace the file"),
                Expiry::Expired => warn!(used_for = who, %file, %until, "a certificate has expired: replace the file"),
            }
        }
    }

    /// Whether it is time to log a certificate's expiry state: at once when that has changed, since some are valid for
    /// a day only, and then once a day.
    fn is_due(&mut self, who: &'static str, file: &Path, term: Expiry, at: Instant) -> bool {
        let key = (who, file.to_owned());
        let is_said = self.0.get(&key).is_some_and(|(said, when)| *said == term && at.duration_since(*when) < REPEAT);
        if !is_said {
            self.0.insert(key, (term, at));
        }
        !is_said
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reminder_comes_with_each_change_and_once_a_day() {
        let mut reminders = Reminders::default();
        let begin = Instant::now();
        let hour = Duration::from_secs(3600);
        for (after, file, term, is_due) in [
            (0, "a", Expiry::Distant, true),
            (1, "a", Expiry::Distant, false),
            (2, "a", Expiry::Soon, true),
            (3, "a", Expiry::Soon, false),
            (3, "b", Expiry::Soon, true),
            (4, "a", Expiry::Expired, true),
            (27, "a", Expiry::Expired, false),
            (28, "a", Expiry::Expired, true),
            (29, "a", Expiry::Distant, true),
            (30, "a", Expiry::Soon, true),
        ] {
            let said = reminders.is_due("clients", Path::new(file), term, begin + hour * after);
            assert_eq!(said, is_due, "{file} after {after} hours");
        }
    }
}
