//! `cargo xtask conformance`: runs third-party clients against three real nodes, and compares the responses with those
//! of a real etcd.
//!
//! `tools` installs pinned versions of the clients and of etcd in `target/conformance`, and nowhere else. Each client's
//! script in `tests/conformance` runs once against a fresh etcd cluster, and then against Sinew, with one consensus
//! protocol or with all. One protocol is tested with TLS and authentication, and another with partitions; the responses
//! must be the same, except for revisions. A script checks its responses and writes them to a transcript, which must
//! match the one from etcd. A client that cannot be installed fails the run, so that the check never silently tests
//! less.

mod compare;
pub(crate) mod console;
mod faults;
mod guide;
mod helm;
mod limits;
mod parallel;
pub(crate) mod python;
mod s3;
mod scenarios;
mod security;
pub(crate) mod tools;

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::cluster::{Cluster, clear};
use crate::{say, target};
use compare::{KnownDifferences, without_revisions};
use security::Security;
use tools::{Tool, etcd_program};

/// One client: how to install it and how to drive it.
struct Client {
    /// Name on the command line.
    name: &'static str,
    /// Clients may share an installation.
    tool: Tool,
    /// The command that runs the script, without the endpoints. It takes the directories of the tool and the scripts.
    drive: fn(&Path, &Path) -> Command,
    /// The one of [`PROTOCOLS`] that every run tests.
    protocol: &'static str,
}

const CLIENTS: &[Client] = &[
    Client { name: "etcdctl", tool: tools::OLD_ETCDCTL, drive: drive_etcdctl, protocol: "raft" },
    Client { name: "etcdctl-3.5", tool: tools::ETCD, drive: drive_new_etcdctl, protocol: SECURED },
    Client { name: "etcd3", tool: tools::ETCD3, drive: drive_etcd3, protocol: "paxos-raft" },
    Client { name: "aetcd", tool: tools::AETCD, drive: drive_aetcd, protocol: PARTITIONED },
    Client { name: "node", tool: tools::NODE, drive: drive_node, protocol: SECURED },
    Client { name: "clientv3", tool: tools::GO, drive: drive_clientv3, protocol: PARTITIONED },
    Client { name: "etcd-client", tool: tools::PROTOC, drive: drive_etcd_client, protocol: "paxos-raft" },
    Client { name: "curl", tool: tools::PYTHON, drive: drive_curl, protocol: "raft" },
    Client { name: "etcd3gw", tool: tools::PYTHON, drive: drive_etcd3gw, protocol: SECURED },
];

/// A check that has no transcript to compare. It takes the repository, `target/conformance` and the binary under test.
type Check = fn(&Path, &Path, &Path) -> Result<(), String>;

/// Each with its name on the command line. The check of the Python package is not listed, because it takes a flag.
const CHECKS: &[(&str, Check)] = &[
    (guide::NAME, guide::run),
    (faults::NAME, faults::run),
    (limits::NAME, limits::run),
    (s3::NAME, s3::run),
    (scenarios::PATRONI, scenarios::patroni),
    (scenarios::HAPROXY, scenarios::haproxy),
    (scenarios::ROUND_TRIP, scenarios::round_trip),
    (scenarios::SWITCH, scenarios::switch),
    (helm::NAME, helm::run),
    (helm::ALERTS, |root, work, _| helm::alerts(root, work)),
    (console::NAME, console::run),
    #[cfg(feature = "dist")]
    ("book", |root, work, _| crate::book::run(root, &MDBOOK.program(work, "mdbook")?)),
];

/// The latest build of conda-forge.
#[cfg(feature = "dist")]
const MDBOOK: Tool = Tool::new("mdbook", &[tools::Packages::Conda("mdbook=0.5.2")]);
/// The client that Sinew's command-line tool is compared with, and the name of that comparison.
const TOOL: &str = "etcdctl-3.5";
const OWN_TOOL: &str = "sinew";
/// The values of `sinew serve --consensus`.
const PROTOCOLS: [&str; 4] = [SECURED, PARTITIONED, "raft", "paxos-raft"];
/// The protocol that is tested with TLS and authentication.
const SECURED: &str = "multi-paxos";
/// The protocol that is tested with partitions.
const PARTITIONED: &str = "zab";
/// The clients whose partitions are served through other members.
const REMOTE: [&str; 5] = ["etcdctl-3.5", "node", "clientv3", "etcd-client", "curl"];
/// Where Debian's package has the Go toolchain.
pub(crate) const GO_ROOT: &str = "usr/lib/go-1.19";

