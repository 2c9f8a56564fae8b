//! The admin port's routes, and the permission that each requires.

use quorate_api::Servers;
use quorate_api::browse::{Browser, SessionRef};
use quorate_base::{Index, NodeId, Permission, Step};
use quorate_pipeline::edge::SortKey;
use quorate_pipeline::message::AdminRequest;

use crate::admin::extensions::{Action, Endpoint, Extensions};
use crate::admin::http::{BadRequest, Reply, Request};
use crate::admin::terminate::ConnectionId;
use crate::admin::top::{Detail, Measure};
use crate::admin::weights::WeightChange;
use crate::admin::{connections, dashboard, members};

/// A parsed admin request.
#[derive(Debug)]
pub enum Route {
    Healthz,
    Readyz,
    Metrics,
    Status,
    /// The status of all members, side by side.
    Cluster,
    /// The latencies of one operation over the last hour. Holds the component (a door's name or
    /// `batch`) and the operation's name.
    LatencyHistory(String, String),
    /// The traces of the batches that the given selector chooses. The module `traces` describes the
    /// selectors.
    Traces(String),
    /// The newest lines of the process's diagnostic log.
    Log,
    /// Downloads a snapshot of the current state.
    Download,
    /// Streams the applied batches from this index on, or else from the next one.
    Batches(Option<Index>),
    /// An operator command that the node executes.
    Command(AdminRequest),
    /// A door's admin page. Holds the door's id and the page's name.
    Page(u32, String),
    /// A data browser page. Holds the page's name and the query string.
    Data(String, String),
    /// The client connections, sorted by the given key.
    Connections(SortKey),
    Disconnect(ConnectionId),
    /// The heaviest clients of the cluster by the given measure, with or without their keys.
    Top(Detail, Measure),
    /// The weights of clients on all members.
    Weights,
    SetWeight(WeightChange),
    /// Ends a session or a lease.
    CloseSession(SessionRef),
    /// The key ranges of which no member has an intact copy.
    Lost,
    /// Drops these ranges, if their list still has this id.
    DropLost(String),
    /// A file of the dashboard.
    File(String),
    /// A request to a plug-in's endpoint.
    Plugin(Action),
}

/// The arguments of a request to one of the engine's endpoints.
struct Call<'a> {
    /// The path segment that matched "ID".
    id: &'a str,
    query: &'a str,
    /// Knows the forms of the protocols' session ids.
    browser: &'a Browser,
}

