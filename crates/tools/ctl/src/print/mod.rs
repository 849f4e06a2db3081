//! Renders the result of a subcommand, an [`Output`], in one [`Format`].
//!
//! Invariant: for every subcommand and format, standard output is byte for byte that of etcdctl 3.5, because scripts
//! parse it. Rendering is pure; [`Streams`](crate::Streams) performs the I/O.

mod fields;
mod json;
mod simple;
mod table;
pub(crate) mod users;

use std::fmt::Write as _;
use std::time::Duration;

use api::etcdserverpb::{
    AlarmMember, AlarmResponse, AlarmType, DeleteRangeResponse, HashKvResponse, LeaseGrantResponse,
    LeaseKeepAliveResponse, LeaseLeasesResponse, LeaseRevokeResponse, LeaseTimeToLiveResponse, MemberAddResponse,
    MemberListResponse, MemberPromoteResponse, MemberRemoveResponse, MemberUpdateResponse, PutResponse, RangeResponse,
    ResponseHeader, StatusResponse, TxnResponse, WatchResponse,
};
use api::mvccpb::KeyValue;
use connect::{Format, Style};
use placement::PartitionMap;
use prost::Message as _;

pub(crate) use connect::abridged;
pub(crate) use json::{Object, list};
pub(crate) use table::grid;
pub(crate) use users::AuthOutput;

/// The result of a subcommand.
#[derive(Debug)]
pub(crate) enum Output {
    /// The result of `put`.
    Put(PutResponse),
    /// The result of `get`.
    Get(RangeResponse),
    /// The result of `get --history`.
    History(History),
    /// The result of `get --history` for a range, the newest revision first.
    Revisions(Option<ResponseHeader>, Vec<Changes>),
    /// The result of `del`.
    Delete(DeleteRangeResponse),
    /// The result of `txn`.
    Txn(TxnResponse),
    /// The result of `lease grant`.
    LeaseGrant(LeaseGrantResponse),
    /// The result of `lease revoke`, with the lease.
    LeaseRevoke(i64, LeaseRevokeResponse),
    /// The result of `lease keep-alive`.
    LeaseKeepAlive(LeaseKeepAliveResponse),
    /// The result of `lease timetolive`, and whether keys were requested.
    LeaseTimeToLive(LeaseTimeToLiveResponse, bool),
    /// The result of `lease list`.
    Leases(LeaseLeasesResponse),
    /// One response of `watch`.
    Watch(WatchResponse),
    /// The result of `member list`.
    Members(MemberListResponse),
    /// The result of `member add`.
    MemberAdd(MemberAddResponse),
    /// The result of `member promote`, with the member.
    MemberPromote(u64, MemberPromoteResponse),
    /// The result of `member remove`, with the member.
    MemberRemove(u64, MemberRemoveResponse),
    /// The result of `member update`, with the member.
    MemberUpdate(u64, MemberUpdateResponse),
    /// The result of `endpoint health`.
    Health(Vec<Health>),
    /// The result of `endpoint status`.
    Status(Vec<Status>),
    /// The result of `endpoint hashkv`.
    HashKv(Vec<HashKv>),
    /// The result of `alarm`.
    Alarms(AlarmResponse),
    /// The result of `snapshot status`.
    SnapshotStatus(SnapshotSummary),
    /// The result of `hashkv`.
    SnapshotHash(mvcc::StateHash),
}

/// What a snapshot file holds.
#[derive(Debug, Default)]
pub struct SnapshotSummary {
    /// CRC-32C over all rows.
    pub hash: u32,
    /// The revision of the saved state.
    pub revision: i64,
    /// The number of readable key versions and of deletions.
    pub keys: u64,
    /// The size of the file.
    pub bytes: u64,
    /// The partitions and rules, if the file records them.
    pub partitions: Option<PartitionMap>,
}

/// The retained versions of a key.
#[derive(Debug)]
pub(crate) struct History {
    /// The header of the initial read.
    pub(crate) header: Option<ResponseHeader>,
    /// The newest one first.
    pub(crate) versions: Vec<Version>,
}

/// What one revision did to a range.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Changes {
    pub(crate) revision: i64,
    pub(crate) puts: u64,
    pub(crate) deletes: u64,
}

