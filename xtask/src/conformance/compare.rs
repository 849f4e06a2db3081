//! Compares a client's transcript from Sinew with its transcript from etcd.
//!
//! Each script writes `== step`, followed by the response as its client prints it. Both clusters are fresh and the
//! scripts are deterministic, so the transcripts are equal line by line, including revisions, once cluster-specific
//! values are masked. Intentional differences are listed in a file, one block each, with the reason. A listed
//! difference that does not occur is also an error, so that the list cannot go stale.

use std::collections::BTreeSet;
use std::fmt::Write as _;

/// Names after which a number means nothing to another cluster: `"raft_term":3`, `took = 2.1ms`, `127.0.0.1:41234`.
const MASKED: [&str; 9] = [
    "127.0.0.1",
    "raft_term",
    "raftterm",
    "raftindex",
    "raftappliedindex",
    "dbsize",
    "dbsizeinuse",
    "took",
    "remaining",
];
/// Steps, matched by substring, whose responses contain further numbers that vary between runs: the member responds
/// with its applied revision, which may lag behind the client's last write, and the remaining TTL decreases.
const MASKED_IN_STEPS: [(&str, &[&str]); 5] = [
    ("LeaseTimeToLive", &["revision", "ttl"]),
    ("lease timetolive", &["revision"]),
    ("LeaseLeases", &["revision"]),
    ("LeaseKeepAlive", &["revision"]),
    ("keep alive", &["revision"]),
];
/// Digits from which on a number is an identifier: members, clusters and leases have random ones.
const ID_DIGITS_MIN: usize = 12;
/// Differences shown of one comparison.
const SHOWN_MAX: usize = 20;
/// Equal lines shown before and after a difference.
const CONTEXT_LINES: usize = 3;

/// Lines of one transcript that differ from the other's, between equal ones.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Hunk {
    /// The step in which it occurs.
    step: String,
    before: Vec<String>,
    reference: Vec<String>,
    ours: Vec<String>,
    after: Vec<String>,
}

/// An intentional difference.
#[derive(Debug, PartialEq, Eq)]
struct KnownDifference {
    client: String,
    reference: Vec<String>,
    ours: Vec<String>,
}

/// The list of intentional differences.
#[derive(Debug, Default)]
pub(super) struct KnownDifferences {
    blocks: Vec<KnownDifference>,
    occurred: BTreeSet<usize>,
}

impl KnownDifferences {
    /// Reads blocks like this one, separated by empty lines; lines that begin with `#` are comments:
    ///
    /// ```text
    /// client etcdctl
    /// - what etcd says
    /// + what we say
    /// because the reason
    /// ```
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let lines = text.lines().filter(|line| !line.starts_with('#'));
        let mut blocks = Vec::new();
        for block in lines.collect::<Vec<_>>().split(|line| line.trim().is_empty()).filter(|block| !block.is_empty()) {
            let part = |mark: &str| -> Vec<String> {
                block.iter().filter_map(|line| line.strip_prefix(mark)).map(str::to_owned).collect()
            };
            let (clients, reasons) = (part("client "), part("because "));
            let (reference, ours) = (part("- "), part("+ "));
            let [client] = clients.as_slice() else {
                return Err(format!("a block must name exactly one client: {block:?}"));
            };
            if reasons.iter().all(|reason| reason.trim().is_empty()) {
                return Err(format!("a difference without a reason: {block:?}"));
            }
            if clients.len() + reasons.len() + reference.len() + ours.len() != block.len() {
                return Err(format!("a line has an unknown prefix: {block:?}"));
            }
            blocks.push(KnownDifference { client: client.clone(), reference, ours });
        }
        Ok(Self { blocks, occurred: BTreeSet::new() })
    }

    /// Compares the transcripts of `client`, and returns the number of lines.
    ///
    /// # Errors
    /// The differences that are in no block, as a diff.
    pub(super) fn compare(&mut self, client: &str, reference: &str, ours: &str) -> Result<usize, String> {
        if reference.trim().is_empty() || ours.trim().is_empty() {
            return Err("a transcript is empty: nothing was compared".to_owned());
        }
        let (reference, ours) = (masked(reference), masked(ours));
        let mut unknown = Vec::new();
        for hunk in hunks(&reference, &ours) {
            let same = |known: &KnownDifference| {
                known.client == client && known.reference == hunk.reference && known.ours == hunk.ours
            };
            match self.blocks.iter().position(same) {
                Some(at) => drop(self.occurred.insert(at)),
                None => unknown.push(hunk),
            }
        }
        if unknown.is_empty() {
            return Ok(reference.len());
        }
        let mut shown: String = unknown.iter().take(SHOWN_MAX).map(show).collect();
        if unknown.len() > SHOWN_MAX {
            writeln!(shown, "and {} more", unknown.len() - SHOWN_MAX).expect("writing to a String cannot fail");
        }
        Err(shown)
    }

    /// Fails if a listed difference of `clients` did not occur in any comparison.
    pub(super) fn check_all_occurred(&self, clients: &[&str]) -> Result<(), String> {
        let stale = self
            .blocks
            .iter()
            .enumerate()
            .filter(|(at, known)| !self.occurred.contains(at) && clients.contains(&known.client.as_str()));
        let lines: Vec<String> = stale.map(|(_, known)| format!("{known:?}")).collect();
        if lines.is_empty() {
            Ok(())
        } else {
            Err(format!("listed as known differences, but did not occur:\n{}", lines.join("\n")))
        }
    }
}

