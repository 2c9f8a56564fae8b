//! The response of `/top` and `/top/keys`. `docs/heavy-clients.md` describes its fields.

use std::collections::BTreeMap;

use serde::Serialize;

use super::hot_keys::HotKeys;
use super::node_costs::{
    CLIENTS_MAX, Detail, Expensive, Load, Measure, NodeCosts, Sample, largest,
};

/// The maximum number of keys, of prefixes and of expensive requests in the cluster's lists.
const ROWS_MAX: usize = 50;
/// The maximum number of keys, of prefixes and of operations for one client.
const CLIENT_ROWS_MAX: usize = 5;
/// A client counts as waiting if it has this many waiting connections on average.
const WAITING_MIN: f64 = 0.1;

#[derive(Serialize)]
pub struct Ranking<'a> {
    nodes: Vec<NodeRow>,
    unreachable: &'a [u8],
    total: Load,
    clients: Vec<ClientRow<'a>>,
    waiting: Vec<WaitingRow<'a>>,
    #[serde(flatten)]
    hot_keys: Option<HotKeys<'a>>,
    expensive: Vec<&'a Expensive>,
}

#[derive(Serialize)]
struct NodeRow {
    node: u8,
    clients: usize,
}

#[derive(Default, Serialize)]
struct ClientRow<'a> {
    client: &'a str,
    kind: &'a str,
    nodes: Vec<u8>,
    #[serde(flatten)]
    load: Load,
    operations: Vec<OperationRow<'a>>,
    #[serde(flatten)]
    hot_keys: Option<HotKeys<'a>>,
}

#[derive(Serialize)]
struct WaitingRow<'a> {
    client: &'a str,
    waiting: f64,
    rejections: f64,
}

#[derive(Serialize)]
struct OperationRow<'a> {
    protocol: &'a str,
    operation: &'a str,
    work: f64,
}

impl<'a> Ranking<'a> {
    pub fn new(
        nodes: &'a [NodeCosts],
        unreachable_ids: &'a [u8],
        detail: Detail,
        measure: Measure,
    ) -> Ranking<'a> {
        let samples = Vec::from_iter(nodes.iter().flat_map(|node| &node.samples));
        let hot_keys = |samples: &[&'a Sample], rows_max| {
            (detail == Detail::Keys).then(|| HotKeys::new(samples, rows_max))
        };

        let mut clients = largest(merge_clients(nodes), CLIENTS_MAX, |row| measure.of(&row.load));
        for row in &mut clients {
            let own_samples = samples.iter().filter(|sample| sample.activity.client == row.client);
            let own_samples = Vec::from_iter(own_samples.copied());
            row.operations = heaviest_operations(&own_samples);
            row.hot_keys = hot_keys(&own_samples, CLIENT_ROWS_MAX);
        }

        let mut total = Load::default();
        nodes.iter().for_each(|node| total += node.total);
        let to_node_row =
            |node: &NodeCosts| NodeRow { node: node.node, clients: node.client_count };
        let expensive = nodes.iter().flat_map(|node| &node.expensive);

        Ranking {
            nodes: nodes.iter().map(to_node_row).collect(),
            unreachable: unreachable_ids,
            total,
            clients,
            waiting: waiting_clients(nodes),
            hot_keys: hot_keys(&samples, ROWS_MAX),
            expensive: largest(expensive, ROWS_MAX, |request| -request.age),
        }
    }
}

fn merge_clients(nodes: &[NodeCosts]) -> impl Iterator<Item = ClientRow<'_>> {
    let mut rows = BTreeMap::<&str, ClientRow<'_>>::new();
    for node in nodes {
        for client in &node.clients {
            let row = rows.entry(&client.client).or_default();
            row.client = &client.client;
            row.kind = &client.kind;
            row.nodes.push(node.node);
            row.load += client.load;
        }
    }
    rows.into_values()
}

fn waiting_clients(nodes: &[NodeCosts]) -> Vec<WaitingRow<'_>> {
    let to_row = |ClientRow { client, load, .. }| WaitingRow {
        client,
        waiting: load.waiting,
        rejections: load.rejections,
    };
    let rows = merge_clients(nodes).map(to_row);
    let rows = rows.filter(|row| row.waiting >= WAITING_MIN || row.rejections > 0.0);
    largest(rows, ROWS_MAX, |row| row.waiting)
}

fn heaviest_operations<'a>(samples: &[&'a Sample]) -> Vec<OperationRow<'a>> {
    let mut work_by_operation = BTreeMap::<(&str, &str), f64>::new();
    for Sample { activity, work } in samples {
        *work_by_operation.entry((&activity.protocol, &activity.operation)).or_default() += work;
    }

    let to_row = |((protocol, operation), work)| OperationRow { protocol, operation, work };
    largest(work_by_operation.into_iter().map(to_row), CLIENT_ROWS_MAX, |row| row.work)
}
