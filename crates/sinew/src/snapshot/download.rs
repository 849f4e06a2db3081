//! Downloads a snapshot from the most suitable member.
//!
//! Invariant: only a member that has every previously acknowledged write qualifies, and its snapshot has only committed
//! writes. The exception is a single snapshot from a sole endpoint, which is the last resort after a disaster.

use std::path::{Path, PathBuf};

use api::etcdserverpb::maintenance_client::MaintenanceClient;
use api::etcdserverpb::{RangeRequest, SnapshotRequest};
use bytes::Bytes;
use connect::client::require_leader;
use connect::server_error::ServerError;
use connect::{Client, Failure, Settings, begin_step, for_each, private_files};
use indicatif::ProgressBar;
use offline::{InputOptions, Summary};
use storage::disk::publish;

use super::task::Observer;

/// How recent a snapshot must be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Recency {
    /// It has every write that was acknowledged before the download.
    Current,
    /// The same, except that a sole endpoint provides whatever it has, with a warning.
    AnyIfAlone,
}

/// The state of the member at an endpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Member {
    cluster: u64,
    is_leader: bool,
    revision: i64,
    /// Why the member may be out of date, if a linearizable read was not possible there.
    stale_reason: Option<Failure>,
}

/// An endpoint, with the state of its member or the reason why it did not respond.
type Probed = (String, Result<Member, Failure>);

/// A member to take a snapshot from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Choice {
    pub(super) endpoint: String,
    pub(super) member: Member,
}

/// Where to take a snapshot from.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Plan {
    pub(super) cluster: u64,
    /// In order of preference; never empty.
    choices: Vec<Choice>,
}

/// A snapshot that was taken and verified.
#[derive(Debug)]
pub(super) struct Taken {
    pub(super) from: Choice,
    pub(super) summary: Summary,
    /// Failed attempts, and whether the snapshot may be out of date.
    pub(super) warnings: Vec<String>,
}

impl Plan {
    /// The endpoint that is tried first.
    pub(super) fn first_endpoint(&self) -> &str {
        &self.choices[0].endpoint
    }
}

impl Taken {
    /// Describes the source member for the user.
    pub(super) fn origin(&self) -> String {
        let role = if self.from.member.is_leader { "the leader" } else { "not the leader" };
        format!("{} ({role})", self.from.endpoint)
    }
}

/// Probes all endpoints and chooses the members to download from.
pub(super) async fn plan(settings: &Settings, recency: Recency) -> Result<Plan, Failure> {
    let client = Client::new(settings);
    let probed = for_each(&settings.endpoints, |endpoint| {
        let client = client.only(&endpoint);
        async move { (endpoint, probe(&client).await) }
    });
    decide(probed.await, recency)
}

async fn probe(client: &Client) -> Result<Member, Failure> {
    let status = client.status().await?;
    let header = status.header.unwrap_or_default();
    let mut member = Member {
        cluster: header.cluster_id,
        is_leader: status.leader == header.member_id,
        revision: header.revision,
        stale_reason: None,
    };
    if status.leader == 0 {
        member.stale_reason = Some(Failure::Request("it has no leader".to_owned()));
        return Ok(member);
    }
    // Any key works: a member responds only after applying every previously acknowledged write.
    let read = RangeRequest { key: Bytes::from_static(b"health"), count_only: true, ..Default::default() };
    match client.range(read).await {
        Ok(response) => member.revision = response.header.map_or(member.revision, |header| header.revision),
        Err(failure) => member.stale_reason = Some(failure),
    }
    Ok(member)
}

fn joined(failures: &[Failure]) -> String {
    failures.iter().filter_map(Failure::text).collect::<Vec<_>>().join("; ")
}

