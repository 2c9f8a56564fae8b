//! Operator commands, which the leader executes. Any other node forwards a command to the leader
//! and returns the leader's response. Forwarding uses the peer port, where nodes authenticate each
//! other.

use std::time::Duration;

use quorate_base::Member;
use quorate_pipeline::message::AdminRequest;
use serde_json::{Value, json};
use tokio::time;

use super::Backend;
use super::http::{self, Reply, Request};
use super::routes::{self, Route, RouteMatch};
use super::terminate::TerminationTarget;

/// How long the leader waits for a forwarded command to complete. After that time, the leader
/// responds with HTTP status 202, and the command continues to run.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(4);
/// The time that the forwarding node waits for the response.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(5);

impl Backend {
    /// Executes an operator command. If another node is the leader, forwards `request_line` (the
    /// HTTP method and target) to that node.
    pub async fn run_command(&self, command: AdminRequest, request_line: &str) -> Reply {
        match self.remote_leader().await {
            Some(leader) => self.forward_to(&leader, request_line).await,
            None => http::command_reply(self.node_client.call(command).await),
        }
    }

    /// Whether TLS or a shared secret authenticates callers on the peer port. Unauthenticated
    /// callers may not send commands or list sessions. Once the membership records a member's key,
    /// that key also authenticates the member.
    pub fn authenticates_peers(&self) -> bool {
        let is_tls =
            self.peer_client.keys.as_ref().is_some_and(|keys| keys.current().outbound.is_some());
        is_tls || self.peer_client.secrets.is_some()
    }

    /// Returns the leader if it is known and is another node.
    pub async fn remote_leader(&self) -> Option<Member> {
        let status = self.node_client.cached_status().await.ok()?;
        let leader = status.leader.filter(|leader| *leader != status.node)?;
        status.config.members().iter().find(|member| member.id == leader).cloned()
    }

    /// Forwards a request to another node, and returns that node's response.
    pub async fn forward_to(&self, member: &Member, request_line: &str) -> Reply {
        let page = format!("order {request_line}");
        match self.peer_client.query_one(member, page, FORWARD_TIMEOUT).await {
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

    /// Executes a request that another node has forwarded. That node has already checked the
    /// client's permissions.
    pub async fn execute_forwarded(&self, method: &str, target: &str) -> Value {
        let request = Request::new(method, target);
        let route = routes::match_route(&request, &self.doors).and_then(RouteMatch::into_route);
        let reply = match route {
            Ok(route) => self.execute_forwarded_route(route).await,
            Err(reply) => reply,
        };

        let body: Value = serde_json::from_str(&reply.body).unwrap_or_default();
        json!({ "code": reply.code, "said": body })
    }

    async fn execute_forwarded_route(&self, route: Route) -> Reply {
        match route {
            Route::Command(command) => {
                match time::timeout(COMMAND_TIMEOUT, self.node_client.call(command)).await {
                    Ok(response) => http::command_reply(response),
                    Err(_) => Reply::json(202, json!({ "done": false })),
                }
            }
            Route::Terminate(connection @ TerminationTarget::Connection { .. }) => {
                self.terminate(&connection, "").await
            }
            Route::DropLost(id) => self.drop_lost(&id).await.unwrap_or_else(|reply| reply),
            Route::MoveCommand(command) => self.local_move_command(command),
            _ => Reply::error(400, "this request cannot be forwarded"),
        }
    }
}
