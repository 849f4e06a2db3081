//! Interprets the version of the etcd that Sinew is compared with.

/// Older releases can be much slower: a get costs 3.4.23 about 1.4 times the CPU time.
const REFERENCE_MIN: [u32; 3] = [3, 5, 30];

/// The numbers of a version such as `3.6.0-rc.1`.
pub(super) fn parse(version: &str) -> Option<[u32; 3]> {
    let mut numbers = version.split(['.', '-', '+']).map_while(|part| part.parse().ok());
    Some([numbers.next()?, numbers.next()?, numbers.next()?])
}

/// A warning, unless `reference` names a recent etcd, as in `etcd 3.5.30`.
pub(super) fn warning(reference: &str) -> Option<String> {
    let problem = match reference.strip_prefix("etcd ").and_then(parse) {
        Some(version) if version >= REFERENCE_MIN => return None,
        Some(_) => "is old, so the ratios may overstate Sinew's advantage",
        None => "is not a version of etcd",
    };
    let [major, minor, patch] = REFERENCE_MIN;
    Some(format!("warning: `{reference}` {problem}; pass etcd {major}.{minor}.{patch} or later with --etcd"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_old_or_unknown_reference_causes_a_warning() {
        for recent in ["etcd 3.5.30", "etcd 3.5.100", "etcd 3.6.0-rc.1", "etcd 3.10.0", "etcd 4.0.0"] {
            assert_eq!(warning(recent), None);
        }
        for old in ["etcd 3.4.23", "etcd 3.4.40", "etcd 3.5.4", "etcd 3.5.29"] {
            assert!(warning(old).is_some_and(|text| text.contains("is old") && text.contains("3.5.30")), "{old}");
        }
        for unknown in ["", "etcd 3.6", "sinew 4.0.0"] {
            assert!(warning(unknown).is_some_and(|text| text.contains("not a version")), "{unknown}");
        }
    }
}
