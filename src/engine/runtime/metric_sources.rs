//! The callbacks that write `/metrics` for each event loop, channel, stage and edge. The admin
//! thread calls them.

use std::sync::Arc;

use quorate_base::channel::DepthFn;
use quorate_doors::{NodeMetrics, Totals};
use quorate_observe::{Counter, Kind, LoopCounters, MetricsWriter, SharedHistogram};
use quorate_pipeline::account::MemoryAccount;
use quorate_pipeline::edge::{Counters, Edge, OpLatency};
use quorate_pipeline::order::Order;
use quorate_pipeline::peer::Peers;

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
            writer.gauge(
                "queue_length",
                "Messages that wait in a queue between two stages.",
                &[("queue", name)],
                len,
            );
            writer.gauge(
                "queue_capacity",
                "Capacity of that queue, in messages.",
                &[("queue", name)],
                capacity,
            );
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
    let read_proc_file =
        |name: &str| std::fs::read_to_string(format!("/proc/self/{name}")).unwrap_or_default();
    let stat = read_proc_file("stat");
    let fields: Vec<u64> = stat
        .rsplit(')')
        .next()
        .unwrap_or_default()
        .split(' ')
        .map(|field| field.parse().unwrap_or(0))
        .collect();
    let field = |index: usize| fields.get(index).copied().unwrap_or(0);
    // The indexes count from the end of the process name. Fields 12 and 13 are the user and system
    // CPU time in clock ticks, field 20 is the start time, field 21 is the virtual size, and field
    // 22 is the number of resident pages.
    let resident_bytes = field(22) * quorate_base::PAGE as u64;
    writer.unprefixed_gauge(
        "process_resident_memory_bytes",
        "Resident memory of the process.",
        resident_bytes,
    );
    let cpu_seconds = (field(12) + field(13)) as f64 / 100.0;
    writer.unprefixed(
        Kind::Total,
        "process_cpu_seconds_total",
        "CPU time that the process has used.",
        &[],
        cpu_seconds,
    );
    writer.unprefixed_gauge(
        "process_virtual_memory_bytes",
        "Address space of the process.",
        field(21),
    );
    let address_space_max =
        rustix::process::getrlimit(rustix::process::Resource::As).current.unwrap_or(u64::MAX);
    writer.unprefixed_gauge(
        "process_virtual_memory_max_bytes",
        "Limit of that address space.",
        address_space_max,
    );
    let boot_time = read_proc_file("../stat")
        .lines()
        .find_map(|line| line.strip_prefix("btime")?.trim().parse::<f64>().ok());
    let start_time = boot_time.unwrap_or_default() + field(20) as f64 / 100.0;
    writer.unprefixed_gauge(
        "process_start_time_seconds",
        "When the process started, since 1970.",
        start_time,
    );
    let netstat = read_proc_file("net/netstat");
    let mut lines =
        netstat.lines().filter(|line| line.starts_with("IpExt:")).map(str::split_whitespace);
    for (key, value) in lines.next().into_iter().flatten().zip(lines.next().into_iter().flatten()) {
        let name = match key {
            "InOctets" => "process_network_receive_bytes_total",
            "OutOctets" => "process_network_transmit_bytes_total",
            _ => continue,
        };
        writer.unprefixed(
            Kind::Total,
            name,
            "Traffic of the process' network namespace.",
            &[],
            value,
        );
    }
    let open_file_count = std::fs::read_dir("/proc/self/fd").map_or(0, Iterator::count);
    writer.unprefixed_gauge(
        "process_open_fds",
        "Files and sockets that the process has open.",
        open_file_count,
    );
    writer.unprefixed_gauge("process_max_fds", "Limit of open files and sockets.", files_max());
    writer.unprefixed_gauge("os_fd_used", "The same as process_open_fds.", open_file_count);
    writer.unprefixed_gauge("os_fd_limit", "The same as process_max_fds.", files_max());
}
