//! Validates the flags and converts them to a [`member::config::Config`], before anything is opened.
//!
//! Each error names the flag, the problem and the fix.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use base::limits;
use connect::flags::duration;
use connect::rlimit;
use member::access::{AccessConfig, TokenKind};
use member::config::INSTANCE_ID_BYTES_MAX;
use member::config::{AutoCompaction, ClientPing, ClusterState, Config, InitialMember, Listen, PortKind};

use super::flags::ServeFlags;
use super::join::{self, ThisMachine};
use super::tls_flags::{self, Urls};
use super::urls::{self, Addresses, CLIENT_PORT, PEER_PORT, Url};
use super::{data_dir, http_flags};

/// The value of `--initial-cluster-state` for [`ClusterState::Auto`].
const AUTO: &str = "auto";
/// Minimum retention in periodic mode.
const AUTO_COMPACTION_MIN: Duration = Duration::from_secs(1);
/// Minimum keepalive interval and timeout.
const CLIENT_PING_MIN: Duration = Duration::from_secs(1);
/// The costs that bcrypt supports.
const BCRYPT_COSTS: std::ops::RangeInclusive<u32> = 4..=31;

/// Members by name, with their peer URLs.
type Cluster = BTreeMap<String, Vec<Url>>;

/// Checks `flags` and converts them.
pub(super) fn from_flags(flags: &ServeFlags) -> Result<Config, String> {
    check_name(&flags.name)?;
    check_limits(flags)?;
    let (heartbeat_interval, election_timeout) = timing(flags)?;
    check_placement(flags)?;
    let initial_cluster_state = cluster_state(flags)?;

    let data_dir = flags.data_dir.clone().unwrap_or_else(|| data_dir::default_for(&flags.name));
    let (addresses, cluster) = match flags.join.as_deref().filter(|text| !text.is_empty()) {
        Some(join) => (joining_addresses(flags, join, &data_dir)?, Cluster::new()),
        None => founding_addresses(flags, &data_dir)?,
    };
    let Addresses { name, join, listen_peer: peer_urls, advertise_peer, listen_client: client_urls, advertise_client } =
        addresses;
    let listen_client = urls::listen_addresses("listen-client-urls", &client_urls)?;
    let http = http_flags::settings(&flags.http, &flags.tls, &client_urls, &listen_client)?;
    let listen_peer = urls::listen_addresses("listen-peer-urls", &peer_urls)?;
    for Listen { address: client, .. } in &listen_client {
        if let Some(Listen { address: peer, .. }) = listen_peer.iter().find(|peer| urls::collide(client, &peer.address))
        {
            let part = if matches!(client, member::config::Address::Unix(_)) { "path" } else { "port" };
            return Err(format!(
                "--listen-client-urls and --listen-peer-urls conflict at {client} ({peer}); give one of them another \
                 {part}"
            ));
        }
    }

    let advertised: Vec<Url> = advertise_client.iter().chain(&advertise_peer).cloned().collect();
    let tls_urls = Urls { client: &client_urls, probes: &http.urls, peer: &peer_urls, advertised: &advertised };
    let (client_tls, peer_tls) = tls_flags::settings(&flags.tls, &tls_urls, &data_dir)?;
    let is_joining = !join.is_empty() || initial_cluster_state == ClusterState::Existing;
    let partitioning = super::partitioning(&flags.partitions, &data_dir, is_joining)?;
    let retention = flags.auto_compaction_retention.as_deref();
    let auto_compaction = auto_compaction(&flags.auto_compaction_mode, retention.unwrap_or("0"))?;

    Ok(Config {
        name,
        data_dir,
        client_tls,
        peer_tls,
        listen_client,
        advertise_client_urls: texts(&advertise_client),
        listen_client_http: http.listen_gateway,
        listen_http: http.listen_probes,
        socket_mode: member::config::PRIVATE_SOCKET_MODE,
        http: http.config,
        listen_peer,
        default_listeners: default_listeners(flags),
        initial_advertise_peer_urls: texts(&advertise_peer),
        wal_dir: flags.wal_dir.clone().filter(|path| !path.as_os_str().is_empty()),
        initial_cluster: cluster
            .into_iter()
            .map(|(name, urls)| InitialMember { name, peer_urls: texts(&urls) })
            .collect(),
        initial_cluster_token: flags.initial_cluster_token.clone(),
        initial_cluster_state,
        force_new_cluster: flags.force_new_cluster,
        consensus: flags.consensus,
        partitioning,
        auto: flags.partitions.auto(),
        commit_protocol: flags.partitions.commit_protocol,
        leader_priority: flags.leader_priority,
        replication_factor: flags.replication_factor,
        zone: flags.zone.clone().unwrap_or_default(),
        weight: flags.weight,
        join: texts(&join),
        join_token: flags.join_token.as_deref().map(|token| token.trim().to_owned()),
        heartbeat_interval,
        election_timeout,
        max_request_bytes: flags.max_request_bytes,
        max_txn_ops: flags.max_txn_ops,
        max_learners: flags.max_learners,
        max_concurrent_streams: flags.max_concurrent_streams,
        quota_backend_bytes: flags.quota_backend_bytes,
        auto_compaction,
        keeps_history: retention.is_some() && auto_compaction.is_none(),
        corrupt_check_interval: corrupt_check_interval(flags),
        scrub_interval: Some(flags.scrub_interval).filter(|interval| !interval.is_zero()),
        slow_request: flags
            .warning_unary_request_duration
            .or(flags.experimental_warning_unary_request_duration)
            .unwrap_or(member::config::SLOW_REQUEST),
        client_ping: client_ping(flags),
        watch_progress_interval: progress_interval(
            flags.watch_progress_notify_interval.or(flags.experimental_watch_progress_notify_interval),
        ),
        client_threads: flags.client_threads,
        descriptors_max: rlimit::descriptors(),
        cache_bytes: flags.cache_bytes,
        access: access(flags)?,
        unsafe_no_fsync: flags.unsafe_no_fsync,
    })
}

