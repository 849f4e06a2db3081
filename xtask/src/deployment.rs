//! The kinds of cluster that the benchmarks and the training of the optimized build put under load, and the client
//! commands that reach them.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::cluster::{Cluster, clear};
use crate::relay::Relays;
use crate::{output_of, say};

/// The configuration of a cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Setup {
    /// The arguments of each member, separated by spaces.
    pub(crate) arguments: &'static str,
    /// The number of members.
    pub(crate) size: usize,
    /// Whether members and clients use TLS, and clients authenticate as `root` with a certificate.
    pub(crate) is_secured: bool,
    /// If not 0, this many keys of `sinew bench` are written, and `partition auto` splits them.
    pub(crate) automatic_keys: u64,
}

pub(crate) const ONE_PARTITION: Setup = Setup::plain("serve");
pub(crate) const SECURED: Setup = Setup { is_secured: true, ..ONE_PARTITION };
pub(crate) const BY_DIRECTORY: Setup = Setup::plain("serve --partitions=16");
pub(crate) const BY_KEY: Setup = Setup::plain("serve --partitions=16 --partition-rule==keys");
/// The scaled-out cluster that the manual recommends.
pub(crate) const SIX_NODES: Setup =
    Setup { size: 6, automatic_keys: 40_000, ..Setup::plain("serve --replication-factor=3") };

/// The default quota of 2 GiB would end a long run with large values.
const QUOTA: &str = "--quota-backend-bytes=8589934592";
const SPLIT_TIMEOUT: Duration = Duration::from_secs(300);

impl Setup {
    pub(crate) const fn plain(arguments: &'static str) -> Self {
        Self { arguments, size: 3, is_secured: false, automatic_keys: 0 }
    }
}

/// The key of `sinew bench` with this number.
pub(crate) fn bench_key(number: u64) -> String {
    format!("bench/{number:026}")
}

/// A running cluster; dropping it kills the members.
pub(crate) struct Deployment {
    pub(crate) cluster: Cluster,
    /// The Sinew binary that acts as the client.
    client: PathBuf,
    client_flags: Vec<String>,
    /// The directory of the certificates, if there is TLS.
    certificates: Option<PathBuf>,
}

impl Deployment {
    /// Starts the members of `server`, which is Sinew or etcd, with their files below `folder`.
    pub(crate) fn start(server: &Path, client: &Path, setup: Setup, folder: &Path) -> Result<Self, String> {
        Self::start_behind(None, server, client, setup, folder)
    }

    /// Like [`Self::start`], but the members reach each other through `relays`, if there are any.
    pub(crate) fn start_behind(
        relays: Option<&Relays>,
        server: &Path,
        client: &Path,
        setup: Setup,
        folder: &Path,
    ) -> Result<Self, String> {
        clear(folder)?;
        let mut arguments: Vec<OsString> = setup.arguments.split_whitespace().chain([QUOTA]).map(Into::into).collect();
        let certificates = setup.is_secured.then(|| folder.join("certificates"));
        if let Some(certificates) = &certificates {
            output_of(Command::new(client).arg("cert").arg(certificates))?;
            let flag = |name: &str, file: &str| format!("--{name}={}", certificates.join(file).display());
            for (name, file) in [("cert-file", "server.crt"), ("key-file", "server.key"), ("trusted-ca-file", "ca.crt")]
            {
                arguments.extend([flag(name, file).into(), flag(&format!("peer-{name}"), file).into()]);
            }
            arguments.push("--client-cert-auth".into());
        }
        let cluster =
            Cluster::start_behind(relays, server, &folder.join("members"), setup.size, &arguments, setup.is_secured)?;
        let mut deployment = Self { certificates, ..Self::of(cluster, client) };
        if setup.is_secured {
            deployment.switch_user("root")?;
            deployment.run("user add root:benchmark --command-timeout=1m")?;
            deployment.run("auth enable")?;
        }
        if setup.automatic_keys > 0 {
            deployment.prefill(&format!("--keys={}", setup.automatic_keys))?;
            deployment.split_automatically(setup.size)?;
        }
        Ok(deployment)
    }

