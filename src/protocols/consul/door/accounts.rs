//! Describes requests and tokens to the edge's accounts.

use std::sync::LazyLock;

use quorate_api::accounts::{KeySpace, Label, User};
use quorate_api::door::Cx;

use crate::door::request::Request;
use crate::door::routes::ROUTES;
use crate::realm::fields::FieldReader;
use crate::realm::format_uuid;
use crate::realm::ops::{self, Op};
use crate::realm::records::Id;

static KEYS: KeySpace = KeySpace { protocol: "consul", kind: "key" };
static SERVICES: KeySpace = KeySpace { protocol: "consul", kind: "service" };
static NODES: KeySpace = KeySpace { protocol: "consul", kind: "node" };

/// The method and the path of each route, without its argument.
static OPERATIONS: LazyLock<Vec<String>> = LazyLock::new(|| {
    ROUTES.iter().map(|route| format!("{} {}", route.method, route.path)).collect()
});

pub fn begin_request(cx: &mut Cx<'_>, request: &Request) {
    cx.begin_request(label(request));
}

pub fn label(request: &Request) -> Label<'_> {
    let operation = &OPERATIONS[request.route.index];
    match key_space(request) {
        Some(space) => space.label(operation, request.key()),
        None => KEYS.label(operation, b""),
    }
}

/// Lists the routes whose argument may be shown. The argument of another route can be a secret,
/// such as the id of a session or of a prepared query.
fn key_space(request: &Request) -> Option<&'static KeySpace> {
    match request.route.path {
        "/v1/kv/" => Some(&KEYS),
        "/v1/health/service/"
        | "/v1/health/checks/"
        | "/v1/catalog/service/"
        | "/v1/agent/health/service/name/" => Some(&SERVICES),
        "/v1/health/node/" | "/v1/catalog/node/" | "/v1/catalog/node-services/" => Some(&NODES),
        _ => None,
    }
}

/// Names a write whose path has no key after the first key or service in its `payload`.
pub fn set_written_key(cx: &mut Cx<'_>, request: &Request, payload: &[u8]) {
    let mut fields = FieldReader(payload);
    if key_space(request).is_some() || ops::take_header(&mut fields).is_none() {
        return;
    }

    // A registration begins with its node, and the service follows.
    for op in std::iter::from_fn(|| Op::take(&mut fields)).take(2) {
        match op {
            Op::Key(_, key, _) => return cx.set_request_key(&KEYS, key),
            Op::Service(_, _, service) => {
                return cx.set_request_key(&SERVICES, service.name.as_bytes());
            }
            Op::Node(_, node) => cx.set_request_key(&NODES, node.name.as_bytes()),
            _ => {}
        }
    }
}

/// Assigns the request to the token with this accessor id, or else to the connection's certificate
/// or address. The token's secret is never part of a name.
pub fn set_token(cx: &mut Cx<'_>, accessor: Option<Id>) {
    let Some(accessor) = accessor else { return cx.reset_client() };
    let user = User::new("consul token", u128::from_le_bytes(accessor));
    cx.set_client(user, || format_uuid(&accessor).into());
}