fn default_listeners(flags: &ServeFlags) -> Vec<PortKind> {
    let client = flags.listen_client_urls.is_none().then_some(PortKind::Client);
    let peer = flags.listen_peer_urls.is_none().then_some(PortKind::Peer);
    client.into_iter().chain(peer).collect()
}

/// The addresses of a member without `--join`, and the initial members.
fn founding_addresses(flags: &ServeFlags, data_dir: &Path) -> Result<(Addresses, Cluster), String> {
    let listened = |flag, text: &Option<String>, port| match text {
        Some(text) => urls::parse_list(flag, text),
        None => Ok(vec![urls::loopback(port)]),
    };
    let listen_client = listened("listen-client-urls", &flags.listen_client_urls, CLIENT_PORT)?;
    let listen_peer = listened("listen-peer-urls", &flags.listen_peer_urls, PEER_PORT)?;
    let advertise_client = advertised_client_urls(flags, listen_client.clone())?;
    let has_token = flags.join_token.as_ref().is_some_and(|token| !token.is_empty());
    if has_token && flags.initial_cluster.is_none() && !server::knows_its_cluster(data_dir) {
        // This node would otherwise found a cluster of its own, which its data directory could never leave.
        return Err(String::from("--join-token needs --join: specify the peer address of a member of the cluster"));
    }
    let (advertise_peer, cluster) = match initial_cluster(flags, listen_peer.clone()) {
        Ok(initial) => initial,
        Err(problem) if server::knows_its_cluster(data_dir) => {
            tracing::warn!(%problem, "ignoring the initial cluster flags: the data directory already belongs to a cluster");
            Default::default()
        }
        Err(problem) => return Err(problem),
    };
    let name = flags.name.clone();
    Ok((Addresses { name, join: Vec::new(), listen_peer, advertise_peer, listen_client, advertise_client }, cluster))
}

/// The addresses of a member with `--join`.
fn joining_addresses(flags: &ServeFlags, join: &str, data_dir: &Path) -> Result<Addresses, String> {
    if flags.initial_cluster.is_some() && !server::knows_its_cluster(data_dir) {
        return Err(String::from(
            "--join and --initial-cluster are mutually exclusive: use --initial-cluster to create a cluster, and \
             --join to add a node to one",
        ));
    }
    let registered = server::first_peer_url(data_dir).map_err(|error| error.to_string())?;
    let registered = registered.map(|url| urls::parse("data-dir", &url)).transpose()?;
    join::addresses(flags, join, registered.as_ref(), &ThisMachine)
}

