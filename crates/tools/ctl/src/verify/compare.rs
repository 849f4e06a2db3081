//! Finds and describes the differences between what was read from two stores.
//!
//! Invariant: a description is safe to print, and never contains a value, which may be a secret.

use std::collections::{BTreeMap, BTreeSet};

use api::authpb::permission::Type;
use api::mvccpb::KeyValue;
use api::sinew::v1::ImportUsersRequest;
use archive::{SavedLimit, Settings};
use bytes::Bytes;

use crate::quote::quoted;
use crate::store::{Users, auto_flags, limit_flags, shares_auto};

/// What differs.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    Revision,
    Key(Bytes),
    Lease(i64),
    Authentication,
    User(String),
    Role(String),
    Limit(String),
    PartitionAuto,
}

/// How it differs.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Detail {
    OnlyHere,
    OnlyThere,
    /// The fields that differ; at least one.
    Fields(Vec<Field>),
}

/// A field, with its description in this store and in the other one.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Field {
    pub(super) name: &'static str,
    pub(super) here: String,
    pub(super) there: String,
}

/// One difference.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Difference {
    pub(super) subject: Subject,
    pub(super) detail: Detail,
}

impl Difference {
    /// This store has a lower revision than the other one.
    pub(super) fn revision(here: i64, there: i64) -> Self {
        let fields = field("revision", &here, &there, i64::to_string).into_iter().collect();
        Self { subject: Subject::Revision, detail: Detail::Fields(fields) }
    }
}

/// Compares the two versions of one key.
pub(super) fn key(here: Option<&KeyValue>, there: Option<&KeyValue>) -> Option<Difference> {
    let detail = detail(here, there, |here, there| {
        let lease = |id: &i64| if *id == 0 { "none".to_owned() } else { format!("{id:016x}") };
        let fields = [
            field("value", &here.value, &there.value, |value| format!("{} bytes", value.len())),
            field("create_revision", &here.create_revision, &there.create_revision, i64::to_string),
            field("mod_revision", &here.mod_revision, &there.mod_revision, i64::to_string),
            field("version", &here.version, &there.version, i64::to_string),
            field("lease", &here.lease, &there.lease, lease),
        ];
        fields.into_iter().flatten().collect()
    })?;
    // The copy releases the page that the key is part of.
    Some(Difference { subject: Subject::Key(Bytes::copy_from_slice(&here.or(there)?.key)), detail })
}

/// Compares the leases, given as the granted TTL of each ID.
pub(super) fn leases(here: &BTreeMap<i64, i64>, there: &BTreeMap<i64, i64>) -> Vec<Difference> {
    maps(here, there, Subject::Lease, "ttl", |ttl| format!("{ttl}s"))
}

/// Compares the users and the roles.
pub(super) fn users(here: &Users, there: &Users) -> Vec<Difference> {
    let mut differences = maps(&here.users, &there.users, Subject::User, "roles", |roles| {
        listed(roles.iter().map(|role| quoted(role.as_bytes())))
    });
    differences.extend(maps(&here.roles, &there.roles, Subject::Role, "permissions", |permissions| {
        listed(permissions.iter().map(|(key, range_end, kind)| {
            let kind = Type::try_from(*kind).map_or("UNKNOWN", |kind| kind.as_str_name());
            let end = if range_end.is_empty() { String::new() } else { format!("..{}", quoted(range_end)) };
            format!("{kind} {}{end}", quoted(key))
        }))
    }));
    differences
}

/// Compares the password hashes of the users that both stores have.
pub(super) fn passwords(here: &ImportUsersRequest, there: &ImportUsersRequest) -> Vec<Difference> {
    let hashes_there: BTreeMap<_, _> = there.users.iter().map(|user| (&user.name, &user.password)).collect();
    let describe = |hash: &Bytes, text: &str| if hash.is_empty() { "none" } else { text }.to_owned();
    let differences = here.users.iter().filter_map(|user| {
        let other = hashes_there.get(&user.name).filter(|other| ***other != user.password)?;
        let field =
            Field { name: "password", here: describe(&user.password, "one"), there: describe(other, "another") };
        let subject = Subject::User(String::from_utf8_lossy(&user.name).into_owned());
        Some(Difference { subject, detail: Detail::Fields(vec![field]) })
    });
    differences.collect()
}

