//! The admin port's access to this node and to the other members.
//!
//! The leader executes operator commands. Any other node forwards a command to the leader
//! and returns the leader's response. Forwarding uses the peer port, where nodes authenticate each
//! other.

use std::time::Duration;

use quorate_base::Member;
use quorate_pipeline::message::AdminRequest;
use serde_json::json;
use tokio::time;

use super::http::{self, Reply};
use super::node_client::NodeClient;
use super::peer_client::PeerClient;

/// How long the leader waits for a forwarded command to complete. After that time, the leader
/// responds with HTTP status 202, and the command continues to run.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(4);
/// The time that the forwarding node waits for the response.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(5);

pub struct Cluster {
    pub node: NodeClient,
    pub peers: PeerClient,
}

impl Cluster {
    /// Executes an operator command. If another node is the leader, forwards `request_line` (the
    /// HTTP method and target) to that node.
    pub async fn run_command(&self, command: AdminRequest, request_line: &str) -> Reply {
        match self.remote_leader().await {
            Some(leader) => self.forward_to(&leader, request_line).await,
            None => http::command_reply(self.node.call(command).await),
        }
    }

    /// Whether TLS or a shared secret authenticates callers on the peer port. Unauthenticated
    /// callers may not send commands or list sessions. Once the membership records a member's key,
    /// that key also authenticates the member.
    pub fn authenticates_peers(&self) -> bool {
        let is_tls = self.peers.keys.as_ref().is_some_and(|keys| keys.current().outbound.is_some());
        is_tls || self.peers.secrets.is_some()
    }

    /// Returns the leader if it is known and is another node.
    pub async fn remote_leader(&self) -> Option<Member> {
        let status = self.node.cached_status().await.ok()?;
        let leader = status.leader.filter(|leader| *leader != status.node)?;
        status.config.members().iter().find(|member| member.id == leader).cloned()
    }

    /// Forwards a request to another node, and returns that node's response.
    pub async fn forward_to(&self, member: &Member, request_line: &str) -> Reply {
        let page = format!("order {request_line}");
        match self.peers.query_one(member, page, FORWARD_TIMEOUT).await {
            Ok(response) => {
                let code = response["code"].as_u64().and_then(|code| u16::try_from(code).ok());
                Reply::json(code.unwrap_or(503), response["said"].clone())
            }
            Err(error) => {
                let message = format!("the request was forwarded to node {}: {error}", member.id);
                Reply::error(503, message)
            }
        }
    }

    /// Executes a command that another node has forwarded.
    pub async fn run_forwarded_command(&self, command: AdminRequest) -> Reply {
        match time::timeout(COMMAND_TIMEOUT, self.node.call(command)).await {
            Ok(response) => http::command_reply(response),
            Err(_) => Reply::json(202, json!({ "done": false })),
        }
    }
}