fn check_placement(flags: &ServeFlags) -> Result<(), String> {
    let zone = flags.zone.as_deref().unwrap_or_default();
    placement::admin::check_zone(zone).map_err(|refusal| format!("--zone: {refusal}"))?;
    placement::admin::check_weight(flags.weight).map_err(|refusal| format!("--weight: {refusal}"))
}

/// The authentication settings.
fn access(flags: &ServeFlags) -> Result<AccessConfig, String> {
    let token = TokenKind::parse(&flags.auth_token, &duration).map_err(|problem| format!("--auth-token: {problem}"))?;
    let defaults = AccessConfig::default();
    let bcrypt_cost = if BCRYPT_COSTS.contains(&flags.bcrypt_cost) {
        flags.bcrypt_cost
    } else {
        let (given, used) = (flags.bcrypt_cost, defaults.bcrypt_cost);
        tracing::warn!("--bcrypt-cost: {given} is not between 4 and 31; using {used}");
        used
    };
    // As in etcd, 0 is the default.
    let token_ttl = match flags.auth_token_ttl {
        0 => defaults.token_ttl,
        seconds => Duration::from_secs(seconds),
    };
    let certificates_name_users = flags.tls.client_cert_auth;
    let requires_authentication = flags.require_auth;
    Ok(AccessConfig { token, token_ttl, bcrypt_cost, certificates_name_users, requires_authentication, ..defaults })
}

/// This member's advertised peer URLs and the initial members, which are used to create or join a cluster.
fn initial_cluster(flags: &ServeFlags, listened: Vec<Url>) -> Result<(Vec<Url>, Cluster), String> {
    let cluster = flags.initial_cluster.as_deref().map(parse_cluster).transpose()?;
    let advertised = advertised_peer_urls(flags, cluster.as_ref(), listened)?;
    let cluster = match cluster {
        // A node that is not listed can only join.
        Some(cluster) if flags.initial_cluster_state == AUTO && !cluster.contains_key(&flags.name) => {
            if flags.initial_advertise_peer_urls.is_none() {
                return Err(format!("--initial-cluster lacks '{}'; set --initial-advertise-peer-urls", flags.name));
            }
            cluster
        }
        Some(cluster) => {
            check_own_entry(&flags.name, &cluster, &advertised)?;
            cluster
        }
        None => BTreeMap::from([(flags.name.clone(), advertised.clone())]),
    };
    Ok((advertised, cluster))
}

/// Parses the retention as etcd does: a bare number means hours or revisions, and 0 keeps everything.
pub(super) fn auto_compaction(mode: &str, retention: &str) -> Result<Option<AutoCompaction>, String> {
    const FLAG: &str = "auto-compaction-retention";
    let number = retention.parse::<u32>().ok();
    match (mode, number) {
        ("periodic" | "revision", Some(0)) => Ok(None),
        ("revision", Some(kept)) => Ok(Some(AutoCompaction::Revisions(i64::from(kept)))),
        ("revision", None) => Err(format!("--{FLAG}: '{retention}' is not a number of revisions, for example 10000")),
        ("periodic", Some(hours)) => Ok(Some(AutoCompaction::Periodic(Duration::from_secs(3600 * u64::from(hours))))),
        ("periodic", None) => match duration(retention).map_err(|advice| format!("--{FLAG}: {advice}"))? {
            Duration::ZERO => Ok(None),
            shortest if shortest < AUTO_COMPACTION_MIN => {
                Err(format!("--{FLAG}: {retention} is too short for watches and snapshots; use at least 1s"))
            }
            retention => Ok(Some(AutoCompaction::Periodic(retention))),
        },
        _ => Err(format!("--auto-compaction-mode: '{mode}' is neither periodic nor revision")),
    }
}

fn check_name(name: &str) -> Result<(), String> {
    if name.is_empty() {
        return Err("--name is empty; give the member a name, for example --name one".to_owned());
    }
    if name.contains(['=', ',', '/']) || name.chars().any(char::is_control) {
        return Err(format!("--name: '{name}' contains '=', ',', '/' or a control character; use letters and digits"));
    }
    Ok(())
}

pub(super) fn check_request_bytes(bytes: usize) -> Result<(), String> {
    if bytes == 0 || bytes > limits::REQUEST_BYTES_CEILING {
        return Err(format!(
            "--max-request-bytes: {bytes} is not between 1 and {}; split larger values across several keys",
            limits::REQUEST_BYTES_CEILING
        ));
    }
    Ok(())
}

