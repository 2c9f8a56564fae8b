//! The callbacks that write `/metrics` for each event loop, channel, stage and edge. The admin
//! thread calls them.

use std::sync::Arc;

use quorate_api::door::{NodeMetrics, Totals};
use quorate_base::channel::DepthFn;
use quorate_observe::{Counter, Kind, LoopCounters, MetricsWriter, SharedHistogram};
use quorate_pipeline::account::MemoryAccount;
use quorate_pipeline::edge::{Counters, Edge, OpLatency};
use quorate_pipeline::order::Order;
use quorate_pipeline::peer::Peers;
use quorate_runtime::Runtime;

use crate::admin::{LatencySource, LatencyTrackers, MetricsSource};
use crate::start::files_max;

pub fn loop_metrics(name: String, counters: Arc<LoopCounters>) -> MetricsSource {
    Box::new(move |writer: &mut MetricsWriter| {
        counters.all().for_each(|metric| writer.metric("loop", metric, &[("loop", &name)]));
    })
}

/// Reports the counters of an edge and the latencies of its clients' operations.
pub fn edge_metrics(edge_index: usize, edge: &Edge) -> MetricsSource {
    let edge_index = edge_index.to_string();
    let counters = edge.counters();
    let latencies = edge.latencies();
    Box::new(move |writer: &mut MetricsWriter| {
        counters.all().for_each(|metric| writer.metric("edge", metric, &[("edge", &edge_index)]));

        let help = "Time from the arrival of a request to its response.";
        for OpLatency { door, op, latency } in
            latencies.iter().filter(|entry| entry.latency.count() > 0)
        {
            writer.latency(
                "request",
                help,
                &[("op", op), ("protocol", door), ("edge", &edge_index)],
                latency,
            );
        }
    })
}

pub fn memory_metrics(account: Arc<MemoryAccount>) -> MetricsSource {
    Box::new(move |writer: &mut MetricsWriter| {
        let help = "Memory that this node holds for clients.";
        for (category, bytes) in account.usage_by_category() {
            writer.gauge("client_memory_bytes", help, &[("category", category)], bytes);
        }
        writer.gauge(
            "client_memory_limit_bytes",
            "The part of --memory that clients may use.",
            &[],
            account.limit(),
        );
    })
}

pub fn order_metrics(order: &Order) -> MetricsSource {
    let latencies: [(&str, SharedHistogram); 3] = order.latencies();
    Box::new(move |writer: &mut MetricsWriter| {
        let help = "Time that a batch waits for the leader's commit, this node's disk and this \
            node's apply stage.";
        latencies.iter().for_each(|(stage, latency)| {
            writer.latency("stage", help, &[("stage", stage)], latency)
        });
    })
}

/// Groups the request latencies of all edges by door and operation, and adds the stage latencies,
/// for the dashboard.
pub fn latency_trackers(op_latencies: Vec<OpLatency>, order: &Order) -> LatencyTrackers {
    let mut doors: Vec<LatencySource> = Vec::new();
    for OpLatency { door, op, latency } in op_latencies {
        match doors.iter_mut().find(|source| source.key == (door, op)) {
            Some(source) => source.histograms.push(latency),
            None => doors.push(LatencySource { key: (door, op), histograms: vec![latency] }),
        }
    }
    let stages = order
        .latencies()
        .map(|(stage, latency)| LatencySource { key: ("batch", stage), histograms: vec![latency] });
    LatencyTrackers::new(doors, stages.into())
}

pub fn io_metrics(runtime: Runtime, is_direct: bool) -> MetricsSource {
    Box::new(move |writer: &mut MetricsWriter| {
        let help = "1 if the node uses io_uring, and 0 if it uses epoll.";
        writer.gauge("io_uring", help, &[], u64::from(runtime != Runtime::Epoll));

        let help = "1 if the node's files bypass the page cache.";
        writer.gauge("direct_io", help, &[], u64::from(is_direct));
    })
}

pub fn peer_metrics(peers: &Peers) -> MetricsSource {
    let counters = peers.counters();
    Box::new(move |writer: &mut MetricsWriter| {
        counters.all().for_each(|metric| writer.metric("peer", metric, &[]))
    })
}

pub fn channel_metrics(channels: Vec<(String, DepthFn)>) -> MetricsSource {
    Box::new(move |writer: &mut MetricsWriter| {
        for (name, depth) in &channels {
            let (len, capacity) = depth();
            let labels = [("queue", name.as_str())];

            let help = "Messages that wait in a queue between two stages.";
            writer.gauge("queue_length", help, &labels, len);
            let help = "Capacity of that queue, in messages.";
            writer.gauge("queue_capacity", help, &labels, capacity);
        }
    })
}

