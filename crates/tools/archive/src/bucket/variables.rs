//! Configures the client of a bucket from the `AWS_*` variables, which `docs/backup-storage.md` lists.
//!
//! Invariant: the error about an invalid value names its variable, and contains no secret.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt;
use std::time::Duration;

use jiff::{Span, SpanRelativeTo};
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey};
use object_store::client::{HttpClient, HttpConnector};
use object_store::{ClientConfigKey, ClientOptions, RetryConfig};
use reqwest::{Certificate, NoProxy, Proxy, Url};
use tls::dial::Verification;

use super::failure::{describe, find};
use super::transport::{Resolver, Transport};

/// How long a request may make no progress, by default.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The kernel takes its timeout as a 32-bit number of milliseconds.
#[cfg(target_os = "linux")]
const TCP_TIMEOUT_MAX: Duration = Duration::from_secs(24 * 60 * 60);
const KEY_ID: &str = "AWS_ACCESS_KEY_ID";
const SECRET_KEY: &str = "AWS_SECRET_ACCESS_KEY";
const CA_BUNDLE: &str = "AWS_CA_BUNDLE";
/// The only variable with several lines: it contains the certificate itself.
const PROXY_CA: &str = "AWS_PROXY_CA_CERTIFICATE";
/// In the order of their precedence.
const ENDPOINTS: [&str; 3] = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"];
/// The variables from which `reqwest` takes a proxy for `https://`.
const SYSTEM_PROXIES: [&str; 4] = ["HTTPS_PROXY", "https_proxy", "ALL_PROXY", "all_proxy"];
/// The variables whose values are removed from errors.
const SECRETS: [&str; 4] = [SECRET_KEY, "AWS_SESSION_TOKEN", "AWS_TOKEN", "AWS_SSE_CUSTOMER_KEY_BASE64"];

/// The variables that configure a bucket, by name.
#[derive(Clone)]
pub(super) struct Variables(BTreeMap<String, String>);

/// An error of the HTTP client's settings, which passes through the library.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct InvalidSetting(String);

impl Variables {
    pub(super) fn parse(environment: impl Iterator<Item = (OsString, OsString)>) -> Result<Self, String> {
        let mut variables = BTreeMap::new();
        for (name, value) in environment {
            let Some(name) = name.to_str().filter(|name| *name == CA_BUNDLE || key(name).is_some()) else { continue };
            // A value from a file or a Kubernetes Secret often ends with a line break.
            let value = value.to_str().ok_or_else(|| format!("{name} is not valid UTF-8"))?.trim_matches(['\r', '\n']);
            if name != PROXY_CA && value.contains(char::is_control) {
                return Err(format!("{name} contains a line break or another control character: remove it"));
            }
            // Ignoring an empty endpoint or key would send the backup to another server, or as another user.
            if !value.is_empty() || ENDPOINTS.contains(&name) || [KEY_ID, SECRET_KEY].contains(&name) {
                variables.insert(name.to_owned(), value.to_owned());
            }
        }
        if variables.contains_key(KEY_ID) != variables.contains_key(SECRET_KEY) {
            return Err(format!("set both {KEY_ID} and {SECRET_KEY}, or neither to use the role of this machine"));
        }
        Ok(Self(variables))
    }

    pub(super) fn has_keys(&self) -> bool {
        self.0.contains_key(KEY_ID)
    }

    /// Whether the library treats the bucket as a directory bucket of S3 Express.
    pub(super) fn is_express(&self) -> Result<bool, String> {
        Ok(self.get("AWS_S3_EXPRESS", "true or false", boolean)?.unwrap_or_default())
    }

    pub(super) fn stall_timeout(&self) -> Result<Duration, String> {
        let nonzero = |text: &str| duration(text).filter(|timeout| !timeout.is_zero());
        let read = |name| self.get(name, "a duration such as 30s or 10m", nonzero);
        Ok(read("AWS_READ_TIMEOUT")?.or(read("AWS_TIMEOUT")?).unwrap_or(STALL_TIMEOUT))
    }

