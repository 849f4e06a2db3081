//! `txn`: parses conditions and operations from standard input, in etcdctl's syntax.
//!
//! Three sections, each ended by an empty line:
//!
//! ```text
//! mod("key1") > "0"            compares: value, version, create, mod or lease; = != < >
//!
//! put key1 "overwritten"       if all hold: get, put and del, as on the command line
//!
//! put key1 "created"           otherwise
//!
//! ```

mod interactive;
mod lines;
pub(crate) mod subcommands;

use std::ffi::OsString;
use std::io::Read;
use std::os::unix::ffi::OsStringExt as _;

use api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use api::etcdserverpb::request_op::Request;
use api::etcdserverpb::{Compare, RequestOp, TxnRequest};
use clap::{Args, FromArgMatches, Parser, Subcommand};
use connect::Failure;
use connect::flags::go_style;

use self::lines::{Lines, check_count};
use self::subcommands::TxnCommand;
use crate::kv::{DelArgs, GetArgs, PutArgs, parse_hex};
use crate::quote::unquote;
use crate::streams::Streams;

/// Arguments of `txn`.
#[derive(Debug, Args)]
#[command(
    after_help = r#"The input has three sections, each terminated by an empty line: the conditions, the operations
to run if all conditions are true, and the operations to run otherwise.

  condition   TARGET("KEY") OP "NUMBER OR VALUE"
              TARGET is value, version, create, mod or lease; OP is =, !=, < or >
  operation   put KEY "VALUE", get KEY or del KEY, with the same flags as on the command line

Example: create a key if it does not exist, and read it otherwise
  printf 'create("color") = "0"\n\nput color blue\n\nget color\n\n' | sinew txn"#
)]
pub struct TxnArgs {
    /// Prompt for each section
    #[arg(long, short = 'i')]
    pub(crate) interactive: bool,
    #[command(flatten)]
    pub(crate) commit: CommitArgs,
    #[command(subcommand)]
    pub(crate) subcommand: Option<TxnCommand>,
}

/// The flag of the subcommands that run a transaction.
#[derive(Debug, Clone, Copy, Default, Args)]
pub(crate) struct CommitArgs {
    /// Commit protocol if the transaction spans partitions: parallel, two-phase or three-phase. By default, the member
    /// chooses
    #[arg(long, value_name = "PROTOCOL")]
    pub(crate) commit_protocol: Option<txn::CommitProtocol>,
}

impl TxnArgs {
    /// Reads the request from the input.
    pub(crate) fn request(&self, streams: &mut Streams<'_>) -> Result<TxnRequest, Failure> {
        let mut input = Lines::new(&mut *streams.input);
        let mut prompt = |text: &str| {
            if self.interactive { writeln!(streams.out, "{text}").and_then(|()| streams.out.flush()) } else { Ok(()) }
        };
        prompt("compares:")?;
        let compare = section(&mut input, self.interactive, parse_compare)?;
        prompt("success requests (get, put, del):")?;
        let success = section(&mut input, self.interactive, parse_operation)?;
        prompt("failure requests (get, put, del):")?;
        let failure = section(&mut input, self.interactive, parse_operation)?;
        // etcdctl ignores the rest too, so scripts may depend on that.
        if let Some(number) = input.next_received()? {
            writeln!(
                streams.err,
                "Warning: the input from line {number} on is ignored: a transaction has three sections, and each empty \
                 line ends one"
            )?;
        }
        Ok(TxnRequest { compare, success, failure })
    }
}

/// Reads the request from the input, without prompts.
pub(crate) fn read(streams: &mut Streams<'_>) -> Result<TxnRequest, Failure> {
    TxnArgs { interactive: false, commit: CommitArgs::default(), subcommand: None }.request(streams)
}

/// Reads the changes of a task, one per line. Empty lines are ignored.
pub(crate) fn changes_of(input: impl Read) -> Result<TxnRequest, Failure> {
    let (mut input, mut success) = (Lines::new(input), Vec::new());
    while let Some(line) = input.read()? {
        if !line.trim_ascii().is_empty() {
            success.push(parse_change(line.trim_ascii()).map_err(Failure::Usage)?);
            check_count(success.len())?;
        }
    }
    Ok(TxnRequest { success, ..Default::default() })
}

