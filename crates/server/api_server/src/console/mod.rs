//! The web console: its static files, and the requests of its pages. See `docs/formats/console.md`.
//!
//! ```text
//! assets ── the embedded files
//! session ── who the user is, and which keys they may read; `polls` keeps polling out of the audit log
//! overview ── availability, findings and placement, from a `survey` of the members, with their `load`
//! past ── the history of the charts, clients and prefixes; events and slow requests
//! leases ── a page of leases and of `locks`, both from a `lease_scan`
//! job_list ── jobs, queues and schedules
//! tasks ── the tasks of a queue, or the `job_tasks`
//! keys, activity ── the other pages
//! json ── the encodings that they share
//! ```
//!
//! Invariant: the console decides no permission. Each request passes the rule of the gRPC method that reveals the same
//! data, and keys are read by the request path on behalf of the caller. Leases, and the definitions and
//! schedules of queues, are read as the member, and then filtered. No request writes or makes a prefix hot.

mod activity;
mod assets;
mod job_list;
mod job_tasks;
mod json;
mod keys;
mod lease_scan;
mod leases;
mod load;
mod locks;
mod overview;
mod past;
mod polls;
mod session;
mod survey;
mod tasks;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{self, HeaderMap, HeaderValue};
use http::request::Parts;
use http::{Method, Request, Response, StatusCode, Uri};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use job_service::Additions;
use member::access::caller::{Origin, Repeated};
use member::errors::Error;
use member::request::{Authorizer, NodeClient, OnLearner, RequestPath};
use member::shared::clients::Connection;
use member::shared::damage::Damage;
use mvcc::Reject;
use serde_json::Value;
use tonic::body::Body;
use tonic::{Code, Status};

use crate::gateway;
use crate::http::{json_response, not_found, text};
use crate::recorder::Recorder;
use activity::Activity;
use job_list::JobList;
use json::parse;
use keys::Keys;
use leases::LeasePages;
use past::Past;
use polls::Polls;
use session::{Session, Sessions};
use survey::Surveyor;
use tasks::Tasks;

const ROOT: &str = "/console";
const API: &str = "/console/api/";
/// A page must learn soon that its member cannot serve it.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
                      require-trusted-types-for 'script'; trusted-types 'none'";

