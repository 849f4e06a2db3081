//! Generates `metadata.md` from tables that must list exactly the keys in the server's source.

use api::ErrorCode;

use super::literals::{self, Literal};
use super::markdown::{codes, table};

const INTRODUCTION: &str = "# Request and response metadata

Sinew's extensions to etcd's calls are gRPC metadata, so they need no special [client](../clients.md). With the
[JSON gateway](../http.md), a key is an HTTP header, with or without the prefix `Grpc-Metadata-`. A call ignores the keys
that do not apply to it. It fails with `InvalidArgument` if a `sinew-` option has an invalid value, or if one that cannot
be repeated has two different values.
";

const ERROR_CODES: &str = "
## Error codes

These are the values of `sinew-error`. They never change, but a later release may add more; see
[error codes](../guarantees.md#error-codes).
";

/// Name, values and meaning.
type Key = [&'static str; 3];

const REQUESTS: &[Key] = &[
    [
        "sinew-consistency",
        "`strong` (default), `bounded=AGE`, `session=REVISION`, `snapshot`, `eventual`",
        "The [consistency level](../consistency.md#reads) of a `Range`, a `RangeStream`, or a `Txn` without writes or \
         fences. Overrides the field `serializable`",
    ],
    [
        "sinew-ack",
        "`majority` (default), `all`",
        "Which members must [confirm](../consistency.md#writes) a `Put`, `DeleteRange`, `Txn` or `LeaseRevoke`",
    ],
    [
        "sinew-commit",
        "`parallel`, `two-phase`, `three-phase`",
        "The [commit protocol](../transactions.md#commit-protocols) of a cross-partition write. Overrides \
         `--commit-protocol`",
    ],
    [
        "sinew-fence",
        "`KEY=TOKEN`",
        "A [fence](../locks.md#fences): a `Put`, `DeleteRange` or `Txn`, or a call that changes a job or a queue, is \
         applied only if KEY exists with the create revision TOKEN. Can be repeated, and all must hold. A `Work` \
         stream ends when one does not",
    ],
    ["sinew-fence-bin", "`KEY=TOKEN`, in base64 on the wire", "The same for a key that is not printable ASCII"],
    [
        "sinew-large-txn",
        "`true`, `false` (default)",
        "Lifts the default [limit](../limits.md#transactions) of 128 operations of a `Txn`, unless `--max-txn-ops` is set",
    ],
    [
        "sinew-exempt",
        "`true`",
        "[Exempts](../quotas.md#exempt-commands) the call from rate limits, the quotas of prefixes and the refusal of \
         reads [after a switch](../standby.md#the-old-cluster), if its user has the role `root` or authentication is \
         disabled. It is ignored for other users, and with any other value",
    ],
    ["token", "a token from `Authenticate`", "Identifies the [user](../users.md)"],
    ["authorization", "`TOKEN` or `Bearer TOKEN`", "The same, if `token` is absent"],
    ["hasleader", "`true`", "Fails the call, or ends the stream, with `Unavailable` if the member has no leader"],
    [
        "client-api-version",
        "`MAJOR.MINOR`",
        "Sent by etcd's Go client, and counted in the metrics. With `3.4` or `3.5`, a learner refuses calls with the \
         status code of those versions",
    ],
    [
        "grpc-timeout",
        "up to 8 digits and a unit: `H`, `M`, `S`, `m`, `u` or `n`",
        "The deadline of the call. A write that exceeds it has an [unknown outcome](../guarantees.md#write-outcomes)",
    ],
];

const RESPONSES: &[Key] = &[
    ["sinew-fence-token", "a revision", "From `Lock` and `Campaign`: the holder's [fencing token](../locks.md#fences)"],
    [
        "sinew-staleness-ms",
        "milliseconds",
        "From an [edge](../edge.md) that read its copy: the response reflects every write that was acknowledged more \
         than this long ago",
    ],
    [
        "sinew-history",
        "a history ID",
        "From a gRPC health check, and from an edge to one that follows it: the history of the data that is served. \
         Clients use it to [recognize their cluster](../production.md#host-names)",
    ],
    ["sinew-error", "an [error code](#error-codes)", "From a failed call: identifies an error that etcd does not have"],
    ["sinew-limit", "the name of a limit", "From a call that a [rate limit or a quota](../quotas.md) has refused"],
    [
        "sinew-superseded",
        "`true`",
        "With the error code `fenced`: the [switch](../standby.md#the-old-cluster) is committed; use the new cluster",
    ],
    ["grpc-retry-pushback-ms", "milliseconds", "After `too many requests`: the time to wait before a retry"],
    ["grpc-status", "a gRPC status code", "The [outcome](../guarantees.md#write-outcomes) of the call"],
];

const COMPRESSION: &[Key] = &[
    ["grpc-encoding", "`gzip`, `identity`", "The compression of the sender's messages"],
    ["grpc-accept-encoding", "a list of encodings", "The compression that the sender accepts"],
];

const INTERNAL: &[Key] = &[
    [
        "grpcgateway-accept",
        "any",
        "Marks a request from a proxy or an edge, whose certificate must not identify a user",
    ],
    ["sinew-via", "the ID of an edge", "Added by each edge that a request passes through, to detect loops"],
    ["sinew-follower", "`true`", "Marks the requests with which an edge updates its copy"],
];

/// Literals that only resemble keys: the names of threads and of a role.
const NOT_KEYS: &[&str] = &["sinew-audit", "sinew-memory", "sinew-schedules"];

pub(super) fn page(literals: &[Literal]) -> Result<String, String> {
    let (mut page, mut listed) = (INTRODUCTION.to_owned(), NOT_KEYS.to_vec());
    for (title, keys) in [
        ("Requests", REQUESTS),
        ("Responses", RESPONSES),
        ("Both directions", COMPRESSION),
        ("Between servers", INTERNAL),
    ] {
        listed.extend(keys.iter().map(|key| key[0]));
        let rows = keys.iter().map(|&[name, values, meaning]| [codes([name]), values.to_owned(), meaning.to_owned()]);
        page += &format!("\n## {title}\n{}", table(["key", "values", "meaning"], rows));
    }
    let rows = ErrorCode::ALL.iter().map(|code| [codes([code.name()]), code.meaning().trim_end_matches('.').into()]);
    page += &format!("{ERROR_CODES}{}", table(["code", "meaning"], rows));
    literals::compare(&literals.iter().filter(|literal| is_key(literal)).collect::<Vec<_>>(), &listed, file!())?;
    Ok(page)
}

fn is_key(literal: &Literal) -> bool {
    let is_served = literal.is_in_server()
        || ["crates/core/node/", "crates/core/procedures/", "crates/core/base/", "crates/client/sinew_api/"]
            .iter()
            .any(|path| literal.location.starts_with(path));
    let has_prefix = ["sinew-", "grpc-"].iter().any(|prefix| literal.text.starts_with(prefix));
    let mentions = |words: &[&str]| words.iter().any(|word| literal.contexts.iter().any(|code| code.contains(word)));
    let accessors = ["get(", "get_all(", "_bin(", "contains_key(", "insert(", "append(", "remove(", "(metadata,"];
    let is_accessed = mentions(&["metadata", "headers"]) && literal.follows(&accessors);
    let is_declared = mentions(&["_HEADER:", "TOKEN_HEADERS:"]) || literal.follows(&["HeaderName::from_static("]);
    // These modules handle the standard headers of browsers, which never reach a call.
    let is_plain_http = ["/http/", "/console/"].iter().any(|module| literal.location.contains(module));
    is_served && !literal.text.ends_with('-') && (has_prefix || (!is_plain_http && (is_accessed || is_declared)))
}

#[test]
fn new_key_must_be_documented() {
    for code in [
        r#"const KEY: &str = "sinew-planted";"#,
        r#"request.metadata().get("planted")"#,
        r#"parse_option(metadata, "planted")"#,
        r#"const KEY: &str = "planted"; response.metadata_mut().insert(KEY, value)"#,
        r#"static KEY: HeaderName = HeaderName::from_static("planted");"#,
    ] {
        let error = page(&literals::planted(code)).unwrap_err();
        assert!(error.contains("planted` is not documented"), "{code}: {error}");
    }
}
