//! The settings of a connection, from code or from the environment.
//!
//! Invariant: a wrong address, certificate or password fails in [`Builder::connect`], with its cause.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tonic::metadata::MetadataMap;

use crate::client::Client;
use crate::error::{Error, ErrorKind};
use crate::raw::security::Security;
use crate::raw::server_error::is_transient;
use crate::raw::{Call, Config, Connection, Connector, Identity, Kind, fences, require_leader};

/// The TTL of a transaction's record is a multiple of the timeout, so that needs a bound.
pub(crate) const TIMEOUT_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// The settings of a [`Client`].
#[derive(Debug, Clone)]
#[must_use]
pub struct Builder {
    endpoints: Vec<String>,
    tls: Option<Tls>,
    identity: Identity,
    fences: Vec<(Bytes, i64)>,
    connect_timeout: Duration,
    timeout: Duration,
    failover: Duration,
    spreads: bool,
    has_grpc_sockets: bool,
}

/// The PEM files for TLS, which are reloaded when they change. The default trusts the system's authorities.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[must_use]
pub struct Tls {
    ca: Option<PathBuf>,
    own: Option<tls::Pair>,
}

impl Tls {
    /// Verifies servers against the CA certificates in this file.
    pub fn ca(self, file: impl Into<PathBuf>) -> Self {
        Self { ca: Some(file.into()), ..self }
    }

    /// Presents this client certificate.
    pub fn certificate(self, certificate: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        Self { own: Some(tls::Pair { certificate: certificate.into(), key: key.into() }), ..self }
    }
}

impl Client {
    /// Starts the settings for these endpoints: `host:port`, or an `http`, `https`, `unix` or `unixs` URL.
    pub fn builder(endpoints: impl IntoIterator<Item: AsRef<str>>) -> Builder {
        let endpoints = endpoints.into_iter().map(|endpoint| endpoint.as_ref().trim().to_owned());
        Builder {
            endpoints: endpoints.filter(|endpoint| !endpoint.is_empty()).collect(),
            tls: None,
            identity: Identity::Anonymous,
            fences: Vec::new(),
            connect_timeout: Duration::from_secs(2),
            timeout: Duration::from_secs(30),
            failover: Duration::from_secs(3),
            spreads: true,
            has_grpc_sockets: false,
        }
    }

    /// Connects with the settings of [`Builder::from_env`].
    pub async fn from_env() -> Result<Self, Error> {
        Builder::from_env()?.connect().await
    }
}

impl Builder {
    /// Reads `SINEW_ENDPOINTS` (by default `127.0.0.1:2379`), `SINEW_CACERT`, `SINEW_CERT`, `SINEW_KEY`, `SINEW_USER`
    /// and `SINEW_PASSWORD`, or their `ETCDCTL_` equivalents, as the command line does. Under `sinew lock`, all writes
    /// have the fences in `SINEW_FENCE`.
    pub fn from_env() -> Result<Self, Error> {
        Self::from_variables(|name| {
            let values = ["SINEW", "ETCDCTL"].map(|prefix| std::env::var_os(format!("{prefix}_{name}")));
            values.into_iter().flatten().find(|value| !value.is_empty())
        })
    }

    /// Like [`Builder::from_env`], with the value for each name such as `ENDPOINTS`.
    #[doc(hidden)]
    pub fn from_variables(value_of: impl Fn(&str) -> Option<OsString>) -> Result<Self, Error> {
        let variable = |name| value_of(name).map(|value| value.to_string_lossy().into_owned());
        let mut builder = Client::builder(variable("ENDPOINTS").as_deref().unwrap_or("127.0.0.1:2379").split(','));
        builder.tls = value_of("CACERT").map(|file| Tls::default().ca(file));
        match (value_of("CERT"), value_of("KEY")) {
            (Some(certificate), Some(key)) => {
                builder.tls = Some(builder.tls.unwrap_or_default().certificate(certificate, key))
            }
            (None, None) => {}
            _ => return Err(invalid("give both a certificate (SINEW_CERT) and its key (SINEW_KEY), or neither")),
        }
        for text in fences::split(value_of("FENCE").unwrap_or_default().as_bytes()) {
            let fence = fences::parse(text).ok_or_else(|| invalid("set SINEW_FENCE to KEY=TOKEN, or unset it"))?;
            builder.fences.push(fence);
        }
        match (variable("USER"), variable("PASSWORD")) {
            (None, None) => Ok(builder),
            (Some(name), Some(password)) => Ok(builder.user(name, password)),
            (Some(ref user), None) if let Some((name, password)) = user.split_once(':') => {
                Ok(builder.user(name, password))
            }
            _ => Err(invalid(
                "give the user (SINEW_USER) as NAME:PASSWORD, or both a user and a password (SINEW_PASSWORD)",
            )),
        }
    }