fn check_limits(flags: &ServeFlags) -> Result<(), String> {
    check_request_bytes(flags.max_request_bytes)?;
    if flags.max_txn_ops == Some(0) {
        return Err("--max-txn-ops: 0 would allow no transactions; use 128 or omit the flag".to_owned());
    }
    if flags.max_concurrent_streams == 0 {
        return Err("--max-concurrent-streams: 0 would allow no requests; omit the flag".to_owned());
    }
    Ok(())
}

/// Heartbeat and election timeout.
fn timing(flags: &ServeFlags) -> Result<(Duration, Duration), String> {
    let (heartbeat, election) = (flags.heartbeat_interval, flags.election_timeout);
    if heartbeat == 0 {
        return Err("--heartbeat-interval: 0 would flood the network; use 100".to_owned());
    }
    // One lost or late heartbeat must not be enough to unseat a leader.
    let election_min = heartbeat.saturating_mul(5);
    if election < election_min {
        return Err(format!(
            "--election-timeout: {election} ms is less than 5 times --heartbeat-interval ({heartbeat} ms); use at \
             least {election_min}"
        ));
    }
    let election_max = limits::ELECTION_TIMEOUT_MAX;
    let election = Duration::from_millis(election);
    if election > election_max {
        return Err(format!(
            "--election-timeout: {} ms exceeds the limit; use at most {}",
            election.as_millis(),
            election_max.as_millis()
        ));
    }
    Ok((Duration::from_millis(heartbeat), election))
}

/// Zero disables the check.
fn corrupt_check_interval(flags: &ServeFlags) -> Option<Duration> {
    let given = flags.corrupt_check_time.or(flags.experimental_corrupt_check_time);
    given.filter(|interval| !interval.is_zero())
}

/// Pings at least as often as requested, because a firewall may drop a connection that is idle for longer. Zero selects
/// the default.
fn client_ping(flags: &ServeFlags) -> ClientPing {
    let requested = |requested: Option<Duration>| requested.filter(|time| !time.is_zero());
    let default = ClientPing::default();
    ClientPing {
        interval: requested(flags.grpc_keepalive_interval)
            .map_or(default.interval, |interval| interval.clamp(CLIENT_PING_MIN, default.interval)),
        timeout: requested(flags.grpc_keepalive_timeout)
            .map_or(default.timeout, |timeout| timeout.max(CLIENT_PING_MIN)),
    }
}

/// Zero selects the default, and a value below the minimum is raised to it, as in etcd.
pub(super) fn progress_interval(requested: Option<Duration>) -> Duration {
    match requested {
        None | Some(Duration::ZERO) => limits::WATCH_PROGRESS_INTERVAL,
        Some(interval) => interval.max(limits::WATCH_PROGRESS_INTERVAL_MIN),
    }
}

fn cluster_state(flags: &ServeFlags) -> Result<ClusterState, String> {
    let instance = flags.instance_id.clone().filter(|id| !id.is_empty());
    let restore_from = flags.restore_from.as_deref().filter(|url| !url.is_empty());
    let restore_from = restore_from.map(|url| urls::parse("restore-from", url)).transpose()?.map(|url| url.to_string());
    match flags.initial_cluster_state.as_str() {
        AUTO => check_auto(flags, instance.as_deref()).map(|()| ClusterState::Auto { instance, restore_from }),
        _ if restore_from.is_some() => Err(String::from("--restore-from needs --initial-cluster-state auto")),
        _ if instance.is_some() => Err(String::from("--instance-id needs --initial-cluster-state auto")),
        "new" => Ok(ClusterState::New),
        "existing" => Ok(ClusterState::Existing),
        other => Err(format!("--initial-cluster-state: unknown state '{other}'; use auto, new or existing")),
    }
}

fn check_auto(flags: &ServeFlags, instance: Option<&str>) -> Result<(), String> {
    let is_set = |flag: &Option<String>| flag.as_ref().is_some_and(|text| !text.trim().is_empty());
    if is_set(&flags.join) || !is_set(&flags.initial_cluster) {
        return Err(String::from("--initial-cluster-state auto: list the nodes in --initial-cluster, and omit --join"));
    }
    if !is_set(&flags.join_token) {
        return Err(String::from("--initial-cluster-state auto needs --join-token: give all nodes the same text"));
    }
    let has_wal_dir = flags.wal_dir.as_ref().is_some_and(|path| !path.as_os_str().is_empty());
    match instance {
        Some(id) if id.len() > INSTANCE_ID_BYTES_MAX => {
            Err(format!("--instance-id is too long; use at most {INSTANCE_ID_BYTES_MAX} bytes"))
        }
        Some(_) if has_wal_dir => {
            Err(String::from("--instance-id needs the log inside the data directory, which it renames; omit --wal-dir"))
        }
        _ => Ok(()),
    }
}

