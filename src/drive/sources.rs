//! The sources of `/metrics`: the numbers of every loop, lane, stage and edge, read from the admin door's thread.

use std::sync::Arc;

use quorate_doors::{Counted, Totals};
use quorate_observe::{Counter, Kind, LoopCounters, Published, Text};
use quorate_pipeline::account::Account;
use quorate_pipeline::edge::{Counters, Edge, Waited};
use quorate_pipeline::lane::Depth;
use quorate_pipeline::order::Order;
use quorate_pipeline::peer::Peers;

use crate::admin::{LatencySource, LatencyTrackers, Source};
use crate::start::files_max;

pub fn of_loop(name: String, counters: Arc<LoopCounters>) -> Source {
    Box::new(move |text: &mut Text| {
        counters.all().for_each(|number| text.number("loop", number, &[("loop", &name)]));
    })
}

/// Latencies of clients' operations, and the counters of an edge: connections, permits, buffers.
pub fn of_edge(lane: usize, edge: &Edge) -> Source {
    let (lane, counters, latencies) = (lane.to_string(), edge.counters(), edge.latencies());
    Box::new(move |text: &mut Text| {
        counters.all().for_each(|number| text.number("edge", number, &[("lane", &lane)]));
        let help = "From a request's arrival to its reply, as the edge sees it.";
        for Waited { door, op, latency } in latencies.iter().filter(|waited| waited.latency.count() > 0) {
            text.latency("request", help, &[("op", op), ("door", door), ("lane", &lane)], latency);
        }
    })
}

pub fn of_account(account: Arc<Account>) -> Source {
    Box::new(move |text: &mut Text| {
        let help = "Memory that clients make this node hold.";
        for (holder, bytes) in account.holders() {
            text.gauge("client_memory_bytes", help, &[("holder", holder)], bytes);
        }
        text.gauge(
            "client_memory_limit_bytes",
            "The part of --memory that clients may use.",
            &[],
            account.limit(),
        );
    })
}

pub fn of_order(order: &Order) -> Source {
    let latencies: [(&str, Published); 3] = order.latencies();
    Box::new(move |text: &mut Text| {
        let help =
            "Time that a batch waits for the leader's commit, this node's disk and this node's apply stage.";
        latencies
            .iter()
            .for_each(|(stage, latency)| text.latency("stage", help, &[("stage", stage)], latency));
    })
}

/// The same latencies over all lanes, for the dashboard.
pub fn trackers(waited: Vec<Waited>, order: &Order) -> LatencyTrackers {
    let mut doors: Vec<LatencySource> = Vec::new();
    for Waited { door, op, latency } in waited {
        match doors.iter_mut().find(|source| source.of == (door, op)) {
            Some(source) => source.latencies.push(latency),
            None => doors.push(LatencySource { of: (door, op), latencies: vec![latency] }),
        }
    }
    let stages = order
        .latencies()
        .map(|(stage, latency)| LatencySource { of: ("batch", stage), latencies: vec![latency] });
    LatencyTrackers::new(doors, stages.into())
}

pub fn of_peers(peers: &Peers) -> Source {
    let counters = peers.counters();
    Box::new(move |text: &mut Text| counters.all().for_each(|number| text.number("peer", number, &[])))
}

pub fn of_lanes(lanes: Vec<(String, Depth)>) -> Source {
    Box::new(move |text: &mut Text| {
        for (name, depth) in &lanes {
            let (held, bound) = depth();
            text.gauge("lane_parcels", "Parcels that wait in a lane.", &[("lane", name)], held);
            text.gauge("lane_parcels_max", "Capacity of a lane, in parcels.", &[("lane", name)], bound);
        }
    })
}

/// Numbers that doors show under names of their own.
pub fn of_house(order: &Order, peers: &Peers, edges: Vec<Arc<Counters>>) -> Counted {
    let ([_, (_, disk), (_, apply)], cluster) = (order.latencies(), order.replica().cluster());
    let volume = order.volume();
    let (trips, traffic, checkpoints) =
        (peers.trips.took(), peers.trips.traffic.clone(), volume.checkpoint_times.clone());
    let totals = move || {
        let sum = |counter: fn(&Counters) -> &Counter| edges.iter().map(|edge| counter(edge).read()).sum();
        Totals {
            writes_pending: sum(|edge| &edge.writes_pending),
            writes_unknown: sum(|edge| &edge.writes_unknown),
            reads_failed: sum(|edge| &edge.reads_failed),
            disk_bytes: volume.log_bytes.read(),
            is_receiving_state: volume.is_receiving.read() == 1,
        }
    };
    Counted { process, disk, apply, trips, traffic, checkpoints, cluster, totals: Box::new(totals) }
}

pub fn of_process() -> Source {
    Box::new(process)
}

/// Memory, time and files of the process, by the names that Prometheus' own clients use.
fn process(text: &mut Text) {
    let read = |name: &str| std::fs::read_to_string(format!("/proc/self/{name}")).unwrap_or_default();
    let stat = read("stat");
    let fields: Vec<u64> = stat
        .rsplit(')')
        .next()
        .unwrap_or_default()
        .split(' ')
        .map(|field| field.parse().unwrap_or(0))
        .collect();
    let field = |nth: usize| fields.get(nth).copied().unwrap_or(0);
    // After the process' name: state is field 1, user and system ticks are 12 and 13, the start 20, the address space 21, and
    // resident pages 22.
    let resident = field(22) * quorate_base::PAGE as u64;
    text.foreign("process_resident_memory_bytes", "Resident memory of the process.", resident);
    let ticks = (field(12) + field(13)) as f64 / 100.0;
    text.named(
        Kind::Total,
        "process_cpu_seconds_total",
        "Processor time that the process has used.",
        &[],
        ticks,
    );
    text.foreign("process_virtual_memory_bytes", "Address space of the process.", field(21));
    let space = rustix::process::getrlimit(rustix::process::Resource::As).current;
    text.foreign(
        "process_virtual_memory_max_bytes",
        "Limit of that address space.",
        space.unwrap_or(u64::MAX),
    );
    let number_after = |text: &str, name: &str| {
        text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<f64>().ok())
    };
    let boot = number_after(&read("../stat"), "btime").unwrap_or_default();
    text.foreign(
        "process_start_time_seconds",
        "When the process started, since 1970.",
        boot + field(20) as f64 / 100.0,
    );
    let network = read("net/netstat");
    let mut lines = network.lines().filter(|line| line.starts_with("IpExt:")).map(str::split_whitespace);
    for (name, value) in lines.next().into_iter().flatten().zip(lines.next().into_iter().flatten()) {
        if let Some((_, way)) =
            [("InOctets", "receive"), ("OutOctets", "transmit")].iter().find(|one| one.0 == name)
        {
            let help = "Traffic of the process' network namespace.";
            text.named(Kind::Total, &format!("process_network_{way}_bytes_total"), help, &[], value);
        }
    }
    let files = std::fs::read_dir("/proc/self/fd").map_or(0, Iterator::count);
    text.foreign("process_open_fds", "Files and sockets that the process has open.", files);
    text.foreign("process_max_fds", "Limit of open files and sockets.", files_max());
    text.foreign("os_fd_used", "The same as process_open_fds.", files);
    text.foreign("os_fd_limit", "The same as process_max_fds.", files_max());
}
