//! The members of the demo: their configurations, and which of them run.
//!
//! Invariant: a kept cluster resumes with the members that it had. Next to a member's directory, the file `NAME.joined`
//! records that it was added and holds its zone, and `NAME.removed` records that it was removed.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::{fs, io};

use base::limits;
use clap::{Args as _, Command, FromArgMatches as _};
use connect::{Client, Failure, Globals, rlimit};
use kernel::Protocol;
use member::config::{ClientPing, ClusterState, Config, InitialMember, Listen, TlsMode};
use member::shared::readiness::Readiness;
use placement::Partitioning;
use tokio::sync::watch;
use txn::CommitProtocol;

use super::ports::{PortChoice, Ports};
use crate::cert::Made;
use crate::running_server::Member;
use crate::signals::Monitor;

/// Maximum number of members, including removed ones. More would only compete for the same CPUs.
pub(super) const NODES_MAX: u16 = 9;
/// Cached data per member, in bytes: several members share one machine.
const CACHE_BYTES: u64 = 32 * 1024 * 1024;

/// What all members have in common.
pub(super) struct Blueprint {
    pub(super) directory: PathBuf,
    pub(super) founders: Vec<Ports>,
    pub(super) port_choice: PortChoice,
    pub(super) consensus: Option<Protocol>,
    pub(super) partitioning: Option<Partitioning>,
    pub(super) auto: Option<placement::Auto>,
    pub(super) commit_protocol: CommitProtocol,
    pub(super) certificates: Option<Made>,
}

/// The members that the demo has had, by their number from 0.
pub(super) struct Members {
    blueprint: Blueprint,
    slots: BTreeMap<u16, Slot>,
    monitor: Monitor,
    is_stopping: bool,
}

struct Slot {
    ports: Ports,
    config: Config,
    running: Option<Member>,
}

impl Members {
    /// Starts the founders, and the members that earlier runs have added.
    pub(super) fn start(blueprint: Blueprint, monitor: Monitor) -> Result<Self, Failure> {
        let mut slots = BTreeMap::new();
        for number in 0..NODES_MAX {
            let (ports, config) = if let Some(zone) = blueprint.read_mark(number, "joined")? {
                blueprint.joining(number, zone)?
            } else if let Some(&ports) = blueprint.founders.get(usize::from(number)) {
                (ports, blueprint.config(number, ports))
            } else {
                continue;
            };
            slots.insert(number, Slot { ports, config, running: None });
        }
        let numbers: Vec<u16> = slots.keys().copied().collect();
        // If this returns early, the members that are already running shut down cleanly.
        let mut members = Self { blueprint, slots, monitor, is_stopping: false };
        for number in numbers {
            if members.blueprint.read_mark(number, "removed")?.is_none() {
                members.restart(&name_of(number))?;
            }
        }
        Ok(members)
    }

    pub(super) const fn blueprint(&self) -> &Blueprint {
        &self.blueprint
    }

    /// The names and ports of the running members.
    pub(super) fn running(&self) -> impl Iterator<Item = (&str, Ports)> {
        self.slots.values().filter(|slot| slot.running.is_some()).map(|slot| (slot.config.name.as_str(), slot.ports))
    }

    /// The startup progress of the running members.
    pub(super) fn readiness(&self) -> Vec<watch::Receiver<Readiness>> {
        self.slots.values().filter_map(|slot| slot.running.as_ref()).map(Member::readiness).collect()
    }

    pub(super) const fn is_stopping(&self) -> bool {
        self.is_stopping
    }

    /// A client of the running members.
    pub(super) fn client(&self) -> Result<Client, Failure> {
        let endpoints: Vec<String> = self.running().map(|(_, ports)| self.blueprint.url(ports.client)).collect();
        // A client without endpoints would use the default one, which may belong to another cluster.
        if endpoints.is_empty() {
            return Err(Failure::Request("no node is running".to_owned()));
        }
        let mut flags = vec!["demo".into(), "--endpoints".into(), endpoints.join(",").into()];
        if let Some(Made { ca, client, .. }) = &self.blueprint.certificates {
            let files: [(&str, &Path); 3] = [("--cacert", ca), ("--cert", &client.certificate), ("--key", &client.key)];
            flags.extend(files.into_iter().flat_map(|(flag, file)| [flag.into(), file.as_os_str().to_owned()]));
        }
        let matches = Globals::augment_args(Command::new("demo")).try_get_matches_from::<_, std::ffi::OsString>(flags);
        let globals = matches.and_then(|matches| Globals::from_arg_matches(&matches));
        Ok(Client::new(&globals.map_err(|error| Failure::Usage(error.to_string()))?.settings()?))
    }

