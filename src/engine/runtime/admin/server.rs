//! Authorizes, executes and audits the admin port's requests.

use std::cell::RefCell;
use std::error::Error;
use std::net::{Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use quorate_base::{ANYBODY, Identity, Nanos, Permission, permissions};
use quorate_observe::{Audit, AuditEvent, MetricsWriter, recent_log};
use quorate_pipeline::peer::AdminQuery;
use serde_json::{Value, json};
use tokio::task::spawn_local;
use tokio::time;
use tracing::Instrument;

use super::download::Download;
use super::http::{Reply, Request};
use super::node_client::NodeError;
use super::response_cache::ResponseCache;
use super::routes::{self, Route};
use super::status::{readyz, status_json};
use super::{Backend, connections, csrf, dashboard, gauges, json, peer_requests, token};
use crate::clock;

/// The lifetime of the cached cluster status, which limits how often dashboards query all members.
const CLUSTER_CACHE_TTL: Nanos = Nanos(900_000_000);

pub struct Server {
    pub backend: Backend,
    audit: RefCell<Audit>,
    /// The cluster status, which all open dashboards share.
    cluster_cache: ResponseCache<Result<Value, NodeError>>,
}

#[derive(Clone)]
pub struct Client {
    pub from: SocketAddr,
    pub identity: Option<Arc<Identity>>,
    /// Whether the client's current request carries the admin token.
    pub has_token: bool,
}

/// An authorized request.
pub struct Job {
    route: Route,
    /// The name of the endpoint, such as `GET /status`. Unlike the request line, this name contains
    /// no text from the client.
    endpoint: &'static str,
    /// The required permission, or `None` for a public endpoint.
    permission: Option<Permission>,
    pub request_line: String,
}

pub enum Outcome {
    Reply(Reply),
    Download(Box<Download>),
}

impl Job {
    /// Whether the request operates the cluster or reads its data. Such requests are audited.
    pub fn is_privileged(&self) -> bool {
        self.permission.is_some_and(|permission| permission != Permission::View)
    }
}

impl Client {
    pub fn audit_event<'a>(&'a self, action: &'a str) -> AuditEvent<'a> {
        let user = match &self.identity {
            Some(identity) if !identity.subject.is_empty() => &*identity.subject,
            _ if self.has_token => token::FILE_NAME,
            _ => ANYBODY,
        };
        AuditEvent { door: "admin", user, from: self.from, action }
    }
}

impl Server {
    pub fn new(backend: Backend) -> Server {
        Server {
            backend,
            audit: RefCell::default(),
            cluster_cache: ResponseCache::new(CLUSTER_CACHE_TTL),
        }
    }

    /// Samples latencies once per second and serves peer queries, until the process exits.
    pub async fn run_background(self: Rc<Server>) {
        if let Some(mailbox) = self.backend.mailbox.take() {
            let server = self.clone();
            spawn_local(peer_requests::serve(mailbox, move |query| {
                let server = server.clone();
                async move { server.handle_peer_query(&query).await }
            }));
        }

        let mut ticker = time::interval(Duration::from_secs(1));
        loop {
            ticker.tick().await;
            self.backend.trackers.borrow_mut().sample(clock::wall_ms() / 1000);
        }
    }

    /// Handles a query from another node's admin port.
    async fn handle_peer_query(&self, query: &AdminQuery) -> Value {
        let page = &query.page[..];
        let is_public =
            !page.starts_with("order ") && !page.starts_with("connections ") && page != "lost";
        if !is_public && query.signer.is_none() && !self.backend.authenticates_peers() {
            let error = "members of this cluster do not authenticate each other; use that node's \
                own admin port";
            return json!({ "error": error });
        }

        self.peer_page(query).await.unwrap_or_else(|error| json!({ "error": error.to_string() }))
    }

    async fn peer_page(&self, query: &AdminQuery) -> Result<Value, Box<dyn Error>> {
        let page = &query.page;
        match page.split(' ').collect::<Vec<_>>()[..] {
            ["node"] => Ok(self.backend.local_status().await?),
            ["lost"] => Ok(super::lost::report_json(&self.backend.node_client.status().await?)),
            ["move"] => Ok(self.backend.local_move_report()),
            ["trace", selector] => Ok(self.backend.local_traces(selector).await?),
            ["hour", component, op] => {
                Ok(json!({ "hour": self.backend.trackers.borrow().heatmap(component, op) }))
            }
            ["connections", sort_key] => {
                let sort_key = connections::parse_sort_key(sort_key)
                    .ok_or("connections can be sorted by requests, watches or unread bytes")?;
                Ok(self.backend.local_connections(sort_key).await)
            }
            ["order", method, target] => {
                let response = self.backend.execute_forwarded(method, target).await;
                log_forwarded_command(query, &format!("{method} {target}"), &response);
                Ok(response)
            }
            _ => Err(format!("this release has no page {page:?} for other nodes").into()),
        }
    }

    async fn cluster_status(&self) -> Result<Value, NodeError> {
        self.cluster_cache.get_or_fetch(async || self.backend.cluster_status().await).await
    }

    /// Returns the admin URLs of the other members, to which a dashboard can fail over. Returns an
    /// empty list if the client lacks `Permission::View`.
    async fn peer_admin_urls(&self, client: &Client) -> Vec<String> {
        if !self.is_allowed(client, Permission::View) {
            return Vec::new();
        }

        let status = self.cluster_status().await.unwrap_or_default();
        let peers =
            json::items(&status["members"]).filter(|member| member["id"] != status["queried_node"]);
        peers.filter_map(|member| member["admin"].as_str().map(str::to_owned)).collect()
    }

    /// Logs the number of denials that the audit log's rate limit has suppressed.
    pub fn log_suppressed(&self) {
        self.audit.borrow_mut().flush(clock::now());
    }

    pub fn log_failed_handshake(&self, client: &Client, reason: &str) {
        self.log_denial(client, ("TLS", b""), "TLS handshake", reason);
    }

    /// Logs a denied action. The audit log limits the rate of lines for each `key` and address.
    fn log_denial(&self, client: &Client, key: (&'static str, &[u8]), action: &str, reason: &str) {
        let log_line = || client.audit_event(action).denial_line(reason);
        self.audit.borrow_mut().log_denial(clock::now(), key, client.from, log_line);
    }

    /// Returns a copy of `client` that records whether `request` carries the admin token.
    pub fn authenticate(&self, client: &Client, request: &Request) -> Client {
        Client { has_token: self.backend.token.accepts(clock::now(), request), ..client.clone() }
    }

    fn can_dashboard_write(&self) -> bool {
        self.backend.permissions.current().allows_dashboard_writes(self.backend.dashboard_writes)
    }

    fn is_allowed(&self, client: &Client, permission: Permission) -> bool {
        let permissions = self.backend.permissions.current();
        client.has_token && permissions.is_by_token()
            || permissions.allows(client.identity.as_deref(), permission)
    }

    /// Routes a request and checks the client's permission.
    pub fn authorize(&self, request: &Request, client: &Client) -> Result<Job, Reply> {
        let route_match = routes::match_route(request, &self.backend.doors)?;
        let endpoint = route_match.name;
        let permission = route_match.permission;

        if let Some(permission) = permission {
            self.check_origin(request, client, permission)?;
            if !self.is_allowed(client, permission) {
                return Err(self.deny(request, client, endpoint, permission));
            }
        }

        let route = route_match.into_route()?;
        Ok(Job { route, endpoint, permission, request_line: request.line() })
    }

    /// Rejects a request that another site or a health check has caused. See the module `csrf`.
    fn check_origin(
        &self,
        request: &Request,
        client: &Client,
        permission: Permission,
    ) -> Result<(), Reply> {
        let is_tls = self.backend.tls.is_some();
        let can_write = self.can_dashboard_write();
        let reason = csrf::rejection_reason(request, permission, client.from, is_tls, can_write);
        let Some(reason) = reason else { return Ok(()) };

        self.log_denial(client, ("browser", b""), &request.line(), &reason);
        Err(Reply::error(403, reason))
    }

    /// Logs that the client lacks `permission`, and returns the reply that tells it so.
    fn deny(
        &self,
        request: &Request,
        client: &Client,
        endpoint: &'static str,
        permission: Permission,
    ) -> Reply {
        let identity = client.identity.as_deref();
        let needs_token =
            permission != Permission::View && self.backend.permissions.current().is_by_token();

        // Do not log a missing token, because the CLI always tries without the token first.
        if !needs_token || !request.token.is_empty() {
            let subject = identity.map_or(&b""[..], |identity| identity.subject.as_bytes());
            let reason = format!("lacks {}", permission.config_key());
            self.log_denial(client, (endpoint, subject), &request.line(), &reason);
        }

        if needs_token {
            return self.backend.token.challenge(clock::now(), permission);
        }
        let is_tls = self.backend.tls.is_some();
        Reply::error(403, permissions::denied_message(identity, permission, is_tls))
    }

    /// Executes a job. Writes an audit line for a privileged job, except for a download, which is
    /// audited when it ends.
    pub async fn run(&self, job: Job, client: &Client) -> Outcome {
        let is_privileged = job.is_privileged();
        let span = tracing::error_span!("request", endpoint = job.endpoint);
        let result = self.execute(job.route, &job.request_line, client).instrument(span).await;
        let outcome = result.unwrap_or_else(Outcome::Reply);

        if is_privileged && let Outcome::Reply(reply) = &outcome {
            let event = client.audit_event(&job.request_line);
            event.log(audit_result(reply.code.into()), &reply.error_text());
        }
        outcome
    }

    async fn execute(
        &self,
        route: Route,
        request_line: &str,
        client: &Client,
    ) -> Result<Outcome, Reply> {
        let backend = &self.backend;
        let reply = match route {
            Route::Healthz => Reply::text(200, "ok\n"),
            Route::Readyz => self.readiness(client).await,
            Route::File(path) => dashboard::serve_file(&path, &self.peer_admin_urls(client).await),
            Route::Cluster => self.cluster_page(client).await?,
            Route::Metrics => Reply::text(200, self.metrics().await),
            Route::Status => {
                let status = backend.node_client.status().await?;
                Reply::json(200, status_json(&status, &backend.file_status()))
            }
            Route::LatencyHistory(component, op) => {
                Reply::json(200, backend.heatmap(&component, &op).await?)
            }
            Route::Traces(selector) => match backend.traces(&selector).await {
                Ok(traces) => Reply::json(200, traces),
                Err(error) => Reply::error(503, error.to_string()),
            },
            Route::Command(command) => backend.run_command(command, request_line).await,
            Route::Connections(sort_key) => Reply::json(200, backend.connections(sort_key).await?),
            Route::Terminate(target) => backend.terminate(&target, request_line).await,
            Route::Lost => backend.list_lost().await?,
            Route::DropLost(id) => match backend.remote_leader().await {
                Some(leader) => backend.forward_to(&leader, request_line).await,
                None => backend.drop_lost(&id).await?,
            },
            Route::Move => backend.move_report().await,
            Route::MoveData => backend.move_data(),
            Route::MoveCommand(command) => backend.move_command(command, request_line).await,
            Route::Log => Reply::text(200, recent_log_text()),
            Route::Page(door, name) => backend.page(door, &name).await,
            Route::Data(name, query) => backend.data_page(&name, &query).await?,
            Route::Download => {
                return Ok(Outcome::Download(Box::new(Download::prepare(backend).await?)));
            }
        };
        Ok(Outcome::Reply(reply))
    }

    /// A client without the `View` permission learns whether the node is ready, but not the reason.
    async fn readiness(&self, client: &Client) -> Reply {
        let reply = readyz(self.backend.node_client.cached_status().await);
        if self.is_allowed(client, Permission::View) {
            return reply;
        }
        Reply::text(reply.code, if reply.code == 200 { "ready\n" } else { "not ready\n" })
    }

    /// Returns the status of all members, and the actions that the dashboard may offer to `client`.
    async fn cluster_page(&self, client: &Client) -> Result<Reply, NodeError> {
        let mut status = self.cluster_status().await?;

        let is_allowed = |permission| self.is_allowed(client, permission);
        let can_write = self.can_dashboard_write();
        status["permissions"] = json!({
            "operate": can_write && is_allowed(Permission::Operate),
            "save": can_write && is_allowed(Permission::ReadAll),
            "read": is_allowed(Permission::ReadAll),
            "needs_token": !client.has_token && self.backend.permissions.current().is_by_token(),
        });
        Ok(Reply::json(200, status))
    }

    async fn metrics(&self) -> String {
        let mut writer = MetricsWriter::default();
        if let Ok(status) = self.backend.node_client.status().await {
            gauges::write_gauges(&mut writer, &status);
        }
        if let Some(tls) = &self.backend.tls {
            gauges::write_expiry_gauges(&mut writer, &tls.current().cert_info);
        }

        let has_alarm = self.backend.local_move_report()["alarm"].is_string();
        let help = "1 if a live move needs an operator.";
        writer.gauge("move_alarm", help, &[], u64::from(has_alarm));

        self.backend.metrics_sources.iter().for_each(|source| source(&mut writer));
        writer.finish()
    }
}

/// Logs which member forwarded a command. That member's audit log identifies the client.
fn log_forwarded_command(query: &AdminQuery, request_line: &str, response: &Value) {
    let principal = query.signer.map_or("a member".to_owned(), |id| format!("node {id}"));
    let from = SocketAddr::new(query.remote_ip.unwrap_or(Ipv4Addr::UNSPECIFIED.into()), 0);
    let event = AuditEvent { door: "peer", user: &principal, from, action: request_line };

    let code = response["code"].as_u64().unwrap_or(0);
    event.log(audit_result(code), json::text(&response["said"]["error"]));
}

fn audit_result(code: u64) -> &'static str {
    match code {
        200 | 202 => "done",
        404 | 409 => "failed",
        _ => "unknown", // The node did not respond in time.
    }
}

/// Formats the most recent lines of this process's log.
fn recent_log_text() -> String {
    let (_, lines) = recent_log::since(0);
    lines
        .iter()
        .map(|log_line| format!("{} {:>5} {}\n", log_line.time, log_line.level, log_line.text))
        .collect()
}
