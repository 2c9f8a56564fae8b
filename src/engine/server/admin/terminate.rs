//! Terminates connections, sessions and leases at an operator's request.

use std::time::Duration;

use quorate_api::browse::SessionRef;
use quorate_base::{ConnId, NodeId};
use quorate_pipeline::edge::EdgeCommand;
use serde_json::json;
use tokio::time;

use super::cluster::Cluster;
use super::connections::Edges;
use super::http::{BadRequest, Reply};
use super::pages::Pages;

/// How many times to check, `POLL_INTERVAL` apart, whether this node has applied the command that
/// ends a session.
const POLLS_MAX: u32 = 40;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Identifies a client connection within the cluster.
#[derive(Clone, Copy, Debug)]
pub struct ConnectionId {
    node: NodeId,
    edge_index: usize,
    conn: ConnId,
}

impl ConnectionId {
    /// Parses the id that `/connections` shows.
    pub fn parse(id: &str) -> Result<ConnectionId, BadRequest> {
        let parts: Vec<u32> = id.split('-').filter_map(|part| part.parse().ok()).collect();
        match parts[..] {
            [node @ 1..=255, edge_index, slot, generation] => Ok(ConnectionId {
                node: NodeId(node as u8),
                edge_index: edge_index as usize,
                conn: ConnId { slot, generation },
            }),
            _ => Err("expected a connection id, as shown by /connections".into()),
        }
    }
}

/// Closes a connection. If it belongs to another node, forwards `request_line` to that node.
pub async fn disconnect(
    cluster: &Cluster,
    edges: &Edges,
    ConnectionId { node, edge_index, conn }: ConnectionId,
    request_line: &str,
) -> Result<Reply, Reply> {
    let status = cluster.node.cached_status().await?;
    if status.node == node {
        edges.send(edge_index, EdgeCommand::Disconnect(conn));
        return Ok(Reply::json(200, json!({ "done": true })));
    }

    match status.config.members().iter().find(|member| member.id == node) {
        Some(member) => Ok(cluster.forward_to(member, request_line).await),
        None => Err(Reply::error(404, format!("node {node} is not a member"))),
    }
}

/// Ends a session or a lease, which is part of the replicated state.
pub async fn close_session(
    pages: &Pages,
    edges: &Edges,
    session: &SessionRef,
) -> Result<Reply, Reply> {
    if !pages.read_view("").await?.contains(session) {
        return Err(Reply::error(404, format!("there is no {session}")));
    }

    let (header, payload) = session.close_command();
    edges.send(0, EdgeCommand::Write(header, payload));

    for _ in 0..POLLS_MAX {
        time::sleep(POLL_INTERVAL).await;
        if !pages.read_view("").await?.contains(session) {
            return Ok(Reply::json(200, json!({ "done": true })));
        }
    }

    let message = format!("{session} still exists; it will end when the command is committed");
    Err(Reply::error(503, message))
}
