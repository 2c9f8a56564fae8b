//! The endpoints that the agent handles itself: registrations, tokens, `reload`, `join` and
//! `leave`.

use std::sync::MutexGuard;
use std::sync::atomic::Ordering::Relaxed;

use anyhow::Context;
use quorate_api::door::{Budget, Charge};
use quorate_base::meter::{CancelFlag, Meter, TURN_MEMORY};
use quorate_consul::door::local::{ApiError, Change, NO_LEADER, parse_token_update};
use serde_json::{Value, json};

use super::connection::BufferedResponse;
use super::http::{ClientRequest, NO_SERVERS, failure_response};
use super::{Agent, config, lock, sync};

const SCRIPTS_DISABLED_ERROR: &str = "Scripts are disabled on this agent from remote calls; to \
    enable, configure 'enable_script_checks' to true";
/// The error that a server returns until the agent's heartbeat has registered the node.
const MISSING_NODE_ERROR: &str = "Missing node registration";
/// The connection's buffer, which may be twice as large as a body, and the request for the server.
const BODY_COPIES: usize = 3;

fn empty_ok() -> BufferedResponse {
    BufferedResponse { status: 200, headers: Vec::new(), body: Vec::new() }
}

/// Handles a request for one of the agent's own endpoints. Returns `None` if the request should be
/// forwarded to a server.
pub fn respond(
    agent: &Agent,
    request: &ClientRequest<'_>,
) -> Result<Option<BufferedResponse>, ApiError> {
    let Some(endpoint) =
        request.path.strip_prefix("/v1/agent/").filter(|_| request.method == "PUT")
    else {
        return Ok(None);
    };

    if agent.is_name_taken.load(Relaxed)
        && ["service/", "check/", "maintenance"].iter().any(|prefix| endpoint.starts_with(prefix))
    {
        return Err(ApiError::new(
            500,
            "another host has this agent's name; give the agent another node_name",
        ));
    }

    let _charge = charge_body(&agent.change_budget, request.body)?;

    // A parsed registration can be a thousand times as large as its request, so it must not wait
    // for the lock in that form.
    let is_registration = matches!(endpoint, "service/register" | "check/register");
    let change_lock = is_registration.then(|| lock(&agent.change_lock));

    let meter = Meter::for_job(TURN_MEMORY, CancelFlag::default());
    if let Some(change) = Change::parse(&request.path, request.query, request.body, &meter)? {
        let change_lock = change_lock.unwrap_or_else(|| lock(&agent.change_lock));
        return register(agent, request, change, &change_lock).map(Some);
    }
    run_command(agent, request, endpoint, &meter)
}

/// Charges the copies of a body that a request holds while it waits for its turn.
fn charge_body(budget: &Budget, body: &[u8]) -> Result<Charge, ApiError> {
    let mut charge = budget.charge();
    if !charge.grow_to(BODY_COPIES * body.len()) {
        return Err(ApiError::new(429, "too many registrations are waiting; try again"));
    }
    Ok(charge)
}

/// Handles an endpoint below `/v1/agent/` that registers nothing. Returns `None` if a server must
/// handle the request.
fn run_command(
    agent: &Agent,
    request: &ClientRequest<'_>,
    endpoint: &str,
    meter: &Meter,
) -> Result<Option<BufferedResponse>, ApiError> {
    let internal_error = |error: anyhow::Error| ApiError::new(500, format!("{error:#}"));
    let (command, argument) = endpoint.split_once('/').unwrap_or((endpoint, ""));
    if matches!(command, "leave" | "reload" | "join" | "token") {
        authorize(agent, request)?;
    }

    match command {
        "leave" => agent.leave().map_err(internal_error)?,
        "reload" => agent.reload().map_err(internal_error)?,
        "join" => {
            let (host, port) = config::parse_server(argument, agent.config.tls.is_some())
                .map_err(internal_error)?;
            let server = agent.servers.add(&host, port);
            agent
                .probe(&server)
                .with_context(|| format!("Failed to join {argument}"))
                .map_err(internal_error)?;
        }
        "token" if !agent.config.has_acl => return Err(ApiError::new(401, "ACL support disabled")),
        "token" => match parse_token_update(argument.as_bytes(), request.body, meter)? {
            ("default", secret) => agent.default_token.set(&secret),
            ("agent", secret) => agent.agent_token.set(&secret),
            _ => {}
        },
        // The agent itself runs a probed check, and servers trust the results that it reports. It
        // must therefore not forward a client's status update for such a check.
        "check" => {
            match argument.split_once('/').filter(|(_, id)| lock(&agent.registry).is_probed(id)) {
                Some((_, id)) => {
                    return Err(ApiError::new(
                        500,
                        format!("CheckID {id:?} does not have associated TTL"),
                    ));
                }
                None => return Ok(None),
            }
        }
        _ => return Ok(None),
    }

    agent.sync_tasks.schedule_reconcile();
    Ok(Some(empty_ok()))
}