/// Compares whether authentication is enabled.
pub(super) fn authentication(here: bool, there: bool) -> Option<Difference> {
    let fields = vec![field("enabled", &here, &there, bool::to_string)?];
    Some(Difference { subject: Subject::Authentication, detail: Detail::Fields(fields) })
}

/// Compares the limits.
pub(super) fn limits(here: &Settings, there: &Settings) -> Vec<Difference> {
    let names: BTreeSet<_> = here.limits.iter().chain(&there.limits).map(|limit| &limit.definition.name).collect();
    let differences = names.into_iter().filter_map(|name| {
        let [here, there] = [here, there].map(|it| it.limits.iter().find(|limit| limit.definition.name == *name));
        Some(Difference { subject: Subject::Limit(name.clone()), detail: detail(here, there, limit_fields)? })
    });
    differences.collect()
}

/// Compares the settings of `partition auto`, unless this store is taken to have its own by choice.
pub(super) fn auto(here: &Settings, there: &Settings) -> Option<Difference> {
    let fields = vec![field("settings", &here.auto, &there.auto, |auto| auto_flags(*auto))?];
    shares_auto(there, here).then_some(Difference { subject: Subject::PartitionAuto, detail: Detail::Fields(fields) })
}

fn limit_fields(here: &SavedLimit, there: &SavedLimit) -> Vec<Field> {
    // The times vary a little between readings, and a difference counts as lasting only if its description does not.
    let expiry = |own: &SavedLimit, other: &SavedLimit| match (own.expires_unix_ms, other.expires_unix_ms) {
        (None, _) => "never".to_owned(),
        (Some(own), Some(other)) if own > other => "later".to_owned(),
        (Some(_), _) => "earlier".to_owned(),
    };
    let mut fields = Vec::from_iter(field("definition", &here.definition, &there.definition, limit_flags));
    if !here.expires_with(there) {
        fields.push(Field { name: "expiry", here: expiry(here, there), there: expiry(there, here) });
    }
    fields
}

fn maps<K: Ord + Clone, V: PartialEq>(
    here: &BTreeMap<K, V>,
    there: &BTreeMap<K, V>,
    subject: fn(K) -> Subject,
    name: &'static str,
    describe: fn(&V) -> String,
) -> Vec<Difference> {
    let names: BTreeSet<&K> = here.keys().chain(there.keys()).collect();
    let differences = names.into_iter().filter_map(|key| {
        let fields = |here: &V, there: &V| field(name, here, there, describe).into_iter().collect();
        let detail = detail(here.get(key), there.get(key), fields)?;
        Some(Difference { subject: subject(key.clone()), detail })
    });
    differences.collect()
}

fn detail<T>(here: Option<&T>, there: Option<&T>, fields: impl Fn(&T, &T) -> Vec<Field>) -> Option<Detail> {
    match (here, there) {
        (None, None) => None,
        (Some(_), None) => Some(Detail::OnlyHere),
        (None, Some(_)) => Some(Detail::OnlyThere),
        (Some(here), Some(there)) => Some(fields(here, there)).filter(|fields| !fields.is_empty()).map(Detail::Fields),
    }
}

fn field<T: PartialEq>(name: &'static str, here: &T, there: &T, describe: impl Fn(&T) -> String) -> Option<Field> {
    (here != there).then(|| Field { name, here: describe(here), there: describe(there) })
}

fn listed(items: impl Iterator<Item = String>) -> String {
    format!("[{}]", items.collect::<Vec<_>>().join(", "))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn each_field_of_a_key_is_compared_on_its_own() {
        let (key_name, value) = (Bytes::from("k"), Bytes::from("v"));
        let here = KeyValue { key: key_name, create_revision: 2, mod_revision: 3, version: 2, value, lease: 7 };
        assert_eq!(key(Some(&here), Some(&here)), None);
        for (name, there) in [
            ("value", KeyValue { value: "w".into(), ..here.clone() }),
            ("create_revision", KeyValue { create_revision: 1, ..here.clone() }),
            ("mod_revision", KeyValue { mod_revision: 4, ..here.clone() }),
            ("version", KeyValue { version: 1, ..here.clone() }),
            ("lease", KeyValue { lease: 0, ..here.clone() }),
        ] {
            let detail = key(Some(&here), Some(&there)).map(|difference| difference.detail);
            assert_matches!(&detail, Some(Detail::Fields(fields)) if fields.len() == 1 && fields[0].name == name);
        }
    }
}
