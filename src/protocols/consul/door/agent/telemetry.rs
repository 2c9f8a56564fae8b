//! `/v1/agent/host` and `/v1/agent/metrics`: host information, and the server's metrics under
//! Consul's names.

use std::path::Path;

use quorate_base::Nanos;
use quorate_base::work::BLOCKING_READ_COST;
use quorate_observe::{SharedHistogram, date};
use serde_json::{Value, json};

use crate::door::prelude::*;

/// Reads a system file. Returns an empty string on failure.
fn read_file(context: &Context<'_>, path: &str) -> String {
    let content = context.config.hooks.and_then(|hooks| (hooks.read_file)(Path::new(path)).ok());
    let content = content.unwrap_or_default();
    context.meter.charge(BLOCKING_READ_COST + Rate::units(32).cost(content.len()));
    String::from_utf8_lossy(&content).trim_end().to_owned()
}

/// Finds the line that starts with `name`, such as `MemTotal:  123 kB`, and returns the value after
/// its `:` or `=`.
fn find_value<'a>(text: &'a str, name: &str) -> &'a str {
    let value = text
        .lines()
        .find_map(|line| line.strip_prefix(name)?.trim_start().strip_prefix([':', '=']));
    value.unwrap_or_default().trim().trim_matches('"')
}

fn find_size_bytes(text: &str, name: &str) -> u64 {
    find_value(text, name).trim_end_matches(" kB").parse::<u64>().unwrap_or(0) << 10
}

pub fn host_info(_: &Request, context: &Context<'_>, reply: &mut Reply) -> ReadResult {
    let meminfo = read_file(context, "/proc/meminfo");
    let [total_bytes, available_bytes, free_bytes] =
        ["MemTotal", "MemAvailable", "MemFree"].map(|name| find_size_bytes(&meminfo, name));
    let used_bytes = total_bytes.saturating_sub(available_bytes);
    let used_percent =
        if total_bytes > 0 { used_bytes as f64 * 100.0 / total_bytes as f64 } else { 0.0 };

    let processors = processors(context);

    let os_release = read_file(context, "/etc/os-release");
    let uptime = read_file(context, "/proc/uptime");
    let uptime_s =
        uptime.split('.').next().and_then(|seconds| seconds.parse().ok()).unwrap_or(0u64);
    let now_ms = context.wall_ms();

    let info = json!({
        "Memory": {
            "total": total_bytes,
            "available": available_bytes,
            "free": free_bytes,
            "used": used_bytes,
            "usedPercent": used_percent,
            "buffers": find_size_bytes(&meminfo, "Buffers"),
            "cached": find_size_bytes(&meminfo, "Cached"),
            "swapTotal": find_size_bytes(&meminfo, "SwapTotal"),
            "swapFree": find_size_bytes(&meminfo, "SwapFree"),
        },
        "CPU": processors,
        "Host": {
            "hostname": read_file(context, "/proc/sys/kernel/hostname"), "uptime": uptime_s,
            "bootTime": (now_ms / 1000).saturating_sub(uptime_s),
            "os": "linux",
            "platform": find_value(&os_release, "ID"),
            "platformVersion": find_value(&os_release, "VERSION_ID"),
            "kernelVersion": read_file(context, "/proc/sys/kernel/osrelease"),
            "kernelArch": std::env::consts::ARCH,
        },
        "Disk": null,
        "CollectionTime": now_ms * 1_000_000,
        "Errors": null,
    });
    put_value(&mut reply.body, &info);
    Ok(Progress::Done)
}

fn processors(context: &Context<'_>) -> Vec<Value> {
    read_file(context, "/proc/cpuinfo")
        .split("\n\n")
        .enumerate()
        .map(|(index, text)| {
            let flags: Vec<&str> = find_value(text, "flags").split(' ').collect();
            json!({
                "cpu": index,
                "vendorId": find_value(text, "vendor_id"),
                "family": find_value(text, "cpu family"),
                "model": find_value(text, "model"),
                "modelName": find_value(text, "model name"),
                "cores": 1,
                "mhz": find_value(text, "cpu MHz").parse().unwrap_or(0.0),
                "flags": flags,
            })
        })
        .collect()
}

fn gauge(name: &str, value: u64) -> Value {
    json!({"Name": format!("consul.{name}"), "Value": value, "Labels": {}})
}

/// The work of copying a histogram, and of walking its buckets several times.
const SAMPLE_COST: usize = 192 << 10;

/// Summarizes a histogram in milliseconds, Consul's unit for timings.
fn sample(name: &str, histogram: &SharedHistogram, meter: &Meter) -> Value {
    meter.charge(SAMPLE_COST);

    let histogram = histogram.read();
    let to_ms = |nanos: f64| nanos / 1e6;
    json!({
        "Name": format!("consul.{name}"),
        "Count": histogram.len(),
        "Sum": to_ms(histogram.mean() * histogram.len() as f64),
        "Rate": 0.0,
        "Min": to_ms(histogram.min() as f64),
        "Max": to_ms(histogram.max() as f64),
        "Mean": to_ms(histogram.mean()),
        "Stddev": to_ms(histogram.stdev()),
        "Labels": {},
    })
}

/// The interval between two reports in a metrics stream.
const METRICS_INTERVAL: Nanos = Nanos(10_000_000_000);

/// Sends the metrics once per interval until the client disconnects.
pub fn stream_metrics(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    reply: &mut Reply,
) -> ReadResult {
    ready!(metrics(request, context, state, reply)?);
    reply.body.push(b'\n');
    Ok(Progress::Repeat(METRICS_INTERVAL))
}

pub fn metrics(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    reply: &mut Reply,
) -> ReadResult {
    if request.param("format").is_some_and(|format| format == "prometheus") {
        let text = "Prometheus is not enabled since its retention time is not positive; this \
            server's metrics are at /metrics of its admin port";
        return Err(ApiError::new(415, text));
    }

    let cluster_view = context.cluster_view;
    let [node_count, instance_count, session_count, key_count] = state.counts();
    let process_status = read_file(context, "/proc/self/status");
    let gauges = [
        gauge("autopilot.healthy", cluster_view.leader.is_some().into()),
        gauge("members.servers", cluster_view.members.len() as u64),
        gauge("raft.applied_index", state.index()),
        gauge("raft.last_index", state.index()),
        gauge("runtime.alloc_bytes", find_size_bytes(&process_status, "VmRSS")),
        gauge("server.isLeader", cluster_view.is_leader().into()),
        gauge("session_ttl.active", session_count),
        gauge("state.kv_entries", key_count),
        gauge("state.nodes", node_count),
        gauge("state.service_instances", instance_count),
    ];

    let metrics = context.config.metrics.get();
    let samples = metrics.map(|metrics| {
        [
            sample("raft.commitTime", &metrics.disk_latency, context.meter),
            sample("raft.fsm.apply", &metrics.apply_latency, context.meter),
        ]
        .to_vec()
    });

    let now_ms = context.wall_ms();
    let interval_ms = METRICS_INTERVAL.0 / 1_000_000;
    let timestamp = date::format(now_ms / interval_ms * interval_ms)[..19].replace('T', " ");
    let report = json!({
        "Timestamp": format!("{timestamp} +0000 UTC"),
        "Gauges": gauges,
        "Points": [],
        "Counters": [],
        "Samples": samples.unwrap_or_default(),
    });
    put_value(&mut reply.body, &report);
    Ok(Progress::Done)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_is_charged() {
        let meter = Meter::unlimited();
        sample("a", &quorate_observe::Latency::default().published(), &meter);
        assert_eq!(meter.work(), SAMPLE_COST);
    }
}
