//! The requests that concern the agent itself: registrations, tokens, `reload`, `join` and `leave`.

use std::sync::atomic::Ordering::Relaxed;

use quorate_doors::consul::local::{Change, NO_LEADER, Refused, read_token};
use serde_json::{Value, json};

use super::http::{Asked, NO_SERVERS, failed};
use super::link::Whole;
use super::{Agent, lock, plan, sync};

const NO_SCRIPTS: &str = "Scripts are disabled on this agent from remote calls; to enable, configure 'enable_script_checks' to true";
/// A server's error until the agent's heartbeat has created its node.
const NO_NODE: &str = "Missing node registration";

fn done() -> Whole {
    Whole { status: 200, headers: Vec::new(), body: Vec::new() }
}

/// Returns `None` if the request is one for a server.
pub fn respond(agent: &Agent, asked: &Asked<'_>) -> Result<Option<Whole>, Refused> {
    let Some(rest) = asked.path.strip_prefix("/v1/agent/").filter(|_| asked.method == "PUT") else {
        return Ok(None);
    };
    if agent.is_name_taken.load(Relaxed)
        && ["service/", "check/", "maintenance"].iter().any(|start| rest.starts_with(start))
    {
        return Err(Refused::new(
            500,
            "another host has this agent's name; give the agent another node_name",
        ));
    }
    if let Some(change) = Change::read(&asked.path, asked.query, asked.body)? {
        return register(agent, asked, change).map(Some);
    }
    let failure = |why: String| Refused::new(500, why);
    let (command, argument) = rest.split_once('/').unwrap_or((rest, ""));
    if matches!(command, "leave" | "reload" | "join" | "token") {
        authorize(agent, asked)?;
    }
    match command {
        "leave" => agent.leave().map_err(failure)?,
        "reload" => agent.reload().map_err(failure)?,
        "join" => {
            let (host, port) = plan::server(argument, agent.plan.tls.is_some()).map_err(failure)?;
            agent
                .probe(&agent.servers.add(&host, port))
                .map_err(|why| failure(format!("Failed to join {argument}: {why}")))?;
        }
        "token" if !agent.plan.has_acl => return Err(Refused::new(401, "ACL support disabled")),
        "token" => match read_token(argument.as_bytes(), asked.body)? {
            ("default", secret) => agent.default_token.set(&secret),
            ("agent", secret) => agent.agent_token.set(&secret),
            _ => {}
        },
        // Servers accept a status for a probed check from its agent, so the agent must keep clients from sending one.
        "check" => match argument.split_once('/').filter(|(_, id)| lock(&agent.registry).probes(id)) {
            Some((_, id)) => return Err(failure(format!("CheckID {id:?} does not have associated TTL"))),
            None => return Ok(None),
        },
        _ => return Ok(None),
    }
    agent.chores.compare_soon();
    Ok(Some(done()))
}

/// Ends the process once the response to `leave` has been sent.
pub fn end_if_left(agent: &Agent, asked_to_leave: bool) {
    if asked_to_leave && agent.is_leaving.load(Relaxed) {
        std::process::exit(0);
    }
}

/// Asks a server whether the caller has `agent:write` on this node. Without a server, only an agent without ACLs allows it.
fn authorize(agent: &Agent, asked: &Asked<'_>) -> Result<(), Refused> {
    let question = json!([{"Resource": "agent", "Segment": agent.plan.name, "Access": "write"}]).to_string();
    let Some(whole) =
        agent.servers.call("POST /v1/internal/acl/authorize", &asked.token, question.as_bytes())
    else {
        return if agent.plan.has_acl { Err(Refused::new(500, NO_SERVERS)) } else { Ok(()) };
    };
    let answer: Value = serde_json::from_slice(&whole.body).unwrap_or_default();
    match whole.status {
        200 if answer[0]["Allow"] == true => Ok(()),
        200 => Err(Refused::new(
            403,
            format!("Permission denied: the token lacks permission 'agent:write' on {:?}", agent.plan.name),
        )),
        500 if !agent.plan.has_acl => Ok(()),
        status => Err(Refused::new(status, String::from_utf8_lossy(&whole.body).into_owned())),
    }
}

/// A server authorizes and applies the change, and then the agent records it.
fn register(agent: &Agent, asked: &Asked<'_>, change: Change) -> Result<Whole, Refused> {
    if change.has_script() && !agent.plan.scripts {
        return Err(Refused::new(500, NO_SCRIPTS));
    }
    // With this parameter a server would authorize the change for another node.
    if asked.param("node").is_some() {
        return Err(Refused::new(
            400,
            "an agent has only the services and checks of its own node; omit the parameter node",
        ));
    }
    let changing = lock(&agent.changing);
    let has_target = lock(&agent.registry).has_target(&change);
    let forward = || asked.forward(agent).map_or_else(|failure| failed(&failure), |(whole, _)| whole);
    let mut whole = forward();
    // The catalog has lost the service or check, and a server cannot authorize the change without it.
    if whole.status == 404 && has_target && sync::once(agent, &changing).is_some() {
        whole = forward();
    }
    let is_sent = whole.status == 200;
    // Without ACLs there is nothing to authorize, so the catalog can follow later.
    let is_later = !agent.plan.has_acl
        && has_target
        && [NO_SERVERS, NO_LEADER, NO_NODE].iter().any(|text| whole.says(text));
    if !is_sent && !is_later {
        return Ok(whole);
    }
    lock(&agent.registry).apply(change, &asked.token, is_sent);
    agent.chores.compare_soon();
    agent.save().map_err(|why| Refused::new(500, why))?;
    Ok(if is_sent { whole } else { done() })
}