/// Scripts paste keys into these lines, so a key with a space must not turn into a range or a flag of `del`.
fn parse_change(line: &str) -> Result<RequestOp, String> {
    match &split_arguments(line)?[..] {
        [_, dashes, key] if dashes == "--" && key.as_encoded_bytes().starts_with(b"-") => parse_operation(line),
        [subcommand, _, _, ..] if subcommand == "del" => {
            Err(format!("{line}: del takes one key; put a key with spaces in quotes"))
        }
        _ => parse_operation(line),
    }
}

/// Reads lines up to an empty one. An earlier end of input is an error, so that a truncated transaction is not run.
fn section<T>(
    input: &mut Lines<impl Read>,
    interactive: bool,
    parse: fn(&str) -> Result<T, String>,
) -> Result<Vec<T>, Failure> {
    // Parsing is much slower than reading, so the limits are checked first.
    let mut lines = Vec::new();
    let is_complete = loop {
        let Some(line) = input.read()?.filter(|line| line.ends_with('\n')) else { break false };
        // Like etcdctl, this trims all Unicode white space, although only ASCII white space separates words.
        let line = line.trim();
        if line.is_empty() {
            break true;
        }
        if interactive {
            parse(line).map_err(Failure::Usage)?;
        }
        lines.push(line.to_owned());
        check_count(lines.len())?;
    };
    let items = lines.iter().map(|line| parse(line)).collect::<Result<_, _>>().map_err(Failure::Usage)?;
    if !is_complete {
        return Err(Failure::Usage(
            "the input ends in the middle of the transaction: each of the three sections ends with an empty line"
                .to_owned(),
        ));
    }
    Ok(items)
}

/// Parses `target("key") op "value"`.
fn parse_compare(line: &str) -> Result<Compare, String> {
    let malformed = || format!("malformed comparison: {line}; expected for example mod(\"key\") > \"0\"");
    let (target, rest) = line.split_once('(').ok_or_else(malformed)?;
    let (key, rest) = unquote(rest.trim_start()).ok_or_else(malformed)?;
    let rest = rest.trim_start().strip_prefix(')').ok_or_else(malformed)?.trim_start();
    let (operator, rest) = rest.split_once(char::is_whitespace).ok_or_else(malformed)?;
    let (value, rest) = unquote(rest.trim_start()).ok_or_else(malformed)?;
    if !rest.trim().is_empty() {
        return Err(malformed());
    }
    let result = match operator {
        "=" => CompareResult::Equal,
        "!=" => CompareResult::NotEqual,
        ">" => CompareResult::Greater,
        "<" => CompareResult::Less,
        _ => return Err(format!("malformed comparison: {line} (unknown operator {operator}; use =, !=, < or >)")),
    };
    let invalid = || format!("invalid txn compare request: {line}");
    let number = |parse: fn(&str) -> Option<i64>| std::str::from_utf8(&value).ok().and_then(parse).ok_or_else(invalid);
    let decimal = |text: &str| text.parse().ok();
    let (target, union) = match target.trim() {
        "ver" | "version" => (CompareTarget::Version, TargetUnion::Version(number(decimal)?)),
        "c" | "create" => (CompareTarget::Create, TargetUnion::CreateRevision(number(decimal)?)),
        "m" | "mod" => (CompareTarget::Mod, TargetUnion::ModRevision(number(decimal)?)),
        "val" | "value" => (CompareTarget::Value, TargetUnion::Value(value.into())),
        "lease" => (CompareTarget::Lease, TargetUnion::Lease(number(parse_hex)?)),
        other => {
            return Err(format!(
                "malformed comparison: {line} (unknown target {other}; use value, version, create, mod or lease)"
            ));
        }
    };
    Ok(Compare {
        result: result.into(),
        target: target.into(),
        key: key.into(),
        range_end: bytes::Bytes::new(),
        target_union: Some(union),
    })
}

#[derive(Parser)]
struct Line {
    #[command(subcommand)]
    operation: Operation,
}

#[derive(Subcommand)]
enum Operation {
    Put(PutArgs),
    Get(GetArgs),
    Del(DelArgs),
}

