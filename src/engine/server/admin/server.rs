//! Authorizes, executes and audits the admin port's requests.

use std::error::Error;
use std::net::{Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use quorate_api::Realms;
use quorate_api::door::NodeAdmission;
use quorate_base::{Nanos, Permission};
use quorate_observe::{AuditEvent, MetricsWriter, recent_log};
use quorate_pipeline::peer::AdminQuery;
use quorate_runtime::key_ring::KeyRing;
use serde_json::{Value, json};
use tokio::task::spawn_local;
use tokio::time;
use tracing::Instrument;

use super::access::{Access, Client};
use super::cluster::Cluster;
use super::connections::{self, Edges};
use super::download::{Download, Downloads};
use super::extensions::{Action, Extensions, MetricsSource};
use super::http::{Reply, Request};
use super::log_stream::{LogStream, LogStreams};
use super::node_client::NodeError;
use super::overview::Reporter;
use super::pages::Pages;
use super::peer_client::PEER_TIMEOUT;
use super::peer_requests::{self, Mailbox};
use super::response_cache::ResponseCache;
use super::routes::{self, Route, RouteMatch};
use super::status::{readyz, status_json};
use super::top::{Detail, Top};
use super::{dashboard, gauges, json, lost, terminate, traces, weights};

/// The lifetime of the cached cluster status, which limits how often dashboards query all members.
const CLUSTER_CACHE_TTL: Nanos = Nanos(900_000_000);

/// The parts among which the server divides the requests.
pub struct Backend {
    pub access: Access,
    /// The TLS keys, or `None` for plain HTTP. Client certificates are optional, and a client
    /// without one gets the permissions of `ANYBODY`.
    pub tls: Option<Arc<KeyRing>>,
    pub cluster: Cluster,
    pub reporter: Reporter,
    pub pages: Pages,
    pub edges: Edges,
    pub admission: Arc<NodeAdmission>,
    pub downloads: Downloads,
    /// The realms, which know how to show their keys.
    pub realms: Realms,
    pub metrics_sources: Vec<MetricsSource>,
    pub extensions: Extensions,
}

pub struct Server {
    pub backend: Backend,
    /// The cluster status, which all open dashboards share.
    cluster_cache: ResponseCache<Result<Value, NodeError>>,
    top: Top,
    log_streams: LogStreams,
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
    LogStream(LogStream),
}

impl Job {
    /// Whether the request operates the cluster or reads its data. Such requests are audited.
    pub fn is_privileged(&self) -> bool {
        self.permission.is_some_and(|permission| permission != Permission::View)
    }
}

impl Server {
    pub fn new(backend: Backend) -> Server {
        Server {
            backend,
            cluster_cache: ResponseCache::new(CLUSTER_CACHE_TTL),
            top: Top::new(),
            log_streams: LogStreams::default(),
        }
    }

    /// Samples latencies once per second and serves peer queries, until the process exits.
    pub async fn run_background(self: Rc<Server>, mailbox: Mailbox) {
        let server = self.clone();
        spawn_local(peer_requests::serve(mailbox, move |query| {
            let server = server.clone();
            async move { server.handle_peer_query(&query).await }
        }));

        let mut ticker = time::interval(Duration::from_secs(1));
        loop {
            ticker.tick().await;
            self.backend.reporter.sample_latencies();
        }
    }

    /// Handles a query from another node's admin port.
    async fn handle_peer_query(&self, query: &AdminQuery) -> Value {
        let page = &query.page[..];
        let private_prefixes = ["order ", "connections ", "top "];
        let is_public =
            !private_prefixes.iter().any(|prefix| page.starts_with(prefix)) && page != "lost";
        if !is_public && query.signer.is_none() && !self.backend.cluster.authenticates_peers() {
            let error = "members of this cluster do not authenticate each other; use that node's \
                own admin port";
            return json!({ "error": error });
        }

        self.peer_page(query).await.unwrap_or_else(|error| json!({ "error": error.to_string() }))
    }

    async fn peer_page(&self, query: &AdminQuery) -> Result<Value, Box<dyn Error>> {
        let Backend { cluster, reporter, edges, extensions, .. } = &self.backend;
        let page = &query.page;

        match page.split(' ').collect::<Vec<_>>()[..] {
            ["node"] => Ok(reporter.local_status(cluster).await?),
            ["lost"] => Ok(lost::report_json(&cluster.node.status().await?)),
            ["trace", selector] => Ok(traces::local_traces(cluster, selector).await?),
            ["hour", component, op] => Ok(reporter.local_heatmap(component, op)),
            ["connections", sort_key] => {
                let sort_key = connections::parse_sort_key(sort_key)
                    .ok_or("connections can be sorted by requests, watches or unread bytes")?;
                Ok(edges.local_connections(cluster, sort_key).await)
            }
            ["top", "clients"] => Ok(self.top.peer_page(cluster, edges, Detail::Clients).await?),
            ["top", "keys"] => Ok(self.top.peer_page(cluster, edges, Detail::Keys).await?),
            [weights::PEER_PAGE] => Ok(weights::of_node(&self.backend.admission)),
            ["order", method, target] => {
                let response = self.execute_forwarded(method, target).await;
                log_forwarded_command(query, &format!("{method} {target}"), &response);
                Ok(response)
            }
            _ => extensions
                .report(page)
                .ok_or_else(|| format!("this release has no page {page:?} for other nodes").into()),
        }
    }

    /// Executes a request that another node has forwarded. That node has already checked the
    /// client's permissions.
    async fn execute_forwarded(&self, method: &str, target: &str) -> Value {
        let request = Request::new(method, target);
        let reply = match self.match_route(&request).and_then(RouteMatch::into_route) {
            Ok(route) => self.execute_forwarded_route(route).await.unwrap_or_else(|reply| reply),
            Err(reply) => reply,
        };

        let body: Value = serde_json::from_str(&reply.body).unwrap_or_default();
        json!({ "code": reply.code, "said": body })
    }

    async fn execute_forwarded_route(&self, route: Route) -> Result<Reply, Reply> {
        let Backend { cluster, edges, realms, .. } = &self.backend;
        match route {
            Route::Command(command) => Ok(cluster.run_forwarded_command(command).await),
            Route::Disconnect(id) => terminate::disconnect(cluster, edges, id, "").await,
            Route::DropLost(id) => lost::drop_ranges(cluster, realms, &id).await,
            Route::SetWeight(change) => change.apply(&self.backend.admission),
            Route::Plugin(Action::OnLeader(run)) => Ok(run()),
            _ => Err(Reply::error(400, "this request cannot be forwarded")),
        }
    }

    async fn cluster_status(&self) -> Result<Value, NodeError> {
        let Backend { cluster, reporter, .. } = &self.backend;
        self.cluster_cache.get_or_fetch(async || reporter.cluster_status(cluster).await).await
    }

    /// Returns the admin URLs of the other members, to which a dashboard can fail over. Returns an
    /// empty list if the client lacks `Permission::View`.
    async fn peer_admin_urls(&self, client: &Client) -> Vec<String> {
        if !self.backend.access.is_allowed(client, Permission::View) {
            return Vec::new();
        }

        let status = self.cluster_status().await.unwrap_or_default();
        let peers =
            json::items(&status["members"]).filter(|member| member["id"] != status["queried_node"]);
        peers.filter_map(|member| member["admin"].as_str().map(str::to_owned)).collect()
    }

    fn match_route<'a>(&'a self, request: &'a Request) -> Result<RouteMatch<'a>, Reply> {
        routes::match_route(request, self.backend.pages.servers(), &self.backend.extensions)
    }

    /// Routes a request and checks the client's permission.
    pub fn authorize(&self, request: &Request, client: &Client) -> Result<Job, Reply> {
        let route_match = self.match_route(request)?;
        let endpoint = route_match.name;
        let permission = route_match.permission;

        if let Some(permission) = permission {
            self.backend.access.check(request, client, endpoint, permission)?;
        }

        let route = route_match.into_route()?;
        Ok(Job { route, endpoint, permission, request_line: request.line() })
    }

    /// Executes a job. Writes an audit line for a privileged job, except for a download, which is
    /// audited when it ends.
    pub async fn run(&self, job: Job, client: &Client) -> Outcome {
        let is_privileged = job.is_privileged();
        let span = tracing::error_span!("request", endpoint = job.endpoint);
        let result = self.execute(job.route, &job.request_line, client).instrument(span).await;
        let outcome = result.unwrap_or_else(Outcome::Reply);

        let event = client.audit_event(&job.request_line);
        match &outcome {
            Outcome::Reply(reply) if is_privileged => {
                event.log(audit_result(reply.code.into()), &reply.error_text());
            }
            Outcome::LogStream(_) => event.log("done", "the stream has begun"),
            Outcome::Reply(_) | Outcome::Download(_) => {}
        }
        outcome
    }

    async fn execute(
        &self,
        route: Route,
        request_line: &str,
        client: &Client,
    ) -> Result<Outcome, Reply> {
        let Backend { cluster, reporter, pages, edges, realms, .. } = &self.backend;

        let reply = match route {
            Route::Healthz => Reply::text(200, "ok\n"),
            Route::Readyz => self.readiness(client).await,
            Route::File(path) => self.dashboard_file(&path, client).await,
            Route::Cluster => self.cluster_page(client).await?,
            Route::Metrics => Reply::text(200, self.metrics().await),
            Route::Status => {
                let status = cluster.node.status().await?;
                Reply::json(200, status_json(&status, &reporter.file_status()))
            }
            Route::LatencyHistory(component, op) => {
                Reply::json(200, reporter.heatmap(cluster, &component, &op).await?)
            }
            Route::Traces(selector) => match traces::traces(cluster, &selector).await {
                Ok(traces) => Reply::json(200, traces),
                Err(error) => Reply::error(503, error.to_string()),
            },
            Route::Command(command) => cluster.run_command(command, request_line).await,
            Route::Connections(key) => Reply::json(200, edges.connections(cluster, key).await?),
            Route::Top(detail, measure) => {
                Reply::json(200, self.top.ranking(cluster, edges, detail, measure).await?)
            }
            Route::Weights => weights::of_cluster(cluster, &self.backend.admission).await?,
            Route::SetWeight(change) => {
                change.apply_everywhere(cluster, &self.backend.admission, request_line).await?
            }
            Route::Disconnect(id) => {
                terminate::disconnect(cluster, edges, id, request_line).await?
            }
            Route::CloseSession(session) => {
                terminate::close_session(pages, edges, &session).await?
            }
            Route::Lost => lost::list(cluster, realms).await?,
            Route::DropLost(id) => match cluster.remote_leader().await {
                Some(leader) => cluster.forward_to(&leader, request_line).await,
                None => lost::drop_ranges(cluster, realms, &id).await?,
            },
            Route::Log => Reply::text(200, recent_log_text()),
            Route::Page(door, name) => pages.page(door, &name).await,
            Route::Data(name, query) => pages.data_page(&name, &query).await?,
            Route::Plugin(action) => self.run_action(action, request_line).await,
            Route::Download => {
                let download = self.backend.downloads.prepare(&cluster.node).await?;
                return Ok(Outcome::Download(Box::new(download)));
            }
            Route::Batches(from) => {
                return self.log_streams.open(&cluster.node, from).await.map(Outcome::LogStream);
            }
        };
        Ok(Outcome::Reply(reply))
    }

    async fn run_action(&self, action: Action, request_line: &str) -> Reply {
        let cluster = &self.backend.cluster;
        match action {
            Action::Local(run) => run(),
            Action::OnLeader(run) => match cluster.remote_leader().await {
                Some(leader) => cluster.forward_to(&leader, request_line).await,
                None => run(),
            },
            Action::LeaderReport(name) => self.leader_report(name).await,
        }
    }

    /// Returns the leader's report called `name`, or this node's if it knows no leader.
    async fn leader_report(&self, name: &str) -> Reply {
        let Backend { cluster, extensions, .. } = &self.backend;
        let Some(leader) = cluster.remote_leader().await else {
            return Reply::json(200, extensions.report(name).unwrap_or_default());
        };

        match cluster.peers.query_one(&leader, name.into(), PEER_TIMEOUT).await {
            Ok(report) => Reply::json(200, report),
            Err(error) => {
                let id = leader.id;
                Reply::error(503, format!("the request to the leader, node {id}, failed: {error}"))
            }
        }
    }

    async fn dashboard_file(&self, path: &str, client: &Client) -> Reply {
        let member_urls = self.peer_admin_urls(client).await;
        dashboard::serve_file(path, &self.backend.extensions.dashboard_pages, &member_urls)
    }

    /// A client without the `View` permission learns whether the node is ready, but not the reason.
    async fn readiness(&self, client: &Client) -> Reply {
        let reply = readyz(self.backend.cluster.node.cached_status().await);
        if self.backend.access.is_allowed(client, Permission::View) {
            return reply;
        }
        Reply::text(reply.code, if reply.code == 200 { "ready\n" } else { "not ready\n" })
    }

    /// Returns the status of all members, and the actions that the dashboard may offer to `client`.
    async fn cluster_page(&self, client: &Client) -> Result<Reply, NodeError> {
        let mut status = self.cluster_status().await?;
        status["permissions"] = self.backend.access.dashboard_actions(client);
        Ok(Reply::json(200, status))
    }

    async fn metrics(&self) -> String {
        let mut writer = MetricsWriter::default();
        if let Ok(status) = self.backend.cluster.node.status().await {
            gauges::write_gauges(&mut writer, &status);
        }
        if let Some(tls) = &self.backend.tls {
            gauges::write_expiry_gauges(&mut writer, &tls.current().cert_info);
        }

        let sources = self.backend.extensions.metrics.iter().chain(&self.backend.metrics_sources);
        sources.for_each(|source| source(&mut writer));

        self.top.write_metrics(&self.backend.edges, &mut writer).await;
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
        404 | 409 | 410 => "failed",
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