    /// Uses TLS for every endpoint that does not start with `http://`.
    pub fn tls(self, tls: Tls) -> Self {
        Self { tls: Some(tls), ..self }
    }

    /// Authenticates as this user, again whenever the token expires.
    pub fn user(self, name: impl Into<String>, password: impl Into<String>) -> Self {
        Self { identity: Identity::Password { name: name.into(), password: password.into() }, ..self }
    }

    /// Sets the timeout for connecting to one endpoint, including the lookup of its name: 2 s by default.
    pub fn connect_timeout(self, connect_timeout: Duration) -> Self {
        Self { connect_timeout, ..self }
    }

    /// Sets for how long a request or a transaction is retried: 30 s by default, and at most a day.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Sets for how long a member may be silent before the client leaves it: 3 s by default. Raise it if a slow link
    /// delays pings, and keep it below half the TTL of leases and locks.
    pub fn failover(self, failover: Duration) -> Self {
        Self { failover, ..self }
    }

    /// Sets whether clients spread evenly over the members, which is the default. Otherwise a client uses the first
    /// endpoint until that fails, which suits a list whose first entry is the nearest.
    pub fn spread(self, spreads: bool) -> Self {
        Self { spreads, ..self }
    }

    /// Uses TLS on a Unix socket only with `unixs://`, and with a certificate for `localhost`, as gRPC does.
    #[doc(hidden)]
    pub fn with_grpc_sockets(self) -> Self {
        Self { has_grpc_sockets: true, ..self }
    }

    /// Connects to the first endpoint that responds, authenticates, and chooses a member of that cluster.
    pub async fn connect(self) -> Result<Client, Error> {
        let client = self.connect_lazily(None)?;
        self.establish_by(&client, Call::brief(Kind::Read, Some(self.timeout))).await?;
        Ok(client)
    }

    /// A client that connects at its first call. In a forked child, it continues the session of the `inherited` one.
    /// This must be called within the runtime.
    #[doc(hidden)]
    pub fn connect_lazily(&self, inherited: Option<&Client>) -> Result<Client, Error> {
        let connector = match inherited {
            Some(client) => client.connection().connector.for_child(),
            None => Connector::new(self.config()?),
        };
        let connection = Connection::new(&connector);
        if self.spreads {
            connection.keep_spread();
        }
        Ok(self.fences.iter().fold(Client::new(connection), |client, (key, token)| client.with_fence(key, *token)))
    }

    /// Connects a client of [`Builder::connect_lazily`] now, without waiting for a server to start.
    #[doc(hidden)]
    pub async fn establish(&self, client: &Client) -> Result<(), Error> {
        self.establish_by(client, Call { has_one_round: true, ..Call::brief(Kind::Read, Some(self.timeout)) }).await
    }

    async fn establish_by(&self, client: &Client, call: Call) -> Result<(), Error> {
        let connection = client.connection();
        let started = Instant::now();
        let established = match connection.establish(&call).await {
            // A member has responded, but authentication needs a leader.
            Err(error)
                if error.cause.status().is_some_and(is_transient)
                    && let Some(left) = self.timeout.checked_sub(started.elapsed()) =>
            {
                connection.establish(&Call::persistent(Kind::Read, Some(left))).await
            }
            established => established,
        };
        established.map_err(|error| self.explain(Error::of_read(error)))?;
        if self.spreads {
            connection.spread().await;
        }
        Ok(())
    }

