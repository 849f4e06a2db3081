//! The addresses and the name of a member that is started with `--join`.
//!
//! Such a member has peers from its first moment, so etcd's loopback defaults would not work. It uses the address from
//! which this machine reaches the cluster instead.
//!
//! Invariant: the same flags yield the same addresses at every start, as long as the machine keeps its IP address.
//! A default that is less protected than the members' ports is therefore refused, not narrowed (decision 0070).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};

use super::flags::{DEFAULT_NAME, ServeFlags};
use super::urls::{self, Addresses, PEER_PORT, Url};

/// The distance between the default ports of several members on one machine.
const PORT_STEP: u16 = 10;
/// The most members on one machine that get default ports.
const PORTS_MAX: u16 = 100;

/// What the defaults depend on, besides the flags.
pub(super) trait Machine {
    /// The address behind `url`, and the local IP address from which this machine connects to it.
    fn route_to(&self, url: &Url) -> Result<(IpAddr, IpAddr), String>;
    /// Whether the address can be bound. With port 0, that is whether the IP address is local.
    fn can_bind(&self, address: SocketAddr) -> bool;
}

/// This machine.
pub(super) struct ThisMachine;

impl Machine for ThisMachine {
    fn route_to(&self, url: &Url) -> Result<(IpAddr, IpAddr), String> {
        let remote = url.resolve()?;
        let any = if remote.is_ipv4() { IpAddr::V4(Ipv4Addr::UNSPECIFIED) } else { IpAddr::V6(Ipv6Addr::UNSPECIFIED) };
        // Connecting a UDP socket selects the route and sends nothing, so this works while the cluster is down.
        let local =
            UdpSocket::bind((any, 0)).and_then(|socket| socket.connect(remote).and_then(|()| socket.local_addr()));
        Ok((remote.ip(), local.map_err(|error| format!("{url}: {error}"))?.ip()))
    }

    fn can_bind(&self, address: SocketAddr) -> bool {
        TcpListener::bind(address).is_ok()
    }
}

/// Finds the IP address at which other machines reach this one.
struct OwnAddress<'a> {
    machine: &'a dyn Machine,
    cluster: &'a [Url],
    /// The peer URL with which the data directory was created.
    registered: Option<&'a Url>,
}

/// Completes the flags of a member with `--join`. `registered` is the peer URL in its data directory.
pub(super) fn addresses(
    flags: &ServeFlags,
    join: &str,
    registered: Option<&Url>,
    machine: &dyn Machine,
) -> Result<Addresses, String> {
    let given = |flag, text: &Option<String>| text.as_ref().map(|text| urls::parse_list(flag, text)).transpose();
    let listen_peer = given("listen-peer-urls", &flags.listen_peer_urls)?;
    let advertise_peer = given("initial-advertise-peer-urls", &flags.initial_advertise_peer_urls)?;
    let is_secure = match advertise_peer.as_ref().or(listen_peer.as_ref()) {
        Some(urls) => urls.iter().all(Url::is_secure),
        None => flags.tls.has_peer_port_certificate(),
    };
    let cluster = parse_addresses(join, is_secure)?;
    let own = OwnAddress { machine, cluster: &cluster, registered };

    let (listen_peer, advertise_peer) =
        own.complete(listen_peer, advertise_peer, || Ok(vec![Url::at(own.default_peer_address()?, is_secure)]))?;
    if let Some(url) = advertise_peer.iter().find(|url| url.is_listen_only()) {
        return Err(format!(
            "other members cannot connect to {url}: with --join, use a fixed port in --listen-peer-urls, and no \
             wildcard address in --initial-advertise-peer-urls"
        ));
    }
    if flags.initial_advertise_peer_urls.is_none() {
        own.refuse_loopback(&advertise_peer)?;
    }

    let listen_client = given("listen-client-urls", &flags.listen_client_urls)?;
    let advertise_client = given("advertise-client-urls", &flags.advertise_client_urls)?;
    let has_client_default = listen_client.is_none() && advertise_client.is_none();
    // Port 2379 belongs to port 2380, and so on.
    let default_client = || match listen_peer[0].port_below(flags.tls.has_client_port_certificate()) {
        Some(url) => Ok(vec![url]),
        None => Err(String::from("--join with a Unix socket as the peer URL needs --listen-client-urls")),
    };
    let (mut listen_client, advertise_client) = own.complete(listen_client, advertise_client, default_client)?;
    let first = &listen_client[0];
    if let Some(port) = first.port().filter(|_| has_client_default && !first.is_wildcard() && !first.is_loopback()) {
        // The client commands connect to the loopback address by default.
        let (loopback, is_secure) = (SocketAddr::from((Ipv4Addr::LOCALHOST, port)), first.is_secure());
        listen_client.extend(machine.can_bind(loopback).then(|| Url::at(loopback, is_secure)));
    }
    // Names must be unique, and so are peer addresses.
    let name = match flags.name.as_str() {
        DEFAULT_NAME => advertise_peer[0].location().trim_start_matches('/').replace(['/', '='], "-"),
        name => name.to_owned(),
    };
    Ok(Addresses { name, join: cluster, listen_peer, advertise_peer, listen_client, advertise_client })
}

