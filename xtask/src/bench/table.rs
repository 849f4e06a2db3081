//! The table of cases. `side` describes their steps, and the load programs the operations.
//!
//! Invariant: a case can run alone and repeatedly, and leaves all keys of its group in place. Within a group, the cases
//! that leave the most behind come last.

use super::cases::Figure::{Both, Client, Idle, Servers};
use super::cases::{Case, Group, Pair};
use crate::deployment::{BY_DIRECTORY, ONE_PARTITION, SECURED, SIX_NODES, Setup};

const ETCD: Setup = Setup::plain("");
const PAIRS: &[Pair] = &[
    pair("one-member", Setup { size: 1, ..ONE_PARTITION }, Setup { size: 1, ..ETCD }),
    Pair { ranges: 8, ..pair("six-nodes", Setup { automatic_keys: 0, ..SIX_NODES }, ETCD) },
];
const THREE_MEMBERS: Pair = pair("three-members", ONE_PARTITION, ETCD);
const RECOMMENDED: &[Pair] = &[THREE_MEMBERS, pair("six-automatic", SIX_NODES, ETCD)];
const MANY_PARTITIONS: Setup = Setup::plain("serve --partitions=256 --partition-rule==keys");
const SPREAD: Setup = Setup { size: 30, ..Setup::plain("serve --partitions=256 --replication-factor=3") };

const FILL: &str = "grpc fill";
const PREFILL: &str = "bench --workload=get --prefill --total=1 --timeout=1m";
const LIMITS: &str = "ours 100x ctl limit set l{nth} --prefix=p{nth}/ --writes-per-second=10000000 \
    --reads-per-second=10000000 --bytes=1TB => l{nth}; bench --prefix=p50/ --workload=get --prefill --total=1";
/// Leaders move to their preferred nodes during the slow load.
const PLACE: &str = "ours ctl node list --wait => node0; bench --directories=1000 --rate=300 --total=1500; sleep 5";
const HAS_ALL_KEYS: &str = "grpc get span={keys} count-only";
const SAVE: &str = "ctl snapshot save {folder}/snapshot --endpoints={leader} => saved";
const BACKUP: &str = "ours spawn ctl backup run {folder}/archive --flush-every=100ms; \
    ours until ctl backup list {folder}/archive -w json => \"snapshots\":1";
const EDGE: &str = "ours spawn ctl edge --prefix=bench/ --upstream={leader} --data-dir={folder}/edge \
    --listen-client-urls=http://{spare}; theirs spawn server grpc-proxy start --endpoints={leader} \
    --listen-addr={spare} --data-dir={folder}/proxy; until ctl get {last} --endpoints={spare} => {last}; \
    grpc connect endpoint={spare}";

