//! The flags for plain HTTP: the JSON gateway, the console, their protection from browsers, and URLs without gRPC.
//!
//! Invariant: flags with which an earlier release started still work. Those releases ignored `--cors`, and served only
//! health and metrics at `--listen-client-http-urls`. So unusable values are skipped with a warning, and such a URL
//! does not begin to serve the data if it evidently bypasses the protection of the client URLs.

use std::collections::BTreeSet;

use clap::Args;
use connect::flags::go_bool;
use member::config::{AllowList, GatewayUrls, HostName, HttpConfig, Listen, WebOrigin};

use super::tls_flags::TlsFlags;
use super::urls::{self, Url};

const METRICS_URLS: &str = "listen-metrics-urls";
const HTTP_URLS: &str = "listen-client-http-urls";

/// Flags about plain HTTP.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "HTTP")]
pub(crate) struct HttpFlags {
    /// Additional URLs that serve only health checks and metrics, with no access to the data
    #[arg(long, value_name = "URL,...", help_heading = "Addresses")]
    listen_metrics_urls: Option<String>,
    /// URLs that serve the JSON gateway, health checks and metrics, but not gRPC. If set, the client URLs do not serve
    /// the gateway
    #[arg(long, value_name = "URL,...", help_heading = "Addresses")]
    listen_client_http_urls: Option<String>,
    /// Serve the API as JSON over HTTP, in addition to gRPC [default: true]
    #[arg(long, num_args = 0..=1, require_equals = true, value_name = "BOOL", default_missing_value = "true",
        value_parser = go_bool)]
    enable_grpc_gateway: Option<bool>,
    /// Serve the read-only web console at /console. An edge never serves it [default: true]
    #[arg(long, num_args = 0..=1, require_equals = true, value_name = "BOOL", default_missing_value = "true",
        value_parser = go_bool)]
    enable_console: Option<bool>,
    /// Origins of the web pages that may send requests, such as https://app.example.com, or * for all [default: none]
    #[expect(rustdoc::bare_urls, reason = "this is help text, in which markup would be printed")]
    #[arg(long, value_name = "ORIGIN,...")]
    cors: Option<String>,
    /// Host names and IP addresses that HTTP requests without TLS may have in their Host header, or * for all
    /// [default: *]
    #[arg(long, value_name = "HOST,...")]
    host_whitelist: Option<String>,
}

/// What the flags amount to.
pub(super) struct Http {
    pub(super) config: HttpConfig,
    /// The addresses for health and metrics only.
    pub(super) listen_probes: Vec<Listen>,
    /// The addresses that also serve the gateway.
    pub(super) listen_gateway: Vec<Listen>,
    /// The URLs of both.
    pub(super) urls: Vec<Url>,
}

/// Checks and converts the flags. `listen_client` are the addresses of `client_urls`.
pub(super) fn settings(
    flags: &HttpFlags,
    tls: &TlsFlags,
    client_urls: &[Url],
    listen_client: &[Listen],
) -> Result<Http, String> {
    let metrics_urls = usable_urls(METRICS_URLS, &flags.listen_metrics_urls, tls);
    let serves_gateway =
        |url: &Url| flags.enable_grpc_gateway.unwrap_or_else(|| !warn_if_exposed(url, client_urls, tls));
    let (gateway_urls, other_urls): (Vec<Url>, Vec<Url>) =
        usable_urls(HTTP_URLS, &flags.listen_client_http_urls, tls).into_iter().partition(serves_gateway);

    // An address that several flags name is bound once, for the first of them.
    let mut taken = listen_client.to_vec();
    let mut listen_probes = take(urls::listen_addresses(METRICS_URLS, &metrics_urls)?, &mut taken);
    listen_probes.extend(take(urls::listen_addresses(HTTP_URLS, &other_urls)?, &mut taken));
    let requested = urls::listen_addresses(HTTP_URLS, &gateway_urls)?;
    let includes_client_url = requested.iter().any(|listen| is_among(listen, listen_client));
    for listen in requested.iter().filter(|listen| is_among(listen, &listen_probes)) {
        tracing::warn!(
            "--{HTTP_URLS}: {} does not serve the gateway, because it is also a metrics URL",
            listen.address
        );
    }
    let listen_gateway = take(requested, &mut taken);
    let gateway = match flags.enable_grpc_gateway {
        Some(false) => GatewayUrls::None,
        _ if listen_gateway.is_empty() || includes_client_url => GatewayUrls::All,
        _ => GatewayUrls::HttpOnly,
    };
    let console = flags.enable_console.unwrap_or(true);
    let config = HttpConfig { gateway, console, origins: origins(&flags.cors), hosts: hosts(&flags.host_whitelist)? };
    Ok(Http { config, listen_probes, listen_gateway, urls: [metrics_urls, gateway_urls, other_urls].concat() })
}

fn items(list: &Option<String>) -> impl Iterator<Item = &str> {
    list.iter().flat_map(|list| list.split(',')).map(str::trim).filter(|item| !item.is_empty())
}

fn origins(list: &Option<String>) -> AllowList<WebOrigin> {
    if items(list).any(|item| item == "*") {
        tracing::warn!("--cors=* lets every web page send requests to this member through its visitors' browsers");
        return AllowList::Any;
    }
    let parse = |item: &str| {
        let origin = WebOrigin::parse(item);
        if origin.is_none() {
            tracing::warn!("--cors: ignoring '{item}', which is not an origin such as https://app.example.com");
        }
        origin
    };
    AllowList::Only(items(list).filter_map(parse).collect())
}

