//! The limits that an operator sets for clients: rates and quotas. See decision 0043.
//!
//! Invariant: the state machine only stores them. Members enforce them before they propose a write.

use core::net::IpAddr;
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use base::{Code, DecodeError, Reader, codec};
use bytes::Bytes;
use ipnet::IpNet;

/// The maximum length of a limit's name.
const NAME_BYTES_MAX: usize = 63;
/// The maximum length of a limit's prefix or user name. All limits are one row.
const SUBJECT_BYTES_MAX: usize = 1024;

/// Bounds on the requests or the data of one subject.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Limit {
    /// Identifies the limit. It is safe in headers and in the labels of metrics.
    pub name: String,
    /// What it applies to.
    pub subject: LimitSubject,
    /// The maximum of each bounded resource.
    pub bounds: BTreeMap<Resource, u64>,
    /// Whether it only counts, and delays and refuses nothing.
    pub is_observed: bool,
    /// When it stops applying, in milliseconds since the Unix epoch.
    pub expires_ms: Option<u64>,
}

/// What a limit applies to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LimitSubject {
    /// The keys with this prefix, and the requests for them.
    Prefix(Bytes),
    /// The requests of an authenticated user.
    User(String),
    /// The requests from some addresses.
    Addresses(AddressRange),
}

/// What a limit can bound. The rates come first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Resource {
    /// Writes per second.
    Writes,
    /// Bytes of written keys and values per second.
    WriteBytes,
    /// Reads per second.
    Reads,
    /// Bytes of returned keys and values per second.
    ReadBytes,
    /// Bytes of the latest keys and values.
    Bytes,
    /// Keys.
    Keys,
}

/// A range of IP addresses in CIDR notation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AddressRange(IpNet);

/// Changes the limits. Does not advance the revision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LimitChange {
    /// Adds a limit, or replaces the one with its name.
    Set {
        /// The limit, which has passed [`Limit::check`].
        limit: Limit,
        /// The proposer's time. The limits that have expired by then are removed.
        now_ms: u64,
    },
    /// Removes the limit with this name.
    Remove(String),
}

impl Limit {
    /// Checks a limit before it is proposed.
    ///
    /// # Errors
    /// What is wrong, and what to do.
    pub fn check(&self) -> Result<(), String> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        if self.name.is_empty() || self.name.len() > NAME_BYTES_MAX || !self.name.bytes().all(is_allowed) {
            return Err(format!(
                "the name of a limit must have 1 to {NAME_BYTES_MAX} letters, digits, '.', '_' or '-'"
            ));
        }
        let subject_bytes = match &self.subject {
            LimitSubject::Prefix(prefix) => Some(prefix.len()),
            LimitSubject::User(user) => Some(user.len()),
            LimitSubject::Addresses(_) => None,
        };
        if subject_bytes.is_some_and(|bytes| !(1..=SUBJECT_BYTES_MAX).contains(&bytes)) {
            return Err(format!(
                "the prefix or user of a limit must have 1 to {SUBJECT_BYTES_MAX} bytes; to limit all IPv4 clients, \
                 use --client-address 0.0.0.0/0"
            ));
        }
        if self.bounds.is_empty() {
            return Err("a limit needs a rate or a quota, such as --writes-per-second or --bytes".to_owned());
        }
        if self.has_quota() && self.quota_prefix().is_none() {
            return Err("a quota (--bytes, --keys) needs --prefix, because keys have no owner".to_owned());
        }
        Ok(())
    }

    /// Whether it still applies at this time.
    #[must_use]
    pub fn applies_at(&self, unix_ms: u64) -> bool {
        self.expires_ms.is_none_or(|expires_ms| unix_ms < expires_ms)
    }

    /// The prefix whose usage must be measured, if the limit has a quota.
    #[must_use]
    pub fn quota_prefix(&self) -> Option<&Bytes> {
        match &self.subject {
            LimitSubject::Prefix(prefix) => self.has_quota().then_some(prefix),
            LimitSubject::User(_) | LimitSubject::Addresses(_) => None,
        }
    }

    fn has_quota(&self) -> bool {
        self.bounds.keys().any(|resource| !resource.is_rate())
    }
}

/// The arguments of `sinew limit set`, except for the duration.
impl fmt::Display for Limit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.subject {
            LimitSubject::Prefix(prefix) => write!(f, "{} --prefix \"{}\"", self.name, prefix.escape_ascii())?,
            LimitSubject::User(user) => write!(f, "{} --client-user {user:?}", self.name)?,
            LimitSubject::Addresses(range) => write!(f, "{} --client-address {range}", self.name)?,
        }
        self.bounds.iter().try_for_each(|(resource, max)| write!(f, " --{} {max}", resource.name()))?;
        f.write_str(if self.is_observed { " --observe" } else { "" })
    }
}

impl Resource {
    /// All resources, in order.
    pub const ALL: [Self; 6] = [Self::Writes, Self::WriteBytes, Self::Reads, Self::ReadBytes, Self::Bytes, Self::Keys];

    /// Its name in flags, in the API and in metrics.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Writes => "writes-per-second",
            Self::WriteBytes => "write-bytes-per-second",
            Self::Reads => "reads-per-second",
            Self::ReadBytes => "read-bytes-per-second",
            Self::Bytes => "bytes",
            Self::Keys => "keys",
        }
    }

    /// The resource with this name.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|resource| resource.name() == name)
    }

    /// Whether its bound is a rate, and not a quota.
    #[must_use]
    pub const fn is_rate(self) -> bool {
        !matches!(self, Self::Bytes | Self::Keys)
    }
}

