//! Terminates connections, sessions and leases at an operator's request.

use std::time::Duration;

use quorate_base::{ConnId, NodeId};
use quorate_doors::SessionRef;
use quorate_pipeline::edge::EdgeCommand;
use serde_json::json;
use tokio::time;

use super::Backend;
use super::http::{BadRequest, Reply};

/// How many times to check, `POLL_INTERVAL` apart, whether this node has applied the command that
/// ends a session.
const POLLS_MAX: u32 = 40;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub enum TerminationTarget {
    Connection {
        node: NodeId,
        edge_index: usize,
        conn: ConnId,
    },
    /// A session or a lease, which is part of the replicated state.
    Session(SessionRef),
}

impl TerminationTarget {
    /// Parses the id that `/connections` shows.
    pub fn parse_connection(id: &str) -> Result<TerminationTarget, BadRequest> {
        let parts: Vec<u32> = id.split('-').filter_map(|part| part.parse().ok()).collect();
        match parts[..] {
            [node @ 1..=255, edge_index, slot, generation] => Ok(TerminationTarget::Connection {
                node: NodeId(node as u8),
                edge_index: edge_index as usize,
                conn: ConnId { slot, generation },
            }),
            _ => Err("expected a connection id, as shown by /connections".into()),
        }
    }
}

impl Backend {
    /// Terminates `target`. If the connection belongs to another node, forwards `request_line` to
    /// that node.
    pub async fn terminate(&self, target: &TerminationTarget, request_line: &str) -> Reply {
        let result = match *target {
            TerminationTarget::Session(ref session) => self.terminate_session(session).await,
            TerminationTarget::Connection { node, edge_index, conn } => {
                self.terminate_connection(node, edge_index, conn, request_line).await
            }
        };
        result.unwrap_or_else(|reply| reply)
    }

    async fn terminate_connection(
        &self,
        node: NodeId,
        edge_index: usize,
        conn: ConnId,
        request_line: &str,
    ) -> Result<Reply, Reply> {
        let status = self.node_client.cached_status().await?;
        if status.node == node {
            self.send_to_edge(edge_index, EdgeCommand::Disconnect(conn));
            return Ok(Reply::json(200, json!({ "done": true })));
        }

        match status.config.members().iter().find(|member| member.id == node) {
            Some(member) => Ok(self.forward_to(member, request_line).await),
            None => Err(Reply::error(404, format!("node {} is not a member", node.0))),
        }
    }

    async fn terminate_session(&self, session: &SessionRef) -> Result<Reply, Reply> {
        if !self.read_view("").await?.contains(session) {
            return Err(Reply::error(404, format!("there is no {session}")));
        }

        let (header, payload) = session.close_command();
        self.send_to_edge(0, EdgeCommand::Write(header, payload));

        for _ in 0..POLLS_MAX {
            time::sleep(POLL_INTERVAL).await;
            if !self.read_view("").await?.contains(session) {
                return Ok(Reply::json(200, json!({ "done": true })));
            }
        }

        let message = format!("{session} still exists; it will end when the command is committed");
        Err(Reply::error(503, message))
    }
}