    /// Starts a new member, and returns its name and its client URL.
    pub(super) fn add(&mut self, zone: String, token: String) -> Result<(String, String), Failure> {
        let number = self.slots.keys().next_back().map_or(0, |last| last + 1);
        if number >= NODES_MAX {
            return Err(Failure::Usage(format!("the demo is limited to {NODES_MAX} nodes, including removed ones")));
        }
        let (ports, config) = self.blueprint.joining(number, zone)?;
        let join = self.running().map(|(_, ports)| self.blueprint.url(ports.peer)).collect();
        let config = Config { join, join_token: Some(token), ..config };
        let running = Some(self.launch(config.clone())?);
        let zone = config.zone.clone();
        self.slots.insert(number, Slot { ports, config, running });
        self.blueprint.write_mark(number, "joined", &zone)?;
        Ok((name_of(number), self.blueprint.url(ports.client)))
    }

    /// Starts a stopped member with its data.
    pub(super) fn restart(&mut self, name: &str) -> Result<(), Failure> {
        let (_, slot) = self.find(name)?;
        if slot.running.is_some() {
            return Err(Failure::Usage(format!("{name} is already running")));
        }
        let config = slot.config.clone();
        self.find(name)?.1.running = Some(self.launch(config)?);
        Ok(())
    }

    /// Stops a member without transferring its leaderships, as a crash would.
    pub(super) fn kill(&mut self, name: &str) -> Result<(), Failure> {
        let running = self.find(name)?.1.running.take();
        running.map(Member::kill).ok_or_else(|| Failure::Usage(format!("{name} is not running")))
    }

    /// Keeps later runs from starting a member whose removal has been accepted.
    pub(super) fn on_removal(&mut self, name: &str) -> Result<(), Failure> {
        let (number, _) = self.find(name)?;
        self.blueprint.write_mark(number, "removed", "")
    }

    /// Releases the ports and files of a member that has stopped by itself.
    pub(super) fn on_fault(&mut self, name: &str) {
        let slots = self.slots.values_mut().filter(|slot| slot.config.name == name);
        slots.filter_map(|slot| slot.running.take()).for_each(Member::stop);
    }

    /// Shuts all members down. None can be started afterwards.
    pub(super) fn stop_all(&mut self) {
        self.is_stopping = true;
        self.slots.values_mut().filter_map(|slot| slot.running.take()).for_each(Member::stop);
    }

    fn find(&mut self, name: &str) -> Result<(u16, &mut Slot), Failure> {
        let found = self.slots.iter_mut().find(|(_, slot)| slot.config.name == name);
        found
            .map(|(number, slot)| (*number, slot))
            .ok_or_else(|| Failure::Usage(format!("the demo has no node {name:?}")))
    }

    fn launch(&self, config: Config) -> Result<Member, Failure> {
        if self.is_stopping {
            return Err(Failure::Request("the demo is stopping".to_owned()));
        }
        let name = config.name.clone();
        let member = Member::start(config).map_err(Failure::Request)?;
        self.monitor.watch(&name, member.ended())?;
        Ok(member)
    }
}

impl Blueprint {
    pub(super) fn url(&self, port: u16) -> String {
        let scheme = if self.certificates.is_some() { "https" } else { "http" };
        format!("{scheme}://127.0.0.1:{port}")
    }

    fn mark(&self, number: u16, kind: &str) -> PathBuf {
        self.directory.join(format!("{}.{kind}", name_of(number)))
    }

    fn read_mark(&self, number: u16, kind: &str) -> Result<Option<String>, Failure> {
        let path = self.mark(number, kind);
        match fs::read_to_string(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            read => {
                read.map(Some).map_err(|error| Failure::Request(format!("cannot read {}: {error}", path.display())))
            }
        }
    }

    fn write_mark(&self, number: u16, kind: &str, text: &str) -> Result<(), Failure> {
        let path = self.mark(number, kind);
        let written = durable::write(&path, text.as_bytes(), 0o666);
        written.map_err(|error| Failure::Request(format!("cannot write {}: {error}", path.display())))
    }

