//! `sinew verify --against`: compares the keys, leases, users, roles and settings of two stores through the API.
//!
//! Invariant: it only reads, and its memory does not grow with the number of keys. Keys are compared at fixed
//! revisions. The rest has no history, so while one store follows the other, only lasting differences count.

mod compare;
mod report;

use std::io::Write;
use std::time::Duration;

use clap::Args;
use connect::server_error::ServerError;
use connect::{Failure, Format, Settings, progress_bar};
use tokio::time::sleep;

use self::compare::Difference;
use self::report::Report;
use crate::store::{AgainstFlags, Error, Pages, Pairs, Store, partitioning_differences};

/// The exit code if the stores differ. It is not 1, which means that they could not be compared.
const EXIT_DIFFERENT: u8 = 4;
/// How often the leases, users and settings of a standby are compared again before a difference counts.
const RECHECKS_MAX: usize = 5;
/// The delay before each of these comparisons, in which `migrate` polls the source at least once.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Arguments of `verify`.
#[derive(Debug, Args)]
#[command(after_help = "Compares the cluster at --endpoints with another store, which may be etcd or Sinew: keys with
their values, revisions, versions and leases; the TTLs of leases; users, roles and permissions;
limits, and the settings of `partition auto`. Other partitions are noted, and are no difference.
Passwords are compared only between a Sinew cluster and its present or former standby. The
remaining time of leases and older revisions are not compared.

A standby is compared at its cursor, so `sinew migrate` and the clients of the source may keep
running. Otherwise the latest revision of each store is compared.

Exits with code 0 if the stores match, 4 if they differ, and 1 if they could not be compared.

Examples:
  sinew verify --against 10.0.0.1:2379 --endpoints 10.0.1.1:2379
  sinew verify --against 10.0.0.1:2379 --endpoints 10.0.1.1:2379 --rev 4711 -w json")]
pub struct VerifyArgs {
    /// Endpoints of the other store
    #[arg(long, required = true, value_delimiter = ',', value_name = "HOST:PORT,...")]
    against: Vec<String>,
    /// Compare only the keys, as they were at this revision
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(i64).range(1..))]
    rev: Option<i64>,
    /// Maximum number of differences to list; all are counted
    #[arg(long, value_name = "COUNT", default_value_t = 100)]
    limit: usize,
    #[command(flatten)]
    flags: AgainstFlags,
}

/// Compares the stores and prints the result.
pub(crate) async fn run(arguments: &VerifyArgs, settings: Settings, out: &mut dyn Write) -> Result<(), Failure> {
    let render = match settings.style.format {
        Format::Simple => Report::text,
        Format::Json => Report::json,
        Format::Table | Format::Fields | Format::Protobuf => {
            return Err(Failure::Usage("verify supports only -w simple or json".to_owned()));
        }
    };
    let other =
        Store::new("the other store", "--against-user", arguments.flags.settings(&arguments.against, &settings)?);
    let this = Store::new("this store", "--user", settings);
    this.connect_with(&other).await?;
    let report = verify(arguments, &this, &other).await?;
    out.write_all(render(&report).as_bytes())?;
    out.flush()?;
    if report.is_match() { Ok(()) } else { Err(Failure::Exit(EXIT_DIFFERENT)) }
}

async fn verify(arguments: &VerifyArgs, this: &Store, other: &Store) -> Result<Report, Error> {
    // The cursors are read first, so that the source has reached them.
    let cursors = tokio::try_join!(cursor(this), cursor(other))?;
    let latest = tokio::try_join!(this.revision(), other.revision())?;
    let common = match cursors {
        (Some(cursor), _) if cursor <= latest.1 => Some(cursor),
        (_, Some(cursor)) if cursor <= latest.0 => Some(cursor),
        _ => None,
    };
    let revisions = arguments.rev.or(common).map_or(latest, |revision| (revision, revision));
    let mut report = Report::new(revisions, latest, arguments.limit);
    // A higher revision is harmless, for example after a restore with a bump. A lower one breaks moving clients.
    if revisions.0 < revisions.1 {
        report.add(Difference::revision(revisions.0, revisions.1));
    }
    compare_keys(this, other, &mut report).await?;
    if arguments.rev.is_some() {
        report.not_compared.extend(["leases, users and roles (they have no history)", "limits and partitions"]);
        return Ok(report);
    }
    let rechecks = if common.is_some() { RECHECKS_MAX } else { 0 };
    let is_copy = common.is_some() || has_followed(this, other).await?;
    let mut lasting = compare_metadata(this, other, is_copy).await?;
    for _ in 0..rechecks {
        if lasting.differences.is_empty() {
            break;
        }
        sleep(RECHECK_INTERVAL).await;
        let mut again = compare_metadata(this, other, is_copy).await?;
        again.differences.retain(|difference| lasting.differences.binary_search(difference).is_ok());
        lasting = again;
    }
    lasting.differences.into_iter().for_each(|difference| report.add(difference));
    (report.leases, report.users_and_roles) = (Some(lasting.leases), lasting.users_and_roles);
    report.not_compared.push("the remaining time of leases");
    report.not_compared.extend(match lasting.users_and_roles {
        Some(_) => (!lasting.has_passwords).then_some("passwords"),
        None => Some("users and roles (they require the root role)"),
    });
    match lasting.settings {
        Ok((here, there)) => {
            report.limits = Some(here.limits.len());
            report.notes = partitioning_differences(&there, &here, ["there", "here"]);
        }
        Err(omission) => report.not_compared.push(omission),
    }
    Ok(report)
}