    /// Builds the client, without sending any request.
    pub(super) fn client(&self, bucket: &str) -> Result<AmazonS3, String> {
        let is_plain = self.has_plain_endpoint()?;
        let build = |omitted: Option<&str>| {
            let given = self.0.iter().filter(|(name, _)| Some(name.as_str()) != omitted);
            let builder = given
                .filter_map(|(name, value)| Some((key(name)?, value)))
                .fold(AmazonS3Builder::new(), |builder, (key, value)| builder.with_config(key, value))
                .with_bucket_name(bucket)
                .with_http_connector(self.clone())
                .with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() })
                // The library hides the code of each error in a bulk deletion, so none could be retried.
                .with_disable_bulk_delete(true);
            if is_plain { builder.with_allow_http(true).build() } else { builder.build() }
        };
        build(None).map_err(|error| {
            if let Some(InvalidSetting(reason)) = find(&error) {
                return reason.clone();
            }
            // The library does not name the variable that it rejects.
            let rejected: Vec<_> = self.0.keys().map(String::as_str).filter(|name| build(Some(name)).is_ok()).collect();
            let names = if rejected.is_empty() { "the AWS_* variables".to_owned() } else { rejected.join(" and ") };
            format!("{}; check {names}", self.redact(&describe(&error)))
        })
    }

    /// Removes secrets and control characters from a text of the library or the server.
    pub(super) fn redact(&self, text: &str) -> String {
        let secrets = SECRETS.iter().filter_map(|name| self.0.get(*name)).filter(|secret| !secret.is_empty());
        secrets.fold(text.to_owned(), |text, secret| text.replace(secret, "[secret]")).replace(char::is_control, " ")
    }

    /// Validates the endpoint, and returns whether it uses `http://`.
    fn has_plain_endpoint(&self) -> Result<bool, String> {
        let Some((name, url)) = ENDPOINTS.iter().find_map(|name| self.0.get_key_value(*name)) else { return Ok(false) };
        if url.contains('@') {
            Err(format!("{name} must not contain credentials"))
        } else if !url.starts_with("https://") && !url.starts_with("http://") {
            Err(format!("{name} must begin with https:// or http://"))
        } else if Url::parse(url).is_err() || url.parse::<http::Uri>().is_err() {
            Err(format!("{name} must be a URL such as https://s3.example.com:9000"))
        } else {
            Ok(url.starts_with("http://"))
        }
    }

    /// The library's own client cannot report the progress of an upload. Two `options` differ between the client of
    /// the bucket and those that fetch credentials.
    fn http_client(&self, options: &ClientOptions) -> Result<reqwest::Client, String> {
        let flag = |name| self.get(name, "true or false", boolean).map(Option::unwrap_or_default);
        let allows_http = options.get_config_value(&ClientConfigKey::AllowHttp).and_then(|text| boolean(&text));
        let timeout = options.get_config_value(&ClientConfigKey::ConnectTimeout).and_then(|text| duration(&text));
        let connect_timeout = timeout.ok_or("AWS_CONNECT_TIMEOUT must be a duration such as 5s")?;
        let agent = self.0.get("AWS_USER_AGENT").map_or(concat!("sinew/", env!("CARGO_PKG_VERSION")), String::as_str);
        let allows_http = allows_http.ok_or("AWS_ALLOW_HTTP must be true or false")?;
        let accepts_any_certificate = flag("AWS_ALLOW_INVALID_CERTIFICATES")?;
        // Only a certificate identifies the server. A proxy may have none, and receives its credentials first.
        let is_anonymous = allows_http || accepts_any_certificate || self.has_proxy();
        let verification = if is_anonymous { Verification::None } else { Verification::Handshake };
        let mut builder = reqwest::Client::builder()
            .user_agent(agent)
            .https_only(!allows_http)
            .connect_timeout(connect_timeout)
            .dns_resolver(Resolver { connect_timeout, verification })
            .danger_accept_invalid_certs(accepts_any_certificate);
        // Only the kernel sees whether its buffer drains, so it detects a dead link sooner than the transport.
        #[cfg(target_os = "linux")]
        {
            builder = builder.tcp_user_timeout(self.stall_timeout()?.clamp(STALL_TIMEOUT, TCP_TIMEOUT_MAX));
        }
        builder = if flag("AWS_HTTP2_ONLY")? { builder.http2_prior_knowledge() } else { builder.http1_only() };
        if let Some(proxy) = self.get("AWS_PROXY_URL", "a URL", |url| Proxy::all(url).ok())? {
            let excluded = self.0.get("AWS_PROXY_EXCLUDES").and_then(|hosts| NoProxy::from_string(hosts));
            builder = builder.proxy(proxy.no_proxy(excluded));
        }
        if let Some(timeout) = self.get("AWS_POOL_IDLE_TIMEOUT", "a duration such as 90s", duration)? {
            builder = builder.pool_idle_timeout(timeout);
        }
        if let Some(count) = self.get("AWS_POOL_MAX_IDLE_PER_HOST", "a number", |text| text.parse().ok())? {
            builder = builder.pool_max_idle_per_host(count);
        }
        builder = match flag("AWS_DISABLE_SYSTEM_CERTIFICATES")? {
            true => builder.tls_certs_only(self.authorities()?),
            false => builder.tls_certs_merge(self.authorities()?),
        };
        builder.build().map_err(|error| {
            format!("{}; install the system's CA certificates, or set {CA_BUNDLE} to valid ones", describe(&error))
        })
    }

    fn has_proxy(&self) -> bool {
        let is_set = |name: &&str| std::env::var_os(name).is_some_and(|value| !value.is_empty());
        self.0.contains_key("AWS_PROXY_URL") || SYSTEM_PROXIES.iter().any(is_set)
    }

    fn authorities(&self) -> Result<Vec<Certificate>, String> {
        let parse = |pem: &[u8]| Certificate::from_pem_bundle(pem).ok().filter(|found| !found.is_empty());
        let mut all =
            self.get(PROXY_CA, "a certificate in PEM format", |pem| parse(pem.as_bytes()))?.unwrap_or_default();
        if let Some(path) = self.0.get(CA_BUNDLE) {
            let pem = std::fs::read(path).map_err(|error| format!("cannot read {CA_BUNDLE} ({path}): {error}"))?;
            all.extend(parse(&pem).ok_or_else(|| format!("{CA_BUNDLE} ({path}) has no certificate in PEM format"))?);
        }
        Ok(all)
    }

    fn get<T>(&self, name: &str, expected: &str, parse: impl Fn(&str) -> Option<T>) -> Result<Option<T>, String> {
        self.0.get(name).map(|text| parse(text).ok_or_else(|| format!("{name} must be {expected}"))).transpose()
    }
}