/// Which members to take a snapshot from, and in which order.
fn decide(probed: Vec<Probed>, recency: Recency) -> Result<Plan, Failure> {
    let is_alone = probed.len() == 1;
    let mut choices = Vec::new();
    let mut failures = Vec::new();
    for (endpoint, response) in probed {
        match response {
            Ok(member) => choices.push(Choice { endpoint, member }),
            Err(failure) if is_alone => return Err(failure),
            // Some reasons already include the endpoint.
            Err(failure) => failures.push(
                failure.map_text(|text| if text.contains(&endpoint) { text } else { format!("{endpoint}: {text}") }),
            ),
        }
    }
    let Some(first) = choices.first() else {
        return Err(Failure::Request(format!("cannot reach any member ({})", joined(&failures))));
    };
    let cluster = first.member.cluster;
    if let Some(other) = choices.iter().find(|choice| choice.member.cluster != cluster) {
        let (one, other) = (&first.endpoint, &other.endpoint);
        return Err(Failure::Usage(format!(
            "{one} and {other} belong to different clusters: specify members of only one"
        )));
    }
    if !is_alone || recency == Recency::Current {
        let furthest = choices.iter().max_by_key(|choice| choice.member.revision).cloned();
        for Choice { endpoint, member } in &choices {
            if let Some(failure) = member.stale_reason.clone() {
                failures.push(failure.map_text(|text| format!("{endpoint}: {text}")));
            }
        }
        choices.retain(|choice| choice.member.stale_reason.is_none());
        let is_denied = |failure: &Failure| failure.server_error() == Some(ServerError::PermissionDenied);
        if choices.is_empty() && failures.iter().all(is_denied) {
            return Err(Failure::Request(format!(
                "a snapshot contains all data, so it requires the root role ({})",
                joined(&failures)
            )));
        }
        if let (true, Some(Choice { endpoint, .. })) = (choices.is_empty(), furthest) {
            return Err(Failure::Request(format!(
                "no member is known to be up to date ({}); to save what one member has, run `sinew snapshot save FILE \
                 --endpoints {endpoint}`",
                joined(&failures),
            )));
        }
    }
    // The sort is stable, so equally suitable members stay in the user's order.
    choices.sort_by_key(|choice| choice.member.is_leader);
    Ok(Plan { cluster, choices })
}

/// A partially written file, which is removed on drop unless it was completed.
pub(super) struct Part(PathBuf);

impl Part {
    /// Removes any file that an interrupted save left at `path`.
    pub(super) fn new(path: PathBuf) -> Result<Self, Failure> {
        remove(&path)?;
        Ok(Self(path))
    }

    /// The temporary path.
    pub(super) fn path(&self) -> &Path {
        &self.0
    }

    /// Durably renames the file to its final name.
    pub(super) fn complete(self, file: &Path) -> Result<(), Failure> {
        if file.exists() {
            return Err(Failure::Usage(format!(
                "{} already exists: a snapshot never overwrites a file",
                file.display()
            )));
        }
        publish(&self.0, file).map_err(|fault| Failure::Request(fault.to_string()))
    }
}

impl Drop for Part {
    fn drop(&mut self) {
        // If this fails, the next save removes the file or says why it cannot.
        let _ = remove(&self.0);
    }
}

fn remove(path: &Path) -> Result<(), Failure> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(Failure::Request(format!("cannot remove {}: {error}", path.display())))
        }
        _ => Ok(()),
    }
}

/// Why a download failed.
enum DownloadError {
    /// The member failed; another one may succeed.
    Remote(Failure),
    /// The local file cannot be written, so trying another member is pointless.
    Local(std::io::Error),
}

