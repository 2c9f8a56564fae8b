//! Describes queries to the edge's accounts.

use quorate_api::accounts::{KeySpace, Label};
use quorate_api::door::Cx;

use super::recursors::Destination;
use super::types::Lookup;

static SERVICES: KeySpace = KeySpace { protocol: "consul_dns", kind: "service" };
static NODES: KeySpace = KeySpace { protocol: "consul_dns", kind: "node" };

pub fn begin_request(cx: &mut Cx<'_>, lookup: &Lookup, destination: &Destination) {
    // The door looks up the queries of connections in its own context, too.
    match destination {
        Destination::Datagram(from) => cx.begin_datagram_request(from.remote.ip(), label(lookup)),
        Destination::Connection(_, from) => cx.begin_request_from(*from, label(lookup)),
    }
}

fn label(lookup: &Lookup) -> Label<'_> {
    match lookup {
        Lookup::Service { name, .. } => SERVICES.label("service lookup", name.as_bytes()),
        Lookup::Node(name) => NODES.label("node lookup", name.as_bytes()),
        // The id of a prepared query is enough to run it, so it is not shown.
        Lookup::PreparedQuery(_) => SERVICES.label("prepared query", b""),
        Lookup::Remote(..) => SERVICES.label("remote lookup", b""),
        _ => SERVICES.label("other lookup", b""),
    }
}
