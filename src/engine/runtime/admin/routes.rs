//! The admin port's routes, and the permission that each requires.

use quorate_base::{NodeId, Permission, Step};
use quorate_doors::{Servers, SessionRef};
use quorate_pipeline::edge::SortKey;
use quorate_pipeline::message::AdminRequest;

use crate::admin::http::{BadRequest, Reply, Request};
use crate::admin::terminate::TerminationTarget;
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
    /// An operator command that the node executes.
    Command(AdminRequest),
    /// A door's admin page. Holds the door's id and the page's name.
    Page(u32, String),
    /// A data browser page. Holds the page's name and the query string.
    Data(String, String),
    /// The client connections, sorted by the given key.
    Connections(SortKey),
    /// Terminates a connection, session or lease.
    Terminate(TerminationTarget),
    /// The status of the live move from etcd.
    Move,
    /// The sensitive data of the move: sampled reads that differed from etcd's, and the mover's
    /// password for etcd.
    MoveData,
    MoveCommand(quorate_etcd::mover::MoveCommand),
    /// The key ranges of which no member has an intact copy.
    Lost,
    /// Drops these ranges, if their list still has this id.
    DropLost(String),
    /// A file of the dashboard.
    File(String),
}

pub struct Endpoint {
    /// The method and the path pattern. A trailing "ID" matches any one path segment.
    pub name: &'static str,
    /// The required permission, or `None` for a public endpoint.
    pub permission: Option<Permission>,
    /// Builds the route from the path segment that matched "ID" and from the query string.
    parse: fn(&str, &str) -> Result<Route, BadRequest>,
}

const fn endpoint(
    name: &'static str,
    permission: Option<Permission>,
    parse: fn(&str, &str) -> Result<Route, BadRequest>,
) -> Endpoint {
    Endpoint { name, permission, parse }
}

/// The built-in endpoints. Doors add their own pages and declare the permissions for them.
pub const ENDPOINTS: [Endpoint; 25] = [
    endpoint("GET /healthz", None, |_, _| Ok(Route::Healthz)),
    endpoint("GET /readyz", None, |_, _| Ok(Route::Readyz)),
    endpoint("GET /metrics", Some(Permission::View), |_, _| Ok(Route::Metrics)),
    endpoint("GET /status", Some(Permission::View), |_, _| Ok(Route::Status)),
    endpoint("GET /cluster", Some(Permission::View), |_, _| Ok(Route::Cluster)),
    endpoint("GET /heatmap", Some(Permission::View), |_, query| {
        let word_param = |name| {
            query_param(query, name)
                .filter(|word| word.bytes().all(|b| b.is_ascii_lowercase() || b == b'_'))
        };
        let (source, op) = word_param("source")
            .zip(word_param("op"))
            .ok_or("specify the operations, for example source=batch&op=disk")?;
        Ok(Route::LatencyHistory(source.into(), op.into()))
    }),
    endpoint("GET /trace", Some(Permission::View), |_, query| {
        Ok(Route::Traces(query_param(query, "select").unwrap_or("slowest").to_owned()))
    }),
    // `View` is not enough, because the log may contain names of keys and clients.
    endpoint("GET /log", Some(Permission::Operate), |_, _| Ok(Route::Log)),
    endpoint("GET /snapshot", Some(Permission::ReadAll), |_, _| Ok(Route::Download)),
    endpoint("GET /data/ID", Some(Permission::ReadAll), |name, query| {
        Ok(Route::Data(name.into(), query.into()))
    }),
    // The listing needs `ReadAll`, because it contains session ids, and an id can be enough to
    // resume a session.
    endpoint("GET /connections", Some(Permission::ReadAll), |_, query| {
        let sort_key = connections::parse_sort_key(query_param(query, "by").unwrap_or("requests"));
        Ok(Route::Connections(sort_key.ok_or("by: requests, watches or unread")?))
    }),
    endpoint("DELETE /connection/ID", Some(Permission::Operate), |id, _| {
        Ok(Route::Terminate(TerminationTarget::parse_connection(id)?))
    }),
    endpoint("DELETE /session/ID", Some(Permission::Operate), |id, _| {
        let session = SessionRef::parse_session(id)
            .ok_or("expected a session id, as shown by /connections")?;
        Ok(Route::Terminate(TerminationTarget::Session(session)))
    }),
    endpoint("DELETE /lease/ID", Some(Permission::Operate), |id, _| {
        let lease = SessionRef::parse_lease(id).ok_or("expected a lease id in hexadecimal")?;
        Ok(Route::Terminate(TerminationTarget::Session(lease)))
    }),
    // Taking a backup does not require permission to change the cluster.
    endpoint("POST /snapshot", Some(Permission::ReadAll), |_, _| {
        Ok(Route::Command(AdminRequest::Snapshot))
    }),
    endpoint("POST /transfer", Some(Permission::Operate), |_, query| {
        match query_param(query, "to").map(str::parse) {
            None => Ok(Route::Command(AdminRequest::TransferLeadership(None))),
            Some(Ok(id @ 1..)) => {
                Ok(Route::Command(AdminRequest::TransferLeadership(Some(NodeId(id)))))
            }
            Some(_) => Err("to: a node's id, 1 to 255".into()),
        }
    }),
    endpoint("POST /member", Some(Permission::Operate), |_, query| {
        members::parse_plan(query).map(change_members)
    }),
    endpoint("POST /member/ID", Some(Permission::Operate), |id, query| {
        members::parse_change(id, |name| query_param(query, name)).map(change_members)
    }),
    endpoint("DELETE /member/ID", Some(Permission::Operate), |id, _| {
        Ok(change_members(vec![Step::Remove { id: members::parse_id(id)? }]))
    }),
    endpoint("DELETE /plan", Some(Permission::Operate), |_, _| Ok(change_members(Vec::new()))),
    endpoint("GET /lost", Some(Permission::ReadAll), |_, _| Ok(Route::Lost)),
    endpoint("DELETE /lost/ID", Some(Permission::Operate), |id, _| Ok(Route::DropLost(id.into()))),
    endpoint("GET /move", Some(Permission::View), |_, _| Ok(Route::Move)),
    endpoint("GET /move/data", Some(Permission::ReadAll), |_, _| Ok(Route::MoveData)),
    endpoint("POST /move/ID", Some(Permission::Operate), |name, query| {
        let command = quorate_etcd::mover::MoveCommand::parse(name, query)
            .map_err(|error| BadRequest(error.to_string()))?;
        Ok(Route::MoveCommand(command))
    }),
];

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

