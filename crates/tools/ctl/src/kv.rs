//! `put`, `get`, `del` and `compaction`: their arguments, and the conversion to requests.

use std::ffi::OsString;
use std::io::{Read, Write};
use std::path::PathBuf;
use std::time::Duration;

use api::ErrorCode;
use api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use api::etcdserverpb::range_request::{SortOrder, SortTarget};
use api::etcdserverpb::{CompactionRequest, Compare, DeleteRangeRequest, PutRequest, RangeRequest};
use base::Consistency;
use base::limits::REQUEST_BYTES_CEILING;
use bytes::Bytes;
use clap::Args;
use connect::client::AttemptError;
use connect::{Failure, Format, Style, flags};
use mvcc::end_of_prefix;
use sinew_client::Scan;

/// A range end of one zero byte means: everything from the key on.
const FROM_KEY: &[u8] = b"\0";

/// Arguments of `put`.
#[derive(Debug, Args)]
#[command(
    override_usage = "sinew put [OPTIONS] <KEY> [VALUE]",
    after_help = "Without VALUE, the value is read from standard input.
If VALUE starts with '-', put `--` before it as a separate argument.

Examples:
  sinew put color blue
  sinew put config < config.json
  sinew put --prev-kv color red
  sinew put temperature -- -5

Restore an old value, without its lease (see also: sinew get --history):
  sinew put color --from-revision 42
  sinew put color --snapshot backup.snap   the value stored in the snapshot"
)]
pub struct PutArgs {
    /// Key and value; without VALUE, the value is read from standard input
    #[arg(value_name = "KEY [VALUE]")]
    operands: Vec<OsString>,
    /// Attach the key to this lease (ID in hexadecimal)
    #[arg(long, value_name = "ID", default_value = "0", hide_default_value = true)]
    lease: String,
    /// Print the previous key-value pair
    #[arg(long)]
    prev_kv: bool,
    /// Keep the current value
    #[arg(long)]
    ignore_value: bool,
    /// Keep the current lease
    #[arg(long)]
    ignore_lease: bool,
    /// Write the value that the key had at this revision
    #[arg(long, value_name = "REV", value_parser = clap::value_parser!(i64).range(1..))]
    pub(crate) from_revision: Option<i64>,
    /// Restore the key's value from this snapshot file
    #[arg(long, value_name = "FILE")]
    pub(crate) snapshot: Option<PathBuf>,
}

impl PutArgs {
    /// Whether this restores a previous value.
    pub(crate) fn is_old_value(&self) -> bool {
        self.from_revision.is_some() || self.snapshot.is_some()
    }

    /// Builds the request that restores a previous value. The caller fills in the value.
    pub(crate) fn old_value_request(&self) -> Result<PutRequest, Failure> {
        match &self.operands[..] {
            [key] if !self.ignore_value => Ok(self.with_value(key, Vec::new(), self.lease()?)),
            _ => {
                Err(usage("--from-revision and --snapshot supply the value; give only the key, without --ignore-value"))
            }
        }
    }

    /// Builds the request. Reads the value from `input` if it is not an argument.
    pub(crate) fn request(&self, input: &mut dyn Read) -> Result<PutRequest, Failure> {
        if self.is_old_value() {
            return Err(usage("--from-revision and --snapshot cannot be part of a transaction"));
        }
        let Some(key) = self.operands.first() else {
            return Err(usage("put command needs 1 argument and input from stdin or 2 arguments"));
        };
        if self.ignore_value && self.operands.len() > 1 {
            return Err(usage("put command needs only 1 argument when 'ignore-value' is set"));
        }
        if self.operands.len() > 2 {
            return Err(usage("too many arguments for put; put a value with spaces in quotes"));
        }
        let lease = self.lease()?;
        let value = match self.operands.get(1) {
            _ if self.ignore_value => Vec::new(),
            Some(value) => bytes_of(value),
            None => {
                let mut value = Vec::new();
                input.take(REQUEST_BYTES_CEILING as u64 + 1).read_to_end(&mut value)?;
                if value.len() > REQUEST_BYTES_CEILING {
                    return Err(Failure::Request(format!(
                        "request is too large: the value exceeds {} MiB, the highest possible --max-request-bytes",
                        REQUEST_BYTES_CEILING >> 20
                    )));
                }
                if value.is_empty() {
                    return Err(usage("put command needs 1 argument and input from stdin or 2 arguments"));
                }
                value
            }
        };
        Ok(self.with_value(key, value, lease))
    }

