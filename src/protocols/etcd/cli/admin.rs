//! The admin requests for a live move from etcd. The mover on the leader handles them.

use quorate_etcd::mover::MoveCommand;
use serde_json::{Value, json};

use super::Backend;
use super::http::Reply;
use super::peer_client::PEER_TIMEOUT;

const NOT_CONFIGURED_MESSAGE: &str =
    "this node is not configured for a move; set `move-from` and `move-servers` on every node";

impl Backend {
    /// Returns the report of this node's mover.
    pub fn local_move_report(&self) -> Value {
        self.mover
            .as_ref()
            .map_or(json!({ "phase": null, "errors": NOT_CONFIGURED_MESSAGE }), |mailbox| {
                mailbox.report()
            })
    }

    /// Returns the report of the leader's mover.
    pub async fn move_report(&self) -> Reply {
        let Some(leader) = self.remote_leader().await else {
            return Reply::json(200, self.local_move_report());
        };
        match self.peer_client.query_one(&leader, "move".into(), PEER_TIMEOUT).await {
            Ok(report) => Reply::json(200, report),
            Err(error) => Reply::error(
                503,
                format!("the request to the leader, node {}, failed: {error}", leader.id),
            ),
        }
    }

    /// Returns the sensitive data of the move: the sampled reads whose results differed from
    /// etcd's, and the password with which the mover locks other clients out of etcd. Both are
    /// replicated, so any node can serve them.
    pub fn move_data(&self) -> Reply {
        let Some(mailbox) = &self.mover else { return Reply::error(409, NOT_CONFIGURED_MESSAGE) };
        Reply::json(200, mailbox.sensitive_data())
    }

    /// Submits a move command. If another node is the leader, forwards `request_line` to that node.
    pub async fn move_command(&self, command: MoveCommand, request_line: &str) -> Reply {
        match self.remote_leader().await {
            Some(leader) => self.forward_to(&leader, request_line).await,
            None => self.local_move_command(command),
        }
    }

    /// Submits a command to this node's mover. The reply contains the id under which the report
    /// shows the command's progress.
    pub fn local_move_command(&self, command: MoveCommand) -> Reply {
        let id = crate::random() as u32;
        let Some(mailbox) = &self.mover else { return Reply::error(409, NOT_CONFIGURED_MESSAGE) };
        match mailbox.submit(command, id) {
            Ok(()) => Reply::json(200, json!({ "command": id })),
            Err(error) => Reply::error(409, error.to_string()),
        }
    }
}