/// The cursor, if the store is a standby.
async fn cursor(store: &Store) -> Result<Option<i64>, Error> {
    Ok(store.import_status().await?.filter(|status| status.importing).map(|status| status.cursor))
}

/// Whether either store was a standby of the other.
async fn has_followed(this: &Store, other: &Store) -> Result<bool, Error> {
    let (here, there) = tokio::try_join!(this.replication_status(), other.replication_status())?;
    let pairs = [(here.source_history_id, there.history_id), (there.source_history_id, here.history_id)];
    Ok(pairs.iter().any(|(followed, history)| *followed != 0 && followed == history))
}

async fn compare_keys(this: &Store, other: &Store, report: &mut Report) -> Result<(), Error> {
    let (here, there) = (Pages::new(this, report.revisions.0), Pages::new(other, report.revisions.1));
    let (mut pairs, [keys_here, keys_there]) = Pairs::open(here, there).await.map_err(with_advice)?;
    let bar =
        progress_bar(keys_here.max(keys_there), "Comparing keys [{bar:30}] {human_pos} of {human_len}, {eta} left");
    while let Some((one, other)) = pairs.next().await.map_err(with_advice)? {
        report.keys += 1;
        bar.inc(1);
        if let Some(difference) = compare::key(one.as_ref(), other.as_ref()) {
            report.add(difference);
        }
    }
    Ok(())
}

fn with_advice(error: Error) -> Error {
    if !error.is(ServerError::Compacted) {
        return error;
    }
    Error::fatal(format!(
        "{}; the stores can be compared only at a revision that both retain: let a standby catch up, or compact less \
         often, and repeat the command",
        Failure::from(error).reason()
    ))
}

/// The result of one comparison of leases, users, roles and settings.
struct Metadata {
    /// Sorted.
    differences: Vec<Difference>,
    leases: usize,
    users_and_roles: Option<(usize, usize)>,
    /// Whether the passwords were compared too.
    has_passwords: bool,
    /// The settings here and there, or why they are not compared.
    settings: Result<(archive::Settings, archive::Settings), &'static str>,
}

/// Password hashes are salted, so equal passwords have equal hashes only if one store `is_copy` of the other.
async fn compare_metadata(this: &Store, other: &Store, is_copy: bool) -> Result<Metadata, Error> {
    let leases = async |store: &Store| store.granted_ttls(store.lease_ids().await?.into_iter()).await;
    let (here, there) = tokio::try_join!(leases(this), leases(other))?;
    let mut differences = compare::leases(&here, &there);
    let settings = match tokio::try_join!(this.settings(), other.settings()) {
        Ok((here, there)) => here.zip(there).ok_or("limits and partitions (a store is etcd or an older release)"),
        Err(error) if error.is(ServerError::PermissionDenied) => {
            Err("limits and partitions (they require the root role)")
        }
        Err(error) => return Err(error),
    };
    if let Ok((here, there)) = &settings {
        differences.extend(compare::limits(here, there));
        differences.extend(compare::auto(here, there));
    }
    let mut result =
        Metadata { differences, leases: here.len(), users_and_roles: None, has_passwords: false, settings };
    match tokio::try_join!(this.users(), other.users(), this.is_auth_enabled(), other.is_auth_enabled()) {
        Ok((here, there, is_enabled_here, is_enabled_there)) => {
            result.differences.extend(compare::users(&here, &there));
            result.differences.extend(compare::authentication(is_enabled_here, is_enabled_there));
            result.users_and_roles = Some((here.users.len(), here.roles.len()));
            if is_copy
                && let (Some(here), Some(there)) = tokio::try_join!(this.exported_users(), other.exported_users())?
            {
                result.differences.extend(compare::passwords(&here, &there));
                result.has_passwords = true;
            }
        }
        Err(error) if error.is(ServerError::PermissionDenied) => {}
        Err(error) => return Err(error),
    }
    result.differences.sort();
    Ok(result)
}