    fn lease(&self) -> Result<i64, Failure> {
        parse_hex(&self.lease).ok_or_else(|| usage(&format!("bad lease ID '{}', expecting ID in Hex", self.lease)))
    }

    fn with_value(&self, key: &OsString, value: Vec<u8>, lease: i64) -> PutRequest {
        PutRequest {
            key: bytes_of(key).into(),
            value: value.into(),
            lease,
            prev_kv: self.prev_kv,
            ignore_value: self.ignore_value,
            ignore_lease: self.ignore_lease,
        }
    }
}

/// Arguments of `get`.
#[derive(Debug, Args)]
#[command(
    override_usage = "sinew get [OPTIONS] <KEY> [RANGE_END]",
    after_help = "Examples:
  sinew get color
  sinew get --prefix users/ --keys-only
  sinew get a m                             all keys from a up to, but not including, m
  sinew get --prefix \"\" --limit 10          the first ten keys
  sinew get color --rev 42                  the value at revision 42
  sinew get color -w json
  sinew get color --consistency bounded=1s  a value that is at most one second stale
  sinew get color --history --limit 5       the last five values, including deleted ones
  sinew get --prefix users/ --history       the revisions that changed these keys
  sinew get color --snapshot backup.snap    the value stored in the snapshot"
)]
pub struct GetArgs {
    /// Key, and optionally the exclusive end of a range
    #[arg(value_name = "KEY [RANGE_END]")]
    operands: Vec<OsString>,
    /// Get all keys that start with KEY
    #[arg(long)]
    prefix: bool,
    /// Get all keys greater than or equal to KEY
    #[arg(long)]
    from_key: bool,
    /// Continue a list after this key, such as the last one that --limit has returned
    #[arg(long, value_name = "KEY", conflicts_with = "history")]
    after: Option<OsString>,
    /// Read at this revision instead of the latest
    #[arg(long, default_value_t = 0, hide_default_value = true, allow_hyphen_values = true)]
    rev: i64,
    /// Return at most this many keys
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    limit: i64,
    /// Sort order: ASCEND or DESCEND
    #[arg(long, default_value = "", hide_default_value = true)]
    order: String,
    /// Sort field: CREATE, KEY, MODIFY, VALUE or VERSION
    #[arg(long, default_value = "", hide_default_value = true, value_name = "TARGET")]
    sort_by: String,
    /// Return only the keys
    #[arg(long)]
    keys_only: bool,
    /// Return only the number of keys (requires -w fields)
    #[arg(long)]
    count_only: bool,
    /// Print only the values (requires -w simple)
    #[arg(long)]
    print_value_only: bool,
    /// Consistency level of the read:
    ///   l, strong    linearizable
    ///   bounded=AGE  stale by at most AGE
    ///   session=REV  at revision REV or later
    ///   snapshot     at the revision given by --rev
    ///   eventual     served by the contacted member; may be stale
    ///   s            serializable; may be stale. With several
    ///                partitions, the member contacts the leader,
    ///                or uses its own data if there is no leader
    #[arg(long, default_value = "l", value_name = "LEVEL", verbatim_doc_comment)]
    consistency: String,
    /// Omit keys last modified before this revision
    #[arg(long, default_value_t = 0, hide_default_value = true, value_name = "REV")]
    min_mod_rev: i64,
    /// Omit keys last modified after this revision
    #[arg(long, default_value_t = 0, hide_default_value = true, value_name = "REV")]
    max_mod_rev: i64,
    /// Omit keys created before this revision
    #[arg(long, default_value_t = 0, hide_default_value = true, value_name = "REV")]
    min_create_rev: i64,
    /// Omit keys created after this revision
    #[arg(long, default_value_t = 0, hide_default_value = true, value_name = "REV")]
    max_create_rev: i64,
    /// Receive the keys in several messages, so that the server's limit on a response does not apply
    #[arg(long, conflicts_with_all = ["history", "snapshot"])]
    pub(crate) stream: bool,
    /// List the retained versions of KEY, newest first; restore one with `sinew put --from-revision`. For a range, list
    /// the revisions that changed it
    #[arg(long)]
    pub(crate) history: bool,
    /// Read from this snapshot file instead of the cluster
    #[arg(long, value_name = "FILE")]
    pub(crate) snapshot: Option<PathBuf>,
}