/// Parses one operation, written as on the command line.
pub(crate) fn parse_operation(line: &str) -> Result<RequestOp, String> {
    let arguments = split_arguments(line)?;
    if arguments.len() < 2 {
        return Err(format!("invalid txn request: {line}; use put KEY VALUE, get KEY or del KEY"));
    }
    let command = go_style(<Line as clap::CommandFactory>::command()).no_binary_name(true);
    let parsed = command.try_get_matches_from(arguments).and_then(|matches| Line::from_arg_matches(&matches));
    let parsed = parsed.map_err(|error| {
        let reason = error.to_string();
        let reason = reason.lines().next().unwrap_or_default();
        format!("invalid txn request: {line} ({})", reason.trim_start_matches("error: "))
    })?;
    let request = match parsed.operation {
        // A value cannot be read from the input here, because the input is the transaction.
        Operation::Put(put) => put.request(&mut std::io::empty()).map(Request::RequestPut),
        Operation::Get(get) => get.request().map(Request::RequestRange),
        Operation::Del(del) => del.request().map(Request::RequestDeleteRange),
    };
    match request {
        Ok(request) => Ok(RequestOp { request: Some(request) }),
        Err(Failure::Usage(reason) | Failure::Request(reason) | Failure::Server(_, reason)) => {
            Err(format!("invalid txn request: {line} ({reason})"))
        }
        Err(Failure::Silent | Failure::Exit(_)) => Err(format!("invalid txn request: {line}")),
    }
}

/// Splits into arguments: bare ones end at ASCII white space, `'...'` is taken as it is, `"..."` has escapes.
pub(crate) fn split_arguments(line: &str) -> Result<Vec<OsString>, String> {
    let mut arguments = Vec::new();
    let mut rest = line.trim_ascii_start();
    while !rest.is_empty() {
        let open = || format!("invalid txn request: {line} (a quote is not closed, or an escape sequence is invalid)");
        if rest.starts_with('"') {
            let (bytes, after) = unquote(rest).ok_or_else(open)?;
            arguments.push(OsString::from_vec(bytes));
            rest = after;
        } else if let Some(inner) = rest.strip_prefix('\'') {
            let (text, after) = inner.split_once('\'').ok_or_else(open)?;
            arguments.push(text.into());
            rest = after;
        } else {
            let end = rest.find(|character: char| character.is_ascii_whitespace()).unwrap_or(rest.len());
            arguments.push(rest[..end].into());
            rest = &rest[end..];
        }
        rest = rest.trim_ascii_start();
    }
    Ok(arguments)
}

