//! Shows the clients and keys that cause the most work in the cluster.
//!
//! Each member reduces the reports of its edges to a `NodeCosts`. The node that the operator has
//! asked merges these into a `Ranking`. All names are already escaped by the edges.

mod hot_keys;
mod metrics;
mod node_costs;
mod ranking;

use std::rc::Rc;
use std::time::Duration;

use futures_lite::future::zip;
use node_costs::NodeCosts;
pub use node_costs::{Detail, Measure};
use quorate_base::Nanos;
use quorate_observe::MetricsWriter;
use quorate_pipeline::edge::CostReport;
use ranking::Ranking;
use serde_json::{Value, json};

use super::cluster::Cluster;
use super::connections::Edges;
use super::node_client::NodeError;
use super::response_cache::ResponseCache;

/// Limits how often operators and metrics collectors make the edges copy their accounts.
const CACHE_TTL: Nanos = Nanos(500_000_000);
/// How long to wait for another member, which in turn waits for its edges.
const PEER_TIMEOUT: Duration = Duration::from_secs(2);

/// What the members have reported.
#[derive(Default)]
struct ClusterCosts {
    nodes: Vec<NodeCosts>,
    unreachable_ids: Vec<u8>,
}

type ClusterCache = ResponseCache<Result<Rc<ClusterCosts>, NodeError>>;

pub struct Top {
    edge_reports: ResponseCache<Rc<Vec<CostReport>>>,
    /// There are two caches, so that a response without keys is built from data without keys.
    without_keys: ClusterCache,
    with_keys: ClusterCache,
}

impl Top {
    pub fn new() -> Top {
        Top {
            edge_reports: ResponseCache::new(CACHE_TTL),
            without_keys: ResponseCache::new(CACHE_TTL),
            with_keys: ResponseCache::new(CACHE_TTL),
        }
    }

    /// Ranks the clients of all members by `measure`.
    pub async fn ranking(
        &self,
        cluster: &Cluster,
        edges: &Edges,
        detail: Detail,
        measure: Measure,
    ) -> Result<Value, NodeError> {
        let cache = match detail {
            Detail::Clients => &self.without_keys,
            Detail::Keys => &self.with_keys,
        };
        let costs = cache.get_or_fetch(async || self.gather(cluster, edges, detail).await).await?;
        Ok(json!(Ranking::new(&costs.nodes, &costs.unreachable_ids, detail, measure)))
    }

    /// This node's part, for another member.
    pub async fn peer_page(
        &self,
        cluster: &Cluster,
        edges: &Edges,
        detail: Detail,
    ) -> Result<Value, NodeError> {
        let node = cluster.node.cached_status().await?.node;
        Ok(json!(NodeCosts::new(node.0, &self.edge_reports(edges).await, detail)))
    }

    pub async fn write_metrics(&self, edges: &Edges, writer: &mut MetricsWriter) {
        metrics::write(&self.edge_reports(edges).await, writer);
    }

    async fn edge_reports(&self, edges: &Edges) -> Rc<Vec<CostReport>> {
        self.edge_reports.get_or_fetch(async || Rc::new(edges.cost_reports().await)).await
    }

    async fn gather(
        &self,
        cluster: &Cluster,
        edges: &Edges,
        detail: Detail,
    ) -> Result<Rc<ClusterCosts>, NodeError> {
        let status = cluster.node.cached_status().await?;
        let peers = status.other_members();
        let peer_queries = cluster.peers.query_all(&peers, detail.peer_page(), PEER_TIMEOUT);
        let (reports, responses) = zip(self.edge_reports(edges), peer_queries).await;

        let mut costs = ClusterCosts::default();
        costs.nodes.push(NodeCosts::new(status.node.0, &reports, detail));
        for (member, response) in peers.iter().zip(responses) {
            match response.ok().and_then(|response| serde_json::from_value(response).ok()) {
                Some(node_costs) => costs.nodes.push(node_costs),
                None => costs.unreachable_ids.push(member.id.0),
            }
        }

        costs.nodes.sort_by_key(|node_costs| node_costs.node);
        Ok(Rc::new(costs))
    }
}