/// Runs every check and client, or the one after `--only`. With `--all-protocols`, each client tests every protocol,
/// and the Python package runs its soak tests too.
///
/// # Errors
/// The arguments are invalid, a client cannot be installed, a cluster does not start, or a script fails.
pub fn run(root: &Path, arguments: &[&str]) -> Result<(), String> {
    let (only, flags) = match arguments {
        ["--only", name, flags @ ..] => (Some(*name), flags),
        flags => (None, flags),
    };
    let tests_all_protocols = match flags {
        [] => false,
        ["--all-protocols"] => true,
        _ => return Err("usage: cargo xtask conformance [--only NAME] [--all-protocols]".to_owned()),
    };
    // The longest check starts first.
    let mut known = vec![python::NAME];
    known.extend(CHECKS.iter().map(|check| check.0));
    known.extend(CLIENTS.iter().map(|client| client.name));
    if let Some(name) = only.filter(|name| !known.contains(name)) {
        return Err(format!("unknown client {name}: choose one of {}", known.join(", ")));
    }
    let work = target(root).join("conformance");
    let binary = build(root)?;
    let Some(name) = only else {
        let xtask = std::env::current_exe().map_err(|cause| format!("the path of this program: {cause}"))?;
        // Failed and killed checks leave their data behind.
        clear(&work.join("data"))?;
        return parallel::run(&known, &work.join("logs"), |name| {
            let mut command = Command::new(&xtask);
            command.args(["conformance", "--only", name]).args(flags).env("SINEW_TEST_BINARY", &binary);
            command
        });
    };
    let scratch = scratch(&work);
    clear(&scratch)?;
    if name == python::NAME {
        python::run(root, &work, &binary, tests_all_protocols)?;
    }
    if let Some((_, check)) = CHECKS.iter().find(|check| check.0 == name) {
        check(root, &work, &binary)?;
    }
    if let Some(client) = CLIENTS.iter().find(|client| client.name == name) {
        let protocols = if tests_all_protocols { &PROTOCOLS[..] } else { &[client.protocol] };
        compare_with_etcd(client, protocols, root, &work, &binary)?;
    }
    fs::remove_dir_all(&scratch).map_err(|cause| format!("removing {}: {cause}", scratch.display()))
}

/// The directory for the data of this process's servers. It is kept if the check fails.
fn scratch(work: &Path) -> PathBuf {
    work.join("data").join(std::process::id().to_string())
}

/// Runs the script of a client against etcd, and against Sinew under each protocol.
fn compare_with_etcd(
    client: &Client,
    protocols: &[&str],
    root: &Path,
    work: &Path,
    binary: &Path,
) -> Result<(), String> {
    let scripts = root.join("tests/conformance");
    let listed = scripts.join("differences.txt");
    let listed = fs::read_to_string(&listed).map_err(|cause| format!("reading {}: {cause}", listed.display()))?;
    let mut known = KnownDifferences::parse(&listed)?;
    let reference = etcd_program(work, "etcd")?;
    let (mut names, mut differences) = (vec![client.name], String::new());
    if client.name == TOOL {
        names.push(OWN_TOOL);
        differences = compare_tools(work, &scripts, &reference, binary, &mut known)?;
    }
    let expected = run_script(client, work, &scripts, &reference, None)?;
    for &protocol in protocols {
        let found = run_script(client, work, &scripts, binary, Some(protocol))?;
        let compared = match protocol {
            PARTITIONED => known.compare(client.name, &without_revisions(&expected), &without_revisions(&found)),
            _ => known.compare(client.name, &expected, &found),
        };
        match compared {
            Ok(lines) => say(&format!("    {lines} lines match etcd")),
            Err(diff) => differences.push_str(&format!("--- etcd, {0}\n+++ {protocol}, {0}\n{diff}", client.name)),
        }
    }
    if !differences.is_empty() {
        return Err(format!("{differences}responses differ from etcd's"));
    }
    known.check_all_occurred(&names)
}

/// Starts Sinew with the consensus protocol `protocol` and further `flags`, or etcd if there is no protocol. With
/// `security` the members accept only TLS, and serve only its user.
fn start_cluster(
    binary: &Path,
    folder: &Path,
    protocol: Option<&str>,
    flags: &[&str],
    security: Option<&Security>,
) -> Result<Cluster, String> {
    let mut arguments = protocol.map_or_default(|protocol| [&["serve", "--consensus", protocol], flags].concat());
    if protocol == Some(PARTITIONED) {
        arguments.extend(["--partitions", "16", "--partition-rule", "=keys"]);
    }
    let mut arguments: Vec<OsString> = arguments.into_iter().map(OsString::from).collect();
    arguments.extend(security.into_iter().flat_map(Security::flags));
    let cluster = Cluster::start(binary, folder, 3, &arguments, security.is_some())?;
    if let Some(security) = security {
        security.enable_authentication(&cluster.endpoints())?;
    }
    Ok(cluster)
}