    /// Whether one silent endpoint uses up the timeout.
    fn prevents_failover(&self) -> bool {
        self.endpoints.len() > 1 && self.timeout <= self.connect_timeout
    }

    /// Adds a likely cause to a failure to connect.
    fn explain(&self, error: Error) -> Error {
        match (error.kind(), &self.identity) {
            // A variable from a file often keeps its line ending.
            (ErrorKind::Authentication, Identity::Password { name, password })
                if [name, password].iter().any(|text| text.ends_with(['\r', '\n'])) =>
            {
                error.with_advice("the user name or password ends with a line break")
            }
            (ErrorKind::Unavailable, _) if self.prevents_failover() => error.with_advice(&format!(
                "to skip an unresponsive member, set failover and the time for connecting ({:?}) below the timeout",
                self.connect_timeout
            )),
            _ => error,
        }
    }

    pub(crate) fn config(&self) -> Result<Config, Error> {
        if self.endpoints.is_empty() {
            return Err(invalid("specify at least one endpoint"));
        }
        let timeouts = [self.timeout, self.connect_timeout, self.failover];
        if timeouts.iter().any(|timeout| timeout.is_zero() || *timeout > TIMEOUT_MAX) {
            return Err(invalid("a timeout must be more than zero, and at most a day"));
        }
        let Tls { ca, own } = self.tls.clone().unwrap_or_default();
        let settings = tls::Settings { trusted: ca, client_certificate: own, ..tls::Settings::default() };
        let mut security = Security::new(settings, self.tls.is_some());
        security.has_grpc_sockets = self.has_grpc_sockets;
        for endpoint in &self.endpoints {
            security.target(endpoint).map_err(|reason| invalid(&format!("cannot use {endpoint}: {reason}")))?;
        }
        let mut metadata = MetadataMap::new();
        require_leader(&mut metadata);
        Ok(Config {
            endpoints: self.endpoints.clone(),
            dial_timeout: self.connect_timeout,
            request_timeout: self.timeout,
            security,
            identity: self.identity.clone(),
            metadata,
            receive_bytes_max: usize::MAX,
            failover: Some(self.failover),
        })
    }
}

fn invalid(message: &str) -> Error {
    Error::new(ErrorKind::Invalid, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(variables: &[(&str, &str)]) -> Result<Builder, Error> {
        Builder::from_variables(|name| variables.iter().find(|pair| pair.0 == name).map(|pair| pair.1.into()))
    }

    #[test]
    fn a_failed_authentication_names_a_final_line_break() {
        for (user, is_named) in [("ann:secret\r", true), ("ann\n:secret", true), ("ann:secret", false)] {
            let builder = check(&[("USER", user)]).expect("valid variables");
            let error = builder.explain(Error::new(ErrorKind::Authentication, "failed"));
            assert_eq!(error.to_string().contains("line break"), is_named, "{user:?}");
        }
    }

    #[test]
    fn the_environment_is_read_as_by_the_command_line() {
        let all = [("ENDPOINTS", "a:1, b:2,"), ("USER", "ann:se:cret"), ("CACERT", "a"), ("CERT", "c"), ("KEY", "k")];
        let builder = check(&all).expect("valid variables");
        assert_eq!(builder.endpoints, ["a:1", "b:2"]);
        assert_eq!(builder.identity, Identity::Password { name: "ann".into(), password: "se:cret".into() });
        assert_eq!(builder.tls, Some(Tls::default().ca("a").certificate("c", "k")));
        assert!(!format!("{builder:?}").contains("cret"));
        assert_eq!(check(&[("FENCE", "a=b=7\nc=8")]).expect("fences").fences, [("a=b".into(), 7), ("c".into(), 8)]);
        for half in ["USER", "PASSWORD", "CERT", "KEY", "FENCE"] {
            assert!(check(&[(half, "x")]).is_err_and(|error| error.to_string().contains(half)), "{half}");
        }
    }
}