type Parse = fn(&Call<'_>) -> Result<Route, BadRequest>;

const fn endpoint(
    name: &'static str,
    permission: Option<Permission>,
    parse: Parse,
) -> (Endpoint, Parse) {
    (Endpoint { name, permission }, parse)
}

/// The engine's own endpoints. Protocols add pages, and plug-ins add endpoints.
pub fn endpoints() -> impl Iterator<Item = Endpoint> {
    ENDPOINTS.iter().map(|(endpoint, _)| *endpoint)
}

const ENDPOINTS: &[(Endpoint, Parse)] = &[
    endpoint("GET /healthz", None, |_| Ok(Route::Healthz)),
    endpoint("GET /readyz", None, |_| Ok(Route::Readyz)),
    endpoint("GET /metrics", Some(Permission::View), |_| Ok(Route::Metrics)),
    endpoint("GET /status", Some(Permission::View), |_| Ok(Route::Status)),
    endpoint("GET /cluster", Some(Permission::View), |_| Ok(Route::Cluster)),
    endpoint("GET /heatmap", Some(Permission::View), |Call { query, .. }| {
        let word_param = |name| {
            query_param(query, name)
                .filter(|word| word.bytes().all(|b| b.is_ascii_lowercase() || b == b'_'))
        };
        let (source, op) = word_param("source")
            .zip(word_param("op"))
            .ok_or("specify the operations, for example source=batch&op=disk")?;
        Ok(Route::LatencyHistory(source.into(), op.into()))
    }),
    endpoint("GET /trace", Some(Permission::View), |Call { query, .. }| {
        Ok(Route::Traces(query_param(query, "select").unwrap_or("slowest").to_owned()))
    }),
    // `View` is not enough, because the log may contain names of keys and clients.
    endpoint("GET /log", Some(Permission::Operate), |_| Ok(Route::Log)),
    endpoint("GET /snapshot", Some(Permission::ReadAll), |_| Ok(Route::Download)),
    endpoint("GET /batches", Some(Permission::ReadAll), |Call { query, .. }| {
        let from = query_param(query, "from").unwrap_or_default();
        match from.parse() {
            Ok(index @ 1..) => Ok(Route::Batches(Some(Index(index)))),
            _ if from == "next" => Ok(Route::Batches(None)),
            _ => Err("from: the number of a batch, or next".into()),
        }
    }),
    endpoint("GET /data/ID", Some(Permission::ReadAll), |call| {
        Ok(Route::Data(call.id.into(), call.query.into()))
    }),
    // The listing needs `ReadAll`, because it contains session ids, and an id can be enough to
    // resume a session.
    endpoint("GET /connections", Some(Permission::ReadAll), |Call { query, .. }| {
        let sort_key = connections::parse_sort_key(query_param(query, "by").unwrap_or("requests"));
        Ok(Route::Connections(sort_key.ok_or("by: requests, watches or unread")?))
    }),
    endpoint("GET /top", Some(Permission::View), |call| top(call, Detail::Clients)),
    endpoint("GET /top/keys", Some(Permission::ReadAll), |call| top(call, Detail::Keys)),
    endpoint("GET /weights", Some(Permission::View), |_| Ok(Route::Weights)),
    endpoint("POST /weights", Some(Permission::Operate), |Call { query, .. }| {
        let change =
            WeightChange::parse(query_param(query, "client"), query_param(query, "weight"));
        change.map(Route::SetWeight)
    }),
    endpoint("DELETE /connection/ID", Some(Permission::Operate), |Call { id, .. }| {
        Ok(Route::Disconnect(ConnectionId::parse(id)?))
    }),
    endpoint("DELETE /session/ID", Some(Permission::Operate), |call| {
        let session = call
            .browser
            .parse_session(call.id)
            .ok_or("expected a session id, as shown by /connections")?;
        Ok(Route::CloseSession(session))
    }),
    endpoint("DELETE /lease/ID", Some(Permission::Operate), |call| {
        let lease =
            call.browser.parse_lease(call.id).ok_or("expected a lease id in hexadecimal")?;
        Ok(Route::CloseSession(lease))
    }),
    // Taking a backup does not require permission to change the cluster.
    endpoint("POST /snapshot", Some(Permission::ReadAll), |_| {
        Ok(Route::Command(AdminRequest::Snapshot))
    }),
    endpoint("POST /transfer", Some(Permission::Operate), |Call { query, .. }| match query_param(
        query, "to",
    )
    .map(str::parse)
    {
        None => Ok(Route::Command(AdminRequest::TransferLeadership(None))),
        Some(Ok(id @ 1..)) => {
            Ok(Route::Command(AdminRequest::TransferLeadership(Some(NodeId(id)))))
        }
        Some(_) => Err("to: a node's id, 1 to 255".into()),
    }),
    endpoint("POST /member", Some(Permission::Operate), |Call { query, .. }| {
        members::parse_plan(query).map(change_members)
    }),
    endpoint("POST /member/ID", Some(Permission::Operate), |Call { id, query, .. }| {
        members::parse_change(id, |name| query_param(query, name)).map(change_members)
    }),
    endpoint("DELETE /member/ID", Some(Permission::Operate), |Call { id, .. }| {
        Ok(change_members(vec![Step::Remove { id: members::parse_id(id)? }]))
    }),
    endpoint("DELETE /plan", Some(Permission::Operate), |_| Ok(change_members(Vec::new()))),
    endpoint("GET /lost", Some(Permission::ReadAll), |_| Ok(Route::Lost)),
    endpoint("DELETE /lost/ID", Some(Permission::Operate), |call| {
        Ok(Route::DropLost(call.id.into()))
    }),
];

fn top(call: &Call<'_>, detail: Detail) -> Result<Route, BadRequest> {
    let measure = Measure::parse(query_param(call.query, "by").unwrap_or("work"));
    Ok(Route::Top(detail, measure.ok_or("by: work, requests, bytes or memory")?))
}

fn change_members(steps: Vec<Step>) -> Route {
    Route::Command(AdminRequest::ChangeMembers(steps))
}

fn query_param<'a>(query: &'a str, name: &str) -> Option<&'a str> {
    query
        .split('&')
        .filter_map(|pair| pair.split_once('='))
        .find(|(key, _)| *key == name)
        .map(|(_, value)| value)
}

/// The endpoint that matches a request. The caller checks `permission` before `into_route` parses
/// the arguments.
pub struct RouteMatch<'a> {
    /// The name of the endpoint, such as `GET /status`.
    pub name: &'static str,
    pub permission: Option<Permission>,
    parse: Box<dyn FnOnce() -> Result<Route, BadRequest> + 'a>,
}

