//! Decides whether a request on a listening address reaches the services: it must pass the guard against browsers, and
//! be of a kind that the address serves. Until a required authentication is enabled, it must also be local.
//!
//! The guard also covers the paths of gRPC methods, because the services ignore the content type, and a page could
//! send a gRPC message as plain text.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use http::{Method, Request, Response, StatusCode, Version};
use http_body_util::Full;
use member::config::{GatewayUrls, HttpConfig};
use member::shared::port::Port;
use tracing::warn;

use crate::http::{Cors, Guard, Refusal};
use crate::{console, gateway};

const CONSOLE_DISABLED: &str = "the console is disabled on this member (--enable-console=false)";
const GATEWAY_DISABLED: &str = "the JSON gateway is disabled on this member (--enable-grpc-gateway=false)";
const GATEWAY_ELSEWHERE: &str = "this member serves the JSON gateway only at its --listen-client-http-urls";
const GRPC_ELSEWHERE: &str = "this URL serves only health, metrics and JSON; for gRPC, use one of --listen-client-urls";
const AUTHENTICATION_PENDING: &str = "sinew: this member serves only its own address until authentication is enabled \
                                      (--require-auth); run `sinew auth init` there";

/// What an address is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// `--listen-client-urls`.
    Clients,
    /// `--listen-client-http-urls`: no gRPC.
    HttpOnly,
}

/// The rules of one listening address.
pub struct Admission {
    pub(super) port: Arc<Port>,
    pub(super) role: Role,
    guard: Guard,
    /// Why the gateway is not served here, if it is not.
    gateway_refusal: Option<&'static str>,
    has_console: bool,
}

/// The other end of a connection.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sender {
    pub(super) address: SocketAddr,
    pub(super) uses_tls: bool,
    /// Whether it has connected to its own IP address, or to a Unix socket.
    pub(super) is_local: bool,
}

/// What happens to a request.
pub(super) enum Verdict {
    /// The services handle it, and its response gets these headers.
    Serve(Cors),
    /// This is its response.
    Respond(Box<Response<Full<Bytes>>>),
}

impl Admission {
    /// The rules for the listener on `port`.
    pub fn new(config: &HttpConfig, advertised_urls: &[String], port: Arc<Port>, role: Role) -> Self {
        let gateway_refusal = match (config.gateway, role) {
            (GatewayUrls::All, _) | (GatewayUrls::HttpOnly, Role::HttpOnly) => None,
            (GatewayUrls::HttpOnly, Role::Clients) => Some(GATEWAY_ELSEWHERE),
            (GatewayUrls::None, _) => Some(GATEWAY_DISABLED),
        };
        Self { port, role, guard: Guard::new(config, advertised_urls), gateway_refusal, has_console: config.console }
    }

    pub(super) fn check<B>(&self, request: &Request<B>, sender: Sender, awaits_authentication: bool) -> Verdict {
        let respond = |response| Verdict::Respond(Box::new(response));
        // A browser sends this content type to another origin only after a preflight, which the guard checks. Proxies
        // for gRPC-Web forward the `Origin` of pages that they have checked themselves.
        let is_grpc = request.version() == Version::HTTP_2 && super::dispatch::is_grpc(request);
        let checked = if console::is_path(request.uri().path()) {
            self.guard.check_console(request, sender.uses_tls).map(|()| Cors::default())
        } else if is_grpc {
            Ok(Cors::default())
        } else {
            self.guard.check(request, sender.uses_tls)
        };
        let cors = match checked {
            Ok(cors) => cors,
            Err(refusal) => {
                if self.port.should_warn(sender.address.ip(), &refusal.reason, Instant::now()) {
                    warn!(address = %sender.address, reason = %refusal.reason, "refused an HTTP request");
                }
                return respond(refusal.response());
            }
        };
        if request.method() == Method::OPTIONS {
            return respond(cors.preflight(request.headers()));
        }
        if awaits_authentication && !sender.is_local {
            if is_grpc {
                return respond(tonic::Status::unavailable(AUTHENTICATION_PENDING).into_http());
            }
            let reason = AUTHENTICATION_PENDING.to_owned();
            let mut response = Refusal { status: StatusCode::SERVICE_UNAVAILABLE, reason }.response();
            cors.add_to(response.headers_mut());
            return respond(response);
        }
        match self.misplaced(request) {
            None => Verdict::Serve(cors),
            Some(reason) if is_grpc => respond(tonic::Status::unimplemented(reason).into_http()),
            Some(reason) => {
                // APISIX ignores the status, and recognizes a missing gateway by these words.
                let reason = format!("404 page not found: {reason}");
                let mut response = Refusal { status: StatusCode::NOT_FOUND, reason }.response();
                cors.add_to(response.headers_mut());
                respond(response)
            }
        }
    }

    /// Why this address does not serve the request, if it does not.
    fn misplaced<B>(&self, request: &Request<B>) -> Option<&'static str> {
        if gateway::is_path(request.uri().path()) {
            return self.gateway_refusal;
        }
        if console::is_path(request.uri().path()) {
            return (!self.has_console).then_some(CONSOLE_DISABLED);
        }
        (self.role == Role::HttpOnly && request.method() == Method::POST).then_some(GRPC_ELSEWHERE)
    }
}