fn advertised_client_urls(flags: &ServeFlags, listened: Vec<Url>) -> Result<Vec<Url>, String> {
    const FLAG: &str = "advertise-client-urls";
    if let Some(text) = &flags.advertise_client_urls {
        let urls = urls::parse_list(FLAG, text)?;
        // Clients with configured endpoints do not need this URL, but clients that discover endpoints use it.
        warn_unreachable(FLAG, urls.iter().filter(|url| url.is_wildcard()));
        return Ok(urls);
    }
    if listened.iter().any(Url::is_wildcard) {
        return Err(
            "--listen-client-urls has a wildcard address, so --advertise-client-urls must specify where clients \
                    can reach this member, for example http://10.0.0.1:2379"
                .to_owned(),
        );
    }
    Ok(listened)
}

/// This member's peer URLs: from the flag, else from the cluster list, else the listen URLs.
fn advertised_peer_urls(flags: &ServeFlags, cluster: Option<&Cluster>, listened: Vec<Url>) -> Result<Vec<Url>, String> {
    const FLAG: &str = "initial-advertise-peer-urls";
    if let Some(text) = &flags.initial_advertise_peer_urls {
        let urls = urls::parse_list(FLAG, text)?;
        warn_unreachable(FLAG, urls.iter().filter(|url| url.is_listen_only()));
        return Ok(urls);
    }
    if let Some(own) = cluster.and_then(|cluster| cluster.get(&flags.name)) {
        return Ok(own.clone());
    }
    if flags.listen_peer_urls.is_none() {
        return Ok(vec![urls::localhost(PEER_PORT)]);
    }
    if listened.iter().any(Url::is_listen_only) {
        // A single member needs no reachable address, and etcd's default yields the same member ID on every start.
        let own = urls::localhost(PEER_PORT);
        tracing::warn!("other members cannot reach this member at {own}; set --{FLAG} before adding any");
        return Ok(vec![own]);
    }
    Ok(listened)
}

/// Warns about URLs that other machines cannot connect to. They still work for a single member.
fn warn_unreachable<'a>(flag: &str, urls: impl Iterator<Item = &'a Url>) {
    for url in urls {
        tracing::warn!("--{flag}: other machines cannot connect to {url}; use an address like {}", urls::example(flag));
    }
}

/// Parses `name=url,name=url,...`; a name may come several times with different URLs.
fn parse_cluster(text: &str) -> Result<Cluster, String> {
    const FLAG: &str = "initial-cluster";
    let mut cluster: Cluster = BTreeMap::new();
    let mut owners: BTreeMap<Url, String> = BTreeMap::new();
    for item in text.split(',').map(str::trim).filter(|item| !item.is_empty()) {
        let Some((name, url)) = item.split_once('=') else {
            return Err(format!("--{FLAG}: '{item}' has no name; use for example one={item}"));
        };
        if name.is_empty() {
            return Err(format!("--{FLAG}: '{item}' has an empty name; use for example one{item}"));
        }
        let url = urls::parse(FLAG, url)?;
        if let Some(owner) = owners.insert(url.clone(), name.to_owned()) {
            return Err(format!("--{FLAG}: {url} belongs to both {owner} and {name}; every member needs its own URL"));
        }
        cluster.entry(name.to_owned()).or_default().push(url);
    }
    if cluster.is_empty() {
        return Err(format!("--{FLAG} is empty; use for example one=http://10.0.0.1:2380"));
    }
    if cluster.len() > 1 {
        if let Some(url) = owners.keys().find(|url| url.has_any_port()) {
            return Err(format!("--{FLAG}: {url} has port 0, which other members cannot connect to; use a fixed port"));
        }
        warn_unreachable(FLAG, owners.keys().filter(|url| url.is_wildcard()));
    }
    cluster.values_mut().for_each(|urls| urls.sort());
    Ok(cluster)
}