fn hosts(list: &Option<String>) -> Result<AllowList<HostName>, String> {
    if items(list).next().is_none() || items(list).any(|item| item == "*") {
        return Ok(AllowList::Any);
    }
    let parse = |item: &str| {
        HostName::parse(item).ok_or_else(|| {
            format!("--host-whitelist: '{item}' is not a host name or an IP address; use for example db.example.com")
        })
    };
    items(list).map(parse).collect::<Result<_, _>>().map(AllowList::Only)
}

fn usable_urls(flag: &str, list: &Option<String>, tls: &TlsFlags) -> Vec<Url> {
    let usable = |text: &str| {
        let url = urls::parse(flag, text).and_then(|url| {
            if url.is_secure() && !tls.has_client_port_certificate() {
                return Err(format!(
                    "--{flag}: {url} needs a certificate: set --cert-file and --key-file, or --auto-tls"
                ));
            }
            Ok(url)
        });
        url.inspect_err(|problem| tracing::warn!("health and metrics are not served at this URL: {problem}")).ok()
    };
    items(list).filter_map(usable).collect::<BTreeSet<_>>().into_iter().collect()
}

/// Whether the gateway at `url` would admit clients that the client URLs keep out. Warns if so.
fn warn_if_exposed(url: &Url, client_urls: &[Url], tls: &TlsFlags) -> bool {
    let has_authority = tls.trusted_ca_file.as_ref().is_some_and(|file| !file.as_os_str().is_empty());
    let needs_certificate = |url: &Url| url.is_secure() && (tls.client_cert_auth || has_authority);
    let protection = if url.is_unix() || needs_certificate(url) {
        return false;
    } else if client_urls.iter().all(needs_certificate) {
        "require a client certificate"
    } else if !url.is_loopback() && client_urls.iter().all(|url| url.is_loopback() || needs_certificate(url)) {
        "are closed to other machines"
    } else {
        return false;
    };
    tracing::warn!(
        "--{HTTP_URLS}: {url} serves only health and metrics, because the client URLs {protection} and the JSON \
         gateway there would bypass that; to serve it anyway, set --enable-grpc-gateway"
    );
    true
}

/// Returns the addresses that are not in `taken`, and adds them to it.
fn take(mut requested: Vec<Listen>, taken: &mut Vec<Listen>) -> Vec<Listen> {
    requested.retain(|listen| !is_among(listen, taken));
    taken.extend_from_slice(&requested);
    requested
}

fn is_among(listen: &Listen, others: &[Listen]) -> bool {
    !listen.address.has_any_port() && others.iter().any(|other| other.address == listen.address)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn convert(args: &str) -> Result<member::config::Config, String> {
        let args: Vec<String> = args.split_whitespace().map(str::to_owned).collect();
        crate::serve::config_of(&args).map_err(|failure| format!("{failure:?}"))
    }

    #[test]
    fn the_gateway_moves_to_the_http_urls_unless_that_exposes_the_data() {
        let mutual = "--listen-client-urls=https://127.0.0.1:2379 --cert-file=c --key-file=k --trusted-ca-file=a";
        for (urls, more, expected) in [
            ("", "", "All [] []"),
            ("http://127.0.0.1:1", "", "HttpOnly [127.0.0.1:1] []"),
            ("http://127.0.0.1:1", "--enable-grpc-gateway=false", "None [] [127.0.0.1:1]"),
            ("http://127.0.0.1:1,http://127.0.0.1:2379", "", "All [127.0.0.1:1] []"),
            ("http://127.0.0.1:1", "--listen-metrics-urls=http://127.0.0.1:1", "All [] [127.0.0.1:1]"),
            ("", "--listen-metrics-urls=http://127.0.0.1:2379,unix://m:0", "All [] [unix://m:0]"),
            ("nonsense,https://127.0.0.1:1", "", "All [] []"),
            ("http://0.0.0.0:1", "", "All [] [0.0.0.0:1]"),
            ("http://0.0.0.0:1", "--enable-grpc-gateway", "HttpOnly [0.0.0.0:1] []"),
            ("http://0.0.0.0:1", "--listen-client-urls=http://10.0.0.1:2379", "HttpOnly [0.0.0.0:1] []"),
            ("http://127.0.0.1:1", mutual, "All [] [127.0.0.1:1]"),
            ("https://0.0.0.0:1,unix://a", mutual, "HttpOnly [0.0.0.0:1, unix://a] []"),
        ] {
            let config = convert(&format!("--{HTTP_URLS}={urls} {more}")).expect("valid");
            let addresses = |all: Vec<Listen>| all.into_iter().map(|listen| listen.address).collect::<Vec<_>>();
            let (gateway, probes) = (addresses(config.listen_client_http), addresses(config.listen_http));
            assert_eq!(format!("{:?} {gateway:?} {probes:?}", config.http.gateway), expected, "{urls} {more}");
        }
    }

    #[test]
    fn empty_lists_select_the_defaults() {
        let http = |args| convert(args).map(|config| config.http);
        for args in ["", "--cors= --host-whitelist=", "--cors=nonsense --host-whitelist=a,*"] {
            assert_eq!(http(args), Ok(HttpConfig::default()), "{args}");
        }
        assert_eq!(http("--cors=*").map(|http| http.origins), Ok(AllowList::Any));
        assert!(http("--host-whitelist=http://a").is_err_and(|error| error.contains("not a host name")));
    }
}
