//! Shows and changes the weights of clients. Weights are not replicated, so that a change works
//! during an overload and without a leader.

use std::collections::BTreeMap;

use quorate_api::browse::percent_decode;
use quorate_api::door::{NodeAdmission, Weight};
use serde_json::{Value, json};

use super::cluster::Cluster;
use super::http::{BadRequest, Reply};
use super::peer_client::PEER_TIMEOUT;

/// The page on which a member reports its weights to another.
pub const PEER_PAGE: &str = "weights";

/// A change must fit into a query to another member. `/top` shortens longer names.
const NAME_BYTES_MAX: usize = 256;

#[derive(Debug)]
pub struct WeightChange {
    client: String,
    weight: Weight,
}

impl WeightChange {
    pub fn parse(client: Option<&str>, weight: Option<&str>) -> Result<WeightChange, BadRequest> {
        let client = client.and_then(percent_decode).and_then(|name| String::from_utf8(name).ok());
        let client = client.filter(|name| !name.is_empty());
        if client.as_ref().is_some_and(|name| name.len() > NAME_BYTES_MAX) {
            return Err(BadRequest(format!("client: at most {NAME_BYTES_MAX} bytes, as in /top")));
        }

        Ok(WeightChange {
            client: client.ok_or("client: a name as in /top, with percent-encoding")?,
            weight: weight.unwrap_or_default().parse().map_err(BadRequest)?,
        })
    }

    /// Changes the weight on this node only.
    pub fn apply(&self, admission: &NodeAdmission) -> Result<Reply, Reply> {
        let result = admission.set_weight(&self.client, self.weight);
        result.map_err(|error| Reply::error(400, error.to_string()))?;
        Ok(Reply::json(200, json!({ "done": true })))
    }

    /// Changes the weight on all members. The response lists those that have not confirmed it.
    pub async fn apply_everywhere(
        &self,
        cluster: &Cluster,
        admission: &NodeAdmission,
        request_line: &str,
    ) -> Result<Reply, Reply> {
        self.apply(admission)?;

        let peers = cluster.node.cached_status().await?.other_members();
        let page = format!("order {request_line}");
        let responses = cluster.peers.query_all(&peers, &page, PEER_TIMEOUT).await;

        let failures = peers.iter().zip(responses).filter(|(_, response)| {
            !response.as_ref().is_ok_and(|response| response["code"] == 200)
        });
        let unreachable_ids = Vec::from_iter(failures.map(|(member, _)| member.id.0));
        Ok(Reply::json(200, json!({ "done": true, "unreachable": unreachable_ids })))
    }
}

pub fn of_node(admission: &NodeAdmission) -> Value {
    let weights = admission.weights();
    json!(BTreeMap::from_iter(weights.iter().map(|(client, weight)| (client, weight.get()))))
}

/// The weights on each member.
pub async fn of_cluster(cluster: &Cluster, admission: &NodeAdmission) -> Result<Reply, Reply> {
    let status = cluster.node.cached_status().await?;
    let peers = status.other_members();
    let responses = cluster.peers.query_all(&peers, PEER_PAGE, PEER_TIMEOUT).await;

    let mut nodes = BTreeMap::from([(status.node.0, of_node(admission))]);
    let mut unreachable_ids = Vec::new();
    for (member, response) in peers.iter().zip(responses) {
        match response {
            Ok(weights) => _ = nodes.insert(member.id.0, weights),
            Err(_) => unreachable_ids.push(member.id.0),
        }
    }
    Ok(Reply::json(200, json!({ "nodes": nodes, "unreachable": unreachable_ids })))
}