fn show(hunk: &Hunk) -> String {
    let mut out = format!("@@ {}\n", hunk.step);
    let marks = [(' ', &hunk.before), ('-', &hunk.reference), ('+', &hunk.ours), (' ', &hunk.after)];
    for (mark, line) in marks.iter().flat_map(|(mark, lines)| lines.iter().map(move |line| (mark, line))) {
        writeln!(out, "{mark} {line}").expect("writing to a String cannot fail");
    }
    out
}

/// A transcript without the numbers of revisions, which have gaps in a cluster with partitions: those behind a name for
/// one, and lines of nothing but numbers in a step that is named after them.
pub(super) fn without_revisions(text: &str) -> String {
    let is_name = |word: &str| {
        ["revision", "revisions", "rev", "compaction"].iter().any(|name| word.to_ascii_lowercase().ends_with(name))
    };
    let is_gap = |letter: char| !letter.is_ascii_alphanumeric();
    let (mut out, mut step) = (String::new(), "");
    for line in text.split_inclusive('\n') {
        step = line.strip_prefix("== ").map_or(step, str::trim_end);
        let (is_list, mut before) = (is_name(step) && !line.contains(char::is_alphabetic), "");
        for piece in line.split_inclusive(is_gap) {
            let word = piece.trim_end_matches(is_gap);
            let is_revision = word.parse::<u64>().is_ok_and(|number| number > 0) && (is_list || is_name(before));
            out.extend([if is_revision { "<revision>" } else { word }, &piece[word.len()..]]);
            before = if word.is_empty() { before } else { word };
        }
    }
    out
}

/// The lines with masks where clusters may differ.
fn masked(text: &str) -> Vec<String> {
    let mut also: &[&str] = &[];
    let mask = |line: &str| {
        if line.starts_with("== ") {
            also = MASKED_IN_STEPS.iter().find(|(step, _)| line.contains(step)).map_or(&[], |(_, names)| names);
        }
        masked_line(line.trim_end(), also)
    };
    text.lines().map(mask).collect()
}

/// Masks identifiers, and the numbers behind the names in [`MASKED`] and in `also`.
fn masked_line(line: &str, also: &[&str]) -> String {
    let is_word = |letter: char| letter.is_ascii_alphanumeric() || letter == '_' || letter == '.';
    let mut out = String::with_capacity(line.len());
    let (mut rest, mut name) = (line, String::new());
    while !rest.is_empty() {
        let word_length = rest.find(|letter| !is_word(letter)).unwrap_or(rest.len());
        let (word, behind) = rest.split_at(word_length);
        let is_number = word.starts_with(|letter: char| letter.is_ascii_digit());
        let is_positive = word != "0" && !out.ends_with('-');
        if is_id(word) {
            // etcdctl fills those with leading zeros up with spaces.
            out.truncate(out.trim_end_matches(' ').len() + usize::from(out.ends_with(' ')));
            out.push_str("<id>");
        } else if is_number && is_positive && MASKED.iter().chain(also).any(|masked| *masked == name) {
            out.push_str("<n>");
        } else {
            out.push_str(word);
        }
        name = word.to_ascii_lowercase();
        let gap_length = behind.find(is_word).unwrap_or(behind.len());
        out.push_str(&behind[..gap_length]);
        rest = &behind[gap_length..];
    }
    out
}

/// A long number, decimal or hexadecimal.
fn is_id(word: &str) -> bool {
    word.len() >= ID_DIGITS_MIN
        && word.chars().all(|digit| digit.is_ascii_hexdigit())
        && word.contains(|digit: char| digit.is_ascii_digit())
}

