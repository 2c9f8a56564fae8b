//! Serves the admin port's connections. Authorizes, executes and audits each request.

use std::cell::RefCell;
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use quorate_base::{ANYBODY, Identity, Nanos, Permission, permissions};
use quorate_observe::{Audit, AuditEvent, MetricsWriter, recent_log};
use quorate_pipeline::peer::AdminQuery;
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio::task::spawn_local;
use tokio::time;

use super::admission::{Admission, with_timeout};
use super::download::Download;
use super::http::{self, Reply, Request};
use super::response_cache::ResponseCache;
use super::routes::{self, Route};
use super::{Backend, Stream, connections, csrf, dashboard, peer_requests, token};
use crate::clock;

/// The size limit for a request's head, and separately for its body.
const REQUEST_BYTES_MAX: usize = 8 << 10;

/// The lifetime of the cached cluster status, which limits how often dashboards query all members.
const CLUSTER_CACHE_TTL: Nanos = Nanos(900_000_000);

pub struct Server {
    backend: Backend,
    admission: Admission,
    audit: RefCell<Audit>,
    /// Shared by all open dashboards.
    cluster_cache: ResponseCache<Result<Value, String>>,
}

struct Client {
    from: SocketAddr,
    identity: Option<Arc<Identity>>,
    /// Whether the client's current request carries the admin token.
    has_token: bool,
}

enum NextStep {
    /// The response has been sent, and another request may follow.
    Continue,
    Close,
    Job(Job),
}

/// An authorized request that may take a long time.
struct Job {
    route: Route,
    permission: Permission,
    request_line: String,
    keep_alive: bool,
}

impl Client {
    fn audit_event<'a>(&'a self, action: &'a str) -> AuditEvent<'a> {
        let certified = self.identity.as_ref().filter(|identity| !identity.subject.is_empty());
        let principal =
            certified.map_or(if self.has_token { token::FILE_NAME } else { ANYBODY }, |identity| &identity.subject);
        AuditEvent { door: "admin", user: principal, from: self.from, action }
    }
}

impl Server {
    pub fn new(backend: Backend) -> Server {
        let (admission, audit) = Default::default();
        Server { backend, admission, audit, cluster_cache: ResponseCache::new(CLUSTER_CACHE_TTL) }
    }

    /// Samples latencies once per second and serves peer queries, until the process exits.
    pub async fn run_background(self: Rc<Server>) {
        if let Some(mailbox) = self.backend.mailbox.take() {
            spawn_local(peer_requests::serve(mailbox, self.clone()));
        }
        let mut ticker = time::interval(Duration::from_secs(1));
        loop {
            ticker.tick().await;
            self.backend.trackers.borrow_mut().sample(clock::wall_ms() / 1000);
        }
    }

    /// Handles a query from another node's admin port.
    pub async fn handle_peer_query(&self, query: &AdminQuery) -> Value {
        let page = &query.page[..];
        let is_public = !page.starts_with("order ") && !page.starts_with("connections ");
        if !is_public && query.signer.is_none() && !self.backend.authenticates_peers() {
            return json!({ "error": "members of this cluster do not authenticate each other; use that node's own admin door" });
        }
        let response = match page.split(' ').collect::<Vec<_>>()[..] {
            ["node"] => self.backend.local_status().await,
            ["move"] => Ok(self.backend.local_move_report()),
            ["trace", selector] => self.backend.local_traces(selector).await,
            ["hour", selector, op] => Ok(json!({ "hour": self.backend.trackers.borrow().heatmap(selector, op) })),
            ["connections", sort_key] => match connections::parse_sort_key(sort_key) {
                Some(sort_key) => Ok(self.backend.local_connections(sort_key).await),
                None => Err("connections can be sorted by requests, watches or unread bytes".into()),
            },
            ["order", method, target] => {
                let response = self.backend.execute_forwarded(method, target).await;
                log_forwarded_command(query, &format!("{method} {target}"), &response);
                Ok(response)
            }
            _ => Err(format!("this release has no page {page:?} for other nodes")),
        };
        response.unwrap_or_else(|error| json!({ "error": error }))
    }

