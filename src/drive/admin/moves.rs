//! The requests about a move. The leader's mover answers them.

use quorate_mover::Order;
use serde_json::{Value, json};

use super::Backend;
use super::answer::Reply;
use super::others::PATIENCE;

const UNCONFIGURED: &str =
    "this node is not configured for a move; set `move-from` and `move-servers` on every node";

impl Backend {
    /// This node's own report.
    pub fn own_move(&self) -> Value {
        self.mover.as_ref().map_or(json!({ "phase": null, "trouble": UNCONFIGURED }), |desk| desk.report())
    }

    /// The leader's report.
    pub async fn move_report(&self) -> Reply {
        let Some(leader) = self.leader_elsewhere().await else { return Reply::json(200, self.own_move()) };
        match self.others.order(&leader, "move".into(), PATIENCE).await {
            Ok(report) => Reply::json(200, report),
            Err(why) => Reply::error(503, format!("the leader, node {}, was asked: {why}", leader.id.0)),
        }
    }

    /// Every node has the differences and the password, because they are replicated.
    pub fn move_data(&self) -> Reply {
        self.mover
            .as_ref()
            .map_or_else(|| Reply::error(409, UNCONFIGURED), |desk| Reply::json(200, desk.data()))
    }

    /// `what` is the request, to be forwarded if another node leads.
    pub async fn move_order(&self, order: Order, what: &str) -> Reply {
        match self.leader_elsewhere().await {
            Some(leader) => self.pass_to(&leader, what).await,
            None => self.own_move_order(order),
        }
    }

    /// The answer has the order's id, under which the report shows its progress.
    pub fn own_move_order(&self, order: Order) -> Reply {
        let id = crate::random() as u32;
        match self.mover.as_ref().ok_or(UNCONFIGURED).and_then(|desk| desk.order(order, id)) {
            Ok(()) => Reply::json(200, json!({ "order": id })),
            Err(why) => Reply::error(409, why),
        }
    }
}
