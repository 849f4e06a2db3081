//! The metrics of backups, of a standby and of the fence.

use api::sinew::v1::{CopyProgress, ReplicationStatusResponse};

use crate::metrics::{Names, gauge, header, line};

/// Writes the metrics. Those of backups and of a standby appear only if there is one.
pub(super) fn render(out: &mut String, status: &ReplicationStatusResponse, names: Names) {
    gauge(out, "sinew_fenced", "Whether the cluster is fenced for a switch.", u64::from(status.fenced_for != 0));
    if let Some(standby) = &status.standby {
        header(out, "sinew_standby_lag_seconds", "gauge", "How long ago the source was at the imported revision.");
        line(out, format_args!("sinew_standby_lag_seconds {}", standby.lag_ms as f64 / 1000.0));
        let is_failing = !standby.failure.is_empty();
        gauge(out, "sinew_standby_failing", "Whether a duty of the import keeps failing.", u64::from(is_failing));
    }
    if status.backups.is_empty() {
        return;
    }
    let mut family = |name: &str, help: &str, value: fn(&CopyProgress) -> f64| {
        header(out, name, "gauge", help);
        if names == Names::Hidden {
            // The greatest value is that of the archive in the worst state.
            let worst = status.backups.iter().map(value).fold(0.0, f64::max);
            return line(out, format_args!("{name} {worst}"));
        }
        for backup in &status.backups {
            // A name has no control characters.
            let archive = backup.archive.replace('\\', "\\\\").replace('"', "\\\"");
            line(out, format_args!("{name}{{archive=\"{archive}\"}} {}", value(backup)));
        }
    };
    let help = "The age of the newest state that an archive can restore.";
    family("sinew_backup_lag_seconds", help, |it| it.lag_ms as f64 / 1000.0);
    family("sinew_backup_failing", "Whether a duty of a backup keeps failing.", |it| f64::from(!it.failure.is_empty()));
}