/// The requests, each with the gRPC method whose rule it must pass.
const REQUESTS: [(&str, Kind, &str); 18] = [
    ("session", Kind::Session, "/etcdserverpb.Auth/UserGet"),
    ("overview", Kind::Overview, "/sinew.v1.Nodes/Availability"),
    ("charts", Kind::Charts, "/sinew.v1.Nodes/Availability"),
    ("events", Kind::Events, "/sinew.v1.Events/List"),
    ("minutes", Kind::Minutes, "/sinew.v1.Insight/Top"),
    ("prefixes", Kind::Prefixes, "/sinew.v1.Insight/Top"),
    ("slow", Kind::Slow, "/sinew.v1.Insight/Top"),
    ("advice", Kind::Advice, "/sinew.v1.Nodes/Advise"),
    ("keys", Kind::Keys, "/etcdserverpb.KV/Range"),
    ("value", Kind::Value, "/etcdserverpb.KV/Range"),
    ("history", Kind::History, "/etcdserverpb.KV/Range"),
    ("top", Kind::Top, "/sinew.v1.Insight/Top"),
    ("clients", Kind::Clients, "/sinew.v1.Insight/Top"),
    ("limits", Kind::Limits, "/sinew.v1.Limits/List"),
    ("leases", Kind::Leases, "/etcdserverpb.Lease/LeaseLeases"),
    ("transactions", Kind::Transactions, "/sinew.v1.Partitions/Transactions"),
    ("jobs", Kind::Jobs, "/sinew.v1.Jobs/List"),
    ("tasks", Kind::Tasks, "/sinew.v1.Jobs/Results"),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Kind {
    Session,
    Overview,
    Charts,
    Events,
    Minutes,
    Prefixes,
    Slow,
    Advice,
    Keys,
    Value,
    History,
    Top,
    Clients,
    Limits,
    Leases,
    Transactions,
    Jobs,
    Tasks,
}

/// Whether `path` belongs to the console.
pub(crate) fn is_path(path: &str) -> bool {
    path.strip_prefix(ROOT).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// The gateway's path for a request that the gateway serves unchanged.
pub(crate) fn gateway_path<B>(request: &Request<B>) -> Option<Uri> {
    match request.uri().path().strip_prefix(API).filter(|_| request.method() == Method::POST)? {
        "login" => Some(Uri::from_static("/v3/auth/authenticate")),
        "watch" => Some(Uri::from_static("/v3/watch")),
        _ => None,
    }
}

/// Adds the headers that every response of the console has.
pub(crate) fn protect(headers: &mut HeaderMap) {
    let value = HeaderValue::from_static;
    headers.insert(header::CONTENT_SECURITY_POLICY, value(POLICY));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, value("nosniff"));
    // Also for the files, which must match the server after an upgrade.
    headers.insert(header::CACHE_CONTROL, value("no-store"));
    // With `no-referrer`, browsers may send `Origin: null`, which the guard refuses.
    headers.insert(header::REFERRER_POLICY, value("same-origin"));
    headers.insert("cross-origin-resource-policy", value("same-origin"));
}

/// What the consoles of all client threads share.
#[derive(Default)]
pub struct Shared {
    pub(crate) recorder: Arc<Recorder>,
    survey: Arc<survey::Cache>,
    charts: Arc<past::Cache>,
    polls: Arc<Polls>,
}

/// The console of one client thread.
pub struct Console {
    pub(crate) recorder: Arc<Recorder>,
    authorizer: Arc<Authorizer>,
    damage: Arc<Damage>,
    node: Arc<NodeClient>,
    /// Present if there is an audit log.
    polls: Option<Arc<Polls>>,
    sessions: Sessions,
    surveyor: Surveyor,
    keys: Keys,
    leases: LeasePages,
    activity: Activity,
    past: Past,
    jobs: JobList,
    tasks: Tasks,
    request_bytes_max: usize,
}

impl Console {
    pub(crate) fn new(path: &RequestPath, shared: &Shared) -> Self {
        let additions = Arc::new(Additions::new(path));
        Self {
            recorder: Arc::clone(&shared.recorder),
            authorizer: Arc::clone(&path.authorizer),
            damage: Arc::clone(&path.state.damage),
            node: Arc::clone(&path.node),
            polls: path.state.access.audit.is_some().then(|| Arc::clone(&shared.polls)),
            sessions: Sessions::new(path),
            surveyor: Surveyor::new(path, &shared.recorder, &shared.survey),
            keys: Keys::new(path),
            leases: LeasePages::new(path),
            activity: Activity::new(path),
            past: Past::new(path, &shared.recorder, &shared.charts),
            jobs: JobList::new(path, &additions),
            tasks: Tasks::new(path, &additions),
            // Enough for the longest key in base64.
            request_bytes_max: 2 * path.state.config.max_request_bytes,
        }
    }

    /// Serves a request whose path satisfies [`is_path`], and that has no [`gateway_path`].
    pub(crate) async fn serve(&self, connection: &Connection, request: Request<Incoming>) -> Response<Body> {
        let requester = self.authorizer.requester(connection, &request);
        let (head, body) = request.into_parts();
        let Some(name) = head.uri.path().strip_prefix(API) else { return assets::serve(&head).map(Body::new) };
        // Browsers send no `Origin` with a GET, so the guard could not detect DNS rebinding.
        if head.method != Method::POST {
            return method_not_allowed("POST").map(Body::new);
        }
        let Some(&(_, kind, method)) = REQUESTS.iter().find(|(found, ..)| *found == name) else {
            return not_found().map(Body::new);
        };
        match tokio::time::timeout(REQUEST_TIMEOUT, requester.scope(self.call(kind, method, head, body))).await {
            Ok(Ok(response)) => json_response(StatusCode::OK, &response).map(Body::new),
            Ok(Err(error)) => gateway::refusal(&status_of(error)),
            Err(_) => gateway::refusal(&Status::unavailable(format!(
                "sinew: no result within {REQUEST_TIMEOUT:?}; check the overview for unavailable members"
            ))),
        }
    }

    async fn call(&self, kind: Kind, method: &str, mut head: Parts, body: Incoming) -> Result<Value, Error> {
        let body = self.receive(body).await?;
        self.damage.check_serving()?;
        // Other members trust this one, so it must know the current users before it requests their data.
        if matches!(
            kind,
            Kind::Top
                | Kind::Clients
                | Kind::Minutes
                | Kind::Prefixes
                | Kind::Slow
                | Kind::Limits
                | Kind::Transactions
                | Kind::Advice
        ) {
            self.node.read_point(OnLearner::Serve).await?;
        }
        let session = self.sessions.identify(&self.authorizer.context_of(&head.headers, &head.extensions)).await?;
        let address = head.extensions.get::<Origin>().map(|origin| origin.address.ip());
        let polls = self.polls.as_ref().filter(|_| !matches!(kind, Kind::Keys | Kind::Value | Kind::History));
        let poll = polls.map(|polls| polls.find((&session.user, address, kind, &body)));
        if poll.as_ref().is_some_and(|poll| poll.is_repeated) {
            head.extensions.insert(Repeated);
        }
        let response = self.dispatch(kind, method, &head, &session, &body).await?;
        if let Some(poll) = poll {
            poll.on_served();
        }
        Ok(response)
    }

    async fn receive(&self, body: Incoming) -> Result<Bytes, Error> {
        let limit = self.request_bytes_max;
        match Limited::new(body, limit).collect().await {
            Ok(body) => Ok(body.to_bytes()),
            Err(error) => Err(Error::invalid(format!("sinew: cannot read a body of up to {limit} bytes: {error}"))),
        }
    }

    async fn dispatch(
        &self,
        kind: Kind,
        method: &str,
        head: &Parts,
        session: &Session,
        body: &[u8],
    ) -> Result<Value, Error> {
        let context = self.authorizer.context_of(&head.headers, &head.extensions).observing();
        self.authorizer.admit_call(&context, method).await?;
        match kind {
            Kind::Session => Ok(self.sessions.describe(session)),
            Kind::Overview => Ok(overview::describe(&*self.surveyor.recent().await, session.is_root)),
            Kind::Charts => self.past.charts().await,
            Kind::Events => self.past.events(parse(body)?, session.is_root),
            Kind::Minutes => self.past.minutes().await,
            Kind::Prefixes => self.past.prefixes().await,
            Kind::Slow => self.past.slow_calls().await,
            Kind::Advice => Ok(self.activity.advice().await),
            Kind::Keys => self.keys.list(&context, &session.readable, parse(body)?).await,
            Kind::Value => self.keys.value(&context, parse(body)?).await,
            Kind::History => self.keys.history(&context, parse(body)?).await,
            Kind::Top => self.activity.top(parse(body)?).await,
            Kind::Clients => self.activity.clients().await,
            Kind::Limits => Ok(self.activity.limits().await),
            Kind::Leases => self.leases.page(&context, session, parse(body)?).await,
            Kind::Transactions => self.activity.transactions(&self.surveyor).await,
            Kind::Jobs => self.jobs.list(&context, &session.readable).await,
            Kind::Tasks => self.tasks.page(&context, parse(body)?).await,
        }
    }
}

/// etcd reports missing and outdated credentials as invalid arguments. A page must recognize them to offer a login.
fn status_of(error: Error) -> Status {
    match error {
        Error::Rejected(Reject::UserEmpty | Reject::OldAuthRevision) => {
            Status::new(Code::Unauthenticated, error.to_string())
        }
        Error::Rejected(Reject::UserNotFound) => Status::new(Code::PermissionDenied, error.to_string()),
        other => other.into(),
    }
}

fn method_not_allowed(allowed: &'static str) -> Response<Full<Bytes>> {
    let mut response = text(StatusCode::METHOD_NOT_ALLOWED, &format!("this path accepts only {allowed}\n"));
    response.headers_mut().insert(header::ALLOW, HeaderValue::from_static(allowed));
    response
}