/// Returns the node metrics that doors export under their protocols' own metric names.
pub fn node_metrics(order: &Order, peers: &Peers, edges: Vec<Arc<Counters>>) -> NodeMetrics {
    let [_, (_, disk_latency), (_, apply_latency)] = order.latencies();
    let volume = order.volume();
    let checkpoints = volume.checkpoint_times.clone();

    let totals = move || {
        let sum = |counter: fn(&Counters) -> &Counter| {
            edges.iter().map(|edge| counter(edge).read()).sum()
        };
        Totals {
            writes_pending: sum(|edge| &edge.writes_pending),
            writes_unknown: sum(|edge| &edge.writes_unknown),
            reads_failed: sum(|edge| &edge.reads_failed),
            disk_bytes: volume.log_bytes.read(),
            is_receiving_state: volume.is_receiving.read() == 1,
        }
    };

    NodeMetrics {
        process: write_process_metrics,
        disk_latency,
        apply_latency,
        round_trips: peers.round_trips(),
        traffic: peers.traffic(),
        checkpoints,
        cluster: order.replica().cluster(),
        totals: Box::new(totals),
    }
}

/// Writes the memory, CPU, network and file metrics of the process, under the standard Prometheus
/// names.
pub fn write_process_metrics(writer: &mut MetricsWriter) {
    write_usage_metrics(writer);
    write_network_metrics(writer);
    write_file_metrics(writer);
}

fn read_proc_file(name: &str) -> String {
    std::fs::read_to_string(format!("/proc/self/{name}")).unwrap_or_default()
}

fn write_usage_metrics(writer: &mut MetricsWriter) {
    // The positions of fields in `/proc/self/stat`, counted from the end of the process name.
    const USER_TICKS: usize = 12;
    const SYSTEM_TICKS: usize = 13;
    const START_TICKS: usize = 20;
    const VIRTUAL_BYTES: usize = 21;
    const RESIDENT_PAGES: usize = 22;
    const TICKS_PER_SECOND: f64 = 100.0;

    let stat = read_proc_file("stat");
    let fields: Vec<&str> = stat.rsplit(')').next().unwrap_or_default().split(' ').collect();
    let field = |index: usize| fields.get(index).and_then(|text| text.parse().ok()).unwrap_or(0u64);

    let resident_bytes = field(RESIDENT_PAGES) * quorate_base::PAGE as u64;
    let help = "Resident memory of the process.";
    writer.unprefixed_gauge("process_resident_memory_bytes", help, resident_bytes);

    let cpu_seconds = (field(USER_TICKS) + field(SYSTEM_TICKS)) as f64 / TICKS_PER_SECOND;
    let help = "CPU time that the process has used.";
    writer.unprefixed(Kind::Total, "process_cpu_seconds_total", help, &[], cpu_seconds);

    let help = "Address space of the process.";
    writer.unprefixed_gauge("process_virtual_memory_bytes", help, field(VIRTUAL_BYTES));

    let limit = rustix::process::getrlimit(rustix::process::Resource::As).current;
    let help = "Limit of that address space.";
    writer.unprefixed_gauge("process_virtual_memory_max_bytes", help, limit.unwrap_or(u64::MAX));

    let boot_time = read_proc_file("../stat")
        .lines()
        .find_map(|line| line.strip_prefix("btime")?.trim().parse::<f64>().ok());
    let start_time = boot_time.unwrap_or_default() + field(START_TICKS) as f64 / TICKS_PER_SECOND;
    let help = "When the process started, since 1970.";
    writer.unprefixed_gauge("process_start_time_seconds", help, start_time);
}

fn write_network_metrics(writer: &mut MetricsWriter) {
    let netstat = read_proc_file("net/netstat");
    let mut lines = netstat.lines().filter(|line| line.starts_with("IpExt:"));
    let keys = lines.next().unwrap_or_default().split_whitespace();
    let values = lines.next().unwrap_or_default().split_whitespace();

    let help = "Traffic of the process' network namespace.";
    for (key, value) in keys.zip(values) {
        let name = match key {
            "InOctets" => "process_network_receive_bytes_total",
            "OutOctets" => "process_network_transmit_bytes_total",
            _ => continue,
        };
        writer.unprefixed(Kind::Total, name, help, &[], value);
    }
}

fn write_file_metrics(writer: &mut MetricsWriter) {
    let open_file_count = std::fs::read_dir("/proc/self/fd").map_or(0, Iterator::count);
    let help = "Files and sockets that the process has open.";
    writer.unprefixed_gauge("process_open_fds", help, open_file_count);
    writer.unprefixed_gauge("process_max_fds", "Limit of open files and sockets.", files_max());
    writer.unprefixed_gauge("os_fd_used", "The same as process_open_fds.", open_file_count);
    writer.unprefixed_gauge("os_fd_limit", "The same as process_max_fds.", files_max());
}
