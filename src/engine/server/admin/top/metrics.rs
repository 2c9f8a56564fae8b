//! The metrics of this node's heaviest clients. They name no key.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use quorate_api::accounts::{Tally, work_seconds};
use quorate_observe::{Kind, MetricsWriter};
use quorate_pipeline::edge::CostReport;

/// The number of clients on one page of metrics.
const CLIENTS_MAX: usize = 20;

/// The sums over all edges.
#[derive(Default)]
struct Client {
    recent_work: u64,
    total: Tally,
    memory_bytes: u64,
}

pub fn write(reports: &[CostReport], writer: &mut MetricsWriter) {
    for (name, Client { total, memory_bytes, .. }) in heaviest_clients(reports) {
        let labels = [("client", name)];

        let help = "Estimated CPU time that one of the heaviest clients has caused.";
        let seconds = work_seconds(total.work);
        writer.unprefixed(Kind::Total, "quorate_top_work_seconds_total", help, &labels, seconds);

        writer.counter("top_requests", "Requests of a heavy client.", &labels, total.requests);
        writer.counter("top_received_bytes", "Bytes from a heavy client.", &labels, total.bytes_in);
        writer.counter("top_sent_bytes", "Bytes to a heavy client.", &labels, total.bytes_out);

        let help = "Time that the connections of a heavy client have waited for their fair share.";
        let seconds = total.wait_ns as f64 / 1e9;
        writer.unprefixed(Kind::Total, "quorate_top_wait_seconds_total", help, &labels, seconds);

        let help =
            "Requests of a heavy client that were rejected because they had waited too long.";
        writer.counter("top_rejected_requests", help, &labels, total.rejections);

        let help = "Memory that this node holds for the connections of a heavy client.";
        writer.gauge("top_memory_bytes", help, &labels, memory_bytes);
    }
}

/// Ranks by the recent work. The total work ranks the idle clients, so that their series continue.
fn heaviest_clients(reports: &[CostReport]) -> Vec<(&str, Client)> {
    let mut clients = BTreeMap::<&str, Client>::new();
    for costs in reports.iter().flat_map(|report| &report.clients) {
        let client = clients.entry(&costs.name).or_default();
        client.recent_work += costs.recent.work;
        client.total += costs.total;
        client.memory_bytes += costs.memory_bytes;
    }

    let mut clients = Vec::from_iter(clients);
    clients.sort_by_key(|(_, client)| Reverse((client.recent_work, client.total.work)));
    clients.truncate(CLIENTS_MAX);
    clients
}

#[cfg(test)]
mod tests {
    use quorate_pipeline::edge::ClientCosts;

    use super::*;

    #[test]
    fn only_the_heaviest_clients_are_named() {
        let client = |number: u64| {
            let tally = Tally { work: number, requests: number, ..Tally::default() };
            ClientCosts {
                name: format!("client-{number}").into(),
                kind: "user",
                recent: tally,
                total: tally,
                connection_count: 1,
                memory_bytes: 0,
            }
        };
        let report = CostReport { clients: (0..1000).map(client).collect(), ..Default::default() };

        let mut writer = MetricsWriter::default();
        write(&[report.clone(), report], &mut writer);
        let page = writer.finish();
        assert_eq!(page.matches("quorate_top_requests_total{").count(), CLIENTS_MAX);
        assert!(
            page.contains("quorate_top_requests_total{client=\"client-999\"} 1998\n"),
            "{page}"
        );
    }
}
