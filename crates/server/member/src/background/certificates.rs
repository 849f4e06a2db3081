//! Reloads changed certificate files, and warns before a certificate expires.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tls::LoadedCertificate;
use tls::certificate::{Expiry, date, now};
use tokio::sync::watch;
use tracing::warn;

use crate::clock;
use crate::duties::Duties;
use crate::shared::certificates::Certificates;

/// How often the files are checked for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often an expiry warning is repeated.
const WARNING_INTERVAL: Duration = Duration::from_secs(24 * 3600);

/// Reloads certificates and warns of their expiry until `stop` changes.
pub async fn keep_current(certificates: Arc<Certificates>, duties: Arc<Duties>, mut stop: watch::Receiver<bool>) {
    if certificates.client.is_none() && certificates.peer.is_none() {
        return;
    }
    let mut reminders = Reminders::default();
    loop {
        let reloaded = Arc::clone(&certificates);
        let duties = Arc::clone(&duties);
        // On a blocking thread, since the files may be on a network mount. The task fails only at shutdown.
        drop(tokio::task::spawn_blocking(move || reloaded.refresh(&duties)).await);
        reminders.log_expiry(certificates.kept());
        tokio::select! {
            () = clock::next_poll(POLL_INTERVAL) => {}
            _ = stop.changed() => return,
        }
    }
}

/// The expiry state last logged for each certificate, and when it was logged.
#[derive(Default)]
struct Reminders(BTreeMap<(&'static str, PathBuf), (Expiry, Instant)>);

impl Reminders {
    fn log_expiry(&mut self, kept: Vec<(&'static str, LoadedCertificate)>) {
        for (used_for, kept) in kept {
            let expiry = kept.facts.expiry(now());
            if !self.is_due(used_for, &kept.file, expiry, Instant::now()) {
                continue;
            }
            let (file, until) = (kept.file.display(), date(kept.facts.not_after));
            match expiry {
                Expiry::Distant => {}
                Expiry::Soon => warn!(used_for, %file, %until, "a certificate expires soon: replace the file"),
                Expiry::Expired => warn!(used_for, %file, %until, "a certificate has expired: replace the file"),
            }
        }
    }

    /// Whether it is time to log a certificate's expiry state: at once when that has changed, since some are valid for
    /// a day only, and then once a day.
    fn is_due(&mut self, used_for: &'static str, file: &Path, expiry: Expiry, at: Instant) -> bool {
        let key = (used_for, file.to_owned());
        let is_logged = self
            .0
            .get(&key)
            .is_some_and(|(logged, when)| *logged == expiry && at.duration_since(*when) < WARNING_INTERVAL);
        if !is_logged {
            self.0.insert(key, (expiry, at));
        }
        !is_logged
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
        for (after, file, expiry, is_due) in [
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
            let logged = reminders.is_due("clients", Path::new(file), expiry, begin + hour * after);
            assert_eq!(logged, is_due, "{file} after {after} hours");
        }
    }
}