/// Runs the script of `client` on a fresh cluster, so that clients cannot affect each other, and returns the
/// transcript. `protocol` is `None` for etcd.
fn run_script(
    client: &Client,
    work: &Path,
    scripts: &Path,
    binary: &Path,
    protocol: Option<&str>,
) -> Result<String, String> {
    let (how, flags): (_, &[&str]) = match protocol {
        Some(SECURED) => (" over TLS, with a user", &[]),
        Some(PARTITIONED) if REMOTE.contains(&client.name) => {
            (" with 16 remote partitions", &["--replication-factor=1"])
        }
        Some(PARTITIONED) => (" with 16 partitions", &[]),
        _ => ("", &[]),
    };
    say(&format!("==> {} {}{how}", client.name, protocol.unwrap_or("etcd")));
    let transcript = work.join(format!("{}.{}.answers", client.name, protocol.unwrap_or("etcd")));
    fs::write(&transcript, "").map_err(|cause| format!("writing {}: {cause}", transcript.display()))?;
    let security = match protocol {
        Some(SECURED) => Some(Security::make(binary, &scratch(work).join("certificates"))?),
        _ => None,
    };
    let installed = client.tool.install(work)?;
    let cluster = start_cluster(binary, &scratch(work).join("cluster"), protocol, flags, security.as_ref())?;
    let mut command = (client.drive)(&installed, scripts);
    command.envs(security.iter().flat_map(Security::environment));
    command.arg(cluster.endpoints()).env("ANSWERS", &transcript).env("UNUSED_PORTS", cluster.unused_ports());
    if protocol.is_some() {
        command.env("SINEW", binary);
    }
    run_command(&mut command).map_err(|cause| {
        // etcd's logs are long and not actionable here.
        let logs = if protocol.is_some() { cluster.logs() } else { String::new() };
        format!("{} failed: {cause}\n{logs}", client.name)
    })?;
    let text = fs::read_to_string(&transcript).map_err(|cause| format!("reading {}: {cause}", transcript.display()))?;
    // Some responses contain the members' URLs.
    Ok(if security.is_some() { text.replace("https://127.0.0.1", "http://127.0.0.1") } else { text })
}

/// Runs etcdctl and Sinew's command-line tool against etcd clusters, and returns the differences in their output.
fn compare_tools(
    work: &Path,
    scripts: &Path,
    reference: &Path,
    binary: &Path,
    known: &mut KnownDifferences,
) -> Result<String, String> {
    let theirs = etcd_program(work, "etcdctl")?;
    // Under this name, the binary acts only as etcdctl.
    let ours = work.join("etcdctl-of-sinew/etcdctl");
    let folder = ours.parent().ok_or("the path has no parent directory")?;
    fs::create_dir_all(folder).map_err(|cause| format!("creating {}: {cause}", folder.display()))?;
    fs::copy(binary, &ours).map_err(|cause| format!("copying {}: {cause}", binary.display()))?;
    let mut printed = Vec::new();
    for tool in [&theirs, &ours] {
        say(&format!("==> {OWN_TOOL}: {} on etcd", tool.display()));
        let transcript = work.join(format!("{OWN_TOOL}.{}.answers", printed.len()));
        fs::write(&transcript, "").map_err(|cause| format!("writing {}: {cause}", transcript.display()))?;
        let cluster = start_cluster(reference, &scratch(work).join("cluster"), None, &[], None)?;
        let mut command = Command::new("bash");
        command.arg(scripts.join("etcdctl.sh")).arg(cluster.endpoints()).env("UNUSED_PORTS", cluster.unused_ports());
        command.env("ETCDCTL", tool).env("ANSWERS", &transcript).env("WORDS_DIFFER", "yes");
        run_command(&mut command)?;
        printed.push(fs::read_to_string(&transcript).map_err(|cause| format!("{}: {cause}", transcript.display()))?);
    }
    match known.compare(OWN_TOOL, &printed[0], &printed[1]) {
        Ok(lines) => say(&format!("    {lines} lines match etcdctl")),
        Err(diff) => return Ok(format!("--- etcdctl\n+++ sinew\n{diff}")),
    }
    Ok(String::new())
}