impl GetArgs {
    /// Whether this reads the history of a key or a snapshot file.
    pub(crate) fn is_historical(&self) -> bool {
        self.history || self.snapshot.is_some()
    }

    /// The consistency level given with `--consistency`, or `None` for etcdctl's `l` and `s`.
    pub(crate) fn level(&self) -> Result<Option<Consistency>, Failure> {
        let text = self.consistency.as_str();
        match (text.parse(), text.strip_prefix("bounded=")) {
            _ if matches!(text, "l" | "s") => Ok(None),
            (Ok(level), _) => Ok(Some(level)),
            // The flag accepts more durations than the metadata does.
            (Err(_), Some(age)) => match flags::duration(age) {
                Ok(age) => Ok(Some(Consistency::Bounded(age))),
                Err(advice) => Err(usage(&format!("--consistency needs an age, as in bounded=500ms: {advice}"))),
            },
            (Err(advice), None) => Err(usage(&format!("unknown consistency flag {text:?}; {advice}, or l or s"))),
        }
    }

    /// Builds the request for use inside a transaction.
    pub(crate) fn request(&self) -> Result<RangeRequest, Failure> {
        if self.is_historical() {
            return Err(usage("--history and --snapshot cannot be part of a transaction"));
        }
        if self.stream {
            return Err(usage("--stream cannot be part of a transaction"));
        }
        if self.level()?.is_some() {
            return Err(usage("inside a transaction, --consistency must be l or s"));
        }
        self.any_request()
    }

    /// Builds the request. With `--history` it may specify only the keys, the latest revision to show, and a limit.
    pub(crate) fn any_request(&self) -> Result<RangeRequest, Failure> {
        let request = self.range_request()?;
        let RangeRequest { key, range_end, revision, limit, .. } = request.clone();
        let is_plain = self.level()?.is_none()
            && (range_end.is_empty() || !self.print_value_only)
            && request == RangeRequest { key, range_end, revision, limit, ..Default::default() };
        if self.history && !is_plain {
            return Err(usage(
                "--history can be combined only with --prefix, --from-key, --limit, --rev, --snapshot and, for one key, \
                 --print-value-only",
            ));
        }
        Ok(request)
    }

    fn range_request(&self) -> Result<RangeRequest, Failure> {
        if self.operands.is_empty() || self.operands.len() > 2 {
            return Err(usage("get command needs one argument as key and an optional argument as range_end"));
        }
        if self.keys_only && self.count_only {
            return Err(usage("`--keys-only` and `--count-only` cannot be set at the same time, choose one"));
        }
        let (key, range_end) = span(&self.operands, self.prefix, self.from_key)?;
        if self.max_create_rev > 0 && self.min_create_rev > self.max_create_rev {
            return Err(usage("--min-create-rev is greater than --max-create-rev, so nothing can match"));
        }
        if self.max_mod_rev > 0 && self.min_mod_rev > self.max_mod_rev {
            return Err(usage("--min-mod-rev is greater than --max-mod-rev, so nothing can match"));
        }
        let (order, target) = (self.sort_order()?, self.sort_target()?);
        let (key, range_end) = match &self.after {
            None => (key, range_end),
            Some(_) if range_end.is_empty() || target != SortTarget::Key => {
                return Err(usage(
                    "`--after` continues a list in the order of its keys: add `--prefix` or a range end, and omit `--sort-by`",
                ));
            }
            Some(last) => {
                let all = Scan::range(key, range_end);
                let all = if order == SortOrder::Descend { all.reverse() } else { all };
                all.after(last.as_encoded_bytes()).map_err(|error| usage(error.message()))?.bounds()
            }
        };
        Ok(RangeRequest {
            key,
            range_end,
            limit: self.limit,
            revision: self.rev.max(0),
            sort_order: order.into(),
            sort_target: target.into(),
            serializable: self.consistency == "s",
            keys_only: self.keys_only,
            count_only: self.count_only,
            min_mod_revision: self.min_mod_rev.max(0),
            max_mod_revision: self.max_mod_rev.max(0),
            min_create_revision: self.min_create_rev.max(0),
            max_create_revision: self.max_create_rev.max(0),
        })
    }