    async fn cluster_status(&self) -> Result<Value, String> {
        self.cluster_cache.get_or_fetch(async || self.backend.cluster_status().await).await
    }

    /// Returns the admin URLs of the other members, to which a dashboard can fail over. Returns none if the client lacks
    /// `Permission::View`.
    async fn peer_admin_urls(&self, client: &Client) -> Vec<String> {
        if !self.is_allowed(client, Permission::View) {
            return Vec::new();
        }
        let status = self.cluster_status().await.unwrap_or_default();
        let peers = status["members"].as_array().into_iter().flatten();
        let peers = peers.filter(|member| member["id"] != status["queried_node"]);
        peers.filter_map(|member| member["admin"].as_str().map(str::to_owned)).collect()
    }

    pub fn should_notify_ready(&self) -> bool {
        self.backend.notify_ready
    }

    pub fn should_exit_on_removal(&self) -> bool {
        self.backend.exit_on_removal
    }

    pub async fn is_removed(&self) -> bool {
        self.backend.node_client.cached_status().await.is_ok_and(|status| status.removed)
    }

    pub fn stop_as_removed(&self) {
        self.backend.is_removed.store(true, std::sync::atomic::Ordering::Release);
        crate::threads::request_stop();
    }

    /// Whether `/readyz` would report this node as ready.
    pub async fn is_ready(&self) -> bool {
        http::readyz(self.backend.node_client.cached_status().await).code == 200
    }

    /// Logs the number of denials that the audit log's rate limit has suppressed.
    pub fn log_suppressed(&self) {
        self.audit.borrow_mut().flush(clock::now());
    }

    pub async fn serve_connection(&self, stream: TcpStream, from: SocketAddr) -> io::Result<()> {
        let keys = self.backend.tls.as_ref().map(|tls| tls.current());
        let config = keys.as_ref().and_then(|keys| keys.admin.as_ref());
        let handshake = self.admission.run_evictable(Stream::accept(stream, config)).await;
        let mut stream = handshake.inspect_err(|error| {
            if error.kind() == ErrorKind::InvalidData {
                let log_line = || {
                    Client { from, identity: None, has_token: false }
                        .audit_event("TLS handshake")
                        .denial_line(&error.to_string())
                };
                self.audit.borrow_mut().log_denial(clock::now(), ("TLS", b""), from, log_line);
            }
        })?;
        let mut client = Client { from, identity: stream.peer_identity(), has_token: false };
        let mut input = Vec::new();
        loop {
            let job =
                match self.admission.run_evictable(self.read_request(&mut stream, &mut input, &mut client)).await? {
                    NextStep::Continue => continue,
                    NextStep::Close => return Ok(()),
                    NextStep::Job(job) => job,
                };
            let is_open = match job.permission {
                Permission::View => self.admission.run_evictable(self.respond(job, &mut stream, &client)).await?,
                _ => match self.admission.try_acquire() {
                    Some(_permit) => self.respond(job, &mut stream, &client).await?,
                    None => {
                        let reply = Reply::error(503, "too many requests are pending; try again");
                        self.admission.run_evictable(send(&mut stream, &reply, job.keep_alive)).await?
                    }
                },
            };
            if !is_open {
                return Ok(());
            }
        }
    }

    /// Runs a job and sends its response. Returns whether the connection stays open.
    async fn respond(&self, job: Job, stream: &mut Stream, client: &Client) -> io::Result<bool> {
        let keep_alive = job.keep_alive;
        match self.run(job, stream, client).await? {
            Some(reply) => with_timeout(send(stream, &reply, keep_alive)).await,
            None => Ok(false),
        }
    }