pub fn match_route<'a>(request: &'a Request, doors: &Servers) -> Result<RouteMatch<'a>, Reply> {
    let path = request.path.trim_end_matches('/');
    if dashboard::has_file(path) && request.method == "GET" {
        // The static files need no permission, because they reveal nothing about the cluster. The
        // dashboard can therefore load, and tell the user why other requests are denied.
        let parse = Box::new(move || Ok(Route::File(path.to_owned())));
        return Ok(RouteMatch { name: "GET /", permission: None, parse });
    }
    for (door, root) in doors.pages() {
        let Some(page) =
            path.strip_prefix(root).filter(|page| page.is_empty() || page.starts_with('/'))
        else {
            continue;
        };
        let page = page.trim_start_matches('/');
        let (name, permission) = doors.page_permission(door, page);
        let parse = Box::new(move || Ok(Route::Page(door, page.to_owned())));
        return match request.method.as_str() {
            "GET" => Ok(RouteMatch { name, permission: Some(permission), parse }),
            _ => Err(Reply::error(405, "these pages are read-only")),
        };
    }
    let mut is_known_path = false;
    let mut paths = Vec::new();
    for endpoint in &ENDPOINTS {
        let (method, pattern) =
            endpoint.name.split_once(' ').expect("the name has a method and a path");
        let id = match pattern.strip_suffix("ID") {
            Some(prefix) => {
                path.strip_prefix(prefix).filter(|id| !id.is_empty() && !id.contains('/'))
            }
            None => (path == pattern).then_some(""),
        };
        if let Some(id) = id.filter(|_| method == request.method) {
            let parse = Box::new(move || (endpoint.parse)(id, &request.query));
            return Ok(RouteMatch { name: endpoint.name, permission: endpoint.permission, parse });
        }
        is_known_path |= id.is_some();
        paths.push(pattern);
    }
    if is_known_path {
        return Err(Reply::error(405, "this path does not support this method"));
    }
    paths.dedup();
    paths.extend(doors.pages().map(|(_, root)| root));
    Err(Reply::error(404, format!("not found; the paths are {}", paths.join(", "))))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn describe_route(line: &str) -> String {
        let (method, target) = line.split_once(' ').unwrap();
        let request = Request::new(method, target);
        let config = crate::config::Args::default().check(crate::detect_topology()).unwrap();
        let host = crate::start::host(vec![crate::LoopWaker::new().unwrap()]);
        let doors = Servers::open(&config.doors, &config.listen, &host).unwrap();
        match match_route(&request, &doors).and_then(RouteMatch::into_route) {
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
            ("GET /commands/", "Page(1, \"\")"),
            ("GET /commands/mntr", "Page(1, \"mntr\")"),
            ("POST /commands/mntr", "405"),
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
            ("GET /log", "Log"),
            ("GET /move", "Move"),
            ("POST /move/start?reload", "MoveCommand(Start { restart: true })"),
            ("POST /move/compare", "400"),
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
            ("DELETE /session/1f", "Terminate(Session(ZkSession(31)))"),
            ("DELETE /lease/x", "400"),
            (
                "DELETE /connection/2-0-5-7",
                "Terminate(Connection { node: NodeId(2), edge_index: 0, conn: ConnId { slot: 5, \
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