/// Checks that the member is in the list. Member IDs are derived from the list, and all members must derive the same.
fn check_own_entry(name: &str, cluster: &Cluster, advertised: &[Url]) -> Result<(), String> {
    let Some(listed) = cluster.get(name) else {
        let names: Vec<&str> = cluster.keys().map(String::as_str).collect();
        return Err(format!(
            "--initial-cluster does not contain this member, '{name}' (it has: {}); add {name}={} or correct --name",
            names.join(", "),
            texts(advertised).join(&format!(",{name}="))
        ));
    };
    if member::shared::peer_url::same_peer_urls(&texts(listed), &texts(advertised)) {
        return Ok(());
    }
    Err(format!(
        "--initial-cluster has {name}={}, but --initial-advertise-peer-urls is {}; they must match",
        texts(listed).join(","),
        texts(advertised).join(",")
    ))
}

fn texts(urls: &[Url]) -> Vec<String> {
    urls.iter().map(Url::to_string).collect()
}

#[cfg(test)]
mod tests {
    use clap::{Args, Command, FromArgMatches};
    use member::config::TlsMode;

    use super::*;

    fn convert(args: &[&str]) -> Result<Config, String> {
        let command = crate::serve::with_compatibility(ServeFlags::augment_args(Command::new("serve")));
        let command = connect::flags::go_style(command).no_binary_name(true);
        let matches = command.try_get_matches_from(args).map_err(|error| error.to_string())?;
        from_flags(&ServeFlags::from_arg_matches(&matches).map_err(|error| error.to_string())?)
    }

    fn plain(address: &str) -> Listen {
        Listen { address: member::config::Address::Tcp(address.parse().expect("address")), tls_mode: TlsMode::Plain }
    }

    fn refused(args: &[&str], expected: &str) {
        let error = convert(args).map(|_| ()).expect_err(&format!("{args:?}"));
        assert!(error.contains(expected), "{args:?}: {error}");
    }

    #[test]
    fn defaults_are_those_of_etcd() {
        let config = convert(&[]).expect("fine");
        assert_eq!(config.name, "default");
        assert_eq!(config.data_dir, Path::new("default.sinew"));
        assert_eq!(config.listen_client, [plain("127.0.0.1:2379")]);
        assert_eq!(config.listen_peer, [plain("127.0.0.1:2380")]);
        assert!(config.client_tls.is_none() && config.peer_tls.is_none());
        assert_eq!(config.advertise_client_urls, ["http://127.0.0.1:2379"]);
        assert_eq!(config.initial_advertise_peer_urls, ["http://localhost:2380"]);
        let own = InitialMember { name: "default".to_owned(), peer_urls: vec!["http://localhost:2380".to_owned()] };
        assert_eq!(config.initial_cluster, [own]);
        assert_eq!(config.initial_cluster_token, "etcd-cluster");
        assert_eq!(config.initial_cluster_state, ClusterState::New);
        assert_eq!(config.heartbeat_interval, Duration::from_millis(100));
        assert_eq!(config.election_timeout, Duration::from_millis(1000));
        assert_eq!((config.max_request_bytes, config.max_txn_ops), (1_572_864, None));
        assert!(!config.unsafe_no_fsync);
    }

    #[test]
    fn the_state_auto_needs_a_list_and_a_token_but_no_own_entry() {
        let (auto, list, token) = ("--initial-cluster-state=auto", "--initial-cluster=a=http://a:1", "--join-token=t");
        let config = convert(&[auto, list, token, "--initial-advertise-peer-urls=http://b:1", "--instance-id=i"]);
        assert_eq!(
            config.expect("fine").initial_cluster_state,
            ClusterState::Auto { instance: Some("i".into()), restore_from: None }
        );
        refused(&[auto, list, token], "set --initial-advertise-peer-urls");
        refused(&[auto, token], "list the nodes");
        refused(&[auto, list, token, "--join=a:1"], "omit --join");
        refused(&[auto, list], "needs --join-token");
        refused(&[auto, list, token, "--instance-id=i", "--wal-dir=w"], "omit --wal-dir");
        refused(&[auto, list, token, "--instance-id", &"i".repeat(256)], "at most 255 bytes");
        refused(&["--instance-id=i"], "needs --initial-cluster-state auto");
    }