    /// Reads one request. Responds immediately if it is public, invalid or denied, and returns a job otherwise.
    async fn read_request(
        &self,
        stream: &mut Stream,
        input: &mut Vec<u8>,
        client: &mut Client,
    ) -> io::Result<NextStep> {
        let request = loop {
            match http::parse(input, REQUEST_BYTES_MAX) {
                Ok(Some((request, len))) => {
                    input.drain(..len);
                    break Ok(request);
                }
                Ok(None) => {}
                Err(reply) => break Err(reply),
            }
            let mut buf = [0; 2048];
            match stream.read(&mut buf).await? {
                0 => return Ok(NextStep::Close),
                n => input.extend_from_slice(&buf[..n]),
            }
        };
        client.has_token = request.as_ref().is_ok_and(|request| self.backend.token.accepts(clock::now(), request));
        let keep_alive = request.as_ref().is_ok_and(|request| request.keep_alive);
        let reply = match request.and_then(|request| self.authorize(&request, client)) {
            Ok((route, Some(permission), request_line)) => {
                return Ok(NextStep::Job(Job { route, permission, request_line, keep_alive }));
            }
            Ok((Route::Readyz, ..)) => {
                let reply = http::readyz(self.backend.node_client.cached_status().await);
                if self.is_allowed(client, Permission::View) { reply } else { http::redact_readyz(&reply) }
            }
            Ok((Route::File(path), ..)) => dashboard::serve_file(&path, &self.peer_admin_urls(client).await),
            Ok(_) => Reply::text(200, "ok\n"),
            Err(reply) => reply,
        };
        Ok(if send(stream, &reply, keep_alive).await? { NextStep::Continue } else { NextStep::Close })
    }

    fn can_dashboard_write(&self) -> bool {
        self.backend.permissions.current().allows_dashboard_writes(self.backend.dashboard_writes)
    }

    fn is_allowed(&self, client: &Client, permission: Permission) -> bool {
        let permissions = self.backend.permissions.current();
        client.has_token && permissions.is_by_token() || permissions.allows(client.identity.as_deref(), permission)
    }

    /// Routes a request and checks the client's permission. Returns the route, the required permission and the request line for
    /// the audit log.
    fn authorize(&self, request: &Request, client: &Client) -> Result<(Route, Option<Permission>, String), Reply> {
        let route_match = routes::match_route(request, &self.backend.doors)?;
        let separator = if request.query.is_empty() { "" } else { "?" };
        let request_line = format!("{} {}{separator}{}", request.method, request.path, request.query);
        let identity = client.identity.as_deref();
        if let Some(permission) = route_match.permission
            && let Some(error) = csrf::rejection_reason(
                request,
                permission,
                client.from,
                self.backend.tls.is_some(),
                self.can_dashboard_write(),
            )
        {
            let log_line = || client.audit_event(&request_line).denial_line(&error);
            self.audit.borrow_mut().log_denial(clock::now(), ("browser", b""), client.from, log_line);
            return Err(Reply::error(403, error));
        }
        if let Some(permission) = route_match.permission
            && !self.is_allowed(client, permission)
        {
            let subject = identity.map_or(&b""[..], |identity| identity.subject.as_bytes());
            let log_line =
                || client.audit_event(&request_line).denial_line(&format!("lacks {}", permission.config_key()));
            let needs_token = permission != Permission::View && self.backend.permissions.current().is_by_token();
            // Do not log a missing token, because the CLI always tries without the token first.
            if !needs_token || !request.token.is_empty() {
                self.audit.borrow_mut().log_denial(clock::now(), (route_match.name, subject), client.from, log_line);
            }
            return Err(match needs_token {
                true => self.backend.token.challenge(clock::now(), permission),
                false => {
                    Reply::error(403, permissions::denied_message(identity, permission, self.backend.tls.is_some()))
                }
            });
        }
        let permission = route_match.permission;
        Ok((route_match.into_route()?, permission, request_line))
    }