/// Parses `--join`, keeping its order. An address without a scheme gets that of this member's own peer URLs.
fn parse_addresses(text: &str, is_secure: bool) -> Result<Vec<Url>, String> {
    let scheme = if is_secure { "https" } else { "http" };
    let has_scheme = |item: &str| item.contains("://") || item.starts_with("unix:/") || item.starts_with("unixs:/");
    let parse = |item: &str| {
        let url = if has_scheme(item) { item.to_owned() } else { format!("{scheme}://{item}") };
        match urls::parse("join", &url)? {
            url if url.is_listen_only() => Err(format!("--join: {item} is not an address to connect to")),
            url => Ok(url),
        }
    };
    let items = text.split(',').map(str::trim).filter(|item| !item.is_empty());
    match items.map(parse).collect::<Result<Vec<_>, _>>()? {
        urls if urls.is_empty() => Err(String::from("--join has no address; use for example 10.0.0.1:2380")),
        urls => Ok(urls),
    }
}

impl OwnAddress<'_> {
    /// The URLs to listen on and to advertise. If only one of them is given, the other follows from it.
    fn complete(
        &self,
        listen: Option<Vec<Url>>,
        advertise: Option<Vec<Url>>,
        default: impl FnOnce() -> Result<Vec<Url>, String>,
    ) -> Result<(Vec<Url>, Vec<Url>), String> {
        let replace = |urls: &[Url], is_unusable: &dyn Fn(&Url) -> bool| -> Result<Vec<Url>, String> {
            let usable = |url: &Url| match url.port() {
                Some(port) if is_unusable(url) => Ok(Url::at(SocketAddr::new(self.ip()?, port), url.is_secure())),
                _ => Ok(url.clone()),
            };
            urls.iter().map(usable).collect()
        };
        match (listen, advertise) {
            (Some(listen), Some(advertise)) => Ok((listen, advertise)),
            // The advertised address may be that of a proxy or of a router.
            (None, Some(advertise)) => Ok((replace(&advertise, &|url| self.local_ip_of(url).is_none())?, advertise)),
            (listen, None) => {
                let listen = listen.map_or_else(default, Ok)?;
                let advertise = replace(&listen, &Url::is_wildcard)?;
                Ok((listen, advertise))
            }
        }
    }

    /// The registered port, or else the first one that is free together with its client port.
    fn default_peer_address(&self) -> Result<SocketAddr, String> {
        let ip = self.ip()?;
        let is_free = |port: &u16| [*port, port - 1].iter().all(|port| self.machine.can_bind((ip, *port).into()));
        let free = || (0..PORTS_MAX).map(|step| PEER_PORT + step * PORT_STEP).find(is_free);
        let port = self.registered.and_then(Url::port).or_else(free);
        Ok((ip, port.ok_or_else(|| format!("{ip} has no free default port; set --listen-peer-urls"))?).into())
    }

    fn ip(&self) -> Result<IpAddr, String> {
        match self.registered.and_then(|url| self.local_ip_of(url)) {
            Some(ip) => Ok(ip),
            None => self.route().map(|(_, local)| local).map_err(|reason| {
                format!("--join: cannot determine the address of this machine ({reason}); set --listen-peer-urls")
            }),
        }
    }

    /// The IP address behind `url`, if it is one of this machine.
    fn local_ip_of(&self, url: &Url) -> Option<IpAddr> {
        let (ip, _) = self.machine.route_to(url).ok()?;
        self.machine.can_bind((ip, 0).into()).then_some(ip)
    }

    /// The route to the first address of the cluster that has one.
    fn route(&self) -> Result<(IpAddr, IpAddr), String> {
        let first = Err(String::from("no address"));
        self.cluster.iter().fold(first, |found, url| found.or_else(|_| self.machine.route_to(url)))
    }

    /// A member that the others cannot reach would be given replicas that they cannot use.
    fn refuse_loopback(&self, advertised: &[Url]) -> Result<(), String> {
        let is_elsewhere = |(remote, local): &(IpAddr, IpAddr)| !remote.is_loopback() && remote != local;
        match advertised.iter().all(Url::is_loopback).then(|| self.route().ok().filter(is_elsewhere)).flatten() {
            None => Ok(()),
            Some((remote, local)) => Err(format!(
                "the cluster at {remote} cannot connect to {}: omit --listen-peer-urls, or use the address {local}",
                advertised[0]
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, Command, FromArgMatches as _};

    use super::*;

    /// A machine with the address 10.0.0.4, on which these ports are in use.
    struct Mock(&'static [u16]);

    impl Machine for Mock {
        fn route_to(&self, url: &Url) -> Result<(IpAddr, IpAddr), String> {
            let remote: IpAddr = url.host().parse().map_err(|_| format!("{url} is unknown"))?;
            Ok((remote, if remote.is_loopback() { remote } else { [10, 0, 0, 4].into() }))
        }

        fn can_bind(&self, address: SocketAddr) -> bool {
            (address.ip().is_loopback() || address.ip() == IpAddr::from([10, 0, 0, 4]))
                && !self.0.contains(&address.port())
        }
    }

    /// The name, the cluster, and the listen and advertised URLs for peers and for clients.
    fn check(args: &str, registered: Option<&str>, busy: &'static [u16]) -> Result<String, String> {
        let command = ServeFlags::augment_args(Command::new("serve").no_binary_name(true));
        let flags = ServeFlags::from_arg_matches(&command.get_matches_from(args.split(' '))).expect("valid flags");
        let registered = registered.map(|url| urls::parse("flag", url).expect("a URL"));
        let found = addresses(&flags, flags.join.as_ref().expect("--join"), registered.as_ref(), &Mock(busy))?;
        let lists = [found.join, found.listen_peer, found.advertise_peer, found.listen_client, found.advertise_client];
        let lists = lists.map(|urls| urls.iter().map(Url::to_string).collect::<Vec<_>>().join(","));
        Ok(format!("{} {}", found.name, lists.join(" ")).replace("http://", "").replace("10.0.0.4", "ME"))
    }

    #[test]
    fn addresses_default_to_the_route_to_the_cluster() {
        for (args, expected) in [
            ("--join=10.0.0.1:2380", "ME:2380 10.0.0.1:2380 ME:2380 ME:2380 ME:2379,127.0.0.1:2379 ME:2379"),
            (
                "--join=gone:1,http://10.0.0.1:2 --name=n --listen-peer-urls=http://0.0.0.0:81",
                "n gone:1,10.0.0.1:2 0.0.0.0:81 ME:81 0.0.0.0:80 ME:80",
            ),
            (
                "--join=10.0.0.1:2 --initial-advertise-peer-urls=http://nat:8 --advertise-client-urls=http://nat:9",
                "nat:8 10.0.0.1:2 ME:8 nat:8 ME:9 nat:9",
            ),
            (
                "--join=unix:/a --initial-advertise-peer-urls=unix:///run/b --listen-client-urls=unix://c",
                "run-b unix:///a unix:///run/b unix:///run/b unix://c unix://c",
            ),
            (
                "--join=10.0.0.1:2 --name=n --peer-auto-tls --listen-client-urls=http://0.0.0.0:5",
                "n https://10.0.0.1:2 https://ME:2380 https://ME:2380 0.0.0.0:5 ME:5",
            ),
        ] {
            assert_eq!(check(args, None, &[]).as_deref(), Ok(expected), "{args}");
        }
    }

    #[test]
    fn members_on_one_machine_get_their_own_ports_and_keep_them() {
        let peer = |registered, busy| {
            let found = check("--join=127.0.0.1:2380", registered, busy).expect("valid");
            found.split(' ').nth(3).expect("a peer URL").to_owned()
        };
        assert_eq!(peer(None, &[2379, 2380]), "127.0.0.1:2390");
        assert_eq!(peer(None, &[2380, 2389]), "127.0.0.1:2400");
        assert_eq!(peer(Some("http://127.0.0.1:2400"), &[]), "127.0.0.1:2400");
        assert_eq!(peer(Some("http://10.9.9.9:2400"), &[]), "127.0.0.1:2400", "the machine has another address now");
        assert!(check("--join=gone:1", Some("http://10.0.0.4:2390"), &[]).is_ok(), "a restart needs no route");
    }

    #[test]
    fn addresses_that_cannot_work_are_refused() {
        for (args, expected) in [
            ("--join=10.0.0.1", "has no port"),
            ("--join=,", "has no address"),
            ("--join=0.0.0.0:2380", "not an address to connect to"),
            ("--join=unix://a", "set --listen-peer-urls"),
            ("--join=unix://a --listen-peer-urls=unix://b", "needs --listen-client-urls"),
            ("--join=10.0.0.1:1 --listen-peer-urls=unix://b", "cannot connect to unix://b"),
            ("--join=gone:1", "cannot determine the address"),
            ("--join=10.0.0.1:1 --listen-peer-urls=http://10.0.0.4:0", "use a fixed port"),
            ("--join=10.0.0.1:1 --listen-peer-urls=http://localhost:9", "use the address 10.0.0.4"),
        ] {
            let error = check(args, None, &[]).expect_err(args);
            assert!(error.contains(expected), "{args}: {error}");
        }
    }
}
