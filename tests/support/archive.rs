//! What the tests of `sinew backup` share: an archive, the commands on it, and the comparison with its cluster.

use std::fs;
use std::path::PathBuf;

use api::sinew::v1::replication_client::ReplicationClient;
use api::sinew::v1::{CopyProgress, ReportProgressRequest};
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;

use crate::support::background::{Background, Ended};
use crate::support::cli::Cli;
use crate::support::client::Client;
use crate::support::cluster::Cluster;
use crate::support::migrate::start_follower;
use crate::support::scenario::eventually;

/// What `backup run` logs once a snapshot is stored.
pub(crate) const RESTORABLE: &str = "the archive is restorable";

/// An archive, and a directory for files.
pub(crate) struct TestArchive {
    pub(crate) url: String,
    pub(crate) variables: Vec<(&'static str, String)>,
    pub(crate) folder: TempDir,
}

impl TestArchive {
    pub(crate) fn in_directory() -> Self {
        let folder = tempfile::tempdir().expect("a temporary directory");
        let root = folder.path().join("archive");
        fs::create_dir(&root).expect("a directory");
        Self { url: root.display().to_string(), variables: Vec::new(), folder }
    }

    /// With static keys and a loopback endpoint, the library contacts nothing else.
    pub(crate) fn in_bucket(port: u16, secret: &str) -> Self {
        let variables = vec![
            ("AWS_ACCESS_KEY_ID", "tester".to_owned()),
            ("AWS_SECRET_ACCESS_KEY", secret.to_owned()),
            ("AWS_ENDPOINT_URL_S3", format!("http://127.0.0.1:{port}")),
        ];
        Self { url: "s3://backups/a/b".to_owned(), variables, ..Self::in_directory() }
    }

    /// Runs a command line, in which `ARCHIVE` stands for the URL. Files are relative to the directory.
    pub(crate) async fn command(&self, line: &str) -> Ended {
        Cli::new(line.replace("ARCHIVE", &self.url).split(' '))
            .envs(self.variables.clone())
            .current_dir(self.folder.path())
            .env("TMPDIR", self.folder.path())
            .spawn()
            .ended()
            .await
    }

    /// Runs a command line that must end with this exit code and print `expected`.
    pub(crate) async fn check(&self, code: i32, line: &str, expected: &str) -> String {
        let Ended { status, output } = self.command(line).await;
        assert!(
            status.code() == Some(code) && output.contains(expected),
            "{line}: {status}, no {expected:?}: {output}"
        );
        output
    }

    /// Starts `backup run`.
    pub(crate) fn start(&self, cluster: &Cluster, flags: &str) -> Background {
        let line = format!("backup run {} --flush-every=100ms {} {flags}", self.url, endpoints(cluster));
        let variables: Vec<_> = self.variables.iter().map(|(name, value)| (*name, value.as_str())).collect();
        start_follower(line.trim_end(), &variables)
    }

    /// The output of `backup list`, if it succeeds.
    pub(crate) async fn list(&self) -> Result<Value, String> {
        let Ended { output, .. } = self.command("backup list ARCHIVE -w json").await;
        serde_json::from_str(output.lines().next().unwrap_or_default()).map_err(|_| output)
    }

    /// Waits until a revision is restorable, and returns the list.
    pub(crate) async fn reaches(&self, revision: i64) -> Value {
        eventually("the archive reaches the revision", || async {
            let list = self.list().await?;
            let last = list["ranges"].as_array().and_then(|ranges| ranges.last()?["to"]["revision"].as_i64());
            if last >= Some(revision) { Ok(list) } else { Err(list.to_string()) }
        })
        .await
    }

    /// Extracts a revision, and compares its keys with those that the cluster had.
    pub(crate) async fn compare(&self, cluster: &Cluster, revision: i64) -> Result<(), String> {
        let extracted = self.command(&format!("backup extract ARCHIVE compared.snap --to-revision={revision}")).await;
        if !extracted.status.success() {
            return Err(extracted.output);
        }
        let mut pairs = Vec::new();
        for source in ["--snapshot=compared.snap".to_owned(), format!("--rev={revision} {}", endpoints(cluster))] {
            let output = self.check(0, &format!("get  --prefix -w json {source}"), "").await;
            pairs.push(serde_json::from_str::<Value>(&output).expect("JSON")["kvs"].take());
        }
        fs::remove_file(self.folder.path().join("compared.snap")).expect("a file");
        if pairs[0] == pairs[1] { Ok(()) } else { Err(format!("the keys differ at revision {revision}: {pairs:?}")) }
    }

    /// The objects in `snapshots` or `changes` of an archive in a directory, in order.
    pub(crate) fn objects(&self, directory: &str) -> Vec<PathBuf> {
        let entries = fs::read_dir(PathBuf::from(&self.url).join(directory)).expect("a directory");
        let mut paths: Vec<_> = entries.map(|entry| entry.expect("an entry").path()).collect();
        paths.retain(|path| !path.to_string_lossy().contains('#'));
        paths.sort();
        paths
    }
}

/// The flags to reach a cluster. The timeouts are long, because a busy machine is no failure.
pub(crate) fn endpoints(cluster: &Cluster) -> String {
    format!("--endpoints={} --dial-timeout=30s --command-timeout=30s", cluster.endpoints().join(","))
}

/// Stops `backup run`, which must store the last changes and leave no temporary file.
pub(crate) async fn stop(backup: Background) {
    backup.prints(RESTORABLE).await;
    backup.signal(Signal::INT);
    backup.finishes("stopped").await;
}

impl Client {
    /// Reports as a backup would, or without an archive as `migrate` would, whose last progress was this long ago.
    pub(crate) async fn report_progress(&self, archive: &str, lag_ms: u64) {
        let archive = archive.to_owned();
        let progress = Some(CopyProgress { archive, revision: 1, lag_ms, lag_ms_max: 60_000, ..Default::default() });
        ReplicationClient::new(self.channel()).report(ReportProgressRequest { progress }).await.expect("a report");
    }
}