    /// Executes a job. Returns `None` if it has streamed a file, after which the connection must close.
    async fn run(&self, job: Job, stream: &mut Stream, client: &Client) -> io::Result<Option<Reply>> {
        let Backend { node_client, metrics_sources, .. } = &self.backend;
        let event = client.audit_event(&job.request_line);
        let reply = match job.route {
            Route::Healthz | Route::Readyz | Route::File(_) => unreachable!("answered at once"),
            Route::Cluster => match self.cluster_status().await {
                Ok(mut status) => {
                    let is_allowed = |permission| self.is_allowed(client, permission);
                    let can_write = self.can_dashboard_write();
                    status["permissions"] = json!({
                        "operate": can_write && is_allowed(Permission::Operate),
                        "save": can_write && is_allowed(Permission::ReadAll),
                        "read": is_allowed(Permission::ReadAll),
                        "needs_token": !client.has_token && self.backend.permissions.current().is_by_token(),
                    });
                    Reply::json(200, status)
                }
                Err(error) => Reply::error(503, error),
            },
            Route::Metrics => {
                let mut text = MetricsWriter::default();
                if let Ok(status) = node_client.status().await {
                    http::write_gauges(&mut text, &status);
                }
                if let Some(keys) = self.backend.tls.as_ref().map(|tls| tls.current()) {
                    http::write_expiry_gauges(&mut text, &keys.cert_info);
                }
                metrics_sources.iter().for_each(|source| source(&mut text));
                Reply::text(200, text.finish())
            }
            Route::Status => http::status_reply(node_client.status().await, &self.backend.file_status()),
            Route::LatencyHistory(selector, op) => match self.backend.heatmap(&selector, &op).await {
                Ok(heatmap) => Reply::json(200, heatmap),
                Err(error) => Reply::error(503, error),
            },
            Route::Traces(selector) => match self.backend.traces(&selector).await {
                Ok(traces) => Reply::json(200, traces),
                Err(error) => Reply::error(503, error),
            },
            Route::Command(command) => self.backend.run_command(command, &job.request_line).await,
            Route::Connections(sort_key) => self.backend.connections(sort_key).await,
            Route::Terminate(target) => self.backend.terminate(&target, &job.request_line).await,
            Route::Move => self.backend.move_report().await,
            Route::MoveData => self.backend.move_data(),
            Route::MoveCommand(command) => self.backend.move_command(command, &job.request_line).await,
            Route::Log => Reply::text(200, recent_log_text()),
            Route::Page(door, name) => self.backend.page(door, &name).await,
            Route::Data(name, query) => self.backend.data_page(&name, &query).await,
            Route::Download => match Download::prepare(&self.backend).await {
                Ok(download) => {
                    let (length, mut sent) = (download.length(), 0);
                    let outcome = download.send(stream, &mut sent).await;
                    let result = if outcome.is_ok() { "done" } else { "failed" };
                    event.log(result, &format!("{sent} of {length} bytes were sent"));
                    return outcome.map(|()| None);
                }
                Err(reply) => reply,
            },
        };
        if job.permission != Permission::View {
            event.log(audit_result(reply.code.into()), &reply.error_text());
        }
        Ok(Some(reply))
    }
}

/// Sends a reply, and shuts down the connection unless `keep_alive` is set. Returns `keep_alive`.
async fn send(stream: &mut Stream, reply: &Reply, keep_alive: bool) -> io::Result<bool> {
    stream.write_all(&reply.encode(keep_alive)).await?;
    if !keep_alive {
        stream.finish().await?;
    }
    Ok(keep_alive)
}

/// Logs which member forwarded a command. That member's audit log identifies the client.
fn log_forwarded_command(query: &AdminQuery, request_line: &str, response: &Value) {
    let principal = query.signer.map_or("a member".to_owned(), |id| format!("node {id}"));
    let from = SocketAddr::new(query.remote_ip.unwrap_or(Ipv4Addr::UNSPECIFIED.into()), 0);
    let event = AuditEvent { door: "peer", user: &principal, from, action: request_line };
    event.log(audit_result(response["code"].as_u64().unwrap_or(0)), response["said"]["error"].as_str().unwrap_or(""));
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
    lines.iter().map(|log_line| format!("{} {:>5} {}\n", log_line.time, log_line.level, log_line.text)).collect()
}
