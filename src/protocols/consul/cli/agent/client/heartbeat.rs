//! The agent's heartbeat, which replaces Consul's gossip. Every second, the agent probes its server
//! and sends it a heartbeat.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use serde_json::{Value, json};

use super::servers::Server;
use super::{Agent, lock};
use quorate_cli::error;

const INTERVAL: Duration = Duration::from_secs(1);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Default)]
pub struct Heartbeat {
    /// Whether the current server had no leader at the last probe.
    was_leaderless: bool,
    /// The last message logged, used to suppress repeats.
    last_logged_line: String,
}

impl Agent {
    /// Queries `server` and returns whether it has a leader. Also records its DNS port, and adds
    /// the servers that it knows to the pool.
    pub(super) fn probe(&self, server: &Server) -> Result<bool> {
        let request = self.servers.build_request("GET /v1/internal/agent/server", &[], "", b"");
        let response = self.servers.send_with_timeout(server, &request, REQUEST_TIMEOUT)?;
        let info: Value = serde_json::from_slice(&response.body).unwrap_or_default();
        let datacenter = info["Datacenter"].as_str();
        server.is_other_datacenter.store(datacenter != Some(&self.config.datacenter), Relaxed);
        let datacenter = datacenter
            .context("this is not the HTTP port of a quorate server that supports agents")?;
        if datacenter != self.config.datacenter {
            bail!(
                "it is in the datacenter {datacenter}, and this agent in {}",
                self.config.datacenter
            );
        }
        server.dns_port.store(info["DNS"].as_u64().unwrap_or(0) as u16, Relaxed);
        // The response lists only the hosts of the servers. Assume that they use this server's
        // port, as they usually do.
        let hosts = info["Servers"].as_array().into_iter().flatten().filter_map(Value::as_str);
        for host in hosts.filter(|host| !host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())) {
            self.servers.add(host, server.port);
        }
        self.servers.all_unreachable.store(false, Relaxed);
        Ok(info["HasLeader"] == true)
    }

    /// Removes the node and its services from the catalog. The agent registers them again at its
    /// next start.
    pub(super) fn leave(&self) -> Result<()> {
        self.is_leaving.store(true, Relaxed);
        let _guards = (lock(&self.heartbeat_lock), lock(&self.change_lock));
        if self.is_name_taken.load(Relaxed) {
            return Ok(());
        }
        let body = json!({"Node": self.config.name}).to_string();
        match self.servers.call(
            "PUT /v1/catalog/deregister",
            &self.internal_token(),
            body.as_bytes(),
        ) {
            Some(response) if response.status == 200 => tracing::info!("the node has left"),
            Some(response) => {
                tracing::warn!(
                    "the node stays in the catalog: {}",
                    String::from_utf8_lossy(&response.body)
                )
            }
            None => tracing::warn!("the node stays in the catalog, because no server responds"),
        }
        Ok(())
    }
}

impl Heartbeat {
    pub fn run(mut self, agent: &Agent) {
        loop {
            std::thread::sleep(INTERVAL);
            self.tick(agent);
        }
    }

    pub fn tick(&mut self, agent: &Agent) {
        let outcome = self.choose_server(agent).and_then(|server| {
            let _guard = lock(&agent.heartbeat_lock);
            if !agent.is_leaving.load(Relaxed) {
                send_heartbeat(agent, &server).with_context(|| {
                    format!("the heartbeat to {}:{} has failed", server.host, server.port)
                })?;
            }
            Ok(format!("using the server {}:{}", server.host, server.port))
        });
        let outcome = outcome.map_err(error::message);
        let (Ok(line) | Err(line)) = &outcome;
        if std::mem::replace(&mut self.last_logged_line, line.clone()) == *line {
            return;
        }
        match outcome {
            Ok(line) => tracing::info!("{line}"),
            Err(line) => tracing::warn!("{line}"),
        }
        agent.sync_tasks.schedule_reconcile();
    }

    /// Returns the first server that has a leader, and marks the servers before it as failed.
    fn choose_server(&mut self, agent: &Agent) -> Result<Arc<Server>> {
        let mut leaderless_servers = Vec::new();
        let mut errors = Vec::new();

        for server in agent.servers.by_priority() {
            match agent.probe(&server) {
                Ok(true) => {
                    leaderless_servers.iter().for_each(|server| agent.servers.mark_failed(server));
                    self.was_leaderless = false;
                    return Ok(server);
                }
                // Tolerate one probe without a leader. An election is probably in progress, and
                // switching servers would abort requests.
                Ok(false) if !std::mem::replace(&mut self.was_leaderless, true) => {
                    return Ok(server);
                }
                Ok(false) => leaderless_servers.push(server),
                Err(error) => {
                    agent.servers.mark_failed(&server);
                    errors.push(format!("{}:{}: {error:#}", server.host, server.port));
                }
            }
        }

        if !leaderless_servers.is_empty() {
            bail!("the servers have no leader");
        }
        agent.servers.all_unreachable.store(true, Relaxed);
        errors.sort_unstable();
        bail!(
            "no server responds; check retry_join, and client_addr on the servers. {}",
            errors.join("; ")
        )
    }
}

fn send_heartbeat(agent: &Agent, server: &Server) -> Result<()> {
    let node = json!({
        "Node": agent.config.name,
        "ID": agent.id,
        "Address": agent.config.address,
        "Meta": *lock(&agent.meta),
    });
    let line = "PUT /v1/internal/agent/heartbeat";
    let token = agent.internal_token();
    let request = agent.servers.build_request(line, &[], &token, node.to_string().as_bytes());
    let response = agent.servers.send_with_timeout(server, &request, REQUEST_TIMEOUT)?;
    let text = String::from_utf8_lossy(&response.body);
    let is_name_taken = response.status == 409 || text.contains("is reserved by node");
    if is_name_taken || response.status == 200 {
        agent.is_name_taken.store(is_name_taken, Relaxed);
    }
    match response.status {
        200 => Ok(()),
        403 => bail!("{text}; acl.tokens.agent needs node:write on this node"),
        _ => bail!("{text}"),
    }
}