/// Downloads from the first member of the plan that delivers a complete snapshot.
pub(super) async fn take(settings: &Settings, plan: Plan, part: &Part, bar: ProgressBar) -> Result<Taken, Failure> {
    let client = Client::new(settings);
    let is_alone = settings.endpoints.len() == 1;
    let mut warnings = Vec::new();
    for from in plan.choices {
        let Choice { endpoint, member } = &from;
        let summary = match receive(&client.only(endpoint), member, &part.0, bar.clone()).await {
            // One address may be a load balancer for several members. A member without a leader may have reported a
            // revision of the oracle that no write has.
            Ok(summary) if summary.revision < member.revision && member.stale_reason.is_none() => {
                Err(DownloadError::Remote(Failure::Request(format!(
                    "its snapshot ends at revision {}, although it had already reported revision {}",
                    summary.revision, member.revision
                ))))
            }
            other => other,
        };
        match (summary, &member.stale_reason) {
            (Ok(summary), stale_reason) => {
                warnings.extend(stale_reason.as_ref().and_then(Failure::text).map(|stale_reason| {
                    format!(
                        "{endpoint} may be out of date ({stale_reason}): the snapshot ends at revision {}, and \
                         lacks any writes that reached only other members",
                        summary.revision
                    )
                }));
                return Ok(Taken { from, summary, warnings });
            }
            (Err(DownloadError::Remote(failure)), _) if is_alone => return Err(failure),
            (Err(DownloadError::Remote(failure)), _) => {
                warnings.push(format!("no snapshot from {endpoint}: {}", failure.reason()));
            }
            (Err(DownloadError::Local(error)), _) => {
                return Err(Failure::Request(format!("cannot write {}: {error}", part.0.display())));
            }
        }
    }
    Err(Failure::Request(warnings.join("; ")))
}

/// Receives a snapshot and verifies it. The file is not used on this thread, where `backup run` copies changes.
async fn receive(client: &Client, member: &Member, part: &Path, bar: ProgressBar) -> Result<Summary, DownloadError> {
    let refused = |status: tonic::Status| DownloadError::Remote(status.into());
    let connected = client.connected(SnapshotRequest {}).await;
    let (channel, mut request) = connected.map_err(|error| DownloadError::Remote(error.into()))?;
    if member.stale_reason.is_none() {
        // If the member has lost its leader since the probe, it would include entries that may never be committed.
        require_leader(request.metadata_mut());
    }
    let mut client = MaintenanceClient::new(channel).max_decoding_message_size(usize::MAX);
    let mut pieces = client.snapshot(request).await.map_err(refused)?.into_inner();
    let mut output = private_files::create(part).map_err(DownloadError::Local)?;
    let (progress, mut received) = (begin_step(bar.clone(), "Downloading"), 0);
    while let Some(piece) = pieces.message().await.map_err(refused)? {
        received += piece.blob.len() as u64;
        progress(received, received.saturating_add(piece.remaining_bytes));
        let written = tokio::task::spawn_blocking(move || durable::append(&output, &piece.blob).map(|()| output));
        output = written.await.expect("writing a file does not panic").map_err(DownloadError::Local)?;
    }
    let part = part.to_owned();
    let verified = tokio::task::spawn_blocking(move || {
        output.sync_all().map_err(DownloadError::Local)?;
        // Verify the file on disk, because that is what will be restored.
        let progress = &Observer::new(bar);
        let summary = offline::summary(&part, &InputOptions::default(), progress);
        summary.map_err(|fault| DownloadError::Remote(Failure::Request(fault.to_string())))
    });
    verified.await.expect("reading a snapshot does not panic")
}

#[cfg(test)]
mod tests {
    use api::etcdserverpb::SnapshotResponse;
    use prost::Message as _;

    use super::*;
    use connect::Globals;
    use fake_server::{Reply, frame, start};

    fn member(is_leader: bool, revision: i64, stale_reason: &str) -> Result<Member, Failure> {
        let stale_reason = Some(stale_reason.to_owned()).filter(|text| !text.is_empty()).map(Failure::Request);
        Ok(Member { cluster: 1, is_leader, revision, stale_reason })
    }

    fn decided(responses: Vec<Result<Member, Failure>>) -> Result<Vec<String>, Failure> {
        let probed = responses.into_iter().zip(["a", "b", "c"]).map(|(response, name)| (name.to_owned(), response));
        decide(probed.collect(), Recency::AnyIfAlone)
            .map(|plan| plan.choices.into_iter().map(|choice| choice.endpoint).collect())
    }