    /// Starts `size` members of Sinew without TLS. All flags but `flags` have their defaults.
    pub(crate) fn start_plain(binary: &Path, size: usize, flags: &str, folder: &Path) -> Result<Self, String> {
        let arguments: Vec<&str> = ["serve"].into_iter().chain(flags.split_whitespace()).collect();
        Ok(Self::of(Cluster::start(binary, folder, size, &arguments, false)?, binary))
    }

    /// Takes over a cluster without TLS.
    pub(crate) fn of(cluster: Cluster, client: &Path) -> Self {
        Self { cluster, client: client.to_owned(), client_flags: Vec::new(), certificates: None }
    }

    /// Issues a certificate for a user, with which all later commands authenticate.
    pub(crate) fn switch_user(&mut self, user: &str) -> Result<(), String> {
        let certificates = self.certificates.as_ref().ok_or("a cluster without TLS accepts no certificates")?;
        output_of(Command::new(&self.client).arg("cert").arg(certificates).args(["--client", user]))?;
        let folder = certificates.display();
        self.client_flags = vec![
            format!("--cacert={folder}/ca.crt"),
            format!("--cert={folder}/{user}.crt"),
            format!("--key={folder}/{user}.key"),
        ];
        Ok(())
    }

    /// Writes each of the keys that these flags of `sinew bench` describe.
    pub(crate) fn prefill(&self, flags: &str) -> Result<(), String> {
        self.run(&format!("bench {flags} --prefill --workload=get --total=1 --warmup=0 --timeout=1m")).map(drop)
    }

    /// Turns on `partition auto`, and waits until the data is spread over the nodes.
    fn split_automatically(&self, size: usize) -> Result<(), String> {
        self.run("partition auto")?;
        // With factor 3, each of three nodes holds all data, so they have no reason to split it.
        let (partitions_min, deadline) = (if size > 3 { size } else { 1 }, Instant::now() + SPLIT_TIMEOUT);
        while self.count_partitions()? < partitions_min {
            if Instant::now() > deadline {
                return Err(format!("fewer than {partitions_min} partitions after {SPLIT_TIMEOUT:?}"));
            }
            std::thread::sleep(Duration::from_secs(1));
        }
        self.run("node list --wait")?;
        say(&format!("automatic partitions on {size} nodes: {}", self.count_partitions()?));
        Ok(())
    }

    fn count_partitions(&self) -> Result<usize, String> {
        let output = self.run("partition list -w json")?;
        let count =
            serde_json::from_str::<Value>(&output).ok().and_then(|list| list["partitions"].as_array().map(Vec::len));
        count.ok_or_else(|| format!("unexpected list of partitions: {output}"))
    }

    /// Splits the first `keys` of `sinew bench` into equal ranges, and waits until their replicas are in place.
    pub(crate) fn split_evenly(&self, keys: u64, ranges: u64) -> Result<(), String> {
        for bound in (1..ranges).map(|nth| bench_key(nth * keys / ranges)) {
            self.run(&format!("partition split --at={bound}"))?;
        }
        self.run("node list --wait").map(drop)
    }

    /// A subcommand of `sinew` that connects to `endpoints`. The arguments are separated by spaces.
    pub(crate) fn command(&self, endpoints: &str, arguments: &str) -> Command {
        let mut command = Command::new(&self.client);
        command.args(arguments.split_whitespace()).args(["--endpoints", endpoints]).args(&self.client_flags);
        command
    }

    /// Runs a subcommand of `sinew` with all endpoints, and returns its output.
    pub(crate) fn run(&self, arguments: &str) -> Result<String, String> {
        output_of(&mut self.command(&self.cluster.endpoints(), arguments))
    }

    /// Runs a subcommand of `sinew` with these endpoints, and returns its output as JSON.
    pub(crate) fn json(&self, endpoints: &str, arguments: &str) -> Result<Value, String> {
        let output = output_of(&mut self.command(endpoints, &format!("{arguments} -w json")))?;
        serde_json::from_str(&output).map_err(|cause| format!("unexpected output of `{arguments}`: {cause}"))
    }

    /// The output of `sinew endpoint status`, with one element for each member.
    pub(crate) fn status(&self) -> Result<Vec<Value>, String> {
        let output = self.run("endpoint status -w json")?;
        serde_json::from_str(&output).map_err(|cause| format!("unexpected status {output}: {cause}"))
    }
}