    #[test]
    fn a_member_of_three_is_configured_as_in_etcd() {
        let config = convert(&[
            "--name=two",
            "--data-dir=/data",
            "--listen-client-urls=http://127.0.0.2:2379,http://127.0.0.3:2379",
            "--advertise-client-urls=http://two.example:2379",
            "--listen-peer-urls=http://127.0.0.2:2380",
            "--initial-advertise-peer-urls=http://127.0.0.2:2380",
            "--initial-cluster=two=http://127.0.0.2:2380,one=http://127.0.0.1:2380,three=http://127.0.0.3:2380",
            "--initial-cluster-state=existing",
            "--initial-cluster-token=t",
            "--unsafe-no-fsync=true",
        ])
        .expect("fine");
        assert_eq!(config.listen_client.len(), 2);
        assert_eq!(config.advertise_client_urls, ["http://two.example:2379"]);
        let names: Vec<&str> = config.initial_cluster.iter().map(|member| member.name.as_str()).collect();
        assert_eq!(names, ["one", "three", "two"]);
        assert_eq!(config.initial_cluster_state, ClusterState::Existing);
        assert!(config.unsafe_no_fsync);
    }

    #[test]
    fn own_addresses_are_found_in_the_other_flags() {
        let cluster = "--initial-cluster=default=http://127.0.0.1:7777,default=http://127.0.0.2:7777";
        let config = convert(&[cluster, "--listen-peer-urls=http://0.0.0.0:7777"]).expect("fine");
        assert_eq!(config.initial_advertise_peer_urls, ["http://127.0.0.1:7777", "http://127.0.0.2:7777"]);
        let config = convert(&["--listen-peer-urls=http://127.0.0.1:9999"]).expect("fine");
        assert_eq!(config.initial_cluster[0].peer_urls, ["http://127.0.0.1:9999"]);
        let by_name = "--initial-cluster=default=http://localhost:2380";
        convert(&[by_name, "--initial-advertise-peer-urls=http://127.0.0.1:2380"]).expect("the same address");
    }

    #[test]
    fn the_slow_request_threshold_is_configurable() {
        let slow = |args: &[&str]| convert(args).expect("fine").slow_request.as_millis();
        assert_eq!(slow(&[]), 500);
        assert_eq!(slow(&["--warning-unary-request-duration=2s"]), 2000);
        assert_eq!(slow(&["--experimental-warning-unary-request-duration=0"]), 0);
        refused(&["--warning-unary-request-duration=300"], "expected a number and a unit");
    }

    #[test]
    fn clients_are_pinged_at_least_as_often_as_configured() {
        let ping = |args: &[&str]| {
            let ping = convert(args).expect("fine").client_ping;
            (ping.interval.as_secs(), ping.timeout.as_secs())
        };
        assert_eq!(ping(&[]), (60, 20));
        assert_eq!(ping(&["--grpc-keepalive-interval=2h", "--grpc-keepalive-timeout=0s"]), (60, 20));
        assert_eq!(ping(&["--grpc-keepalive-interval=10s", "--grpc-keepalive-timeout=5s"]), (10, 5));
    }

    #[test]
    fn the_election_timeout_must_allow_for_a_lost_heartbeat() {
        convert(&["--heartbeat-interval=200"]).expect("exactly five times");
        refused(&["--heartbeat-interval=201"], "at least 1005");
        refused(&["--heartbeat-interval=0"], "use 100");
        refused(&["--election-timeout=50001"], "at most 50000");
        convert(&["--election-timeout=50000"]).expect("exactly the limit");
    }

    #[test]
    fn a_lone_member_needs_no_address_that_others_can_reach() {
        // The exact command that etcd's release notes give for running in a container.
        let config = convert(&[
            "--name=s1",
            "--data-dir=/etcd-data",
            "--listen-client-urls=http://0.0.0.0:2379",
            "--advertise-client-urls=http://0.0.0.0:2379",
            "--listen-peer-urls=http://0.0.0.0:2380",
            "--initial-advertise-peer-urls=http://0.0.0.0:2380",
            "--initial-cluster=s1=http://0.0.0.0:2380",
            "--initial-cluster-token=tkn",
            "--initial-cluster-state=new",
            "--log-level=info",
            "--log-outputs=stderr",
        ]);
        let config = config.expect("fine");
        assert_eq!(config.advertise_client_urls, ["http://0.0.0.0:2379"]);
        assert_eq!(config.initial_advertise_peer_urls, ["http://0.0.0.0:2380"]);
        for listened in ["http://0.0.0.0:2380", "http://127.0.0.1:0", "http://localhost:0"] {
            let config = convert(&[&format!("--listen-peer-urls={listened}")]).expect("fine");
            assert_eq!(config.initial_advertise_peer_urls, ["http://localhost:2380"], "{listened}");
        }
    }