    /// The ports and the configuration of a member that is not a founder.
    fn joining(&self, number: u16, zone: String) -> Result<(Ports, Config), Failure> {
        let ports = self.port_choice.pick(number..number + 1).map_err(Failure::Usage)?[0];
        let join = self.founders.iter().map(|ports| self.url(ports.peer)).collect();
        Ok((ports, Config { join, zone, initial_cluster: Vec::new(), ..self.config(number, ports) }))
    }

    /// The configuration of a founder.
    fn config(&self, number: u16, ports: Ports) -> Config {
        let certificates = self.certificates.as_ref();
        let tls_mode = if certificates.is_some() { TlsMode::Tls } else { TlsMode::Plain };
        let address = |port: u16| member::config::Address::Tcp((Ipv4Addr::LOCALHOST, port).into());
        let listen = |port| vec![Listen { address: address(port), tls_mode }];
        // The members share the descriptor limit of one process.
        let descriptors_max = rlimit::descriptors() / self.founders.len().max(usize::from(number) + 1) as u64;
        let founder = |(number, ports): (u16, &Ports)| InitialMember {
            name: name_of(number),
            peer_urls: vec![self.url(ports.peer)],
        };
        Config {
            name: name_of(number),
            data_dir: self.directory.join(name_of(number)),
            wal_dir: None,
            listen_client: listen(ports.client),
            advertise_client_urls: vec![self.url(ports.client)],
            listen_client_http: Vec::new(),
            listen_http: Vec::new(),
            socket_mode: member::config::PRIVATE_SOCKET_MODE,
            http: member::config::HttpConfig::default(),
            listen_peer: listen(ports.peer),
            default_listeners: Vec::new(),
            client_tls: certificates.map(tls_settings),
            peer_tls: certificates.map(tls_settings),
            initial_advertise_peer_urls: vec![self.url(ports.peer)],
            initial_cluster: (0..).zip(&self.founders).map(founder).collect(),
            initial_cluster_token: "sinew-demo".to_owned(),
            initial_cluster_state: ClusterState::New,
            join: Vec::new(),
            join_token: None,
            consensus: self.consensus,
            partitioning: self.partitioning.clone(),
            auto: self.auto,
            commit_protocol: self.commit_protocol,
            leader_priority: 0,
            replication_factor: None,
            zone: String::new(),
            weight: placement::WEIGHT,
            heartbeat_interval: limits::HEARTBEAT_INTERVAL,
            election_timeout: limits::ELECTION_TIMEOUT,
            max_request_bytes: limits::REQUEST_BYTES_MAX,
            max_txn_ops: None,
            max_learners: 1,
            max_concurrent_streams: limits::STREAMS_PER_CONNECTION_MAX,
            quota_backend_bytes: 0,
            auto_compaction: None,
            keeps_history: false,
            corrupt_check_interval: None,
            scrub_interval: None,
            slow_request: member::config::SLOW_REQUEST,
            client_ping: ClientPing::default(),
            watch_progress_interval: limits::WATCH_PROGRESS_INTERVAL,
            client_threads: 1,
            descriptors_max,
            cache_bytes: CACHE_BYTES,
            access: member::access::AccessConfig::default(),
            force_new_cluster: false,
            unsafe_no_fsync: false,
        }
    }
}

pub(super) fn name_of(number: u16) -> String {
    format!("node{}", number + 1)
}

/// Members and clients present certificates from the same authority.
fn tls_settings(made: &Made) -> tls::Settings {
    let certificate = tls::Certificate::Files(made.server.clone());
    tls::Settings { certificate, trusted: Some(made.ca.clone()), ..tls::Settings::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn founders_know_each_other() {
        let founders = vec![Ports { client: 1, peer: 2 }, Ports { client: 3, peer: 4 }];
        let blueprint = Blueprint {
            directory: "/d".into(),
            founders: founders.clone(),
            port_choice: PortChoice { base: None, is_kept: false },
            consensus: None,
            partitioning: None,
            auto: None,
            commit_protocol: CommitProtocol::default(),
            certificates: None,
        };
        let configs = [blueprint.config(0, founders[0]), blueprint.config(1, founders[1])];
        assert_eq!(configs[1].data_dir, Path::new("/d/node2"));
        assert_eq!(configs[0].initial_cluster, configs[1].initial_cluster);
        assert_eq!(configs[1].initial_cluster[1].peer_urls, configs[1].initial_advertise_peer_urls);
    }
}