impl RouteMatch<'_> {
    pub fn into_route(self) -> Result<Route, Reply> {
        Ok((self.parse)()?)
    }
}

pub fn match_route<'a>(
    request: &'a Request,
    doors: &'a Servers,
    extensions: &'a Extensions,
) -> Result<RouteMatch<'a>, Reply> {
    let path = request.path.trim_end_matches('/');
    if dashboard::has_file(path, &extensions.dashboard_pages) && request.method == "GET" {
        // The static files need no permission, because they reveal nothing about the cluster. The
        // dashboard can therefore load, and tell the user why other requests are denied.
        let parse = Box::new(move || Ok(Route::File(path.to_owned())));
        return Ok(RouteMatch { name: "GET /", permission: None, parse });
    }

    if let Some(page_match) = match_page(path, doors) {
        return match request.method.as_str() {
            "GET" => Ok(page_match),
            _ => Err(Reply::error(405, "these pages are read-only")),
        };
    }

    match_endpoint(request, path, &doors.browser, extensions)
        .ok_or_else(|| no_match_error(path, doors, extensions))
}

/// Matches the admin pages of the protocols.
fn match_page<'a>(path: &'a str, doors: &Servers) -> Option<RouteMatch<'a>> {
    doors.pages().find_map(|(door, root)| {
        let page =
            path.strip_prefix(root).filter(|page| page.is_empty() || page.starts_with('/'))?;
        let page = page.trim_start_matches('/');

        let (name, permission) = doors.page_permission(door, page);
        let parse = Box::new(move || Ok(Route::Page(door, page.to_owned())));
        Some(RouteMatch { name, permission: Some(permission), parse })
    })
}

fn match_endpoint<'a>(
    request: &'a Request,
    path: &'a str,
    browser: &'a Browser,
    extensions: &'a Extensions,
) -> Option<RouteMatch<'a>> {
    let match_id = |endpoint: &Endpoint| {
        let (method, pattern) = split_name(endpoint);
        match_path(pattern, path).filter(|_| method == request.method)
    };

    for (endpoint, parse) in ENDPOINTS {
        if let Some(id) = match_id(endpoint) {
            let parse = Box::new(move || parse(&Call { id, query: &request.query, browser }));
            return Some(RouteMatch {
                name: endpoint.name,
                permission: endpoint.permission,
                parse,
            });
        }
    }

    extensions.endpoints.iter().find_map(|(endpoint, parse)| {
        let id = match_id(endpoint)?;
        let parse = Box::new(move || parse(id, &request.query).map(Route::Plugin));
        Some(RouteMatch { name: endpoint.name, permission: endpoint.permission, parse })
    })
}

/// Returns an endpoint's method and its path pattern.
fn split_name(endpoint: &Endpoint) -> (&'static str, &'static str) {
    endpoint.name.split_once(' ').expect("the name has a method and a path")
}

/// If `path` matches `pattern`, returns the segment that stands for "ID", or an empty string.
fn match_path<'a>(pattern: &str, path: &'a str) -> Option<&'a str> {
    match pattern.strip_suffix("ID") {
        Some(prefix) => path.strip_prefix(prefix).filter(|id| !id.is_empty() && !id.contains('/')),
        None => (path == pattern).then_some(""),
    }
}

