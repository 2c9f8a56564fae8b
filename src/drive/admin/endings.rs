//! Ends connections, sessions and leases on an operator's order.

use std::time::Duration;

use quorate_base::{ConnId, NodeId};
use quorate_doors::Mortal;
use quorate_pipeline::edge::Errand;
use serde_json::json;
use tokio::time;

use super::Backend;
use super::answer::Reply;

/// How long to wait until the command is applied here: the number of checks, and the time between two.
const LOOKS: u32 = 40;
const LOOK: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub enum Ending {
    Connection {
        node: NodeId,
        lane: usize,
        conn: ConnId,
    },
    /// A session or a lease, which is part of the replicated state.
    State(Mortal),
}

impl Ending {
    /// Parses the id that `/connections` shows.
    pub fn connection(id: &str) -> Result<Ending, String> {
        let parts: Vec<u32> = id.split('-').filter_map(|part| part.parse().ok()).collect();
        match parts[..] {
            [node @ 1..=255, lane, slot, generation] => Ok(Ending::Connection {
                node: NodeId(node as u8),
                lane: lane as usize,
                conn: ConnId { slot, generation },
            }),
            _ => Err("expected a connection id, as shown by /connections".into()),
        }
    }
}

impl Backend {
    /// `what` is the request, to be forwarded if the connection is at another node.
    pub async fn end(&self, ending: &Ending, what: &str) -> Reply {
        match ending {
            Ending::State(mortal) => self.end_by_command(mortal).await.unwrap_or_else(|reply| reply),
            Ending::Connection { node, lane, conn } => match self.questions.cached_status().await {
                Ok(status) if status.node == *node => {
                    self.errand(*lane, Errand::HangUp(*conn));
                    Reply::json(200, json!({ "done": true }))
                }
                Ok(status) => match status.config.members().iter().find(|member| member.id == *node) {
                    Some(member) => self.pass_to(member, what).await,
                    None => Reply::error(404, format!("node {} is not a member", node.0)),
                },
                Err(why) => Reply::error(503, why),
            },
        }
    }

    async fn end_by_command(&self, mortal: &Mortal) -> Result<Reply, Reply> {
        if !self.picture("").await?.has(mortal) {
            return Err(Reply::error(404, format!("there is no {mortal}")));
        }
        let (write, payload) = mortal.end();
        self.errand(0, Errand::Write(write, payload));
        for _ in 0..LOOKS {
            time::sleep(LOOK).await;
            if !self.picture("").await?.has(mortal) {
                return Ok(Reply::json(200, json!({ "done": true })));
            }
        }
        Err(Reply::error(503, format!("{mortal} still exists; it will end when the command is committed")))
    }
}