/// One version of a key.
#[derive(Debug, Clone)]
pub(crate) struct Version {
    /// The key-value pair as it was written.
    pub(crate) kv: KeyValue,
    /// The revision at which it was deleted; 0 if it was not, or was overwritten.
    pub(crate) deleted: i64,
}

/// One line of `endpoint hashkv`.
#[derive(Debug)]
pub(crate) struct HashKv {
    /// The endpoint as given by the user.
    pub(crate) endpoint: String,
    /// Its response.
    pub(crate) response: HashKvResponse,
}

/// One line of `endpoint health`.
#[derive(Debug)]
pub(crate) struct Health {
    /// The endpoint as given by the user.
    pub(crate) endpoint: String,
    /// How long the probe took.
    pub(crate) took: Duration,
    /// Why the endpoint is not healthy; `None` if it is.
    pub(crate) error: Option<String>,
}

/// One line of `endpoint status`.
#[derive(Debug)]
pub(crate) struct Status {
    /// The endpoint as given by the user.
    pub(crate) endpoint: String,
    /// Its response.
    pub(crate) response: StatusResponse,
}

/// Rendered text for the two output streams.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Printed {
    /// For standard output.
    pub(crate) out: Vec<u8>,
    /// For standard error: in the simple format, endpoints that are not healthy.
    pub(crate) err: String,
}

/// Renders `output`.
///
/// # Errors
/// The subcommand does not support the format.
pub(crate) fn render(output: &Output, style: Style) -> Result<Printed, String> {
    match style.format {
        Format::Simple => Ok(simple::render(output, style)),
        Format::Fields => Ok(Printed { out: fields::render(output), err: String::new() }),
        Format::Json => Ok(Printed { out: json::render(output, style.hex).into_bytes(), err: String::new() }),
        Format::Table => {
            let text = table::render(output).ok_or("table not supported as output format")?;
            Ok(Printed { out: text.into_bytes(), err: String::new() })
        }
        Format::Protobuf => {
            let bytes = encoded(output).ok_or("protobuf not supported as output format")?;
            Ok(Printed { out: bytes, err: String::new() })
        }
    }
}

fn encoded(output: &Output) -> Option<Vec<u8>> {
    match output {
        Output::Put(response) => Some(response.encode_to_vec()),
        Output::Get(response) => Some(response.encode_to_vec()),
        Output::Delete(response) => Some(response.encode_to_vec()),
        Output::Txn(response) => Some(response.encode_to_vec()),
        // etcdctl leaves out everything else.
        Output::Watch(response) => Some(
            WatchResponse {
                header: response.header,
                events: response.events.clone(),
                compact_revision: response.compact_revision,
                canceled: response.canceled,
                ..Default::default()
            }
            .encode_to_vec(),
        ),
        Output::Members(response) => Some(response.encode_to_vec()),
        Output::MemberAdd(response) => Some(response.encode_to_vec()),
        Output::MemberPromote(_, response) => Some(response.encode_to_vec()),
        Output::MemberRemove(_, response) => Some(response.encode_to_vec()),
        Output::MemberUpdate(_, response) => Some(response.encode_to_vec()),
        Output::LeaseGrant(response) => Some(response.encode_to_vec()),
        Output::LeaseRevoke(_, response) => Some(response.encode_to_vec()),
        Output::LeaseKeepAlive(response) => Some(response.encode_to_vec()),
        Output::LeaseTimeToLive(response, _) => Some(response.encode_to_vec()),
        Output::Leases(response) => Some(response.encode_to_vec()),
        Output::Alarms(response) => Some(response.encode_to_vec()),
        Output::History(_)
        | Output::Revisions(..)
        | Output::Health(_)
        | Output::Status(_)
        | Output::HashKv(_)
        | Output::SnapshotHash(_)
        | Output::SnapshotStatus(_) => None,
    }
}

/// The name of an event's type.
fn event_type(event: &api::mvccpb::Event) -> &'static str {
    event.r#type().as_str_name()
}

