//! The flags common to all client subcommands, and their validated form.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt as _;
use std::time::Duration;

use base::{Ack, Consistency};
use clap::Args;
use sinew_client::raw::fences;

use crate::flags::{duration, go_bool, list_item};
use crate::identity::{Identity, IdentityArgs};
use crate::security::{Security, TlsArgs};
use crate::{Failure, Format, Style};

/// Flags of all client subcommands. Each can also be set in the environment: `SINEW_ENDPOINTS`, `ETCDCTL_ENDPOINTS`.
#[derive(Debug, Clone, Default, Args)]
#[command(
    next_help_heading = "Client options (also read from the environment, e.g. SINEW_ENDPOINTS or ETCDCTL_ENDPOINTS)"
)]
pub struct Globals {
    /// Endpoints of the cluster, tried in order; one is enough. A Unix socket is unix://PATH
    /// [default: 127.0.0.1:2379]
    #[arg(long, global = true, value_delimiter = ',', value_parser = list_item(), value_name = "HOST:PORT,...")]
    endpoints: Vec<String>,
    /// Output format: simple, fields, json, table or protobuf [default: simple]
    #[arg(long, short = 'w', global = true, value_name = "FORMAT")]
    write_out: Option<String>,
    /// Print keys and values in hexadecimal
    #[arg(long, global = true)]
    hex: bool,
    /// Timeout for connecting [default: 2s]
    #[arg(long, global = true, value_parser = duration, value_name = "DURATION")]
    dial_timeout: Option<Duration>,
    /// Timeout for each request. If it is not given, defrag, compaction --physical and endpoint hashkv have no timeout
    /// [default: 5s]
    #[arg(long, global = true, value_parser = duration, value_name = "DURATION")]
    command_timeout: Option<Duration>,
    /// Write only if the given lock is still held. KEY is the key of the lock, and TOKEN is that key's create revision.
    /// The fences in the environment apply too
    #[arg(long, global = true, value_name = "KEY=TOKEN")]
    fence: Vec<OsString>,
    /// Members that must confirm a write before it is acknowledged: majority or all. Applies to put, del, txn and
    /// lease revoke [default: majority]
    #[arg(long, global = true, value_name = "WHO")]
    ack: Option<Ack>,
    #[command(flatten)]
    user: IdentityArgs,
    #[command(flatten)]
    tls: TlsArgs,
    /// Refused; list the endpoints with --endpoints
    #[arg(long, short = 'd', global = true, hide = true, value_name = "NAME")]
    discovery_srv: Option<String>,
    /// Refused; list the endpoints with --endpoints
    #[arg(long, global = true, hide = true, value_name = "NAME")]
    discovery_srv_name: Option<String>,
    /// Accepted for compatibility with etcdctl, and ignored
    #[arg(long, global = true, hide = true, num_args = 0..=1, require_equals = true,
        default_missing_value = "true", value_parser = go_bool)]
    insecure_discovery: Option<bool>,
    /// Accepted for compatibility with etcdctl, and ignored
    #[arg(long, global = true, hide = true)]
    debug: bool,
    /// Accepted for compatibility with etcdctl, and ignored
    #[arg(long, global = true, hide = true, value_parser = duration, value_name = "DURATION")]
    keepalive_time: Option<Duration>,
    /// Accepted for compatibility with etcdctl, and ignored
    #[arg(long, global = true, hide = true, value_parser = duration, value_name = "DURATION")]
    keepalive_timeout: Option<Duration>,
    /// Accepted for compatibility with etcdctl, and ignored
    #[arg(long, global = true, hide = true, value_name = "BYTES", value_parser = crate::flags::size::<usize>)]
    max_request_bytes: Option<usize>,
    /// Maximum size of a response, in bytes [default: 2 GiB]
    #[arg(long, global = true, hide = true, value_name = "BYTES", value_parser = crate::flags::size::<usize>)]
    max_recv_bytes: Option<usize>,
}

/// Validated [`Globals`].
#[derive(Debug, Clone)]
pub struct Settings {
    /// The endpoints as given by the user; at least one.
    pub endpoints: Vec<String>,
    /// The output options.
    pub style: Style,
    /// The timeout for connecting.
    pub dial_timeout: Duration,
    /// The timeout for a request.
    pub command_timeout: Duration,
    /// The timeout for a request whose duration grows with the store; none unless the user has given one.
    pub long_command_timeout: Option<Duration>,
    /// The TLS settings.
    pub security: Security,
    /// The credentials.
    pub identity: Identity,
    /// The fences that every write must pass, each as `KEY=TOKEN`.
    pub fences: Vec<Vec<u8>>,
    /// Which members must have a write before it is acknowledged.
    pub ack: Ack,
    /// The consistency level of reads, if the request's `serializable` field cannot express it.
    pub consistency: Option<Consistency>,
    /// The maximum size of a response.
    pub receive_bytes_max: usize,
}

impl Globals {
    /// Validates the flags.
    ///
    /// # Errors
    /// A value is invalid, or a flag is not supported.
    pub fn settings(self) -> Result<Settings, Failure> {
        self.reject_unsupported()?;
        let format = match self.write_out.as_deref().unwrap_or("simple") {
            "simple" => Format::Simple,
            "fields" => Format::Fields,
            "json" => Format::Json,
            "table" => Format::Table,
            "protobuf" => Format::Protobuf,
            other => {
                return Err(Failure::Usage(format!(
                    "unsupported output format '{other}'; use simple, fields, json, table or protobuf"
                )));
            }
        };
        let identity = self.user.identity()?;
        let security = self.tls.security().map_err(Failure::Usage)?;
        let mut endpoints = self.endpoints;
        endpoints.retain(|endpoint| !endpoint.is_empty());
        if endpoints.is_empty() {
            endpoints.push("127.0.0.1:2379".to_owned());
        }
        Ok(Settings {
            endpoints,
            style: Style { format, hex: self.hex, values_only: false },
            dial_timeout: self.dial_timeout.unwrap_or(Duration::from_secs(2)),
            command_timeout: self.command_timeout.unwrap_or(Duration::from_secs(5)),
            long_command_timeout: self.command_timeout,
            security,
            identity,
            fences: all_fences(self.fence, std::env::var_os(fences::VARIABLE)),
            ack: self.ack.unwrap_or(Ack::Majority),
            consistency: None,
            // etcdctl's default is the largest 32-bit number as well.
            receive_bytes_max: self.max_recv_bytes.filter(|&bytes| bytes > 0).unwrap_or(i32::MAX as usize),
        })
    }

    /// Ignoring these flags would send requests to the wrong cluster.
    fn reject_unsupported(&self) -> Result<(), Failure> {
        if self.discovery_srv.is_some() || self.discovery_srv_name.is_some() {
            return Err(Failure::Usage(
                "--discovery-srv is not supported; list the endpoints with --endpoints".to_owned(),
            ));
        }
        Ok(())
    }
}

/// The flag adds to the inherited fences. If it replaced them, a command could escape from its lock.
fn all_fences(flags: Vec<OsString>, inherited: Option<OsString>) -> Vec<Vec<u8>> {
    let mut all: Vec<Vec<u8>> = Vec::new();
    for list in inherited.into_iter().filter(|list| !list.is_empty()).chain(flags) {
        // An empty flag is malformed, which the server reports.
        let items = if list.is_empty() { vec![&b""[..]] } else { fences::split(list.as_bytes()) };
        for fence in items {
            if !all.iter().any(|known| known == fence) {
                all.push(fence.to_vec());
            }
        }
    }
    all
}
