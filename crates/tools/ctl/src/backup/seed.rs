//! `backup serve`: prepares the seed, which is the snapshot that all founding members of a cluster restore. The binary
//! sends it to them. See decision 0054.
//!
//! Invariant: the source is only read. An earlier moment is not served again once the archive has continued from it.

use std::fs::File;
use std::path::{Path, PathBuf};

use archive::{Location, Target, time};
use base::HistoryId;
use clap::Args;
use connect::{Failure, signals};
use tracing::info;

use super::receipt::{Receipt, is_used};
use super::{Extraction, open_archive};
use crate::scratch::Scratch;
use crate::snapshot::{InputArgs, Operation, Seed, SeedSource, SnapshotFiles};
use crate::store::Error;
use crate::times::parse_time;

pub(super) const HELP: &str =
    "The Helm chart runs this command. It reads SOURCE only when all nodes of a cluster have no data,
and sends them the same snapshot. $TMPDIR needs disk space for three snapshots. It serves only
nodes that have its --join-token, and a trusted certificate if it verifies them.";

#[derive(Debug, Args)]
pub(super) struct ServeArgs {
    /// An archive, or a snapshot file of Sinew or etcd
    source: String,
    /// The state at this time, or this long before the nodes request it [default: the latest]
    #[arg(long, value_name = "TIME", value_parser = |text: &str| parse_time(text).map(|_| text.to_owned()))]
    to_time: Option<String>,
    /// The state at this revision
    #[arg(long, value_name = "REV", value_parser = clap::value_parser!(i64).range(1..), conflicts_with = "to_time")]
    to_revision: Option<i64>,
    /// Record the restored cluster in this file, for `sinew backup run --receipt`
    #[arg(long, value_name = "FILE", requires = "restore_id")]
    receipt: Option<PathBuf>,
    /// 16 hexadecimal digits that identify this restore. An archive is adopted only once for each ID
    #[arg(long, value_name = "ID", value_parser = parse_id, requires = "receipt")]
    restore_id: Option<u64>,
    /// URLs to listen on for nodes
    #[arg(long, value_name = "URL,...")]
    listen_peer_urls: String,
    /// Serve only nodes with this --join-token. Required unless --peer-trusted-ca-file verifies them at every URL
    #[arg(long, value_name = "TOKEN", env = "SINEW_JOIN_TOKEN", hide_env_values = true)]
    join_token: Option<String>,
    /// Certificate for connections from nodes. It must be valid for the peer host of the first node by name
    #[arg(long, value_name = "FILE")]
    peer_cert_file: Option<String>,
    /// Private key for --peer-cert-file
    #[arg(long, value_name = "FILE")]
    peer_key_file: Option<String>,
    /// CA certificates used to verify nodes. If set, they must present a certificate
    #[arg(long, value_name = "FILE")]
    peer_trusted_ca_file: Option<String>,
    /// Accept only certificates that are valid for one of these hosts
    #[arg(long, value_name = "HOST,...")]
    peer_cert_allowed_hostname: Option<String>,
}

/// What `backup serve` restores.
struct Source<'a> {
    arguments: &'a ServeArgs,
    location: Location,
    snapshots: &'static dyn SnapshotFiles,
}

impl SeedSource for Source<'_> {
    fn prepare(&self) -> Operation<'_, Seed> {
        Box::pin(async {
            let ServeArgs { to_time, to_revision, .. } = self.arguments;
            let to_time = to_time.as_deref().map(parse_time).transpose().map_err(Failure::Usage)?;
            let target = to_time.map(Target::Time).or(to_revision.map(Target::Revision)).unwrap_or(Target::Latest);
            info!("reading {target} of {}", self.location);
            match &self.location {
                Location::Directory(path) if !path.is_dir() => self.verify(path, target).await,
                Location::Directory(_) | Location::Bucket(..) => Ok(self.extract(target).await?),
            }
        })
    }
}

impl Source<'_> {
    async fn verify(&self, path: &Path, target: Target) -> Result<Seed, Failure> {
        let seed = open(path, None)?;
        if target != Target::Latest {
            let path = path.display();
            return Err(Failure::Usage(format!("{path} is not an archive, so omit the time or the revision")));
        }
        self.snapshots.summary(InputArgs { file: path.to_owned(), skip_hash_check: false, etcd_wal_dir: None }).await?;
        Ok(seed)
    }

    async fn extract(&self, target: Target) -> Result<Seed, Error> {
        let ServeArgs { source, receipt, restore_id, .. } = self.arguments;
        let archive = open_archive(source)?;
        // This is read first, so that any segment that the seed may lack prevents the adoption.
        let end = archive.end().await?;
        if target != Target::Latest && restore_id.is_some_and(|id| is_used(&end, id)) {
            return Err(Error::fatal(format!(
                "this moment was restored before, and {} has newer backups of that cluster. Omit the time or the \
                 revision to restore the latest state, or change --restore-id (restore.id in the chart) to repeat it",
                self.location
            )));
        }
        let contents = restore_id.map(|restore_id| Receipt {
            archive: self.location.to_string(),
            restore_id,
            cluster_id: 0,
            sequence: end.sequence,
            unix_ms: time::now_ms(),
        });
        let scratch = Scratch::temporary()?;
        let path = scratch.path().join("seed.snap");
        let extraction = Extraction { archive: &archive, target, snapshots: self.snapshots, scratch: &scratch };
        let extracted = extraction.write(&path, &mut connect::terminal::stderr()).await?;
        info!(keys = extracted.keys, "extracted {}", extracted.describe());
        Ok(open(&path, receipt.clone().zip(contents))?)
    }
}

fn open(path: &Path, receipt: Option<(PathBuf, Receipt)>) -> Result<Seed, Failure> {
    let write_receipt = Box::new(move |cluster_id| {
        let Some((path, receipt)) = &receipt else { return Ok(()) };
        let written = Receipt { cluster_id, ..receipt.clone() }.write(path);
        written.map_err(|error| format!("--receipt: cannot write {}: {error}", path.display()))
    });
    let opened = File::open(path).and_then(|file| Ok(Seed { bytes: file.metadata()?.len(), file, write_receipt }));
    opened.map_err(|error| Failure::Request(format!("cannot open {}: {error}", path.display())))
}

pub(super) async fn run(arguments: &ServeArgs, snapshots: &'static dyn SnapshotFiles) -> Result<(), Failure> {
    let location = Location::parse(&arguments.source).map_err(Failure::Usage)?;
    let given = [
        ("listen-peer-urls", Some(&arguments.listen_peer_urls)),
        ("join-token", arguments.join_token.as_ref()),
        ("peer-cert-file", arguments.peer_cert_file.as_ref()),
        ("peer-key-file", arguments.peer_key_file.as_ref()),
        ("peer-trusted-ca-file", arguments.peer_trusted_ca_file.as_ref()),
        ("peer-cert-allowed-hostname", arguments.peer_cert_allowed_hostname.as_ref()),
    ];
    let flags: Vec<_> = given.into_iter().filter_map(|(flag, value)| Some(format!("--{flag}={}", value?))).collect();
    let source = Source { arguments, location, snapshots };
    tokio::select! {
        biased;
        () = signals::stop() => Ok(()),
        result = snapshots.serve(&flags, &source) => result,
    }
}

fn parse_id(text: &str) -> Result<u64, &'static str> {
    text.parse().map(HistoryId::get).map_err(|_| "expected 16 hexadecimal digits, not all of them 0")
}