/// A human-readable size: `20 kB`, `1.5 MB` (powers of 1000).
pub(crate) fn bytes(size: u64) -> String {
    const UNITS: [&str; 7] = ["B", "kB", "MB", "GB", "TB", "PB", "EB"];
    if size < 10 {
        return format!("{size} B");
    }
    let mut unit = 0;
    let mut divisor: u64 = 1;
    while unit + 1 < UNITS.len() && size / divisor >= 1000 {
        divisor *= 1000;
        unit += 1;
    }
    // One digit after the point, rounded half up, in whole tenths: no floating point needed.
    let tenths = (u128::from(size) * 10 + u128::from(divisor) / 2) / u128::from(divisor);
    if tenths >= 100 {
        // Printed without decimals, rounded half to even as in etcdctl.
        let (whole, rest) = (tenths / 10, tenths % 10);
        let up = rest > 5 || (rest == 5 && whole % 2 == 1);
        return format!("{} {}", whole + u128::from(up), UNITS[unit]);
    }
    format!("{}.{} {}", tenths / 10, tenths % 10, UNITS[unit])
}

/// Formats a lag: in tenths of a second below a minute, and in whole seconds above.
pub(crate) fn lag(milliseconds: u64) -> String {
    let unit = if milliseconds < 60_000 { 100 } else { 1000 };
    duration(Duration::from_millis(milliseconds / unit * unit))
}

/// A duration in its largest unit, and the next one unless that is zero: `38ms`, `12s`, `1m15s`, `24h`.
pub(crate) fn rounded(time: Duration) -> String {
    let both = |count: u64, [large, small]: [&str; 2]| match count % 60 {
        0 => format!("{}{large}", count / 60),
        rest => format!("{}{large}{rest}{small}", count / 60),
    };
    match time.as_secs() {
        0 => format!("{}ms", time.as_millis().max(1)),
        seconds @ 1..60 => format!("{seconds}s"),
        seconds @ 60..3600 => both(seconds, ["m", "s"]),
        seconds => both(seconds / 60, ["h", "m"]),
    }
}

/// A duration for this stream: rounded on a terminal, and otherwise exact, as scripts expect it.
pub(crate) fn readable(time: Duration, stream: &connect::terminal::Stream) -> String {
    if stream.is_terminal() { rounded(time) } else { duration(time) }
}

/// Formats a rate, with one decimal if it is small.
pub(crate) fn rate(per_second: f64) -> String {
    if per_second < 9.95 { format!("{per_second:.1}") } else { format!("{per_second:.0}") }
}

/// A duration the way Go prints it: `2.130054ms`, `1.5s`, `1m0s`.
pub(crate) fn duration(took: Duration) -> String {
    let nanoseconds = took.as_nanos();
    if nanoseconds == 0 {
        return "0s".to_owned();
    }
    let fraction = |value: u128, unit: u128, digits: usize| {
        let mut text = (value / unit).to_string();
        let rest = value % unit;
        if rest > 0 {
            let _ = write!(text, ".{rest:0digits$}");
            text.truncate(text.trim_end_matches('0').len());
        }
        text
    };
    match nanoseconds {
        0..1_000 => format!("{nanoseconds}ns"),
        1_000..1_000_000 => format!("{}µs", fraction(nanoseconds, 1_000, 3)),
        1_000_000..1_000_000_000 => format!("{}ms", fraction(nanoseconds, 1_000_000, 6)),
        _ => {
            let minutes = nanoseconds / 60_000_000_000;
            let seconds = fraction(nanoseconds % 60_000_000_000, 1_000_000_000, 9);
            match (minutes / 60, minutes % 60) {
                (0, 0) => format!("{seconds}s"),
                (0, minutes) => format!("{minutes}m{seconds}s"),
                (hours, minutes) => format!("{hours}h{minutes}m{seconds}s"),
            }
        }
    }
}

/// The text of an alarm, as Go prints the message.
pub(crate) fn alarm_text(alarm: &AlarmMember) -> String {
    let mut text = String::new();
    if alarm.member_id != 0 {
        text.push_str(&format!("memberID:{} ", alarm.member_id));
    }
    if alarm.alarm() != AlarmType::None {
        text.push_str(&format!("alarm:{} ", alarm.alarm().as_str_name()));
    }
    text
}

#[cfg(test)]
mod tests;
