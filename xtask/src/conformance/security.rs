//! Certificates and a user for a cluster that requires TLS and authentication.
//!
//! Clients read both from etcdctl's environment variables. Every script also works without them.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::run_command;

/// The name and password of the root user.
const USER: &str = "root:conformance";

/// The certificates of members and clients.
pub(super) struct Security {
    binary: PathBuf,
    folder: PathBuf,
}

impl Security {
    /// Makes certificates below `folder` with our own tool.
    pub(super) fn make(binary: &Path, folder: &Path) -> Result<Self, String> {
        run_command(Command::new(binary).arg("cert").arg(folder).stdout(Stdio::null()))?;
        Ok(Self { binary: binary.to_owned(), folder: folder.to_owned() })
    }

    /// What a member is started with.
    pub(super) fn flags(&self) -> Vec<OsString> {
        let mut flags: Vec<OsString> = vec!["--bcrypt-cost=4".into()];
        for (flag, file) in [("cert-file", "server.crt"), ("key-file", "server.key"), ("trusted-ca-file", "ca.crt")] {
            for side in ["", "peer-"] {
                let mut argument = OsString::from(format!("--{side}{flag}="));
                argument.push(self.folder.join(format!("{side}{file}")));
                flags.push(argument);
            }
        }
        flags
    }

    /// The environment variables for clients.
    pub(super) fn environment(&self) -> Vec<(&'static str, OsString)> {
        let mut variables = self.certificates();
        variables.push(("ETCDCTL_USER", USER.into()));
        variables
    }

    fn certificates(&self) -> Vec<(&'static str, OsString)> {
        let file = |name: &str| self.folder.join(name).into_os_string();
        vec![
            ("ETCDCTL_CACERT", file("ca.crt")),
            ("ETCDCTL_CERT", file("client.crt")),
            ("ETCDCTL_KEY", file("client.key")),
        ]
    }

    /// Adds the root user and enables authentication.
    pub(super) fn enable_authentication(&self, endpoints: &str) -> Result<(), String> {
        for arguments in [&["user", "add", USER][..], &["auth", "enable"]] {
            let mut command = Command::new(&self.binary);
            command.args(arguments).args(["--endpoints", endpoints]).envs(self.certificates()).stdout(Stdio::null());
            run_command(&mut command)?;
        }
        // An anonymous request must be rejected, or the run would not test authentication.
        let mut anonymous = Command::new(&self.binary);
        anonymous.args(["get", "a", "--endpoints", endpoints]).envs(self.certificates());
        let output = anonymous.output().map_err(|cause| format!("{anonymous:?} could not be started: {cause}"))?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        if stderr.contains("etcdserver: user name is empty") {
            return Ok(());
        }
        Err(format!("an anonymous client should be rejected, but received: {stderr}"))
    }
}
