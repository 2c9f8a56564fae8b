//! The route table: the method, path, required permission and handler of every endpoint.
//!
//! A path that ends with a slash takes the rest of the request's path as its argument. To add an
//! endpoint, write a handler with one of the signatures in `Action`, and add its entry here.

use quorate_base::MemberChange;

use crate::door::agent::{
    self, checks, clients, health as agent_health, monitor, services, telemetry,
};
use crate::door::context::Context;
use crate::door::error::ApiError;
use crate::door::ops::{Ops, WriteResult};
use crate::door::progress::ReadResult;
use crate::door::reply::Reply;
use crate::door::request::{Endpoint, Permission, Request};
use crate::door::{
    acl, archive, auth_methods, catalog, coordinates, events, execute, health, identities, kv,
    login, operator, queries, sessions, status, tokens, txn, unsupported,
};
use crate::realm::Reader;
use crate::realm::rules::Access::*;
use crate::realm::rules::Resource::*;

#[derive(Debug)]
pub struct Route {
    pub method: &'static str,
    pub path: &'static str,
    pub permission: Permission,
    pub action: Action,
}

pub type ReadHandler = fn(&Request, &Context<'_>, Reader<'_>, &mut Reply) -> ReadResult;

#[derive(Clone, Copy, Debug)]
pub enum Action {
    /// Responds without reading the catalog.
    Local(fn(&Request, &Context<'_>, &mut Reply) -> ReadResult),
    /// Responds from the catalog. The handler supports blocking queries by calling
    /// `Reply::block_on`.
    Read(ReadHandler),
    /// Builds operations from the request alone.
    Write(fn(&Request, &Context<'_>, &mut Ops) -> WriteResult),
    /// Builds operations after a linearizable read of the catalog.
    ReadWrite(fn(&Request, &Context<'_>, Reader<'_>, &mut Ops) -> WriteResult),
    /// Updates a TTL check, which usually changes nothing. The handler first runs on the local
    /// state, to find out whether resetting the check's timer is enough. It then runs again after a
    /// linearizable read.
    Refresh(fn(&Request, &Context<'_>, Reader<'_>, &mut Ops) -> WriteResult),
    /// Renews a session. See `renewals`.
    Renew,
    /// Restores a snapshot. See `archive`.
    Restore,
    /// Requests a membership change or a leadership transfer.
    Members(fn(&Request, &Context<'_>) -> Result<MemberChange, ApiError>),
}

use Action::*;

const fn route(
    method: &'static str,
    path: &'static str,
    permission: Permission,
    action: Action,
) -> Route {
    Route { method, path, permission, action }
}

/// All routes. The search is linear, so the most frequently used routes come first.
pub static ROUTES: &[Route] = &[
    route("GET", "/v1/kv/", Permission(Key, ToRead), Read(kv::get)),
    route("PUT", "/v1/kv/", Permission(Key, ToWrite), Write(kv::put)),
    route("DELETE", "/v1/kv/", Permission(Key, ToWrite), Write(kv::delete)),
    route("GET", "/v1/health/service/", Permission(Service, ToRead), Read(health::service)),
    route("GET", "/v1/health/node/", Permission(Node, ToRead), Read(health::node)),
    route("GET", "/v1/health/checks/", Permission(Service, ToRead), Read(health::checks)),
    route("GET", "/v1/health/state/", Permission(Node, ToRead), Read(health::state)),
    route(
        "GET",
        "/v1/catalog/datacenters",
        Permission(Public, ToRead),
        Local(catalog::datacenters),
    ),
    route("GET", "/v1/catalog/nodes", Permission(Node, ToRead), Read(catalog::nodes)),
    route("GET", "/v1/catalog/services", Permission(Service, ToRead), Read(catalog::services)),
    route("GET", "/v1/catalog/service/", Permission(Service, ToRead), Read(catalog::service)),
    route("GET", "/v1/catalog/node/", Permission(Node, ToRead), Read(catalog::node)),
    route(
        "GET",
        "/v1/catalog/node-services/",
        Permission(Node, ToRead),
        Read(catalog::node_services),
    ),
    route("PUT", "/v1/catalog/register", Permission(Node, ToWrite), Write(catalog::register)),
    route("PUT", "/v1/catalog/deregister", Permission(Node, ToWrite), Write(catalog::deregister)),
    route("PUT", "/v1/session/create", Permission(Session, ToWrite), ReadWrite(sessions::create)),
    route("PUT", "/v1/session/destroy/", Permission(Session, ToWrite), Write(sessions::destroy)),
    route("PUT", "/v1/session/renew/", Permission(Session, ToWrite), Renew),
    route("GET", "/v1/session/info/", Permission(Session, ToRead), Read(sessions::info)),
    route("GET", "/v1/session/node/", Permission(Session, ToRead), Read(sessions::list_for_node)),
    route("GET", "/v1/session/list", Permission(Session, ToRead), Read(sessions::list)),
    route("PUT", "/v1/txn", Permission(Key, ToWrite), Write(txn::run)),
    route(
        "PUT",
        "/v1/agent/check/pass/",
        Permission(Service, ToWrite),
        Refresh(checks::set_status),
    ),
    route(
        "PUT",
        "/v1/agent/check/warn/",
        Permission(Service, ToWrite),
        Refresh(checks::set_status),
    ),
    route(
        "PUT",
        "/v1/agent/check/fail/",
        Permission(Service, ToWrite),
        Refresh(checks::set_status),
    ),
    route("PUT", "/v1/agent/check/update/", Permission(Service, ToWrite), Refresh(checks::update)),
    route(
        "PUT",
        "/v1/agent/check/register",
        Permission(Service, ToWrite),
        ReadWrite(checks::register),
    ),
    route(
        "PUT",
        "/v1/agent/check/deregister/",
        Permission(Service, ToWrite),
        ReadWrite(checks::deregister),
    ),
    route("GET", "/v1/agent/checks", Permission(Service, ToRead), Read(checks::list)),
    route(
        "PUT",
        "/v1/agent/service/register",
        Permission(Service, ToWrite),
        ReadWrite(services::register),
    ),
    route(
        "PUT",
        "/v1/agent/service/deregister/",
        Permission(Service, ToWrite),
        ReadWrite(services::deregister),
    ),
    route(
        "PUT",
        "/v1/agent/service/maintenance/",
        Permission(Service, ToWrite),
        ReadWrite(services::maintenance),
    ),
    route("GET", "/v1/agent/service/", Permission(Service, ToRead), Read(services::read_service)),
    route("GET", "/v1/agent/services", Permission(Service, ToRead), Read(services::list)),
    route(
        "GET",
        "/v1/agent/health/service/id/",
        Permission(Service, ToRead),
        Read(agent_health::by_id),
    ),
    route(
        "GET",
        "/v1/agent/health/service/name/",
        Permission(Service, ToRead),
        Read(agent_health::by_name),
    ),
    route(
        "PUT",
        "/v1/agent/maintenance",
        Permission(Node, ToWrite),
        ReadWrite(services::node_maintenance),
    ),
    route("GET", "/v1/agent/members", Permission(Node, ToRead), Read(agent::members)),
    route("GET", "/v1/agent/self", Permission(Agent, ToRead), Read(agent::read_self)),
    route("GET", "/v1/query", Permission(Query, ToRead), Read(queries::list)),
    route("POST", "/v1/query", Permission(Query, ToWrite), ReadWrite(queries::create)),
    route("GET", "/v1/query/", Permission(Query, ToRead), Read(queries::get)),
    route("PUT", "/v1/query/", Permission(Query, ToWrite), ReadWrite(queries::update)),
    route("DELETE", "/v1/query/", Permission(Query, ToWrite), ReadWrite(queries::delete)),
    route("PUT", "/v1/event/fire/", Permission(Event, ToWrite), Write(events::fire)),
    route("GET", "/v1/snapshot", Permission(Acl, ToWrite), Read(archive::save)),
    route("PUT", "/v1/snapshot", Permission(Acl, ToWrite), Restore),
    route("GET", "/v1/event/list", Permission(Event, ToRead), Read(events::list)),
    route(
        "GET",
        "/v1/coordinate/datacenters",
        Permission(Public, ToRead),
        Read(coordinates::datacenters),
    ),
    route("GET", "/v1/coordinate/nodes", Permission(Node, ToRead), Read(coordinates::nodes)),
    route("GET", "/v1/coordinate/node/", Permission(Node, ToRead), Read(coordinates::node)),
    route("PUT", "/v1/coordinate/update", Permission(Node, ToWrite), Write(coordinates::update)),
    route(
        "GET",
        "/v1/operator/raft/configuration",
        Permission(Operator, ToRead),
        Read(operator::configuration),
    ),
    route(
        "DELETE",
        "/v1/operator/raft/peer",
        Permission(Operator, ToWrite),
        Members(operator::remove_peer),
    ),
    route(
        "POST",
        "/v1/operator/raft/transfer-leader",
        Permission(Operator, ToWrite),
        Members(operator::transfer_leader),
    ),
    route(
        "GET",
        "/v1/operator/autopilot/configuration",
        Permission(Operator, ToRead),
        Read(operator::autopilot),
    ),
    route(
        "PUT",
        "/v1/operator/autopilot/configuration",
        Permission(Operator, ToWrite),
        Write(operator::set_autopilot),
    ),
    route(
        "GET",
        "/v1/operator/autopilot/health",
        Permission(Operator, ToRead),
        Read(operator::server_health),
    ),
    route(
        "GET",
        "/v1/operator/autopilot/state",
        Permission(Operator, ToRead),
        Read(operator::autopilot_state),
    ),
    route("GET", "/v1/operator/keyring", Permission(Keyring, ToRead), Read(operator::keyring)),
    route("POST", "/v1/operator/keyring", Permission(Keyring, ToWrite), Read(operator::keyring)),
    route("PUT", "/v1/operator/keyring", Permission(Keyring, ToWrite), Read(operator::keyring)),
    route("DELETE", "/v1/operator/keyring", Permission(Keyring, ToWrite), Read(operator::keyring)),
    route(
        "GET",
        "/v1/connect/ca/roots",
        Permission(Public, ToRead),
        Local(unsupported::mesh_disabled),
    ),
    route(
        "GET",
        "/v1/connect/ca/configuration",
        Permission(Public, ToRead),
        Local(unsupported::mesh_disabled),
    ),
    route(
        "PUT",
        "/v1/connect/ca/configuration",
        Permission(Public, ToRead),
        Local(unsupported::mesh_disabled),
    ),
    route(
        "GET",
        "/v1/connect/intentions",
        Permission(Public, ToRead),
        Local(unsupported::mesh_disabled),
    ),
    route(
        "POST",
        "/v1/connect/intentions",
        Permission(Public, ToRead),
        Local(unsupported::mesh_disabled),
    ),
    route(
        "GET",
        "/v1/connect/intentions/",
        Permission(Public, ToRead),
        Local(unsupported::mesh_disabled),
    ),
    route(
        "PUT",
        "/v1/connect/intentions/",
        Permission(Public, ToRead),
        Local(unsupported::mesh_disabled),
    ),
    route(
        "DELETE",
        "/v1/connect/intentions/",
        Permission(Public, ToRead),
        Local(unsupported::mesh_disabled),
    ),
    route(
        "GET",
        "/v1/health/connect/",
        Permission(Public, ToRead),
        Read(unsupported::mesh_instances),
    ),
    route(
        "GET",
        "/v1/health/ingress/",
        Permission(Public, ToRead),
        Read(unsupported::mesh_instances),
    ),
    route(
        "GET",
        "/v1/catalog/connect/",
        Permission(Public, ToRead),
        Read(unsupported::mesh_instances),
    ),
    route(
        "GET",
        "/v1/catalog/gateway-services/",
        Permission(Public, ToRead),
        Read(unsupported::mesh_instances),
    ),
    route(
        "GET",
        "/v1/discovery-chain/",
        Permission(Public, ToRead),
        Local(unsupported::discovery_chain),
    ),
    route(
        "POST",
        "/v1/discovery-chain/",
        Permission(Public, ToRead),
        Local(unsupported::discovery_chain),
    ),
    route("GET", "/v1/config/", Permission(Public, ToRead), Read(unsupported::config_entries)),
    route("DELETE", "/v1/config/", Permission(Public, ToRead), Local(unsupported::delete_entry)),
    route("PUT", "/v1/config", Permission(Public, ToRead), Write(unsupported::put_entry)),
    route("GET", "/v1/peerings", Permission(Public, ToRead), Read(unsupported::empty_list)),
    route("GET", "/v1/peering/", Permission(Public, ToRead), Local(unsupported::read_peering)),
    route("DELETE", "/v1/peering/", Permission(Public, ToRead), Local(unsupported::read_peering)),
    route(
        "POST",
        "/v1/peering/token",
        Permission(Public, ToRead),
        Local(unsupported::peering_disabled),
    ),
    route(
        "POST",
        "/v1/peering/establish",
        Permission(Public, ToRead),
        Local(unsupported::peering_disabled),
    ),
    route("PUT", "/v1/acl/bootstrap", Permission(Public, ToWrite), ReadWrite(tokens::bootstrap)),
    route("GET", "/v1/acl/replication", Permission(Public, ToRead), Local(tokens::replication)),
    route("GET", "/v1/acl/tokens", Permission(Acl, ToRead), Read(acl::list)),
    route("PUT", "/v1/acl/token", Permission(Acl, ToWrite), ReadWrite(tokens::put_token)),
    route("GET", "/v1/acl/token/self", Permission(Public, ToRead), Read(acl::read_self)),
    route("GET", "/v1/acl/token/", Permission(Acl, ToRead), Read(acl::read)),
    route("PUT", "/v1/acl/token/", Permission(Acl, ToWrite), ReadWrite(tokens::put_token)),
    route("DELETE", "/v1/acl/token/", Permission(Acl, ToWrite), ReadWrite(tokens::delete)),
    route("GET", "/v1/acl/policies", Permission(Acl, ToRead), Read(acl::list)),
    route("PUT", "/v1/acl/policy", Permission(Acl, ToWrite), ReadWrite(acl::put)),
    route("GET", "/v1/acl/policy/", Permission(Acl, ToRead), Read(acl::read)),
    route("PUT", "/v1/acl/policy/", Permission(Acl, ToWrite), ReadWrite(acl::put)),
    route("DELETE", "/v1/acl/policy/", Permission(Acl, ToWrite), ReadWrite(tokens::delete)),
    route("GET", "/v1/acl/roles", Permission(Acl, ToRead), Read(acl::list)),
    route("PUT", "/v1/acl/role", Permission(Acl, ToWrite), ReadWrite(acl::put)),
    route("GET", "/v1/acl/role/", Permission(Acl, ToRead), Read(acl::read)),
    route("PUT", "/v1/acl/role/", Permission(Acl, ToWrite), ReadWrite(acl::put)),
    route("DELETE", "/v1/acl/role/", Permission(Acl, ToWrite), ReadWrite(tokens::delete)),
    route("GET", "/v1/acl/templated-policies", Permission(Acl, ToRead), Local(identities::list)),
    route(
        "GET",
        "/v1/acl/templated-policy/name/",
        Permission(Acl, ToRead),
        Local(identities::read),
    ),
    route(
        "POST",
        "/v1/acl/templated-policy/preview/",
        Permission(Acl, ToRead),
        Local(identities::preview),
    ),
    route("GET", "/v1/acl/auth-methods", Permission(Acl, ToRead), Read(auth_methods::list_methods)),
    route(
        "PUT",
        "/v1/acl/auth-method",
        Permission(Acl, ToWrite),
        ReadWrite(auth_methods::put_method),
    ),
    route("GET", "/v1/acl/auth-method/", Permission(Acl, ToRead), Read(auth_methods::read_method)),
    route(
        "PUT",
        "/v1/acl/auth-method/",
        Permission(Acl, ToWrite),
        ReadWrite(auth_methods::put_method),
    ),
    route(
        "DELETE",
        "/v1/acl/auth-method/",
        Permission(Acl, ToWrite),
        ReadWrite(auth_methods::delete_method),
    ),
    route("GET", "/v1/acl/binding-rules", Permission(Acl, ToRead), Read(auth_methods::list_rules)),
    route(
        "PUT",
        "/v1/acl/binding-rule",
        Permission(Acl, ToWrite),
        ReadWrite(auth_methods::put_rule),
    ),
    route("GET", "/v1/acl/binding-rule/", Permission(Acl, ToRead), Read(auth_methods::read_rule)),
    route(
        "PUT",
        "/v1/acl/binding-rule/",
        Permission(Acl, ToWrite),
        ReadWrite(auth_methods::put_rule),
    ),
    route(
        "DELETE",
        "/v1/acl/binding-rule/",
        Permission(Acl, ToWrite),
        ReadWrite(auth_methods::delete_rule),
    ),
    route("POST", "/v1/acl/login", Permission(Public, ToWrite), ReadWrite(login::login)),
    route("POST", "/v1/acl/logout", Permission(Public, ToWrite), ReadWrite(login::logout)),
    route(
        "GET",
        "/v1/internal/agent/server",
        Permission(Public, ToRead),
        Local(clients::server_info),
    ),
    route(
        "PUT",
        "/v1/internal/agent/heartbeat",
        Permission(Node, ToWrite),
        Refresh(clients::heartbeat),
    ),
    route(
        "POST",
        "/v1/internal/query/execute",
        Permission(Service, ToRead),
        Read(execute::execute_remote),
    ),
    route("POST", "/v1/internal/acl/authorize", Permission(Query, ToRead), Read(tokens::authorize)),
    route("GET", "/v1/agent/host", Permission(Operator, ToRead), Local(telemetry::host_info)),
    route("GET", "/v1/agent/metrics", Permission(Agent, ToRead), Read(telemetry::metrics)),
    route(
        "GET",
        "/v1/agent/metrics/stream",
        Permission(Agent, ToRead),
        Read(telemetry::stream_metrics),
    ),
    route("GET", "/v1/agent/monitor", Permission(Agent, ToRead), Local(monitor::stream_log)),
    route(
        "GET",
        "/v1/agent/connect/ca/roots",
        Permission(Public, ToRead),
        Local(unsupported::mesh_disabled),
    ),
    route(
        "GET",
        "/v1/agent/connect/ca/leaf/",
        Permission(Public, ToRead),
        Local(unsupported::mesh_disabled),
    ),
    route(
        "POST",
        "/v1/agent/connect/authorize",
        Permission(Public, ToRead),
        Local(unsupported::mesh_disabled),
    ),
    route("GET", "/v1/agent/version", Permission(Agent, ToRead), Local(agent::version)),
    route("PUT", "/v1/agent/reload", Permission(Agent, ToWrite), Local(agent::reload)),
    route("PUT", "/v1/agent/join/", Permission(Agent, ToWrite), Local(agent::join)),
    route("PUT", "/v1/agent/leave", Permission(Agent, ToWrite), Local(agent::leave)),
    route(
        "PUT",
        "/v1/agent/force-leave/",
        Permission(Operator, ToWrite),
        ReadWrite(agent::force_leave),
    ),
    route("PUT", "/v1/agent/token/", Permission(Agent, ToWrite), Local(agent::set_token)),
    route("GET", "/v1/status/leader", Permission(Public, ToRead), Local(status::leader)),
    route("GET", "/v1/status/peers", Permission(Public, ToRead), Local(status::peers)),
];

/// Finds the route for a method and path.
pub fn find(method: &str, path: &[u8]) -> Result<Endpoint, ApiError> {
    let is_match = |route: &Route| match route.path.ends_with('/') {
        true => path.starts_with(route.path.as_bytes()),
        false => path == route.path.as_bytes(),
    };
    let first_match =
        ROUTES.iter().find(|route| is_match(route)).ok_or_else(|| unknown_path_error(path))?;
    let routes_with_path =
        || ROUTES.iter().enumerate().filter(|(_, route)| route.path == first_match.path);
    if let Some((index, &Route { method, path, permission, .. })) =
        routes_with_path().find(|(_, route)| route.method == method)
    {
        return Ok(Endpoint { index, method, path, permission });
    }
    let allowed_methods = std::iter::once("OPTIONS")
        .chain(routes_with_path().map(|(_, route)| route.method))
        .collect::<Vec<_>>()
        .join(",");
    Err(match method {
        "OPTIONS" => ApiError::options(allowed_methods),
        _ => ApiError::method_not_allowed(method, allowed_methods),
    })
}

/// Returns the handler for a request. If the route's own handler has returned
/// `WritePlan::NeedsState`, returns its counterpart that takes the state.
pub fn action(request: &Request) -> Action {
    match request.route.path {
        _ if !request.needs_state => ROUTES[request.route.index].action,
        "/v1/txn" => Read(txn::run_read_only),
        _ => ReadWrite(catalog::register_keeping_node),
    }
}

fn unknown_path_error(path: &[u8]) -> ApiError {
    let with_slash = [path, b"/"].concat();
    if ROUTES.iter().any(|route| route.path.as_bytes() == with_slash) {
        return ApiError::redirect(&with_slash, "");
    }
    if path == b"/" {
        let text = "Consul Agent: UI disabled. To enable, set ui_config.enabled=true in the agent \
            configuration and restart.";
        return ApiError::unrouted(200, text);
    }
    let is_api_path = path.windows(4).any(|part| part == b"/v1/");
    let text = if is_api_path {
        "Invalid URL path: not a recognized HTTP API endpoint\n"
    } else {
        "Invalid URL path: if attempting to use the HTTP API, ensure the path starts with '/v1/'\n"
    };
    ApiError::unrouted(404, text)
}