/// Whether any branch of a transaction has a put or a delete.
pub(crate) fn may_write(request: &TxnRequest) -> bool {
    request.success.iter().chain(&request.failure).any(|op| match &op.request {
        Some(Request::RequestPut(_) | Request::RequestDeleteRange(_)) => true,
        Some(Request::RequestTxn(nested)) => may_write(nested),
        Some(Request::RequestRange(_)) | None => false,
    })
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use bytes::Bytes;

    use super::*;

    fn read(text: &str, interactive: bool) -> (Result<TxnRequest, Failure>, String) {
        let (mut input, mut out, mut err) = (text.as_bytes(), Vec::new(), Vec::new());
        let mut streams = Streams { input: &mut input, out: &mut out, err: &mut err };
        let request = TxnArgs { interactive, commit: CommitArgs::default(), subcommand: None }.request(&mut streams);
        (request, String::from_utf8(out).expect("text"))
    }

    #[test]
    fn compares_are_read() {
        let cases = [
            (r#"mod("key1") > "0""#, CompareResult::Greater, CompareTarget::Mod, TargetUnion::ModRevision(0)),
            (r#"m("key1") = "5""#, CompareResult::Equal, CompareTarget::Mod, TargetUnion::ModRevision(5)),
            (r#"ver("key1") < "-1""#, CompareResult::Less, CompareTarget::Version, TargetUnion::Version(-1)),
            (r#"version("key1") != "1""#, CompareResult::NotEqual, CompareTarget::Version, TargetUnion::Version(1)),
            (r#"c("key1") = "2""#, CompareResult::Equal, CompareTarget::Create, TargetUnion::CreateRevision(2)),
            (
                r#"create( "key1" )  =  "2" "#,
                CompareResult::Equal,
                CompareTarget::Create,
                TargetUnion::CreateRevision(2),
            ),
            (r#"lease("key1") = "7b""#, CompareResult::Equal, CompareTarget::Lease, TargetUnion::Lease(0x7b)),
            (
                r#"value("key1") = "a\"b\n""#,
                CompareResult::Equal,
                CompareTarget::Value,
                TargetUnion::Value(Bytes::from_static(b"a\"b\n")),
            ),
            (r#"val("key1") > """#, CompareResult::Greater, CompareTarget::Value, TargetUnion::Value(Bytes::new())),
        ];
        for (line, result, target, union) in cases {
            let compare = parse_compare(line).expect(line);
            assert_eq!(compare.key, "key1", "{line}");
            assert_eq!((compare.result(), compare.target()), (result, target), "{line}");
            assert_eq!(compare.target_union, Some(union), "{line}");
        }
    }

    #[test]
    fn malformed_compares_are_refused() {
        for line in [
            "bogus",
            r#"bogus("a") > "0""#,
            r#"mod("a") ! "0""#,
            r#"mod("a") >= "0""#,
            r#"mod(a) > "0""#,
            r#"mod("a" > "0""#,
            r#"mod("a") > 0"#,
            r#"mod("a") > "0" x"#,
            r#"mod("a") = "x""#,
            r#"lease("a") = "xyz""#,
            r#"mod("a") = """#,
        ] {
            assert!(parse_compare(line).is_err(), "{line}");
        }
    }

    #[test]
    fn operations_are_read_as_on_the_command_line() {
        let put = |line: &str| match parse_operation(line).expect(line).request {
            Some(Request::RequestPut(put)) => (put.key.to_vec(), put.value.to_vec(), put.lease),
            other => panic!("{other:?}"),
        };
        assert_eq!(put(r#"put key1 "some \"value\"""#), (b"key1".to_vec(), b"some \"value\"".to_vec(), 0));
        assert_eq!(put("put key1 'a b' --lease=1f"), (b"key1".to_vec(), b"a b".to_vec(), 0x1f));
        assert_eq!(put("put   'k' v"), (b"k".to_vec(), b"v".to_vec(), 0));
        assert_eq!(put(r#"put "\x00k" "\xff""#), (b"\0k".to_vec(), b"\xff".to_vec(), 0));
        let get = parse_operation("get a --prefix --limit 3").expect("get").request;
        assert_matches!(get, Some(Request::RequestRange(range)) if range.limit == 3 && range.range_end == "b");
        let del = parse_operation("del a --prev-kv").expect("del").request;
        assert_matches!(del, Some(Request::RequestDeleteRange(delete)) if delete.prev_kv);
    }

    #[test]
    fn malformed_operations_are_refused() {
        for line in ["foo a", "put", "put a", "get", "get a --bogus", "put a 'b", "put a \"b", "del a b c", "help x"] {
            assert!(parse_operation(line).is_err(), "{line}");
        }
    }

    #[test]
    fn three_sections_make_a_transaction() {
        let text = "mod(\"a\") > \"0\"\n\nput b 1\nget b\n\nput a 2\n\n";
        let (request, prompts) = read(text, true);
        let request = request.expect("fine");
        assert_eq!((request.compare.len(), request.success.len(), request.failure.len()), (1, 2, 1));
        assert_eq!(prompts, "compares:\nsuccess requests (get, put, del):\nfailure requests (get, put, del):\n");
        let (request, prompts) = read("\n\n\n", false);
        assert_eq!((request, prompts), (Ok(TxnRequest::default()), String::new()));
    }

    #[test]
    fn half_a_transaction_is_refused() {
        for text in ["", "\n\n", "\nput a b", "\nput a b\n\n"] {
            assert_matches!(read(text, false).0, Err(Failure::Usage(_)), "{text:?}");
        }
    }

    #[test]
    fn only_text_after_the_third_section_is_reported() {
        let check = |rest: &'static [u8]| {
            let mut input = Lines::new(rest);
            input.read().and_then(|_| input.next_received())
        };
        assert_eq!(check(b"\n \r\n\n"), Ok(None));
        assert_eq!(check(b"\n\n \xff"), Ok(Some(3)));
    }
}