    fn sort_order(&self) -> Result<SortOrder, Failure> {
        match self.order.to_uppercase().as_str() {
            "" => Ok(SortOrder::None),
            "ASCEND" => Ok(SortOrder::Ascend),
            "DESCEND" => Ok(SortOrder::Descend),
            _ => Err(usage(&format!("bad sort order {}; use ASCEND or DESCEND", self.order))),
        }
    }

    fn sort_target(&self) -> Result<SortTarget, Failure> {
        match self.sort_by.to_uppercase().as_str() {
            "" | "KEY" => Ok(SortTarget::Key),
            "CREATE" => Ok(SortTarget::Create),
            "MODIFY" => Ok(SortTarget::Mod),
            "VALUE" => Ok(SortTarget::Value),
            "VERSION" => Ok(SortTarget::Version),
            _ => Err(usage(&format!("bad sort target {}; use CREATE, KEY, MODIFY, VALUE or VERSION", self.sort_by))),
        }
    }

    /// Checks the flags that need a certain format, and applies them.
    pub(crate) fn check_format(&self, style: &mut Style) -> Result<(), Failure> {
        if self.count_only && style.format != Format::Fields {
            return Err(usage("--count-only is only for `--write-out=fields`"));
        }
        if self.print_value_only {
            if style.format != Format::Simple {
                return Err(usage("print-value-only is only for `--write-out=simple`"));
            }
            style.values_only = true;
        }
        Ok(())
    }
}

/// Arguments of `del`.
#[derive(Debug, Args)]
#[command(
    override_usage = "sinew del [OPTIONS] <KEY> [RANGE_END]",
    after_help = "Prints the number of deleted keys.

Examples:
  sinew del color
  sinew del --prefix users/ --prev-kv
  sinew del --range a m                    all keys from a up to, but not including, m"
)]
pub struct DelArgs {
    /// Key, and optionally the exclusive end of a range
    #[arg(value_name = "KEY [RANGE_END]")]
    operands: Vec<OsString>,
    /// Delete all keys that start with KEY
    #[arg(long)]
    prefix: bool,
    /// Delete all keys greater than or equal to KEY
    #[arg(long)]
    from_key: bool,
    /// Print the deleted key-value pairs
    #[arg(long)]
    prev_kv: bool,
    /// Confirm that you want to delete a range. If RANGE_END is given without this flag, the command prints a warning
    /// and waits two seconds before deleting
    #[arg(long)]
    range: bool,
    /// Delete a large range in batches. The deletion is not atomic: each batch has its own revision
    #[arg(long)]
    pub(crate) in_parts: bool,
}

/// Suggests `--in-parts` if the range is too large for one request.
pub(crate) fn suggest_in_parts(error: AttemptError) -> Failure {
    match error.has_code(ErrorCode::DeleteTooLarge) {
        true => Failure::Request(format!("{error}, or add --in-parts")),
        false => error.into(),
    }
}

impl DelArgs {
    /// Builds the request.
    pub(crate) fn request(&self) -> Result<DeleteRangeRequest, Failure> {
        if self.operands.is_empty() || self.operands.len() > 2 {
            return Err(usage("del command needs one argument as key and an optional argument as range_end"));
        }
        let (key, range_end) = span(&self.operands, self.prefix, self.from_key)?;
        Ok(DeleteRangeRequest { key, range_end, prev_kv: self.prev_kv })
    }

    /// Warns and waits before deleting a range without `--range`, because the user may have meant two separate keys.
    pub(crate) async fn wait_unless_confirmed(&self, err: &mut dyn Write) -> Result<(), Failure> {
        if let [from, to] = self.operands.as_slice()
            && !self.range
        {
            writeln!(
                err,
                "Warning: Keys between {from:?} and {to:?} will be deleted. Please interrupt the command within next \
                 2 seconds to cancel. You can provide `--range` flag to avoid the delay."
            )?;
            err.flush()?;
            tokio::time::sleep(Duration::from_secs(2)).await;
        }
        Ok(())
    }
}

/// Arguments of `compaction`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  sinew compaction 1000                    revisions below 1000 can no longer be read
  sinew compaction 1000 --physical         also wait until the disk space is reclaimed")]
pub struct CompactionArgs {
    /// Oldest revision to keep
    #[arg(value_name = "REVISION", required = true, allow_hyphen_values = true)]
    revision: i64,
    /// Wait until the disk space is reclaimed
    #[arg(long)]
    physical: bool,
}

