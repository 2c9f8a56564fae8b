//! The requests that the admin door takes, and the right that each needs.

use quorate_base::{NodeId, Right, Step};
use quorate_doors::{Mortal, Servers};
use quorate_pipeline::edge::Cost;
use quorate_pipeline::parcel::Ask;

use crate::admin::answer::{Reply, Request};
use crate::admin::endings::Ending;
use crate::admin::{board, callers, members};

/// A request, parsed.
#[derive(Debug)]
pub enum Route {
    Healthz,
    Readyz,
    Metrics,
    Status,
    /// The status of all members, side by side.
    Cluster,
    /// Latencies of one kind of operation over the last hour: its door, and its name.
    Hour(String, String),
    /// Traces of individual batches: see `traces`.
    Traces(String),
    /// The newest lines of the log.
    Log,
    /// A snapshot of the current state.
    Download,
    /// A change that an operator orders.
    Order(Ask),
    /// A door's page: the door, and the page's name.
    Page(u32, String),
    /// A page about the replicated data: its name and its query.
    Data(String, String),
    /// Client connections, ordered by this cost.
    Connections(Cost),
    /// A connection, session or lease that an operator ends.
    End(Ending),
    /// The state of a move, the data that it has noted, and a step of it.
    Move,
    MoveData,
    MoveOrder(quorate_mover::Order),
    /// A file of the dashboard.
    File(String),
}

pub struct Call {
    /// Method and path, in which `ID` stands for any one segment.
    pub name: &'static str,
    /// `None`: no right is needed.
    pub right: Option<Right>,
    /// Takes the segment in place of `ID`, and the query.
    read: fn(&str, &str) -> Result<Route, String>,
}

const fn call(
    name: &'static str,
    right: Option<Right>,
    read: fn(&str, &str) -> Result<Route, String>,
) -> Call {
    Call { name, right, read }
}

/// Doors have more pages, and name the rights for them.
pub const CALLS: [Call; 23] = [
    call("GET /healthz", None, |_, _| Ok(Route::Healthz)),
    call("GET /readyz", None, |_, _| Ok(Route::Readyz)),
    call("GET /metrics", Some(Right::See), |_, _| Ok(Route::Metrics)),
    call("GET /status", Some(Right::See), |_, _| Ok(Route::Status)),
    call("GET /cluster", Some(Right::See), |_, _| Ok(Route::Cluster)),
    call("GET /hour", Some(Right::See), |_, query| {
        let word = |name| {
            field(query, name).filter(|word| word.bytes().all(|b| b.is_ascii_lowercase() || b == b'_'))
        };
        let both =
            word("of").zip(word("op")).ok_or("specify the operations, for example of=batch&op=disk")?;
        Ok(Route::Hour(both.0.into(), both.1.into()))
    }),
    call("GET /trace", Some(Right::See), |_, query| {
        Ok(Route::Traces(field(query, "of").unwrap_or("slowest").to_owned()))
    }),
    // The log may contain names of keys and clients.
    call("GET /log", Some(Right::Operate), |_, _| Ok(Route::Log)),
    call("GET /snapshot", Some(Right::ReadAll), |_, _| Ok(Route::Download)),
    call("GET /data/ID", Some(Right::ReadAll), |name, query| Ok(Route::Data(name.into(), query.into()))),
    // The answer contains session ids, and an id is all that a client needs to resume a session.
    call("GET /connections", Some(Right::ReadAll), |_, query| {
        let by = callers::cost(field(query, "by").unwrap_or("requests"));
        Ok(Route::Connections(by.ok_or("by: requests, watches or unread")?))
    }),
    call("DELETE /connection/ID", Some(Right::Operate), |id, _| Ok(Route::End(Ending::connection(id)?))),
    call("DELETE /session/ID", Some(Right::Operate), |id, _| {
        Ok(Route::End(Ending::State(
            Mortal::session(id).ok_or("expected a session id, as shown by /connections")?,
        )))
    }),
    call("DELETE /lease/ID", Some(Right::Operate), |id, _| {
        Ok(Route::End(Ending::State(Mortal::lease(id).ok_or("expected a lease id in hexadecimal")?)))
    }),
    // Making backups does not take the right to change the cluster.
    call("POST /snapshot", Some(Right::ReadAll), |_, _| Ok(Route::Order(Ask::Snapshot))),
    call("POST /transfer", Some(Right::Operate), |_, query| match field(query, "to").map(str::parse) {
        None => Ok(Route::Order(Ask::Transfer(None))),
        Some(Ok(id @ 1..)) => Ok(Route::Order(Ask::Transfer(Some(NodeId(id))))),
        Some(_) => Err("to: a node's id, 1 to 255".into()),
    }),
    call("POST /member", Some(Right::Operate), |_, query| {
        Ok(Route::Order(Ask::Members(members::plan(query)?)))
    }),
    call("POST /member/ID", Some(Right::Operate), |id, query| {
        Ok(Route::Order(Ask::Members(members::change(id, |name| field(query, name))?)))
    }),
    call("DELETE /member/ID", Some(Right::Operate), |id, _| {
        Ok(Route::Order(Ask::Members(vec![Step::Remove { id: members::id(id)? }])))
    }),
    call("DELETE /plan", Some(Right::Operate), |_, _| Ok(Route::Order(Ask::Members(Vec::new())))),
    call("GET /move", Some(Right::See), |_, _| Ok(Route::Move)),
    call("GET /move/data", Some(Right::ReadAll), |_, _| Ok(Route::MoveData)),
    call("POST /move/ID", Some(Right::Operate), |name, query| {
        Ok(Route::MoveOrder(quorate_mover::Order::parse(name, query)?))
    }),
];

