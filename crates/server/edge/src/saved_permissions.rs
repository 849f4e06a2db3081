//! The part of the [`Permissions`] that survives a restart. See `docs/formats/edge.md`.
//!
//! Invariant: it has only the names in certificates and their ranges. Tokens never reach the disk.

use std::collections::BTreeMap;

use api::sinew::v1::ReadableRange;
use api_server::grpc::key_ranges::KeyRanges;
use mvcc::Span;
use serde::{Deserialize, Serialize};

use crate::permissions::{Permissions, Reader};

/// The `key` and `range_end` of a range.
type SavedRange = (Vec<u8>, Vec<u8>);

/// The contents of the file `PERMISSIONS`.
#[derive(Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct SavedPermissions {
    certificates_name_users: bool,
    users: BTreeMap<String, Vec<SavedRange>>,
}

impl SavedPermissions {
    pub(crate) fn of(permissions: &Permissions) -> Self {
        let user = |(reader, ranges): (&Reader, &KeyRanges)| {
            let ranges = ranges.to_wire().into_iter().map(|range| (range.key.into(), range.range_end.into()));
            (reader.user.to_string(), ranges.collect())
        };
        let users = permissions.permitted().filter(|(reader, _)| reader.is_certified()).map(user).collect();
        Self { certificates_name_users: permissions.certificates_name_users, users }
    }

    pub(crate) fn restore(self) -> Permissions {
        let range = |(key, range_end): SavedRange| ReadableRange { key: key.into(), range_end: range_end.into() };
        let reader = |(user, ranges): (String, Vec<SavedRange>)| {
            let ranges: Vec<_> = ranges.into_iter().map(range).collect();
            (Reader::certified(user.into()), KeyRanges::from_wire(&ranges, &Span::all()))
        };
        Permissions::restored(self.users.into_iter().map(reader).collect(), self.certificates_name_users)
    }
}

#[cfg(test)]
mod tests {
    use api::sinew::v1 as pb;

    use super::*;

    #[test]
    fn only_certificates_with_a_permission_are_saved() {
        let ranges = KeyRanges::new([Span::Range("a/".into(), "a0".into()), Span::From("z".into())], &Span::all());
        let readers = [
            (Reader::certified("alice".into()), ranges.clone()),
            (Reader::certified("bob".into()), KeyRanges::default()),
            (Reader::from_wire(&pb::Reader { user: "carol".to_owned(), password_revision: 5 }), ranges),
        ];
        let saved = SavedPermissions::of(&Permissions::restored(readers.into(), true));
        let golden = r#"{"certificates_name_users":true,"users":{"alice":[[[97,47],[97,48]],[[122],[0]]]}}"#;
        assert_eq!(serde_json::to_string(&saved).expect("JSON"), golden);
        let restored = serde_json::from_str::<SavedPermissions>(golden).expect("JSON").restore();
        assert_eq!(SavedPermissions::of(&restored), saved);
    }
}