impl CompactionArgs {
    /// Builds the request.
    pub(crate) fn request(&self) -> Result<CompactionRequest, Failure> {
        if self.revision < 0 {
            return Err(usage("a revision cannot be negative"));
        }
        Ok(CompactionRequest { revision: self.revision, physical: self.physical })
    }
}

/// Converts the arguments to the key and range end of a request.
pub(crate) fn span(operands: &[OsString], prefix: bool, from_key: bool) -> Result<(Bytes, Bytes), Failure> {
    if prefix && from_key {
        return Err(usage("`--prefix` and `--from-key` cannot be set at the same time, choose one"));
    }
    if operands.len() > 1 && (prefix || from_key) {
        return Err(usage("too many arguments, only accept one argument when `--prefix` or `--from-key` is set"));
    }
    let key = operands.first().map_or_default(bytes_of);
    if (prefix || from_key) && key.is_empty() {
        return Ok((Bytes::from_static(FROM_KEY), Bytes::from_static(FROM_KEY)));
    }
    let end = if prefix {
        end_of_prefix(&key).into()
    } else if from_key {
        FROM_KEY.to_vec()
    } else {
        operands.get(1).map_or_default(bytes_of)
    };
    Ok((key.into(), end.into()))
}

/// The condition that a key still has this `mod_revision`; with 0, that it is still missing.
pub(crate) fn unchanged(key: &Bytes, mod_revision: i64) -> Compare {
    Compare {
        key: key.clone(),
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        target_union: Some(TargetUnion::ModRevision(mod_revision)),
        ..Compare::default()
    }
}

/// Parses a signed hexadecimal number.
pub(crate) fn parse_hex(text: &str) -> Option<i64> {
    i64::from_str_radix(text, 16).ok()
}

fn usage(text: &str) -> Failure {
    Failure::Usage(text.to_owned())
}