impl Call {
    fn parts(&self) -> (&'static str, &'static str) {
        self.name.split_once(' ').expect("a method and a path")
    }
}

fn field<'a>(query: &'a str, name: &str) -> Option<&'a str> {
    query
        .split('&')
        .filter_map(|pair| pair.split_once('='))
        .find(|(key, _)| *key == name)
        .map(|(_, value)| value)
}

/// The call that a request belongs to, the right that it needs, and a function that parses the rest after that right was checked.
pub struct Found<'a> {
    /// The name in `CALLS`.
    pub name: &'static str,
    pub right: Option<Right>,
    read: Box<dyn FnOnce() -> Result<Route, String> + 'a>,
}

impl Found<'_> {
    pub fn route(self) -> Result<Route, Reply> {
        (self.read)().map_err(|why| Reply::error(400, why))
    }
}

pub fn find<'a>(request: &'a Request, doors: &Servers) -> Result<Found<'a>, Reply> {
    let path = request.path.trim_end_matches('/');
    if board::has(path) && request.method == "GET" {
        // These files need no right: they say nothing of this cluster, and explain to users why they may not see it.
        let read = Box::new(move || Ok(Route::File(path.to_owned())));
        return Ok(Found { name: "GET /", right: None, read });
    }
    for (door, root) in doors.pages() {
        let Some(page) = path.strip_prefix(root).filter(|page| page.is_empty() || page.starts_with('/'))
        else {
            continue;
        };
        let page = page.trim_start_matches('/');
        let (name, right) = doors.page(door, page);
        let read = Box::new(move || Ok(Route::Page(door, page.to_owned())));
        return match request.method.as_str() {
            "GET" => Ok(Found { name, right: Some(right), read }),
            _ => Err(Reply::error(405, "these pages are read-only")),
        };
    }
    let (mut known, mut paths) = (false, Vec::new());
    for call in &CALLS {
        let (method, place) = call.parts();
        let id = match place.strip_suffix("ID") {
            Some(before) => path.strip_prefix(before).filter(|id| !id.is_empty() && !id.contains('/')),
            None => (path == place).then_some(""),
        };
        if let Some(id) = id.filter(|_| method == request.method) {
            let read = Box::new(move || (call.read)(id, &request.query));
            return Ok(Found { name: call.name, right: call.right, read });
        }
        known |= id.is_some();
        paths.push(place);
    }
    if known {
        return Err(Reply::error(405, "this path does not support this method"));
    }
    paths.dedup();
    paths.extend(doors.pages().map(|(_, root)| root));
    Err(Reply::error(404, format!("here are {}", paths.join(", "))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::answer::parse;

    fn shown(line: &str) -> String {
        let text = format!("{line} HTTP/1.1\r\n\r\n");
        let request = parse(text.as_bytes(), 1000).unwrap().unwrap().0;
        let config = crate::config::Args::default().check(1).unwrap();
        let host = crate::start::host(1);
        let doors = Servers::open(&config.doors, &config.listen, &host).unwrap();
        match find(&request, &doors).and_then(Found::route) {
            Err(reply) => reply.code.to_string(),
            Ok(route) => format!("{route:?}"),
        }
    }

    #[test]
    fn paths_are_routed_to_requests() {
        for (line, wanted) in [
            ("GET /healthz", "Healthz"),
            ("GET /readyz", "Readyz"),
            ("HEAD /readyz", "405"),
            ("GET /metrics?x=1", "Metrics"),
            ("GET /status/", "Status"),
            ("GET /commands/", "Page(1, \"\")"),
            ("GET /commands/mntr", "Page(1, \"mntr\")"),
            ("POST /commands/mntr", "405"),
            ("POST /snapshot", "Order(Snapshot)"),
            ("POST /transfer", "Order(Transfer(None))"),
            ("POST /transfer?to=3", "Order(Transfer(Some(NodeId(3))))"),
            ("POST /transfer?to=0", "400"),
            ("DELETE /member/4", "Order(Members([Remove { id: NodeId(4) }]))"),
            (
                "POST /member/4?role=learner&address=127.0.0.1:7403&incarnation=00000000000000ff",
                "Order(Members([Learner { id: NodeId(4), incarnation: 00000000000000ff, address: \"127.0.0.1:7403\" }]))",
            ),
            ("POST /member/4?role=voter", "Order(Members([Voter { id: NodeId(4) }]))"),
            (
                "POST /member?add=4=127.0.0.1:7403&remove=1",
                "Order(Members([Learner { id: NodeId(4), incarnation: 0000000000000000, address: \"127.0.0.1:7403\" }, \
                 Voter { id: NodeId(4) }, Remove { id: NodeId(1) }]))",
            ),
            ("DELETE /plan", "Order(Members([]))"),
            ("POST /member", "400"),
            ("POST /member?add=4", "400"),
            ("POST /member/4", "400"),
            ("POST /member/4?address=127.0.0.1:7403&incarnation=x", "400"),
            ("POST /member/x?address=127.0.0.1:1", "400"),
            ("GET /snapshot", "Download"),
            ("GET /log", "Log"),
            ("GET /move", "Move"),
            ("POST /move/start?again", "MoveOrder(Start { again: true })"),
            ("POST /move/compare", "400"),
            ("DELETE /snapshot", "405"),
            ("POST /status", "405"),
            ("GET /cluster", "Cluster"),
            ("GET /trace", "Traces(\"slowest\")"),
            ("GET /trace?of=last", "Traces(\"last\")"),
            ("GET /hour?of=toy&op=write", "Hour(\"toy\", \"write\")"),
            ("GET /hour?of=toy&op=%0a", "400"),
            ("GET /hour", "400"),
            ("GET /connections", "Connections(Requests)"),
            ("GET /connections?by=unread", "Connections(Unread)"),
            ("GET /connections?by=age", "400"),
            ("DELETE /session/1f", "End(State(Session(31)))"),
            ("DELETE /lease/x", "400"),
            (
                "DELETE /connection/2-0-5-7",
                "End(Connection { node: NodeId(2), lane: 0, conn: ConnId { slot: 5, generation: 7 } })",
            ),
            ("DELETE /connection/2", "400"),
            ("GET /data/keys?at=a", "Data(\"keys\", \"at=a\")"),
            ("GET /", "File(\"\")"),
            ("GET /?x=1", "File(\"\")"),
            ("GET /board/main.js", "File(\"/board/main.js\")"),
            ("POST /", "404"),
            ("GET /board/../status", "404"),
        ] {
            assert_eq!(shown(line), wanted, "{line}");
        }
    }
}