fn no_match_error(path: &str, doors: &Servers, extensions: &Extensions) -> Reply {
    let all_endpoints = ENDPOINTS.iter().map(|(endpoint, _)| endpoint);
    let all_endpoints =
        all_endpoints.chain(extensions.endpoints.iter().map(|(endpoint, _)| endpoint));
    let (_, mut paths): (Vec<_>, Vec<_>) = all_endpoints.map(split_name).unzip();
    if paths.iter().any(|pattern| match_path(pattern, path).is_some()) {
        return Reply::error(405, "this path does not support this method");
    }

    paths.dedup();
    paths.extend(doors.pages().map(|(_, root)| root));
    Reply::error(404, format!("not found; the paths are {}", paths.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Registry;
    use crate::config::RawConfig;

    fn describe_route(line: &str) -> String {
        let (method, target) = line.split_once(' ').unwrap();
        let request = Request::new(method, target);
        let config = RawConfig::new(&Registry::default()).check(crate::detect_topology()).unwrap();
        let host = crate::start::host(vec![quorate_runtime::LoopWaker::new().unwrap()]);
        let doors = Servers::open(&config.protocols, &config.listen, &host).unwrap();

        let mut extensions = Extensions::default();
        let endpoint = Endpoint { name: "GET /toy/ID", permission: Some(Permission::View) };
        let parse = |id: &str, _: &str| match id {
            "report" => Ok(Action::LeaderReport("toy")),
            _ => Err("no such report".into()),
        };
        extensions.endpoints.push((endpoint, Box::new(parse)));

        match match_route(&request, &doors, &extensions).and_then(RouteMatch::into_route) {
            Err(reply) => reply.code.to_string(),
            Ok(route) => format!("{route:?}"),
        }
    }

    #[test]
    fn paths_are_routed_to_requests() {
        for (line, expected) in [
            ("GET /healthz", "Healthz"),
            ("GET /readyz", "Readyz"),
            ("HEAD /readyz", "405"),
            ("GET /metrics?x=1", "Metrics"),
            ("GET /status/", "Status"),
            ("POST /snapshot", "Command(Snapshot)"),
            ("POST /transfer", "Command(TransferLeadership(None))"),
            ("POST /transfer?to=3", "Command(TransferLeadership(Some(NodeId(3))))"),
            ("POST /transfer?to=0", "400"),
            ("DELETE /member/4", "Command(ChangeMembers([Remove { id: NodeId(4) }]))"),
            (
                "POST /member/4?role=learner&address=127.0.0.1:7403&incarnation=00000000000000ff",
                "Command(ChangeMembers([AddLearner { id: NodeId(4), incarnation: 00000000000000ff, \
                 address: \"127.0.0.1:7403\" }]))",
            ),
            ("POST /member/4?role=voter", "Command(ChangeMembers([Promote { id: NodeId(4) }]))"),
            (
                "POST /member?add=4=127.0.0.1:7403&remove=1",
                "Command(ChangeMembers([AddLearner { id: NodeId(4), incarnation: 0000000000000000, \
                 address: \"127.0.0.1:7403\" }, Promote { id: NodeId(4) }, Remove { id: NodeId(1) \
                 }]))",
            ),
            ("DELETE /plan", "Command(ChangeMembers([]))"),
            ("POST /member", "400"),
            ("POST /member?add=4", "400"),
            ("POST /member/4", "400"),
            ("POST /member/4?address=127.0.0.1:7403&incarnation=x", "400"),
            ("POST /member/x?address=127.0.0.1:1", "400"),
            ("GET /snapshot", "Download"),
            ("GET /batches?from=7", "Batches(Some(Index(7)))"),
            ("GET /batches?from=next", "Batches(None)"),
            ("GET /batches?from=0", "400"),
            ("GET /log", "Log"),
            ("GET /toy/report", "Plugin(LeaderReport)"),
            ("GET /toy/other", "400"),
            ("POST /toy/report", "405"),
            ("DELETE /snapshot", "405"),
            ("POST /status", "405"),
            ("GET /cluster", "Cluster"),
            ("GET /trace", "Traces(\"slowest\")"),
            ("GET /trace?select=last", "Traces(\"last\")"),
            ("GET /heatmap?source=toy&op=write", "LatencyHistory(\"toy\", \"write\")"),
            ("GET /heatmap?source=toy&op=%0a", "400"),
            ("GET /heatmap", "400"),
            ("GET /connections", "Connections(Requests)"),
            ("GET /connections?by=unread", "Connections(Unread)"),
            ("GET /connections?by=age", "400"),
            ("GET /top", "Top(Clients, Work)"),
            ("GET /top/keys?by=memory", "Top(Keys, Memory)"),
            ("GET /top?by=age", "400"),
            ("GET /weights", "Weights"),
            (
                "POST /weights?client=zk%20user%20ann&weight=0.5",
                "SetWeight(WeightChange { client: \"zk user ann\", weight: Weight(0.5) })",
            ),
            ("POST /weights?client=10.0.0.7&weight=NaN", "400"),
            ("POST /weights?weight=2", "400"),
            ("DELETE /lease/x", "400"),
            (
                "DELETE /connection/2-0-5-7",
                "Disconnect(ConnectionId { node: NodeId(2), edge_index: 0, conn: ConnId { slot: 5, \
                 generation: 7 } })",
            ),
            ("DELETE /connection/2", "400"),
            ("GET /data/keys?at=a", "Data(\"keys\", \"at=a\")"),
            ("GET /", "File(\"\")"),
            ("GET /?x=1", "File(\"\")"),
            ("GET /dashboard/main.js", "File(\"/dashboard/main.js\")"),
            ("POST /", "404"),
            ("GET /dashboard/../status", "404"),
        ] {
            assert_eq!(describe_route(line), expected, "{line}");
        }
    }
}