impl AddressRange {
    /// Whether the range has this address. An IPv4 address matches in its IPv6 form too.
    #[must_use]
    pub fn contains(&self, address: IpAddr) -> bool {
        self.0.contains(&address.to_canonical())
    }
}

impl FromStr for AddressRange {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let single = |_| text.parse::<IpAddr>().map(|address| address.to_canonical().into());
        let range = text.parse::<IpNet>().or_else(single);
        match range.map_err(|_| "expected an address or a range, such as 10.0.3.7, 10.0.3.0/24 or fd00::/8")? {
            range if range == range.trunc() => Ok(Self(range)),
            range => Err(format!("use {} for the range, or {} for one address", range.trunc(), range.addr())),
        }
    }
}

impl fmt::Display for AddressRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl Code for AddressRange {
    fn put(&self, out: &mut Vec<u8>) {
        self.to_string().put(out);
    }

    fn read(reader: &mut Reader, what: &'static str) -> Result<Self, DecodeError> {
        reader.text(what)?.parse().map_err(|_| reader.error(what))
    }
}

codec!(struct Limit { name, subject, bounds, is_observed, expires_ms });
codec!(enum LimitSubject {
    1 => Prefix(prefix),
    2 => User(name),
    3 => Addresses(range),
});
codec!(enum Resource {
    1 => Writes,
    2 => WriteBytes,
    3 => Reads,
    4 => ReadBytes,
    5 => Bytes,
    6 => Keys,
});
codec!(enum LimitChange {
    1 => Set { limit, now_ms },
    2 => Remove(name),
});

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Command;

    fn limit(name: &str, subject: LimitSubject, bounds: &[(Resource, u64)]) -> Limit {
        let bounds = bounds.iter().copied().collect();
        Limit { name: name.to_owned(), subject, bounds, is_observed: false, expires_ms: None }
    }

    #[test]
    fn commands_have_these_bytes() {
        let set = |limit| LimitChange::Set { limit, now_ms: 9 };
        let all = Resource::ALL.map(|resource| (resource, 7));
        let range = LimitSubject::Addresses("::1".parse().unwrap());
        for (change, golden) in [
            (
                set(limit("a", LimitSubject::Prefix("p".into()), &all)),
                &b"\x01\x18\x01\x01a\x01\x01p\x06\x01\x07\x02\x07\x03\x07\x04\x07\x05\x07\x06\x07\0\0\x09"[..],
            ),
            (
                set(Limit {
                    is_observed: true,
                    expires_ms: Some(5),
                    ..limit("a", LimitSubject::User("u".into()), &[])
                }),
                b"\x01\x18\x01\x01a\x02\x01u\0\x01\x01\x05\x09",
            ),
            (set(limit("a", range, &[])), b"\x01\x18\x01\x01a\x03\x07::1/128\0\0\0\x09"),
            (LimitChange::Remove("a".into()), b"\x01\x18\x02\x01a"),
        ] {
            let (command, golden) = (Command::Limit(Box::new(change)), Bytes::from_static(golden));
            assert_eq!(command.encode(), golden);
            assert!((0..golden.len()).all(|end| Command::decode(golden.slice(..end)).is_err()));
            assert_eq!(Command::decode(golden), Ok(command));
        }
    }

    #[test]
    fn invalid_limits_are_rejected_with_the_reason() {
        let (prefix, keys) = (|text: &'static str| LimitSubject::Prefix(text.into()), [(Resource::Keys, 1)]);
        assert_eq!(limit("a-1.b_", prefix("p"), &keys).check(), Ok(()));
        for (invalid, part) in [
            (limit("", prefix("p"), &keys), "name"),
            (limit("a\"\n", prefix("p"), &keys), "name"),
            (limit(&"a".repeat(64), prefix("p"), &keys), "name"),
            (limit("a", prefix(""), &keys), "1 to 1024 bytes"),
            (limit("a", prefix("p"), &[]), "needs a rate"),
            (limit("a", LimitSubject::User("u".into()), &keys), "needs --prefix"),
        ] {
            assert!(invalid.check().is_err_and(|reason| reason.contains(part)), "{invalid}");
        }
    }

    #[test]
    fn address_ranges_match_both_forms_of_an_ipv4_address() {
        let contains = |range: &str, address: &str| {
            range.parse::<AddressRange>().map(|range| range.contains(address.parse().unwrap()))
        };
        assert_eq!(contains("10.0.3.0/24", "::ffff:10.0.3.9"), Ok(true));
        assert_eq!(contains("::ffff:10.0.3.9", "10.0.3.9"), Ok(true));
        assert_eq!(contains("10.0.3.0/24", "10.0.4.0"), Ok(false));
        assert_eq!(
            contains("10.0.3.7/24", "::"),
            Err("use 10.0.3.0/24 for the range, or 10.0.3.7 for one address".into())
        );
        for malformed in ["", "10.0.3", "10.0.3.0/33", "10.0.3.0/", "host", "10.0.3.7:80"] {
            assert!(contains(malformed, "::").is_err(), "{malformed}");
        }
    }
}
