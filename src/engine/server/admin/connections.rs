//! Lists the client connections of all members, most expensive first.

use std::cell::Cell;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_lite::future::zip;
use quorate_base::Nanos;
use quorate_base::channel::ChannelWaker;
use quorate_pipeline::edge::{ConnectionList, CostReport, EdgeAdminHandle, EdgeCommand, SortKey};
use quorate_runtime::{LoopWaker, clock};
use serde_json::{Value, json};
use tokio::{sync, time};

use super::cluster::Cluster;
use super::json;
use super::node_client::NodeError;

/// The maximum number of connections in a response. Each edge reports at most the same number.
const ROWS_MAX: usize = 200;
/// The minimum and maximum length of the time window over which request rates are measured.
const RATE_WINDOW_MIN: Duration = Duration::from_secs(1);
const RATE_WINDOW_MAX: Nanos = Nanos(10_000_000_000);
/// How many times to check, `POLL_INTERVAL` apart, whether the edges have built their reports.
const POLLS_MAX: u32 = 500;
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// How long to wait for another member to list its connections. That member may first have to
/// measure request rates.
const PEER_TIMEOUT: Duration = Duration::from_secs(4);

/// The admin thread's access to the edges.
#[derive(Default)]
pub struct Edges {
    /// The admin handle of each edge, by edge index.
    handles: Vec<Arc<EdgeAdminHandle>>,
    wakers: Vec<Arc<LoopWaker>>,
    /// The time at which the edges last listed their connections.
    last_listed_at: Cell<Nanos>,
    /// Serializes listings, because an edge builds one list at a time.
    list_lock: sync::Mutex<()>,
}

pub fn parse_sort_key(name: &str) -> Option<SortKey> {
    [SortKey::Requests, SortKey::Watches, SortKey::Unread]
        .into_iter()
        .find(|key| sort_key_name(*key) == name)
}

fn sort_key_name(sort_key: SortKey) -> &'static str {
    match sort_key {
        SortKey::Requests => "requests",
        SortKey::Watches => "watches",
        SortKey::Unread => "unread",
    }
}

impl Edges {
    pub fn new(handles: Vec<Arc<EdgeAdminHandle>>, wakers: Vec<Arc<LoopWaker>>) -> Edges {
        Edges { handles, wakers, ..Edges::default() }
    }

    fn wake_loops(&self) {
        self.wakers.iter().for_each(|waker| waker.wake());
    }

    /// Sends an operator command to an edge.
    pub fn send(&self, edge_index: usize, command: EdgeCommand) {
        if let Some(edge) = self.handles.get(edge_index) {
            edge.send(command);
            self.wake_loops();
        }
    }

    /// Requests a report from each edge. The report of an edge that does not respond is empty.
    async fn collect<T: Default>(
        &self,
        request: impl Fn(&EdgeAdminHandle) -> u64,
        take: impl Fn(&EdgeAdminHandle, u64) -> Option<T>,
    ) -> Vec<T> {
        let edges = &self.handles;
        let request_ids: Vec<u64> = edges.iter().map(|edge| request(edge)).collect();
        let mut reports: Vec<Option<T>> = edges.iter().map(|_| None).collect();

        for _ in 0..POLLS_MAX {
            self.wake_loops();
            time::sleep(POLL_INTERVAL).await;
            for ((edge, request_id), report) in edges.iter().zip(&request_ids).zip(&mut reports) {
                *report = report.take().or_else(|| take(edge, *request_id));
            }
            if reports.iter().all(Option::is_some) {
                break;
            }
        }
        reports.into_iter().map(Option::unwrap_or_default).collect()
    }

    /// Collects the accounts of all edges. Only one call may run at a time.
    pub async fn cost_reports(&self) -> Vec<CostReport> {
        self.collect(|edge| edge.costs().request(), |edge, id| edge.costs().take(id)).await
    }

    async fn list_by_edge(&self, sort_key: SortKey) -> Vec<ConnectionList> {
        let lists =
            self.collect(|edge| edge.request_list(sort_key), EdgeAdminHandle::take_list).await;
        self.last_listed_at.set(clock::now());
        lists
    }

    /// Lists the client connections of this node.
    pub async fn local_connections(&self, cluster: &Cluster, sort_key: SortKey) -> Value {
        let _guard = self.list_lock.lock().await;
        let node = cluster.node.cached_status().await.map_or(0, |status| status.node.0);

        // Request rates are measured between two listings, so take a new baseline if the last
        // listing is too old.
        if clock::now().since(self.last_listed_at.get()) > RATE_WINDOW_MAX {
            self.list_by_edge(sort_key).await;
            time::sleep(RATE_WINDOW_MIN).await;
        }

        let mut rows = Vec::new();
        let mut count_by_door = BTreeMap::new();
        for (edge_index, list) in self.list_by_edge(sort_key).await.iter().enumerate() {
            for (door, count) in &list.count_by_door {
                *count_by_door.entry(*door).or_insert(0) += count;
            }
            rows.extend(rows_json(node, edge_index, list));
        }
        json!({ "rows": rows, "protocols": count_by_door })
    }

    /// Lists the client connections of all members, in descending order of `sort_key`.
    pub async fn connections(
        &self,
        cluster: &Cluster,
        sort_key: SortKey,
    ) -> Result<Value, NodeError> {
        let peers = cluster.node.cached_status().await?.other_members();
        let page = format!("connections {}", sort_key_name(sort_key));
        let local_query = self.local_connections(cluster, sort_key);
        let peer_queries = cluster.peers.query_all(&peers, &page, PEER_TIMEOUT);
        let (local_report, results) = zip(local_query, peer_queries).await;

        let mut reports = Vec::new();
        let mut unreachable_ids = Vec::new();
        for (member, result) in peers.iter().zip(results) {
            match result {
                Ok(report) => reports.push(report),
                Err(_) => unreachable_ids.push(member.id.0),
            }
        }
        reports.push(local_report);

        Ok(json!({
            "rows": top_rows(&reports, sort_key),
            "protocols": sum_counts_by_door(&reports),
            "unreachable": unreachable_ids,
        }))
    }
}

fn rows_json(node: u8, edge_index: usize, list: &ConnectionList) -> impl Iterator<Item = Value> {
    list.rows.iter().map(move |row| {
        let session = (row.client.session != 0).then(|| format!("{:x}", row.client.session));
        json!({
            "id": format!("{node}-{edge_index}-{}-{}", row.conn.slot, row.conn.generation),
            "node": node,
            "protocol": row.door,
            "from": SocketAddr::from(row.remote_addr).to_string(),
            "session": session,
            "requests": row.request_rate,
            "watches": row.client.watches,
            "unread": row.unread_bytes,
        })
    })
}

/// Returns the first `ROWS_MAX` rows of all reports, in descending order of `sort_key`.
fn top_rows(reports: &[Value], sort_key: SortKey) -> Vec<&Value> {
    let mut rows: Vec<&Value> =
        reports.iter().flat_map(|report| json::items(&report["rows"])).collect();
    rows.sort_by_key(|row| Reverse(row[sort_key_name(sort_key)].as_u64()));
    rows.truncate(ROWS_MAX);
    rows
}

fn sum_counts_by_door(reports: &[Value]) -> BTreeMap<&str, u64> {
    let mut totals: BTreeMap<&str, u64> = BTreeMap::new();
    let counts = reports.iter().filter_map(|report| report["protocols"].as_object());
    for (door, count) in counts.flatten() {
        *totals.entry(door).or_default() += count.as_u64().unwrap_or(0);
    }
    totals
}
