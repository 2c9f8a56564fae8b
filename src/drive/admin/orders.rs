//! Orders of operators. The leader carries them out. Any other node forwards them to the leader's peer port, where nodes
//! authenticate each other, and returns the leader's answer.

use std::time::Duration;

use quorate_base::Member;
use quorate_pipeline::parcel::Ask;
use serde_json::{Value, json};
use tokio::time;

use super::Backend;
use super::answer::{self, Reply, Request};
use super::calls::{self, Found, Route};
use super::endings::Ending;

/// The time limit for the leader to answer another node. Longer changes continue without an answer.
const PATIENCE: Duration = Duration::from_secs(4);
/// The time limit for that answer to arrive.
const WAY: Duration = Duration::from_secs(5);

impl Backend {
    /// `what` is the request as HTTP method and path, to be forwarded.
    pub async fn order(&self, ask: Ask, what: &str) -> Reply {
        match self.leader_elsewhere().await {
            Some(leader) => self.pass_to(&leader, what).await,
            None => answer::done(self.questions.ask(ask).await),
        }
    }

    /// Whether callers at the peer port are authenticated as nodes. Otherwise they may not give orders or list sessions. Used only
    /// until the configuration records keys.
    pub fn knows_nodes(&self) -> bool {
        let in_tls = self.others.keys.as_ref().is_some_and(|keys| keys.now().dials.is_some());
        in_tls || self.others.secrets.is_some()
    }

    pub async fn leader_elsewhere(&self) -> Option<Member> {
        let status = self.questions.cached_status().await.ok()?;
        let leader = status.leader.filter(|leader| *leader != status.node)?;
        status.config.members().iter().find(|member| member.id == leader).cloned()
    }

    /// Forwards the request to another node, and returns that node's answer.
    pub async fn pass_to(&self, member: &Member, what: &str) -> Reply {
        let said = match self.others.order(member, format!("order {what}"), WAY).await {
            Ok(said) => said,
            Err(why) => {
                return Reply::error(
                    503,
                    format!("the request was forwarded to node {}: {why}", member.id.0),
                );
            }
        };
        let code = said["code"].as_u64().and_then(|code| u16::try_from(code).ok());
        Reply::json(code.unwrap_or(503), said["said"].clone())
    }

    /// Carries out a request that another node has forwarded. That node has checked the rights of its client.
    pub async fn carry_out(&self, method: &str, target: &str) -> Value {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let (method, path, query) = (method.into(), path.into(), query.into());
        let request = Request { method, path, query, ..Request::default() };
        let reply = match calls::find(&request, &self.doors).and_then(Found::route) {
            Ok(Route::Order(ask)) => match time::timeout(PATIENCE, self.questions.ask(ask)).await {
                Ok(said) => answer::done(said),
                Err(_) => Reply::json(202, json!({ "done": false })),
            },
            Ok(Route::End(ending @ Ending::Connection { .. })) => self.end(&ending, "").await,
            Ok(Route::MoveOrder(order)) => self.own_move_order(order),
            Ok(_) => Reply::error(400, "this request is not an order that can be forwarded"),
            Err(reply) => reply,
        };
        json!({ "code": reply.code, "said": serde_json::from_str::<Value>(&reply.body).unwrap_or_default() })
    }
}
