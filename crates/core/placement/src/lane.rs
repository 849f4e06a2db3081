//! Lanes of jobs: `sinew-jobs/LANE/` is a directory, and lane `@DIR` is colocated with the keys of directory `DIR`.
//!
//! So a task and the key that it changes are in one partition, and a worker changes both in one local transaction.
//! Inside a lane's name `/` is written `%2F` and `%` is written `%25`.

use std::borrow::Cow;

use crate::rule::leading_parts;

/// The prefix of all job keys. Operators' rules must not cover it, because lanes rely on its placement.
pub(crate) const JOBS_PREFIX: &[u8] = b"sinew-jobs/";

/// The name of the lane that is colocated with `directory`, such as `/machines/`.
#[must_use]
pub fn lane_beside(directory: &[u8]) -> Vec<u8> {
    let mut lane = vec![b'@'];
    for byte in directory {
        match byte {
            b'/' => lane.extend(b"%2F"),
            b'%' => lane.extend(b"%25"),
            other => lane.push(*other),
        }
    }
    lane
}

/// What stands for a key in the order of key ranges: the key itself, unless it is in a lane. Then it is the directory
/// beside the lane, or else the lane.
#[must_use]
pub fn ordered_name(key: &[u8]) -> Cow<'_, [u8]> {
    let Some(lane) = key.starts_with(JOBS_PREFIX).then(|| leading_parts(key, 2)).flatten() else { return key.into() };
    directory_beside(lane).map_or(Cow::Borrowed(lane), Cow::Owned)
}

/// The directory that a directory of jobs is colocated with, if its lane names one.
pub(crate) fn directory_beside(directory: &[u8]) -> Option<Vec<u8>> {
    let lane = directory.strip_prefix(JOBS_PREFIX)?.strip_circumfix(b"@", b"/")?;
    let mut named = Vec::with_capacity(lane.len());
    let mut rest = lane;
    while let Some((first, behind)) = rest.split_first() {
        let (byte, behind) = match rest {
            [b'%', b'2', b'F' | b'f', behind @ ..] => (b'/', behind),
            [b'%', b'2', b'5', behind @ ..] => (b'%', behind),
            _ => (*first, behind),
        };
        named.push(byte);
        rest = behind;
    }
    Some(named)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_lane_beside_a_directory_has_no_slash_in_its_name() {
        assert_eq!(lane_beside(b"/machines/"), b"@%2Fmachines%2F");
        assert_eq!(directory_beside(b"sinew-jobs/@%2Fmachines%2F/").unwrap(), b"/machines/");
        assert_eq!(directory_beside(b"sinew-jobs/003f/"), None);
        assert_eq!(directory_beside(b"others/@a/"), None);
    }

    proptest! {
        #[test]
        fn the_lane_of_every_directory_round_trips(directory in "[/%25Ffa]{0,12}") {
            let lane = lane_beside(directory.as_bytes());
            prop_assert!(!lane.contains(&b'/'));
            let jobs = [JOBS_PREFIX, &lane[..], b"/"].concat();
            prop_assert_eq!(directory_beside(&jobs), Some(directory.into_bytes()));
        }
    }
}