#[rustfmt::skip]
pub(super) const GROUPS: &[Group] = &[
    group("reads", 50_000, FILL, &[
        Case::new(Idle, "idle", "sleep 2"),
        server("get", "grpc get count=2000 clients=64"),
        server("get-single", "grpc get count=300"),
        server("get-serializable", "grpc get count=2000 clients=64 serializable"),
        server("get-serializable-single", "grpc get count=300 serializable"),
        server("range-50", "grpc get count=500 clients=16 span=50"),
        server("range-all", "grpc get count=2 span={keys}"),
        server("range-pages", "grpc get count=2 span=20000~ limit=500 pages"),
        server("range-first-10", "grpc get count=60 span=20000~ limit=10"),
        server("range-last-10", "grpc get count=12 span=20000~ limit=10 descending"),
        server("range-keys-only", "grpc get count=6 span=20000~ keys-only"),
        server("range-count", "grpc get count=60 span=20000~ count-only"),
        server("txn-gets", "grpc txn count=60 width=120~ gets"),
        server("status", "grpc status count=300"),
        server("hashkv", "grpc hashkv count=6"),
        server("json-get", r#"grpc post count=600 clients=16 path=/v3/kv/range body={"key":$key} expect="value""#),
        server("json-range", r#"grpc post count=12 span=2000~ path=/v3/kv/range body={"key":$key,"range_end":$end} expect="value" times=2000~"#),
        server("console-keys", r#"ours grpc post count=24 span=50 path=/console/api/keys body={"prefix":$prefix} expect="value" times=50; theirs grpc post count=24 span={keys} path=/v3/kv/range body={"key":$key,"range_end":$end,"limit":50} expect="value" times=50"#),
        server("console-value", r#"ours grpc post count=300 path=/console/api/value body={"key":$key} expect="value"; theirs grpc post count=300 path=/v3/kv/range body={"key":$key} expect="value""#),
        server("console-overview", "ours grpc post count=120 path=/console/api/overview body={} expect=available; theirs grpc post count=120 path=/v3/maintenance/status body={} expect=leader; theirs grpc post count=120 path=/v3/cluster/member/list body={} expect=members"),
        server("range-11-old", "grpc get count=300 span=11 old").after(&["grpc mark; grpc txn count=100~ width=100"]),
        server("range-all-old", "grpc get count=2 span={keys} old").after(&["grpc mark; grpc txn count=100~ width=100"]),
    ]),
    group("writes", 20_000, FILL, &[
        server("put", "grpc put count=2000 clients=64"),
        server("put-single", "grpc put count=120"),
        server("put-prev", "grpc put count=1000 clients=64 prev"),
        server("json-put", r#"grpc post count=400 clients=16 path=/v3/kv/put body={"key":$key,"value":$value} expect=revision"#),
        server("json-txn", r#"grpc post count=300 clients=16 path=/v3/kv/txn body={"success":[{"request_put":{"key":$key,"value":$value}}]} expect=succeeded"#),
        server("txn-2", "grpc txn count=600 clients=64"),
        server("txn-cas", "grpc cas count=600 clients=64"),
        server("txn-puts", "grpc txn count=30 width=120~"),
        server("txn-deletes", "grpc txn count=30 width=120~ deletes").then(FILL),
        server("delete-key", "grpc delete count=1000 clients=64").then(FILL),
        server("delete-prefix", "grpc delete span={keys}").then(FILL),
        server("delete-prefix-prev", "grpc delete span={keys} prev").then(FILL),
    ]),
    group("values", 200, "", &[
        server("large-put", "grpc put keys=20 count=20 value=1000000~"),
        server("large-get", "grpc get keys=20 count=60 value=1000000~").after(&["grpc fill keys=20 value=1000000~"]),
        server("large-keys-only", "grpc get keys=20 count=60 span=20 keys-only").after(&["grpc fill keys=20 value=1000000~"]),
        server("large-count", "grpc get keys=20 count=120 span=20 count-only").after(&["grpc fill keys=20 value=1000000~"]),
        server("large-delete", "grpc delete keys=20 count=20").after(&["grpc fill keys=20 value=1000000~"]),
    ]),
    group("maintenance", 30_000, FILL, &[
        Case::new(Both, "snapshot-save", SAVE),
        client("snapshot-restore", "2x utl snapshot restore {folder}/snapshot --data-dir={folder}/restored-{nth} => estored").after(&[SAVE]),
        client("snapshot-export", "ours utl snapshot export --format=etcd {folder}/snapshot {folder}/export => keys; theirs utl snapshot restore {folder}/snapshot --data-dir={folder}/restored-{nth} => estored").after(&[SAVE]),
        Case::new(Both, "backup-snapshot", "ours spawn ctl backup run {folder}/archive; ours until ctl backup list {folder}/archive -w json => \"snapshots\":1; theirs ctl snapshot save {folder}/snapshot --endpoints={leader} => saved"),
        server("defragment", "grpc defragment").then(HAS_ALL_KEYS),
        server("compact-little", "grpc compact physical").after(&["grpc put; grpc compact physical; grpc put count=100 clients=16"]).then(HAS_ALL_KEYS),
        server("compact-fifth", "grpc compact; sleep 1").after(&["grpc txn count=60~ width=100"]).then(HAS_ALL_KEYS),
        server("compact-deleted", "grpc compact physical").after(&["grpc delete span=24000~"]).then(FILL),
        server("start-empty", "start empty"),
        server("start-again", "start members").after(&["stop"]).then(HAS_ALL_KEYS),
    ]),
    group("coordination", 2_000, FILL, &[
        // It is first, because etcd 3.5.30 can stop passing the lock on after the other cases.
        server("lock-contended", "grpc lock count=100 keys=1 clients=20~").after(&["grpc grant count=100 clients=16"]),
        Case::new(Idle, "idle-watches", "sleep 2").after(&["grpc watch count=2000~"]),
        server("election-proclaim", "grpc observe count=20 observers=200~").after(&["grpc grant"]),
        server("election-campaign", "grpc elect count=60").after(&["grpc grant count=60 clients=16"]),
        server("lock-free", "grpc lock count=100").after(&["grpc grant count=100 clients=16"]),
        server("watch-create", "grpc watch count=2000~"),
        server("watch-streams", "grpc watch count=500~ streams=500~"),
        server("watch-event", "grpc put count=200; grpc receive count=200").after(&["grpc watch count=2000~"]),
        server("watch-fan-out", "grpc put count=60; grpc receive count=12000~").after(&["grpc watch count=200~ streams=200~ all"]),
        server("watch-history", "grpc watch all old; grpc receive count=10000~").after(&["grpc mark; grpc txn count=100~ width=100"]),
        server("json-watch", r#"grpc post count=6 span={keys} stream path=/v3/watch body={"create_request":{"key":$key,"range_end":$end,"start_revision":$next}} expect="value" times=2000~"#).after(&["grpc mark; grpc fill"]),
        server("lease-revoke", "grpc revoke count=100").after(&["grpc grant count=100 clients=16; grpc put count=100 clients=16 leased suffix=/revoked"]).then("grpc inspect count=100 clients=16 gone"),
        server("lease-revoke-keys", "grpc revoke").after(&["grpc grant; grpc txn count=20~ width=100 leased suffix=/revoked"]).then("grpc inspect gone"),
        server("lease-expire", "grpc grant count=1000~ clients=64 ttl=2 put suffix=/expired; sleep 3").then("grpc inspect count=100 clients=16 gone"),
        server("lease-attach", "grpc txn count=20~ width=100 leased suffix=/attached").after(&["grpc grant"]).then("grpc inspect width=2000~"),
        server("lease-grant", "grpc grant count=2000~ clients=64"),
        server("lease-first-put", "grpc put count=1000~ clients=64 leased suffix=/first").after(&["grpc grant count=1000~ clients=64"]),
        server("lease-next-put", "grpc put count=1000~ clients=64 leased suffix=/next").after(&["grpc grant count=1000~ clients=64 put suffix=/next"]),
        server("lease-renew", "grpc renew count=64 clients=64 width=30").after(&["grpc grant count=64 clients=64"]),
        server("lease-inspect", "grpc inspect count=1000 clients=64").after(&["grpc grant count=64 clients=64"]),
        server("lease-list", "grpc leases count=30").after(&["grpc grant count=1000~ clients=64"]),
        Case::new(Idle, "idle-leases", "sleep 2").after(&["grpc grant count=1000~ clients=64"]),
    ]),
    group("auth", 1_000, "grpc fill; grpc secure", &[
        server("auth-get", "grpc get count=1000 clients=64").after(&["grpc connect user=user"]),
        server("auth-put", "grpc put count=1000 clients=64").after(&["grpc connect user=user"]),
        server("auth-txn", "grpc txn count=24 width=100").after(&["grpc connect user=user"]),
        server("auth-watch", "grpc watch count=1000~").after(&["grpc connect user=user"]),
        server("auth-login", "grpc authenticate count=2").after(&["grpc connect user=root connections=1"]),
        server("auth-role", "grpc add-role count=30").after(&["grpc connect user=root connections=1"]),
        server("auth-user", "grpc add-user count=60 suffix=-{round}").after(&["grpc connect user=root connections=1; grpc add-user count=500~ clients=16 suffix=/{round}"]),
    ]),
    group("clients", 10_000, FILL, &[
        client("command-version", "3x ctl version => version"),
        client("command-get", "3x ctl get {last} => {last}"),
        client("command-put", "3x ctl put other value => OK"),
        client("command-txn", "3x ctl txn < \nput other value\n\n\n => SUCCESS"),
        client("command-lock", "3x ctl lock other -- echo held => held"),
        client("command-lease", "3x ctl lease grant 86400 => granted"),
        client("command-status", "3x ctl endpoint status => {leader}"),
        client("command-list", "2x ctl get --prefix bench/ => {last}"),
        client("command-list-json", "2x ctl get --prefix bench/ -w json => \"count\":{keys}"),
        client("command-list-fields", "2x ctl get --prefix bench/ -w fields => {last}"),
        client("rust-get", "rust get count=300"),
        client("rust-get-64", "rust get count=2000 clients=64"),
        client("rust-put", "rust put count=200"),
        client("rust-txn", "rust cas count=50 width=100~"),
        client("rust-list", "rust get count=5 span=10000~"),
        client("rust-events", "grpc fill keys=2000~; rust receive count=2000~").after(&["rust watch all"]),
        client("rust-lock", "theirs rust grant count=40; rust lock count=40; theirs rust revoke count=40"),
        client("python-get-blocking", "python get count=300 blocking"),
        client("python-get", "python get count=300"),
        client("python-get-64", "python get count=1000 clients=64"),
        client("python-put", "python put count=150"),
        client("python-txn", "python cas count=40 width=100~"),
        client("python-list-short", "python list count=100 span=100~"),
        client("python-list", "python list count=3 span=10000~"),
        client("python-events", "grpc fill keys=2000~; python receive count=2000~").after(&["python watch"]),
        Case::new(Both, "edge-get", "grpc get count=2000 clients=64 serializable").after(&[EDGE]),
        Case::new(Both, "edge-watch", "grpc put count=60; grpc receive count=12000~").after(&[EDGE, "grpc watch count=200~ streams=200~ all"]),
        Case::new(Both, "backup-changes", "grpc put count=2000 clients=64; sleep 0.3").after(&[BACKUP, "theirs spawn ctl watch --prefix bench/"]),
        client("backup-extract", "ours utl backup extract {folder}/archive {folder}/extracted => revision; theirs utl snapshot restore {folder}/snapshot --data-dir={folder}/restored-{nth} => estored").after(&[SAVE, BACKUP]),
        Case::new(Both, "migrate", "ours ctl migrate --from={leader} --finish --fence-source=false --endpoints={target} => revision; theirs spawn ctl make-mirror --prefix=new-{round}/ {target}; theirs until ctl get --prefix new-{round}/ --count-only -w fields --endpoints={target} => : 1000~").after(&[SAVE, "ours start standby; theirs start empty; grpc put count=1000~ clients=16 prefix=new-{round}/"]).then("ctl get --prefix new-{round}/ --count-only -w fields --endpoints={target} => : 1000~"),
    ]),
    group("tasks", 4_000, FILL, &[
        server("queue-add", "ours rust add name=added count=2000~ clients=64; theirs grpc put count=2000~ clients=64"),
        server("queue-run", "ours rust work-queue name=run count=4000~ clients=64; theirs grpc cas count=4000~ clients=64").after(&["ours rust add name=run count=4000~ clients=64"]),
        server("queue-run-single", "ours rust work-queue name=single count=100; theirs grpc cas count=100").after(&["ours rust add name=single count=100 clients=16"]),
        server("job-submit", "ours rust submit name=submitted-{round} count=4000~; theirs grpc fill count=4000~"),
        server("job-run", "ours rust work-job name=job-{round} count=4000~ clients=64; theirs grpc cas count=4000~ clients=64").after(&["ours rust submit name=job-{round} count=4000~"]),
        client("rust-worker", "ours rust work-queue name=rust count=2000~ clients=64; theirs rust cas count=2000~ clients=64").after(&["ours rust add name=rust count=2000~ clients=64"]),
        client("python-worker", "ours python work width=2000~; theirs python cas count=2000~ clients=64").after(&["ours rust add name=python count=2000~ clients=64"]),
        client("python-add", "ours python add count=100; theirs python put count=100").then("ours python work width=100"),
        client("command-queue-add", "ours 3x ctl queue add commands payload --id=task-{round}-{nth} => task-; theirs 3x ctl put other value => OK").after(&["ours ctl queue create commands => tries"]),
        Case::new(Idle, "idle-queues", "sleep 5").after(&["ours rust queue name=empty count=200~ clients=16; sleep 11"]),
    ]),
    timed(RECOMMENDED, group("steady", 40_000, FILL, &[
        server("steady-put", "grpc put clients=64 seconds={seconds}").labelled("put"),
        server("steady-get", "grpc get clients=64 seconds={seconds}").labelled("linearizable get"),
        server("steady-range", "grpc get span=50 clients=64 seconds={seconds}").labelled("range of 50 keys"),
        server("steady-cas", "grpc cas clients=64 seconds={seconds}").labelled("compare-and-swap"),
        server("steady-txn", "grpc txn clients=64 seconds={seconds}").labelled("two-key transaction"),
        server("steady-lease", "grpc grant put clients=64 seconds={seconds}").labelled("lease grant and put"),
    ])),
    timed(RECOMMENDED, group("saturation", 40_000, FILL, &[
        server("saturated-put", "bench --workload=put --clients=2048 --connections=24"),
        server("saturated-get", "bench --workload=get --clients=2048 --connections=24"),
        server("saturated-txn", "bench --workload=txn --clients=2048 --connections=24"),
    ])),
    timed(&[THREE_MEMBERS], group("features", 10_000, FILL, &[
        server("gateway-put", "bench --gateway"),
        server("leader-put", "bench --clients=1"),
        server("follower-get", "bench --workload=get --clients=1 --endpoints={follower}"),
        server("watch-500", "bench --workload=watch --clients=8 --rate=50 --watchers=500"),
    ])),
    timed(&[THREE_MEMBERS], group("features", 40, "", &[server("put-1mb", "bench --clients=8 --value-size=1000000")])),
    timed(&[pair("tls", SECURED, Setup { is_secured: true, ..ETCD })], group("features", 10_000, PREFILL, &[
        server("tls-put", "bench"),
    ])),
    timed(&[pair("16-partitions", BY_DIRECTORY, ONE_PARTITION)], group("partitions", 10_000, "", &[
        server("put-16", "bench --directories=64"),
    ])),
    timed(&[pair("256-partitions", MANY_PARTITIONS, ONE_PARTITION)], group("partitions", 200_000, PREFILL, &[
        server("range-256-uncached", "bench --workload=range --range-keys=50 --clients=16"),
    ])),
    timed(&[pair("three-members", ONE_PARTITION, ONE_PARTITION)], group("limits", 10_000, LIMITS, &[
        server("limited-put", "bench --prefix=p50/"),
        server("limited-get", "bench --prefix=p50/ --workload=get"),
    ])),
    // The records of finished transactions are deleted within 34 s, which is part of their cost.
    timed(RECOMMENDED, group("records", 40_000, FILL, &[server("settled-txn", "bench --workload=txn --clients=2048 --connections=24; ours sleep 34")])),
    timed(&[pair("10-nodes", Setup { size: 10, ..SPREAD }, ETCD), pair("30-nodes", SPREAD, ETCD)], group("many-nodes", 1_000, PLACE, &[
        Case::new(Idle, "many-idle", "sleep {seconds}"),
        server("many-put", "bench --directories=1000 --connections=60 --rate=200"),
        server("many-get", "bench --directories=1000 --connections=60 --rate=200 --workload=get"),
        server("many-txn", "bench --directories=1000 --connections=60 --rate=200 --workload=txn"),
        server("many-lease", "bench --directories=1000 --connections=60 --rate=20 --workload=lease"),
    ])),
    timed(&[pair("three-members", ONE_PARTITION, ONE_PARTITION)], group("consistency", 10_000, FILL, &[
        server("bounded", "ours bench --workload=get --metadata=sinew-consistency=bounded=1s; theirs bench --workload=get"),
        server("eventual", "ours bench --workload=get --metadata=sinew-consistency=eventual; theirs bench --workload=get"),
        server("ack-all", "ours bench --metadata=sinew-ack=all; theirs bench"),
    ])),
];

const fn pair(name: &'static str, ours: Setup, theirs: Setup) -> Pair {
    Pair { name, ours, ranges: 1, theirs }
}

const fn group(name: &'static str, keys: u64, preparation: &'static str, cases: &'static [Case]) -> Group {
    Group { name, is_timed: false, pairs: PAIRS, keys, preparation, cases }
}

const fn timed(pairs: &'static [Pair], group: Group) -> Group {
    Group { is_timed: true, pairs, ..group }
}

const fn server(name: &'static str, measured: &'static str) -> Case {
    Case::new(Servers, name, measured)
}

const fn client(name: &'static str, measured: &'static str) -> Case {
    Case::new(Client, name, measured)
}