/// The bytes of an argument exactly as the shell passed them.
pub(crate) fn bytes_of(argument: &OsString) -> Vec<u8> {
    use std::os::unix::ffi::OsStrExt as _;
    argument.as_bytes().to_vec()
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use clap::{FromArgMatches, Parser};

    use super::*;

    #[derive(Parser)]
    struct Only<T: Args> {
        #[command(flatten)]
        inner: T,
    }

    fn parse<T: Args>(line: &[&str]) -> T {
        let command = flags::go_style(<Only<T> as clap::CommandFactory>::command());
        let matches = command.no_binary_name(true).try_get_matches_from(line).expect("parses");
        Only::from_arg_matches(&matches).expect("fits").inner
    }

    #[test]
    fn put_takes_the_value_from_arguments_or_input() {
        let request = |line: &[&str], mut input: &[u8]| parse::<PutArgs>(line).request(&mut input);
        let put = request(&["k", "v", "--lease=7b", "--prev-kv"], b"").expect("fine");
        assert_eq!((&put.key[..], &put.value[..], put.lease, put.prev_kv), (&b"k"[..], &b"v"[..], 0x7b, true));
        assert_eq!(request(&["k"], b"from\nstdin\n").expect("fine").value, &b"from\nstdin\n"[..]);
        assert_eq!(request(&["k", "--", "-5"], b"").expect("fine").value, &b"-5"[..]);
        assert_eq!(request(&["k", "--ignore-value"], b"unread").expect("fine").value, &b""[..]);
        for (line, input) in
            [(&[][..], &b"x"[..]), (&["k"], b""), (&["k", "v", "w"], b""), (&["k", "v", "--lease=zz"], b"")]
        {
            assert_matches!(request(line, input), Err(Failure::Usage(_)), "{line:?}");
        }
        assert!(request(&["k", "v", "--ignore-value"], b"").is_err());
    }

    #[test]
    fn restoring_an_old_value_excludes_a_new_value() {
        for line in [&["k", "--from-revision=7", "--lease=7b"][..], &["k", "--snapshot=file"]] {
            let arguments = parse::<PutArgs>(line);
            assert!(arguments.is_old_value() && arguments.old_value_request().is_ok(), "{line:?}");
            assert!(arguments.request(&mut &b"v"[..]).is_err(), "{line:?} in a transaction");
        }
        for line in
            [&["--from-revision=7"][..], &["k", "v", "--from-revision=7"], &["k", "--snapshot=f", "--ignore-value"]]
        {
            assert_matches!(parse::<PutArgs>(line).old_value_request(), Err(Failure::Usage(_)), "{line:?}");
        }
    }

    #[test]
    fn history_accepts_no_filter_or_order() {
        let request = |line: &[&str]| parse::<GetArgs>(&[line, &["--history"]].concat()).any_request();
        assert!(request(&["k", "--limit=3", "--rev=9", "--snapshot=f"]).is_ok());
        assert!(request(&["k", "--prefix", "--limit=3"]).is_ok());
        for line in [&["k", "--prefix", "--print-value-only"][..], &["k", "--keys-only"], &["k", "--order=descend"]] {
            assert_matches!(request(line), Err(Failure::Usage(_)), "{line:?}");
        }
        assert!(parse::<GetArgs>(&["k", "--history"]).request().is_err(), "in a transaction");
    }

    #[test]
    fn ranges_become_key_and_end() {
        let span = |line: &[&str]| {
            let request = parse::<GetArgs>(line).request().expect("fine");
            (request.key.to_vec(), request.range_end.to_vec())
        };
        assert_eq!(span(&["a"]), (b"a".to_vec(), vec![]));
        assert_eq!(span(&["a", "c"]), (b"a".to_vec(), b"c".to_vec()));
        assert_eq!(span(&["a", "--prefix"]), (b"a".to_vec(), b"b".to_vec()));
        assert_eq!(span(&["", "--prefix"]), (b"\0".to_vec(), b"\0".to_vec()));
        assert_eq!(span(&["a", "--from-key"]), (b"a".to_vec(), b"\0".to_vec()));
        assert_eq!(span(&["", "--from-key"]), (b"\0".to_vec(), b"\0".to_vec()));
        assert_eq!(span(&["a", "--prefix=false"]), (b"a".to_vec(), vec![]));
        assert_eq!(end_of_prefix(b"a\xff\xff").to_vec(), b"b");
        assert_eq!(end_of_prefix(b"\xff").to_vec(), b"\0");
    }

    #[test]
    fn get_flags_reach_the_request() {
        let line = ["k", "--rev=3", "--limit=2", "--order=descend", "--sort-by=modify", "--consistency=s"];
        let more = ["--min-mod-rev=1", "--max-mod-rev=9", "--min-create-rev=2", "--max-create-rev=8", "--keys-only"];
        let request = parse::<GetArgs>(&[&line[..], &more[..]].concat()).request().expect("fine");
        let expected = RangeRequest {
            key: Bytes::from_static(b"k"),
            range_end: Bytes::new(),
            limit: 2,
            revision: 3,
            sort_order: SortOrder::Descend.into(),
            sort_target: SortTarget::Mod.into(),
            serializable: true,
            keys_only: true,
            count_only: false,
            min_mod_revision: 1,
            max_mod_revision: 9,
            min_create_revision: 2,
            max_create_revision: 8,
        };
        assert_eq!(request, expected);
    }

    #[test]
    fn contradictions_are_refused() {
        for line in [
            &[][..],
            &["a", "b", "c"],
            &["a", "--prefix", "--from-key"],
            &["a", "b", "--prefix"],
            &["a", "--keys-only", "--count-only"],
            &["a", "--order=up"],
            &["a", "--sort-by=size"],
            &["a", "--consistency=x"],
            &["a", "--min-mod-rev=5", "--max-mod-rev=4"],
        ] {
            assert_matches!(parse::<GetArgs>(line).request(), Err(Failure::Usage(_)), "{line:?}");
        }
        let mut style = Style { format: Format::Json, hex: false, values_only: false };
        assert!(parse::<GetArgs>(&["a", "--count-only"]).check_format(&mut style).is_err());
        assert!(parse::<GetArgs>(&["a", "--print-value-only"]).check_format(&mut style).is_err());
        style.format = Format::Simple;
        parse::<GetArgs>(&["a", "--print-value-only"]).check_format(&mut style).expect("fits");
        assert!(style.values_only);
    }

    #[test]
    fn delete_takes_the_same_ranges() {
        let request = parse::<DelArgs>(&["a", "--prefix", "--prev-kv"]).request().expect("fine");
        assert_eq!((&request.key[..], &request.range_end[..], request.prev_kv), (&b"a"[..], &b"b"[..], true));
        assert!(parse::<DelArgs>(&["a", "b", "c"]).request().is_err());
        assert!(parse::<CompactionArgs>(&["-5"]).request().is_err());
    }
}