    #[test]
    fn followers_that_have_everything_come_before_the_leader_and_others_not_at_all() {
        let down = || Err(Failure::Request("refused".to_owned()));
        for (responses, expected) in [
            (vec![member(true, 9, ""), member(false, 9, ""), member(false, 8, "")], &["b", "c", "a"][..]),
            (vec![member(true, 9, ""), member(false, 7, "slow"), down()], &["a"]),
            (vec![member(false, 7, "slow"), member(false, 9, ""), member(true, 9, "")], &["b", "c"]),
            (vec![member(true, 9, "")], &["a"]),
            // A sole endpoint is used even if it is out of date.
            (vec![member(false, 7, "no leader")], &["a"]),
        ] {
            assert_eq!(decided(responses.clone()).expect("a plan"), expected, "{responses:?}");
        }
    }

    #[test]
    fn a_sole_endpoint_that_may_be_out_of_date_provides_no_current_snapshot() {
        let check = |stale_reason| decide(vec![("a".to_owned(), member(false, 7, stale_reason))], Recency::Current);
        assert_eq!(check("").expect("a plan").first_endpoint(), "a");
        assert!(check("no leader").expect_err("no plan").reason().contains("a: no leader"));
    }

    #[test]
    fn without_a_good_member_the_error_gives_reasons_and_advice() {
        let down = || Err(Failure::Request("refused".to_owned()));
        let other = Member { cluster: 2, is_leader: true, revision: 9, stale_reason: None };
        for (responses, expected) in [
            (vec![down()], &["refused"][..]),
            (vec![down(), down()], &["a: refused; b: refused"]),
            (vec![member(false, 5, "x"), member(false, 7, "y"), down()], &["--endpoints b", "a: x", "b: y"]),
            (vec![member(true, 9, ""), Ok(other)], &["a and b", "different clusters"]),
        ] {
            let (Failure::Request(message) | Failure::Usage(message)) =
                decided(responses.clone()).expect_err("no plan")
            else {
                panic!("{responses:?}: nothing is said");
            };
            assert!(expected.iter().all(|part| message.contains(part)), "{responses:?}: {message}");
        }
    }

    #[test]
    fn only_a_denial_by_every_member_suggests_the_root_role() {
        let check = |failure: Failure| {
            let member = Member { cluster: 1, is_leader: false, revision: 1, stale_reason: Some(failure) };
            decided(vec![Ok(member.clone()), Ok(member)]).expect_err("no plan").reason().contains("the root role")
        };
        assert!(check(tonic::Status::permission_denied("etcdserver: permission denied").into()));
        assert!(!check(Failure::Request("the socket: permission denied".to_owned())));
    }

    #[tokio::test]
    async fn an_incomplete_download_falls_back_to_the_next_member() {
        let saved = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/data/0.1/snapshot");
        let whole = Bytes::from(std::fs::read(saved).expect("a snapshot"));
        let half = whole.slice(..whole.len() / 2);
        let mut choices = Vec::new();
        for (blob, status) in [(half.clone(), "14"), (half, "0"), (whole, "0")] {
            let piece = frame(&SnapshotResponse { blob, ..Default::default() }.encode_to_vec());
            let server = start(move |_, _| Reply::Pieces(vec![piece.clone()], status, "going down")).await;
            let member = Member { cluster: 1, is_leader: false, revision: 1, stale_reason: None };
            choices.push(Choice { endpoint: server, member });
        }
        let endpoints: Vec<String> = choices.iter().map(|choice| choice.endpoint.clone()).collect();
        let settings =
            Settings { endpoints: endpoints.clone(), ..Globals::default().settings().expect("the defaults") };
        let folder = tempfile::tempdir().expect("a temporary folder");
        let part = Part::new(folder.path().join("part")).expect("nothing is in the way");
        let taken = take(&settings, Plan { cluster: 1, choices }, &part, ProgressBar::hidden())
            .await
            .expect("the third is whole");
        assert_eq!(taken.from.endpoint, endpoints[2]);
        let reasons = [(&endpoints[0], "going down"), (&endpoints[1], "truncated")];
        assert_eq!(taken.warnings.len(), reasons.len());
        for (warning, (endpoint, reason)) in taken.warnings.iter().zip(reasons) {
            assert!(warning.contains(endpoint) && warning.contains(reason), "{warning}");
        }
        part.complete(&folder.path().join("file")).expect("a name");
        assert_eq!(std::fs::read_dir(folder.path()).expect("a folder").count(), 1);
    }
}