/// Exits the process if the agent has left. Call this function after the response to `leave` has
/// been sent.
pub fn exit_if_left(agent: &Agent, leave_requested: bool) {
    if leave_requested && agent.is_leaving.load(Relaxed) {
        std::process::exit(0);
    }
}

/// Checks with a server that the caller has `agent:write` on this node. If no server is reachable,
/// the request is allowed only if ACLs are disabled.
fn authorize(agent: &Agent, request: &ClientRequest<'_>) -> Result<(), ApiError> {
    let body =
        json!([{"Resource": "agent", "Segment": agent.config.name, "Access": "write"}]).to_string();
    let Some(response) =
        agent.servers.call("POST /v1/internal/acl/authorize", &request.token, body.as_bytes())
    else {
        return if agent.config.has_acl { Err(ApiError::new(500, NO_SERVERS)) } else { Ok(()) };
    };
    let decisions: Value = serde_json::from_slice(&response.body).unwrap_or_default();
    match response.status {
        200 if decisions[0]["Allow"] == true => Ok(()),
        200 => Err(ApiError::new(
            403,
            format!(
                "Permission denied: the token lacks permission 'agent:write' on {:?}",
                agent.config.name
            ),
        )),
        500 if !agent.config.has_acl => Ok(()),
        status => Err(ApiError::new(status, String::from_utf8_lossy(&response.body).into_owned())),
    }
}

/// Forwards a registration change to a server, which authorizes and applies it, and then records it
/// in the local registry.
fn register(
    agent: &Agent,
    request: &ClientRequest<'_>,
    change: Change,
    change_lock: &MutexGuard<'_, ()>,
) -> Result<BufferedResponse, ApiError> {
    if change.has_script() && !agent.config.allows_scripts {
        return Err(ApiError::new(500, SCRIPTS_DISABLED_ERROR));
    }
    // Reject the `node` parameter, because it would make the server authorize the change for
    // another node.
    if request.param("node").is_some() {
        let message =
            "an agent has only the services and checks of its own node; omit the parameter node";
        return Err(ApiError::new(400, message));
    }

    let has_target = lock(&agent.registry).has_target(&change);
    let forward = || {
        request
            .forward(agent)
            .map_or_else(|failure| failure_response(&failure), |(response, _)| response)
    };
    let mut response = forward();
    // A 404 for a registered service or check means that the catalog has lost it. The server needs
    // that entry to authorize the change, so restore the entry and retry.
    if response.status == 404 && has_target && sync::reconcile(agent, change_lock).is_some() {
        response = forward();
    }

    let is_sent = response.status == 200;
    // If the servers cannot take the change now, accept it locally and sync the catalog later. A
    // deferral is allowed only without ACLs, because there is then nothing to authorize.
    let is_deferred = !agent.config.has_acl
        && has_target
        && [NO_SERVERS, NO_LEADER, MISSING_NODE_ERROR].iter().any(|text| response.is_error(text));
    if !is_sent && !is_deferred {
        return Ok(response);
    }

    lock(&agent.registry).apply(change, &request.token, is_sent);
    agent.sync_tasks.schedule_reconcile();
    agent.save().map_err(|error| ApiError::new(500, format!("{error:#}")))?;
    Ok(if is_sent { response } else { empty_ok() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_waiting_registrations_leave_room_for_small_ones() {
        let budget = Budget::new(8 << 20);
        let large_body = vec![0; 1 << 20];
        let results = [(); 3].map(|()| charge_body(&budget, &large_body));

        let statuses = results.each_ref().map(|result| Some(result.as_ref().err()?.status));
        assert_eq!(statuses, [None, None, Some(429)]);
        assert!(charge_body(&budget, b"{}").is_ok());
    }
}