/// The program under test: `SINEW_TEST_BINARY`, or a fresh debug build.
fn build(root: &Path) -> Result<PathBuf, String> {
    if let Some(binary) = std::env::var_os("SINEW_TEST_BINARY") {
        return Ok(binary.into());
    }
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    run_command(Command::new(cargo).args(["build", "--package", "sinew"]).current_dir(root))?;
    Ok(target(root).join("debug/sinew"))
}

fn drive_etcdctl(folder: &Path, scripts: &Path) -> Command {
    let mut command = Command::new("bash");
    command.arg(scripts.join("etcdctl.sh")).env("ETCDCTL", folder.join("usr/bin/etcdctl"));
    command
}

fn drive_new_etcdctl(folder: &Path, scripts: &Path) -> Command {
    let mut command = Command::new("bash");
    let program = tools::find_etcd_program(folder, "etcdctl").expect("it is installed together with etcd");
    command.arg(scripts.join("etcdctl.sh")).env("ETCDCTL", program);
    command
}

fn drive_etcd3(folder: &Path, scripts: &Path) -> Command {
    drive_python(folder, &scripts.join("etcd3_client.py"))
}

fn drive_aetcd(folder: &Path, scripts: &Path) -> Command {
    drive_python(folder, &scripts.join("aetcd_client.py"))
}

fn drive_curl(folder: &Path, scripts: &Path) -> Command {
    drive_python(folder, &scripts.join("curl_client.py"))
}

fn drive_etcd3gw(folder: &Path, scripts: &Path) -> Command {
    drive_python(folder, &scripts.join("etcd3gw_client.py"))
}

fn drive_python(folder: &Path, script: &Path) -> Command {
    let mut command = Command::new(folder.join("bin/python"));
    // Only the modules that are used get compiled, and nothing is written next to the scripts.
    command.arg(script).env("PYTHONPYCACHEPREFIX", folder.join("cache"));
    command
}

fn drive_node(folder: &Path, scripts: &Path) -> Command {
    let mut command = Command::new("node");
    command.arg(scripts.join("etcd3_client.mjs")).env("NODE_MODULES", folder.join("node_modules"));
    command
}

/// The `go` command in the directory of [`tools::GO`].
pub(crate) fn go(folder: &Path) -> Command {
    let root = folder.join(GO_ROOT);
    let mut command = Command::new(root.join("bin/go"));
    command
        .env("GOROOT", &root)
        .env("GOPATH", folder.join("usr/share/gocode"))
        .env("GOCACHE", folder.join("cache"))
        .env("GO111MODULE", "off")
        .env("CGO_ENABLED", "0");
    command
}

fn drive_clientv3(folder: &Path, scripts: &Path) -> Command {
    let mut command = go(folder);
    command.arg("run").arg(scripts.join("clientv3/main.go"));
    command
}

fn drive_etcd_client(folder: &Path, scripts: &Path) -> Command {
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    use_protoc(&mut command, folder);
    command.args(["run", "--quiet", "--locked", "--manifest-path"]).arg(scripts.join("etcd_client/Cargo.toml"));
    command.arg("--");
    command
}

/// Gives cargo the `protoc` in the directory of [`tools::PROTOC`], and keeps its build files there.
pub(crate) fn use_protoc(cargo: &mut Command, folder: &Path) {
    let libraries = format!("usr/lib/{}-linux-gnu", std::env::consts::ARCH);
    cargo
        .env("PROTOC", folder.join("usr/bin/protoc"))
        .env("PROTOC_INCLUDE", folder.join("usr/include"))
        .env("LD_LIBRARY_PATH", folder.join(libraries))
        .env("CARGO_TARGET_DIR", folder.join("target"));
}

pub(crate) fn run_command(command: &mut Command) -> Result<(), String> {
    let shown = format!("{command:?}");
    let status = command.status().map_err(|cause| format!("{shown} could not be started: {cause}"))?;
    if status.success() { Ok(()) } else { Err(format!("{shown}: {status}")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_clients_cover_every_protocol_and_both_kinds_of_partitions() {
        for protocol in PROTOCOLS {
            assert!(CLIENTS.iter().any(|client| client.protocol == protocol), "{protocol}");
        }
        for is_remote in [false, true] {
            let mut partitioned = CLIENTS.iter().filter(|client| client.protocol == PARTITIONED);
            assert!(partitioned.any(|client| REMOTE.contains(&client.name) == is_remote), "{is_remote}");
        }
    }
}
