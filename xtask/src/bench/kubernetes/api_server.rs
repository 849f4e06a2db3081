//! Runs `kube-apiserver` on a store. Calls pass through `kubectl proxy`, so that this crate needs no TLS.
//!
//! Invariant: both programs listen only on the loopback interface, and connect only to it.

use std::fs;
use std::hash::{BuildHasher as _, RandomState};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Resource, Rlimit, prlimit};

use crate::bench::scenario::{Run, TIMEOUT};
use crate::bench::size::sleep;
use crate::cluster::{Process, free_ports};
use crate::deployment::Deployment;
use crate::http::send;

/// The namespaces that the API server creates.
pub(super) const NAMESPACES: [&str; 4] = ["kube-node-lease", "default", "kube-public", "kube-system"];
const MEMORY_BYTES_MAX: u64 = 12_000_000_000;
const READY_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(super) struct ApiServer {
    /// The port of the proxy.
    pub(super) port: u16,
    command: Command,
    process: Process,
    log: PathBuf,
    kubectl: Command,
    _proxy: Process,
}

impl ApiServer {
    /// Starts an API server with these additional flags, and waits until it is ready. The run has the certificates.
    pub(super) fn start(run: &Run, label: &str, store: &Deployment, flags: &str) -> Result<Self, String> {
        let (program, [secure_port, port]) = (&run.options.apiserver, [free_ports(1)?[0], free_ports(1)?[0]]);
        let file = |flag: &str, name: &str| format!("--{flag}={}", run.data.join(name).display());
        let [log, proxy_log] = ["apiserver", "proxy"].map(|name| run.data.join(format!("{label}-{name}.log")));
        let flags = format!(
            "{flags} --etcd-servers=http://{} --bind-address=127.0.0.1 --advertise-address=127.0.0.1 \
             --secure-port={secure_port} --endpoint-reconciler-type=none --service-cluster-ip-range=10.96.0.0/16 \
             --service-account-issuer=https://127.0.0.1:{secure_port}",
            store.cluster.endpoints().replace(',', ",http://"),
        );
        let mut command = Command::new(program);
        command.args(flags.split_whitespace()).arg(file("client-ca-file", "ca.crt"));
        command.args(["tls-cert-file", "service-account-key-file"].map(|flag| file(flag, "server.crt")));
        command.args(["tls-private-key-file", "service-account-signing-key-file"].map(|flag| file(flag, "server.key")));
        // Fewer garbage collections leave more of the machine to the store. They become frequent near the limit.
        command.env("GOGC", "300").env("GOMEMLIMIT", (MEMORY_BYTES_MAX / 6 * 5).to_string());
        let (tokens, token) = (run.data.join("tokens.csv"), RandomState::new().hash_one(0));
        let written = fs::write(&tokens, format!("{token},bench,bench,system:masters\n"));
        written.map_err(|cause| format!("writing {}: {cause}", tokens.display()))?;
        // A client certificate would be verified again for every call.
        let process = spawn_limited(command.arg("--token-auth-file").arg(tokens), &log)?;

        let mut kubectl = Command::new(program.with_file_name("kubectl"));
        kubectl.args(["--kubeconfig=/dev/null", &format!("--server=https://127.0.0.1:{secure_port}")]);
        kubectl.args([file("certificate-authority", "ca.crt"), format!("--token={token}")]);
        let proxy = spawn_with(&kubectl, &["proxy", "--address=127.0.0.1", &format!("--port={port}")], &proxy_log)?;
        let mut server = Self { port, command, process, log, kubectl, _proxy: proxy };
        server.wait_for("/readyz")?;
        NAMESPACES.iter().try_for_each(|name| server.wait_for(&format!("/api/v1/namespaces/{name}")))?;
        Ok(server)
    }

    /// Kills the API server, starts it again, and waits until it is ready.
    pub(super) fn restart(&mut self) -> Result<(), String> {
        self.process.kill();
        self.log.set_extension("restarted.log");
        self.process = spawn_limited(&mut self.command, &self.log)?;
        self.wait_for("/readyz")
    }

    /// Polls until a GET succeeds.
    pub(super) fn wait_for(&mut self, path: &str) -> Result<(), String> {
        let started = Instant::now();
        while let Err(cause) = send(self.port, "GET", path, "", TIMEOUT) {
            if self.process.has_exited() != Ok(false) {
                return Err(format!("the API server has exited: see {}", self.log.display()));
            }
            if started.elapsed() > READY_TIMEOUT {
                return Err(format!("waited {READY_TIMEOUT:?} for the API server: {cause}"));
            }
            sleep(POLL_INTERVAL)?;
        }
        Ok(())
    }

    pub(super) fn pid(&self) -> u32 {
        self.process.id()
    }

    /// Starts a process that writes the events of a watch to a file.
    pub(super) fn watch(&self, path: &str, events: &Path) -> Result<Process, String> {
        spawn_with(&self.kubectl, &["get", "--raw", path], events)
    }

    /// The sum of the series that start with each prefix.
    pub(super) fn metrics<const N: usize>(&self, prefixes: [&str; N]) -> Result<[f64; N], String> {
        let text = send(self.port, "GET", "/metrics", "", TIMEOUT)?;
        Ok(prefixes.map(|prefix| {
            let series = text.lines().filter(|line| line.starts_with(prefix));
            series.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum()
        }))
    }
}

/// `RLIMIT_DATA` covers Go's heap and stacks. Unlike a cgroup, it needs no privileges.
fn spawn_limited(command: &mut Command, log: &Path) -> Result<Process, String> {
    let process = Process::spawn(command, log);
    let process = process.map_err(|cause| format!("{cause}; install kube-apiserver, or pass --apiserver"))?;
    let limit = Rlimit { current: Some(MEMORY_BYTES_MAX), maximum: Some(MEMORY_BYTES_MAX) };
    prlimit(Pid::from_raw(process.id().cast_signed()), Resource::Data, limit)
        .map_err(|cause| format!("limiting the memory of the API server: {cause}"))?;
    Ok(process)
}

fn spawn_with(kubectl: &Command, arguments: &[&str], log: &Path) -> Result<Process, String> {
    let mut command = Command::new(kubectl.get_program());
    // Both settings save CPU time.
    command.env("GOGC", "1000").env("DISABLE_HTTP2", "1");
    Process::spawn(command.args(arguments).args(kubectl.get_args()), log)
}