    #[test]
    fn addresses_that_cannot_work_are_refused() {
        refused(&["--listen-client-urls=http://0.0.0.0:2379"], "--advertise-client-urls must specify");
        refused(&["--initial-cluster=default=http://127.0.0.1:0,b=http://127.0.0.1:1"], "port 0");
        refused(&["--listen-peer-urls=http://127.0.0.1:2379"], "another port");
        refused(&["--listen-client-urls=unix://a", "--listen-peer-urls=unix:a"], "another path");
        refused(&["--listen-client-urls=unixs://a"], "needs a certificate");
        refused(&["--listen-client-urls=https://127.0.0.1:2379"], "needs a certificate");
    }

    #[test]
    fn cluster_lists_that_contradict_themselves_are_refused() {
        refused(&["--initial-cluster=one=http://127.0.0.1:2380"], "add default=http://localhost:2380");
        refused(
            &["--initial-cluster=default=http://127.0.0.1:1,b=http://127.0.0.1:1"],
            "belongs to both default and b",
        );
        refused(&["--initial-cluster=http://127.0.0.1:2380"], "has no name");
        refused(&["--initial-cluster==http://127.0.0.1:2380"], "empty name");
        refused(&["--initial-cluster="], "is empty");
        let other = "--initial-advertise-peer-urls=http://127.0.0.1:2";
        refused(&["--initial-cluster=default=http://127.0.0.1:1", other], "they must match");
        refused(&["--initial-cluster-state=old"], "new or existing");
    }

    #[test]
    fn history_is_kept_as_etcd_reads_the_flags() {
        let hours = |hours: u64| Some(AutoCompaction::Periodic(Duration::from_secs(3600 * hours)));
        let table = [
            ("periodic", "0", None),
            ("periodic", "0s", None),
            ("periodic", "2", hours(2)),
            ("periodic", "90m", Some(AutoCompaction::Periodic(Duration::from_secs(5400)))),
            ("revision", "0", None),
            ("revision", "1000", Some(AutoCompaction::Revisions(1000))),
        ];
        for (mode, retention, expected) in table {
            assert_eq!(auto_compaction(mode, retention), Ok(expected), "{mode} {retention}");
        }
    }

    #[test]
    fn invalid_values_are_refused() {
        refused(&["--auth-token=magic"], "--auth-token: 'magic' is neither");
        refused(&["--auth-token=jwt,sign-method=RS256,priv-key=nowhere"], "priv-key: cannot read nowhere");
        assert_eq!(convert(&["--bcrypt-cost=99"]).expect("fine").access.bcrypt_cost, 10, "as in etcd");
        refused(&["--replication-factor=2"], "use 1, 3, 5 or all");
        refused(&["--weight=0"], "--weight: ");
        refused(&[&format!("--zone={}", "z".repeat(100))], "--zone: ");
        refused(&["--join-token=t"], "--join-token needs --join");
        refused(&["--join=127.0.0.1:1", "--initial-cluster=default=http://127.0.0.1:2"], "mutually exclusive");
        refused(&["--name="], "is empty");
        refused(&["--name=a=b"], "letters and digits");
        refused(&["--max-request-bytes=0"], "not between 1");
        refused(&["--quota-backend-bytes=8GX"], "optional unit");
        assert_eq!(convert(&["--quota-backend-bytes=0x100000000"]).expect("fine").quota_backend_bytes, 1 << 32);
        refused(&["--max-txn-ops=0"], "no transaction");
        refused(&["--auto-compaction-mode=never"], "neither periodic nor revision");
        refused(&["--auto-compaction-retention=soon"], "expected a number and a unit");
        refused(&["--auto-compaction-retention=5ms"], "at least 1s");
        refused(&["--auto-compaction-mode=revision", "--auto-compaction-retention=1h"], "not a number of revisions");
        refused(&["--elektion-timeout=1"], "--election-timeout");
    }
}