/// Where the lines differ: what is in no longest common subsequence.
fn hunks(reference: &[String], ours: &[String]) -> Vec<Hunk> {
    // lengths[i][j]: how many lines reference[i..] and ours[j..] have in common, in order.
    let mut lengths = vec![vec![0_u32; ours.len() + 1]; reference.len() + 1];
    for i in (0..reference.len()).rev() {
        for j in (0..ours.len()).rev() {
            lengths[i][j] = if reference[i] == ours[j] {
                lengths[i + 1][j + 1] + 1
            } else {
                lengths[i + 1][j].max(lengths[i][j + 1])
            };
        }
    }
    let (mut i, mut j) = (0, 0);
    let (mut found, mut step) = (Vec::new(), String::new());
    while i < reference.len() || j < ours.len() {
        if i < reference.len() && j < ours.len() && reference[i] == ours[j] {
            if reference[i].starts_with("== ") {
                step.clone_from(&reference[i]);
            }
            (i, j) = (i + 1, j + 1);
            continue;
        }
        let (from_i, from_j) = (i, j);
        while (i < reference.len() || j < ours.len())
            && !(i < reference.len() && j < ours.len() && reference[i] == ours[j])
        {
            if j == ours.len() || (i < reference.len() && lengths[i + 1][j] >= lengths[i][j + 1]) {
                i += 1;
            } else {
                j += 1;
            }
        }
        found.push(Hunk {
            step: step.clone(),
            before: reference[from_i.saturating_sub(CONTEXT_LINES)..from_i].to_vec(),
            reference: reference[from_i..i].to_vec(),
            ours: ours[from_j..j].to_vec(),
            after: reference[i..(i + CONTEXT_LINES).min(reference.len())].to_vec(),
        });
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn with_partitions_revisions_are_masked_and_other_numbers_stay() {
        let transcript =
            "== get --rev=7\n{\"mod_revision\": 12, \"version\": 3, \"Revision\": 0}\n5\n== revisions\n[4, 9]\n";
        let left = "== get --rev=R\n{\"mod_revision\": R, \"version\": 3, \"Revision\": 0}\n5\n== revisions\n[R, R]\n";
        assert_eq!(without_revisions(transcript).replace("<revision>", "R"), left);
    }

    #[test]
    fn only_cluster_specific_values_are_masked() {
        for (line, expected) in [
            (
                r#"{"cluster_id":14841639068965178418,"revision":7,"raft_term":2}"#,
                r#"{"cluster_id":<id>,"revision":7,"raft_term":<n>}"#,
            ),
            ("lease 32695410dcc0ca06 granted with TTL(60s)", "lease <id> granted with TTL(60s)"),
            ("http://127.0.0.1:41234 is healthy: took = 2.13ms", "http://127.0.0.1:<n> is healthy: took = <n>"),
            ("Member  68eac0a8c5f4a3b added", "Member <id> added"),
            ("member_id: 0", "member_id: 0"),
            ("raft_term: 0", "raft_term: 0"),
            ("value: deadbeefcafe", "value: deadbeefcafe"),
            ("create_revision: 123", "create_revision: 123"),
        ] {
            assert_eq!(masked_line(line, &[]), expected);
        }
    }

    #[test]
    fn only_lease_responses_of_a_member_may_lag() {
        let transcript =
            |step: &str, revision: u8, ttl: i8| format!("== {step}\nheader:<revision:{revision}> TTL:{ttl}\n");
        let same = |step, revision, ttl| {
            KnownDifferences::default()
                .compare("go", &transcript(step, 17, 59), &transcript(step, revision, ttl))
                .is_ok()
        };
        assert!(same("/etcdserverpb.Lease/LeaseTimeToLive", 16, 58));
        assert!(!same("/etcdserverpb.Lease/LeaseTimeToLive", 17, -1));
        assert!(!same("/etcdserverpb.Lease/LeaseTimeToLive", 0, 59));
        assert!(!same("keep alive", 17, 58));
        assert!(!same("/etcdserverpb.KV/Put", 16, 59));
    }

    const REFERENCE: &str = "== put\nOK\n== get\na\nrevision: 2\n== version\n3.5.1\n";

    #[test]
    fn a_difference_is_shown_with_its_step() {
        let ours = REFERENCE.replace("revision: 2", "revision: 3");
        let shown = KnownDifferences::default().compare("ctl", REFERENCE, &ours).expect_err("planted");
        assert_eq!(shown, "@@ == get\n  OK\n  == get\n  a\n- revision: 2\n+ revision: 3\n  == version\n  3.5.1\n");
        // A step that one of them never made is a difference too.
        assert!(KnownDifferences::default().compare("ctl", REFERENCE, "== put\nOK\n== get\na\n").is_err());
        assert!(KnownDifferences::default().compare("ctl", "", "").is_err(), "nothing was compared");
        assert_eq!(KnownDifferences::default().compare("ctl", REFERENCE, REFERENCE), Ok(7));
    }

    #[test]
    fn a_known_difference_is_excused_for_its_client_while_it_occurs() {
        let file = "# why\n\nclient ctl\n- 3.5.1\n+ 3.7.0\nbecause we speak a newer API\n";
        let ours = REFERENCE.replace("3.5.1", "3.7.0");
        let mut known = KnownDifferences::parse(file).expect("a good file");
        assert!(known.check_all_occurred(&["ctl"]).is_err(), "nothing has been compared yet");
        assert!(known.check_all_occurred(&["other"]).is_ok(), "was not asked to run");
        assert!(known.compare("other", REFERENCE, &ours).is_err());
        assert_eq!(known.compare("ctl", REFERENCE, &ours), Ok(7));
        assert!(known.check_all_occurred(&["ctl"]).is_ok());
        assert!(known.compare("ctl", REFERENCE, &ours.replace("3.7.0", "3.8.0")).is_err());
    }

    #[test]
    fn a_block_needs_a_client_and_a_reason() {
        for wrong in ["client a\n- x\n+ y\n", "- x\n+ y\nbecause z\n", "client a\n- x\nwords\nbecause z\n"] {
            assert!(KnownDifferences::parse(wrong).is_err(), "{wrong}");
        }
    }
}