impl HttpConnector for Variables {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let invalid = |reason| object_store::Error::Generic { store: "S3", source: Box::new(InvalidSetting(reason)) };
        Ok(HttpClient::new(Transport(self.http_client(options).map_err(invalid)?)))
    }
}

/// The values are omitted, because some are secrets.
impl fmt::Debug for Variables {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_set().entries(self.0.keys()).finish()
    }
}

fn key(name: &str) -> Option<AmazonS3ConfigKey> {
    name.to_ascii_lowercase().parse().ok().filter(|_| name.starts_with("AWS_"))
}

fn boolean(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "1" | "true" | "on" | "yes" | "y" => Some(true),
        "0" | "false" | "off" | "no" | "n" => Some(false),
        _ => None,
    }
}

fn duration(text: &str) -> Option<Duration> {
    let span = if text == "0" { Span::new() } else { text.trim().parse().ok()? };
    span.to_duration(SpanRelativeTo::days_are_24_hours()).ok()?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_accepted_as_the_library_writes_them() {
        let seconds = ["0", "2000ms", "5 seconds", "10m", "10min", "1h 30m", "1d"].map(|text| duration(text).unwrap());
        assert_eq!(seconds, [0, 2, 5, 600, 600, 5400, 86_400].map(Duration::from_secs));
        assert_eq!(["30", "-1s", "soon"].map(duration), [None; 3]);
    }

    #[test]
    fn the_setting_of_the_library_selects_s3_express() {
        let check = |value: &str| Variables::parse([("AWS_S3_EXPRESS".into(), value.into())].into_iter())?.is_express();
        assert_eq!(["true", "false", ""].map(check), [Ok(true), Ok(false), Ok(false)]);
        assert_eq!(check("perhaps"), Err(String::from("AWS_S3_EXPRESS must be true or false")));
    }

    #[test]
    fn one_key_without_the_other_is_refused() {
        let error = Variables::parse([(KEY_ID.into(), "tester".into())].into_iter()).unwrap_err();
        assert!(error.contains(SECRET_KEY), "{error}");
    }
}
