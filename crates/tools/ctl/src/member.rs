//! `member`: lists the members and changes the membership.

use api::etcdserverpb::{MemberAddRequest, MemberUpdateRequest};
use clap::{Args, Subcommand};
use connect::server_error::ServerError;
use connect::{Client, Failure, Format, Settings};

use crate::admin::member_id;
use crate::print::Output;
use crate::quote::quoted;
use crate::streams::Streams;

/// Arguments of `member`.
#[derive(Debug, Args)]
#[command(after_help = "To replace a failed member, remove it, add the new one, and start it:
  sinew member remove 8211f1d0f64f3269
  sinew member add four --peer-urls=http://10.0.0.4:2380
  sinew serve --name four --initial-cluster-state existing --initial-cluster ...
`member add` prints the settings for `sinew serve`. A new member becomes a voter as soon as
it has received the data. With --learner, it does not vote until it is promoted.")]
pub struct MemberArgs {
    #[command(subcommand)]
    subcommand: MemberCommand,
}

#[derive(Debug, Subcommand)]
enum MemberCommand {
    /// List the members with their ID, status, name, peer URLs, client URLs and learner status
    List {
        /// Consistency of the read: l (linearizable) or s (serializable: served locally, may be stale)
        #[arg(long, default_value = "l")]
        consistency: String,
    },
    /// Add a member to the cluster
    Add {
        /// Name of the new member
        name: String,
        /// URLs at which the other members reach it
        #[arg(long, value_name = "URL,...", required = true)]
        peer_urls: String,
        /// Add it as a learner, which does not vote until it is promoted
        #[arg(long)]
        learner: bool,
    },
    /// Promote a learner to a voting member
    Promote {
        /// Member ID, in hexadecimal
        id: String,
    },
    /// Remove a member permanently
    Remove {
        /// Member ID, in hexadecimal
        id: String,
    },
    /// Change the peer URLs of a member
    Update {
        /// Member ID, in hexadecimal
        id: String,
        /// URLs at which the other members reach it
        #[arg(long, value_name = "URL,...", required = true)]
        peer_urls: String,
    },
}

/// Runs `member`.
pub(crate) async fn run(arguments: &MemberArgs, settings: &Settings, streams: &mut Streams<'_>) -> Result<(), Failure> {
    let client = Client::new(settings);
    let changes = !matches!(arguments.subcommand, MemberCommand::List { .. });
    if changes && settings.style.format == Format::Table {
        return Err(Failure::Usage("table not supported as output format".to_owned()));
    }
    match &arguments.subcommand {
        MemberCommand::List { consistency } => {
            let linearizable = !is_serializable(consistency)?;
            let response = client.members(linearizable).await?;
            streams.show(&Output::Members(response), settings)
        }
        MemberCommand::Add { name, peer_urls, learner } => {
            let request = MemberAddRequest { peer_urls: urls(peer_urls), is_learner: *learner };
            let response = client.member_add(request).await.map_err(advise)?;
            let environment = environment(name, peer_urls, &response);
            streams.show(&Output::MemberAdd(response), settings)?;
            if settings.style.format == Format::Simple {
                streams.out.write_all(environment.as_bytes())?;
            }
            Ok(())
        }
        MemberCommand::Promote { id } => {
            let id = member_id(id)?;
            let response = client.member_promote(id).await.map_err(advise)?;
            streams.show(&Output::MemberPromote(id, response), settings)
        }
        MemberCommand::Remove { id } => {
            let id = member_id(id)?;
            let response = client.member_remove(id).await.map_err(advise)?;
            streams.show(&Output::MemberRemove(id, response), settings)
        }
        MemberCommand::Update { id, peer_urls } => {
            let id = member_id(id)?;
            let request = MemberUpdateRequest { id, peer_urls: urls(peer_urls) };
            let response = client.member_update(request).await.map_err(advise)?;
            streams.show(&Output::MemberUpdate(id, response), settings)
        }
    }
}

fn urls(list: &str) -> Vec<String> {
    list.split(',').map(|url| url.trim().to_owned()).collect()
}

/// The environment variables for starting the new member, as etcdctl prints them.
fn environment(name: &str, peer_urls: &str, response: &api::etcdserverpb::MemberAddResponse) -> String {
    let new = response.member.as_ref().map_or(0, |member| member.id);
    let named = response.members.iter().flat_map(|member| {
        let shown = if member.id == new { name } else { member.name.as_str() };
        member.peer_urls.iter().map(move |url| format!("{shown}={url}"))
    });
    let cluster = named.collect::<Vec<_>>().join(",");
    let text = |text: &str| quoted(text.as_bytes());
    format!(
        "\nETCD_NAME={}\nETCD_INITIAL_CLUSTER={}\nETCD_INITIAL_ADVERTISE_PEER_URLS={}\n\
         ETCD_INITIAL_CLUSTER_STATE=\"existing\"\n",
        text(name),
        text(&cluster),
        text(peer_urls)
    )
}

/// Appends advice to etcd's membership errors.
fn advise(failure: Failure) -> Failure {
    let advice = match failure.server_error() {
        Some(ServerError::NotEnoughStartedMembers) => {
            "; the resulting cluster would have no quorum. Start or remove failed members first, and start the most \
             recently added member before you add another"
        }
        Some(ServerError::LearnerNotReady) => "; start it, and try again when it has caught up",
        Some(ServerError::TooManyLearners) => "; promote or remove one, or raise --max-learners",
        Some(ServerError::PeerUrlExists) => "; another member has this peer URL: to replace it, remove it first",
        _ => "",
    };
    failure.map_text(|text| text + advice)
}

/// Parses `--consistency`, which is `l` or `s`.
fn is_serializable(consistency: &str) -> Result<bool, Failure> {
    match consistency {
        "l" => Ok(false),
        "s" => Ok(true),
        other => Err(Failure::Usage(format!("unknown consistency flag {other:?}; use l or s"))),
    }
}

#[cfg(test)]
mod tests {
    use api::etcdserverpb::{Member, MemberAddResponse};

    use super::*;

    #[test]
    fn member_add_prints_the_environment_of_the_new_member() {
        let member = |id, name: &str, url: &str| Member {
            id,
            name: name.to_owned(),
            peer_urls: vec![url.to_owned()],
            ..Member::default()
        };
        let new = member(2, "", "http://b:2380");
        let response = MemberAddResponse {
            member: Some(new.clone()),
            members: vec![member(1, "one", "http://a:2380"), new],
            ..MemberAddResponse::default()
        };
        let expected = "
ETCD_NAME=\"two\"
ETCD_INITIAL_CLUSTER=\"one=http://a:2380,two=http://b:2380\"
ETCD_INITIAL_ADVERTISE_PEER_URLS=\"http://b:2380\"
ETCD_INITIAL_CLUSTER_STATE=\"existing\"
";
        assert_eq!(environment("two", "http://b:2380", &response), expected);
    }
}
