//! The route table: the method, path, required permission and handler of every endpoint.
//!
//! A path that ends with a slash takes the rest of the request's path as its argument. To add an endpoint, write a handler with
//! one of the signatures in `Action`, and add its entry here.

use quorate_base::MemberChange;
use quorate_realms::catalog::State;
use quorate_realms::catalog::rules::Access::*;
use quorate_realms::catalog::rules::On::*;

use crate::agent::{self, checks, clients, facts, health as local, monitor, services};
use crate::context::Context;
use crate::ops::{Ops, WriteResult};
use crate::progress::ReadResult;
use crate::refusal::Refused;
use crate::reply::Reply;
use crate::request::{Endpoint, Request, Right};
use crate::{
    absent, acl, archive, catalog, coordinates, events, execute, health, identities, kv, login, methods,
    operator, queries, sessions, status, tokens, txn,
};

#[derive(Debug)]
pub struct Route {
    pub method: &'static str,
    pub path: &'static str,
    pub right: Right,
    pub action: Action,
}

#[derive(Clone, Copy, Debug)]
pub enum Action {
    /// Responds without reading the catalog.
    Local(fn(&Request, &Context<'_>, &mut Reply) -> ReadResult),
    /// Responds from the catalog. The handler supports blocking queries by calling `Reply::block_on`.
    Read(fn(&Request, &Context<'_>, &State, &mut Reply) -> ReadResult),
    /// Builds operations from the request alone.
    Write(fn(&Request, &Context<'_>, &mut Ops) -> WriteResult),
    /// Builds operations after a linearizable read of the catalog.
    Change(fn(&Request, &Context<'_>, &State, &mut Ops) -> WriteResult),
    /// Updates a TTL check, which usually changes nothing. The handler first runs on the local state to detect that case, and
    /// then again after a linearizable read.
    Refresh(fn(&Request, &Context<'_>, &State, &mut Ops) -> WriteResult),
    /// Renews a session. See `renewals`.
    Renew,
    /// Restores a snapshot. See `archive`.
    Restore,
    /// Requests a membership change or a leadership transfer.
    Members(fn(&Request, &Context<'_>) -> Result<MemberChange, Refused>),
}

use Action::*;

const fn route(method: &'static str, path: &'static str, right: Right, action: Action) -> Route {
    Route { method, path, right, action }
}

/// All routes. The search is linear, so the most frequent come first.
pub static ROUTES: &[Route] = &[
    route("GET", "/v1/kv/", Right(Key, ToRead), Read(kv::get)),
    route("PUT", "/v1/kv/", Right(Key, ToWrite), Write(kv::put)),
    route("DELETE", "/v1/kv/", Right(Key, ToWrite), Write(kv::delete)),
    route("GET", "/v1/health/service/", Right(Service, ToRead), Read(health::service)),
    route("GET", "/v1/health/node/", Right(Node, ToRead), Read(health::node)),
    route("GET", "/v1/health/checks/", Right(Service, ToRead), Read(health::checks)),
    route("GET", "/v1/health/state/", Right(Node, ToRead), Read(health::state)),
    route("GET", "/v1/catalog/datacenters", Right(Nothing, ToRead), Local(catalog::datacenters)),
    route("GET", "/v1/catalog/nodes", Right(Node, ToRead), Read(catalog::nodes)),
    route("GET", "/v1/catalog/services", Right(Service, ToRead), Read(catalog::services)),
    route("GET", "/v1/catalog/service/", Right(Service, ToRead), Read(catalog::service)),
    route("GET", "/v1/catalog/node/", Right(Node, ToRead), Read(catalog::node)),
    route("GET", "/v1/catalog/node-services/", Right(Node, ToRead), Read(catalog::node_services)),
    route("PUT", "/v1/catalog/register", Right(Node, ToWrite), Write(catalog::register)),
    route("PUT", "/v1/catalog/deregister", Right(Node, ToWrite), Write(catalog::deregister)),
    route("PUT", "/v1/session/create", Right(Session, ToWrite), Change(sessions::create)),
    route("PUT", "/v1/session/destroy/", Right(Session, ToWrite), Write(sessions::destroy)),
    route("PUT", "/v1/session/renew/", Right(Session, ToWrite), Renew),
    route("GET", "/v1/session/info/", Right(Session, ToRead), Read(sessions::info)),
    route("GET", "/v1/session/node/", Right(Session, ToRead), Read(sessions::of_node)),
    route("GET", "/v1/session/list", Right(Session, ToRead), Read(sessions::list)),
    route("PUT", "/v1/txn", Right(Key, ToWrite), Write(txn::run)),
    route("PUT", "/v1/agent/check/pass/", Right(Service, ToWrite), Refresh(checks::pass)),
    route("PUT", "/v1/agent/check/warn/", Right(Service, ToWrite), Refresh(checks::warn)),
    route("PUT", "/v1/agent/check/fail/", Right(Service, ToWrite), Refresh(checks::fail)),
    route("PUT", "/v1/agent/check/update/", Right(Service, ToWrite), Refresh(checks::update)),
    route("PUT", "/v1/agent/check/register", Right(Service, ToWrite), Change(checks::register)),
    route("PUT", "/v1/agent/check/deregister/", Right(Service, ToWrite), Change(checks::deregister)),
    route("GET", "/v1/agent/checks", Right(Service, ToRead), Read(checks::list)),
    route("PUT", "/v1/agent/service/register", Right(Service, ToWrite), Change(services::register)),
    route("PUT", "/v1/agent/service/deregister/", Right(Service, ToWrite), Change(services::deregister)),
    route("PUT", "/v1/agent/service/maintenance/", Right(Service, ToWrite), Change(services::maintenance)),
    route("GET", "/v1/agent/service/", Right(Service, ToRead), Read(services::show)),
    route("GET", "/v1/agent/services", Right(Service, ToRead), Read(services::list)),
    route("GET", "/v1/agent/health/service/id/", Right(Service, ToRead), Read(local::by_id)),
    route("GET", "/v1/agent/health/service/name/", Right(Service, ToRead), Read(local::by_name)),
    route("PUT", "/v1/agent/maintenance", Right(Node, ToWrite), Change(services::node_maintenance)),
    route("GET", "/v1/agent/members", Right(Node, ToRead), Read(agent::members)),
    route("GET", "/v1/agent/self", Right(Agent, ToRead), Read(agent::read_self)),
    route("GET", "/v1/query", Right(Query, ToRead), Read(queries::list)),
    route("POST", "/v1/query", Right(Query, ToWrite), Change(queries::create)),
    route("GET", "/v1/query/", Right(Query, ToRead), Read(queries::get)),
    route("PUT", "/v1/query/", Right(Query, ToWrite), Change(queries::update)),
    route("DELETE", "/v1/query/", Right(Query, ToWrite), Change(queries::delete)),
    route("PUT", "/v1/event/fire/", Right(Event, ToWrite), Write(events::fire)),
    route("GET", "/v1/snapshot", Right(Acl, ToWrite), Read(archive::save)),
    route("PUT", "/v1/snapshot", Right(Acl, ToWrite), Restore),
    route("GET", "/v1/event/list", Right(Event, ToRead), Read(events::list)),
    route("GET", "/v1/coordinate/datacenters", Right(Nothing, ToRead), Read(coordinates::datacenters)),
    route("GET", "/v1/coordinate/nodes", Right(Node, ToRead), Read(coordinates::nodes)),
    route("GET", "/v1/coordinate/node/", Right(Node, ToRead), Read(coordinates::node)),
    route("PUT", "/v1/coordinate/update", Right(Node, ToWrite), Write(coordinates::update)),
    route("GET", "/v1/operator/raft/configuration", Right(Operator, ToRead), Read(operator::configuration)),
    route("DELETE", "/v1/operator/raft/peer", Right(Operator, ToWrite), Members(operator::remove_peer)),
    route(
        "POST",
        "/v1/operator/raft/transfer-leader",
        Right(Operator, ToWrite),
        Members(operator::transfer_leader),
    ),
    route("GET", "/v1/operator/autopilot/configuration", Right(Operator, ToRead), Read(operator::autopilot)),
    route(
        "PUT",
        "/v1/operator/autopilot/configuration",
        Right(Operator, ToWrite),
        Write(operator::set_autopilot),
    ),
    route("GET", "/v1/operator/autopilot/health", Right(Operator, ToRead), Read(operator::server_health)),
    route("GET", "/v1/operator/autopilot/state", Right(Operator, ToRead), Read(operator::autopilot_state)),
    route("GET", "/v1/operator/keyring", Right(Keyring, ToRead), Read(operator::keyring)),
    route("POST", "/v1/operator/keyring", Right(Keyring, ToWrite), Read(operator::keyring)),
    route("PUT", "/v1/operator/keyring", Right(Keyring, ToWrite), Read(operator::keyring)),
    route("DELETE", "/v1/operator/keyring", Right(Keyring, ToWrite), Read(operator::keyring)),
    route("GET", "/v1/connect/ca/roots", Right(Nothing, ToRead), Local(absent::mesh)),
    route("GET", "/v1/connect/ca/configuration", Right(Nothing, ToRead), Local(absent::mesh)),
    route("PUT", "/v1/connect/ca/configuration", Right(Nothing, ToRead), Local(absent::mesh)),
    route("GET", "/v1/connect/intentions", Right(Nothing, ToRead), Local(absent::mesh)),
    route("POST", "/v1/connect/intentions", Right(Nothing, ToRead), Local(absent::mesh)),
    route("GET", "/v1/connect/intentions/", Right(Nothing, ToRead), Local(absent::mesh)),
    route("PUT", "/v1/connect/intentions/", Right(Nothing, ToRead), Local(absent::mesh)),
    route("DELETE", "/v1/connect/intentions/", Right(Nothing, ToRead), Local(absent::mesh)),
    route("GET", "/v1/health/connect/", Right(Nothing, ToRead), Read(absent::in_mesh)),
    route("GET", "/v1/health/ingress/", Right(Nothing, ToRead), Read(absent::in_mesh)),
    route("GET", "/v1/catalog/connect/", Right(Nothing, ToRead), Read(absent::in_mesh)),
    route("GET", "/v1/catalog/gateway-services/", Right(Nothing, ToRead), Read(absent::in_mesh)),
    route("GET", "/v1/discovery-chain/", Right(Nothing, ToRead), Local(absent::chain)),
    route("POST", "/v1/discovery-chain/", Right(Nothing, ToRead), Local(absent::chain)),
    route("GET", "/v1/config/", Right(Nothing, ToRead), Read(absent::entries)),
    route("DELETE", "/v1/config/", Right(Nothing, ToRead), Local(absent::delete_entry)),
    route("PUT", "/v1/config", Right(Nothing, ToRead), Write(absent::put_entry)),
    route("GET", "/v1/peerings", Right(Nothing, ToRead), Read(absent::nothing)),
    route("GET", "/v1/peering/", Right(Nothing, ToRead), Local(absent::peer)),
    route("DELETE", "/v1/peering/", Right(Nothing, ToRead), Local(absent::peer)),
    route("POST", "/v1/peering/token", Right(Nothing, ToRead), Local(absent::no_peering)),
    route("POST", "/v1/peering/establish", Right(Nothing, ToRead), Local(absent::no_peering)),
    route("PUT", "/v1/acl/bootstrap", Right(Nothing, ToWrite), Change(tokens::bootstrap)),
    route("GET", "/v1/acl/replication", Right(Nothing, ToRead), Local(tokens::replication)),
    route("GET", "/v1/acl/tokens", Right(Acl, ToRead), Read(acl::tokens)),
    route("PUT", "/v1/acl/token", Right(Acl, ToWrite), Change(tokens::put_token)),
    route("GET", "/v1/acl/token/self", Right(Nothing, ToRead), Read(acl::read_self)),
    route("GET", "/v1/acl/token/", Right(Acl, ToRead), Read(acl::token)),
    route("PUT", "/v1/acl/token/", Right(Acl, ToWrite), Change(tokens::put_token)),
    route("DELETE", "/v1/acl/token/", Right(Acl, ToWrite), Change(tokens::delete_token)),
    route("GET", "/v1/acl/policies", Right(Acl, ToRead), Read(acl::policies)),
    route("PUT", "/v1/acl/policy", Right(Acl, ToWrite), Change(acl::put_policy)),
    route("GET", "/v1/acl/policy/", Right(Acl, ToRead), Read(acl::policy)),
    route("PUT", "/v1/acl/policy/", Right(Acl, ToWrite), Change(acl::put_policy)),
    route("DELETE", "/v1/acl/policy/", Right(Acl, ToWrite), Change(tokens::delete_policy)),
    route("GET", "/v1/acl/roles", Right(Acl, ToRead), Read(acl::roles)),
    route("PUT", "/v1/acl/role", Right(Acl, ToWrite), Change(acl::put_role)),
    route("GET", "/v1/acl/role/", Right(Acl, ToRead), Read(acl::role)),
    route("PUT", "/v1/acl/role/", Right(Acl, ToWrite), Change(acl::put_role)),
    route("DELETE", "/v1/acl/role/", Right(Acl, ToWrite), Change(tokens::delete_role)),
    route("GET", "/v1/acl/templated-policies", Right(Acl, ToRead), Local(identities::list)),
    route("GET", "/v1/acl/templated-policy/name/", Right(Acl, ToRead), Local(identities::read)),
    route("POST", "/v1/acl/templated-policy/preview/", Right(Acl, ToRead), Local(identities::preview)),
    route("GET", "/v1/acl/auth-methods", Right(Acl, ToRead), Read(methods::methods)),
    route("PUT", "/v1/acl/auth-method", Right(Acl, ToWrite), Change(methods::put_method)),
    route("GET", "/v1/acl/auth-method/", Right(Acl, ToRead), Read(methods::read_method)),
    route("PUT", "/v1/acl/auth-method/", Right(Acl, ToWrite), Change(methods::put_method)),
    route("DELETE", "/v1/acl/auth-method/", Right(Acl, ToWrite), Change(methods::delete_method)),
    route("GET", "/v1/acl/binding-rules", Right(Acl, ToRead), Read(methods::rules)),
    route("PUT", "/v1/acl/binding-rule", Right(Acl, ToWrite), Change(methods::put_rule)),
    route("GET", "/v1/acl/binding-rule/", Right(Acl, ToRead), Read(methods::read_rule)),
    route("PUT", "/v1/acl/binding-rule/", Right(Acl, ToWrite), Change(methods::put_rule)),
    route("DELETE", "/v1/acl/binding-rule/", Right(Acl, ToWrite), Change(methods::delete_rule)),
    route("POST", "/v1/acl/login", Right(Nothing, ToWrite), Change(login::login)),
    route("POST", "/v1/acl/logout", Right(Nothing, ToWrite), Change(login::logout)),
    route("GET", "/v1/internal/agent/server", Right(Nothing, ToRead), Local(clients::server)),
    route("PUT", "/v1/internal/agent/heartbeat", Right(Node, ToWrite), Refresh(clients::heartbeat)),
    route("POST", "/v1/internal/query/execute", Right(Service, ToRead), Read(execute::for_other_datacenter)),
    route("POST", "/v1/internal/acl/authorize", Right(Query, ToRead), Read(tokens::authorize)),
    route("GET", "/v1/agent/host", Right(Operator, ToRead), Local(facts::host)),
    route("GET", "/v1/agent/metrics", Right(Agent, ToRead), Read(facts::metrics)),
    route("GET", "/v1/agent/metrics/stream", Right(Agent, ToRead), Read(facts::stream)),
    route("GET", "/v1/agent/monitor", Right(Agent, ToRead), Local(monitor::begin)),
    route("GET", "/v1/agent/connect/ca/roots", Right(Nothing, ToRead), Local(absent::mesh)),
    route("GET", "/v1/agent/connect/ca/leaf/", Right(Nothing, ToRead), Local(absent::mesh)),
    route("POST", "/v1/agent/connect/authorize", Right(Nothing, ToRead), Local(absent::mesh)),
    route("GET", "/v1/agent/version", Right(Agent, ToRead), Local(agent::version)),
    route("PUT", "/v1/agent/reload", Right(Agent, ToWrite), Local(agent::reload)),
    route("PUT", "/v1/agent/join/", Right(Agent, ToWrite), Local(agent::join)),
    route("PUT", "/v1/agent/leave", Right(Agent, ToWrite), Local(agent::leave)),
    route("PUT", "/v1/agent/force-leave/", Right(Operator, ToWrite), Change(agent::force_leave)),
    route("PUT", "/v1/agent/token/", Right(Agent, ToWrite), Local(agent::token)),
    route("GET", "/v1/status/leader", Right(Nothing, ToRead), Local(status::leader)),
    route("GET", "/v1/status/peers", Right(Nothing, ToRead), Local(status::peers)),
];

/// Finds the route for a method and path.
pub fn find(method: &str, path: &[u8]) -> Result<Endpoint, Refused> {
    let fits = |route: &Route| match route.path.ends_with('/') {
        true => path.starts_with(route.path.as_bytes()),
        false => path == route.path.as_bytes(),
    };
    let Some(first) = ROUTES.iter().find(|route| fits(route)) else { return Err(unknown(path)) };
    let all = || ROUTES.iter().enumerate().filter(|(_, route)| route.path == first.path);
    if let Some((index, &Route { method, path, right, .. })) = all().find(|(_, route)| route.method == method)
    {
        return Ok(Endpoint { index, method, path, right });
    }
    let allowed =
        std::iter::once("OPTIONS").chain(all().map(|(_, route)| route.method)).collect::<Vec<_>>().join(",");
    Err(match method {
        "OPTIONS" => Refused::options(allowed),
        _ => Refused::method(method, allowed),
    })
}

/// The handler of a request.
pub fn action(request: &Request) -> Action {
    match request.route.path {
        _ if !request.needs_state => ROUTES[request.route.index].action,
        "/v1/txn" => Read(txn::run_read_only),
        _ => Change(catalog::register_without_node),
    }
}

fn unknown(path: &[u8]) -> Refused {
    let with_slash = [path, b"/"].concat();
    if ROUTES.iter().any(|route| route.path.as_bytes() == with_slash) {
        return Refused::redirect(&with_slash, "");
    }
    if path == b"/" {
        let text = "Consul Agent: UI disabled. To enable, set ui_config.enabled=true in the agent configuration and restart.";
        return Refused::early(200, text);
    }
    let is_ours = path.windows(4).any(|part| part == b"/v1/");
    Refused::early(
        404,
        match is_ours {
            true => "Invalid URL path: not a recognized HTTP API endpoint\n",
            false => {
                "Invalid URL path: if attempting to use the HTTP API, ensure the path starts with '/v1/'\n"
            }
        },
    )
}
