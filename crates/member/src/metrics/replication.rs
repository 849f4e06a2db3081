//! The metrics of backups, of a standby and of the fence.

use api::sinew::v1::ReplicationStatusResponse;

use crate::metrics::{gauge, header, line};

/// Writes the metrics. Those of backups and of a standby appear only if there is one.
pub(super) fn render(out: &mut String, status: &ReplicationStatusResponse) {
    gauge(out, "sinew_fenced", "Whether the cluster is fenced for a switch.", u64::from(status.fenced_for != 0));
    if let Some(standby) = &status.standby {
        header(out, "sinew_standby_lag_seconds", "gauge", "How long ago the source was at the imported revision.");
        line(out, format_args!("sinew_standby_lag_seconds {}", standby.lag_ms as f64 / 1000.0));
    }
    if !status.backups.is_empty() {
        header(out, "sinew_backup_lag_seconds", "gauge", "The age of the newest state that an archive can restore.");
    }
    for backup in &status.backups {
        // A name has no control characters.
        let archive = backup.archive.replace('\\', "\\\\").replace('"', "\\\"");
        line(out, format_args!("sinew_backup_lag_seconds{{archive=\"{archive}\"}} {}", backup.lag_ms as f64 / 1000.0));
    }
}
