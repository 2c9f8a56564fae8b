//! Takes the place of gossip: the agent probes its server every second, and sends it a heartbeat.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use serde_json::{Value, json};

use super::servers::Server;
use super::{Agent, lock};

const INTERVAL: Duration = Duration::from_secs(1);
const PATIENCE: Duration = Duration::from_secs(2);

#[derive(Default)]
pub struct Presence {
    /// The current server had no leader in the last round.
    lacked_leader: bool,
    /// The last line that was logged. It is not repeated.
    logged: String,
}

impl Agent {
    /// Returns whether the server has a leader. Also learns its DNS port and the other servers.
    pub(super) fn probe(&self, server: &Server) -> Result<bool, String> {
        let request = self.servers.request("GET /v1/internal/agent/server", &[], "", b"");
        let whole = self.servers.ask_within(server, &request, PATIENCE).map_err(|why| why.to_string())?;
        let facts: Value = serde_json::from_slice(&whole.body).unwrap_or_default();
        let datacenter = facts["Datacenter"].as_str();
        server.is_foreign.store(datacenter != Some(&self.plan.datacenter), Relaxed);
        let datacenter =
            datacenter.ok_or("this is not the HTTP port of a quorate server that supports agents")?;
        if datacenter != self.plan.datacenter {
            return Err(format!(
                "it is in the datacenter {datacenter}, and this agent in {}",
                self.plan.datacenter
            ));
        }
        server.dns.store(facts["DNS"].as_u64().unwrap_or(0) as u16, Relaxed);
        // Servers on different hosts usually have the same port.
        let hosts = facts["Servers"].as_array().into_iter().flatten().filter_map(Value::as_str);
        for host in hosts.filter(|host| !host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())) {
            self.servers.add(host, server.port);
        }
        self.servers.are_gone.store(false, Relaxed);
        Ok(facts["HasLeader"] == true)
    }

    /// Removes the node with its services from the catalog. The registrations come back at the next start.
    pub(super) fn leave(&self) -> Result<(), String> {
        self.is_leaving.store(true, Relaxed);
        let _quiet = (lock(&self.beating), lock(&self.changing));
        if self.is_name_taken.load(Relaxed) {
            return Ok(());
        }
        let body = json!({"Node": self.plan.name}).to_string();
        match self.servers.call("PUT /v1/catalog/deregister", &self.own_token(), body.as_bytes()) {
            Some(whole) if whole.status == 200 => tracing::info!("the node has left"),
            Some(whole) => {
                tracing::warn!("the node stays in the catalog: {}", String::from_utf8_lossy(&whole.body))
            }
            None => tracing::warn!("the node stays in the catalog, because no server answers"),
        }
        Ok(())
    }
}

impl Presence {
    pub fn keep(mut self, agent: &Agent) {
        loop {
            std::thread::sleep(INTERVAL);
            self.round(agent);
        }
    }

    pub fn round(&mut self, agent: &Agent) {
        let outcome = self.choose(agent).and_then(|server| {
            let _beating = lock(&agent.beating);
            if !agent.is_leaving.load(Relaxed) {
                beat(agent, &server).map_err(|why| {
                    format!("the heartbeat to {}:{} has failed: {why}", server.host, server.port)
                })?;
            }
            Ok(format!("using the server {}:{}", server.host, server.port))
        });
        let (Ok(line) | Err(line)) = &outcome;
        if std::mem::replace(&mut self.logged, line.clone()) == *line {
            return;
        }
        match outcome {
            Ok(line) => tracing::info!("{line}"),
            Err(line) => tracing::warn!("{line}"),
        }
        agent.chores.compare_soon();
    }

    /// Returns the first server that has a leader, and abandons those before it.
    fn choose(&mut self, agent: &Agent) -> Result<Arc<Server>, String> {
        let (mut leaderless, mut errors) = (Vec::new(), Vec::new());
        for server in agent.servers.in_order() {
            match agent.probe(&server) {
                Ok(true) => {
                    leaderless.iter().for_each(|server| agent.servers.abandon(server));
                    self.lacked_leader = false;
                    return Ok(server);
                }
                // This is probably an election, which is no reason to interrupt requests.
                Ok(false) if !std::mem::replace(&mut self.lacked_leader, true) => return Ok(server),
                Ok(false) => leaderless.push(server),
                Err(why) => {
                    agent.servers.abandon(&server);
                    errors.push(format!("{}:{}: {why}", server.host, server.port));
                }
            }
        }
        if !leaderless.is_empty() {
            return Err("the servers have no leader".into());
        }
        agent.servers.are_gone.store(true, Relaxed);
        errors.sort();
        Err(format!(
            "no server answers; check retry_join, and client_addr on the servers. {}",
            errors.join("; ")
        ))
    }
}

fn beat(agent: &Agent, server: &Server) -> Result<(), String> {
    let node = json!({"Node": agent.plan.name, "ID": agent.id, "Address": agent.plan.address, "Meta": *lock(&agent.meta)});
    let request = agent.servers.request(
        "PUT /v1/internal/agent/heartbeat",
        &[],
        &agent.own_token(),
        node.to_string().as_bytes(),
    );
    let whole = agent.servers.ask_within(server, &request, PATIENCE).map_err(|why| why.to_string())?;
    let text = String::from_utf8_lossy(&whole.body);
    let is_name_taken = whole.status == 409 || text.contains("is reserved by node");
    if is_name_taken || whole.status == 200 {
        agent.is_name_taken.store(is_name_taken, Relaxed);
    }
    match whole.status {
        200 => Ok(()),
        403 => Err(format!("{text}; acl.tokens.agent needs node:write on this node")),
        _ => Err(text.into_owned()),
    }
}
