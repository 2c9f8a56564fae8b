//! `/v1/agent/host` and `/v1/agent/metrics`: host information, and the server's metrics under Consul's names.

use std::path::Path;

use quorate_base::{Nanos, date};
use quorate_observe::Published;
use quorate_realms::catalog::State;
use serde_json::{Value, json};

use crate::context::Context;
use crate::json::put_value;
use crate::progress::{Progress, ReadResult, ready};
use crate::refusal::Refused;
use crate::reply::Reply;
use crate::request::Request;

/// Reads a system file. Returns an empty string on failure.
fn read(context: &Context<'_>, path: &str) -> String {
    let read = context.config.world.and_then(|world| (world.read)(Path::new(path)).ok());
    String::from_utf8_lossy(&read.unwrap_or_default()).trim_end().to_owned()
}

/// The value of a line such as `MemTotal:  123 kB`.
fn find<'a>(text: &'a str, name: &str) -> &'a str {
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.trim_start().strip_prefix([':', '=']));
    value.unwrap_or_default().trim().trim_matches('"')
}

fn bytes(text: &str, name: &str) -> u64 {
    find(text, name).trim_end_matches(" kB").parse::<u64>().unwrap_or(0) << 10
}

pub fn host(_: &Request, context: &Context<'_>, reply: &mut Reply) -> ReadResult {
    let memory = read(context, "/proc/meminfo");
    let [total, available, free] = ["MemTotal", "MemAvailable", "MemFree"].map(|name| bytes(&memory, name));
    let used = total.saturating_sub(available);
    let processors: Vec<Value> = read(context, "/proc/cpuinfo")
        .split("\n\n")
        .enumerate()
        .map(|(nth, text)| {
            let flags: Vec<&str> = find(text, "flags").split(' ').collect();
            json!({
                "cpu": nth, "vendorId": find(text, "vendor_id"), "family": find(text, "cpu family"),
                "model": find(text, "model"), "modelName": find(text, "model name"), "cores": 1,
                "mhz": find(text, "cpu MHz").parse().unwrap_or(0.0), "flags": flags,
            })
        })
        .collect();
    let (system, uptime) = (read(context, "/etc/os-release"), read(context, "/proc/uptime"));
    let uptime = uptime.split('.').next().and_then(|uptime| uptime.parse().ok()).unwrap_or(0u64);
    let now = context.config.world.map_or(0, |world| (world.wall_ms)());
    let facts = json!({
        "Memory": {
            "total": total, "available": available, "free": free, "used": used,
            "usedPercent": if total > 0 { used as f64 * 100.0 / total as f64 } else { 0.0 },
            "buffers": bytes(&memory, "Buffers"), "cached": bytes(&memory, "Cached"),
            "swapTotal": bytes(&memory, "SwapTotal"), "swapFree": bytes(&memory, "SwapFree"),
        },
        "CPU": processors,
        "Host": {
            "hostname": read(context, "/proc/sys/kernel/hostname"), "uptime": uptime,
            "bootTime": (now / 1000).saturating_sub(uptime), "os": "linux", "platform": find(&system, "ID"),
            "platformVersion": find(&system, "VERSION_ID"),
            "kernelVersion": read(context, "/proc/sys/kernel/osrelease"), "kernelArch": std::env::consts::ARCH,
        },
        "Disk": null,
        "CollectionTime": now * 1_000_000,
        "Errors": null,
    });
    put_value(&mut reply.body, &facts);
    Ok(Progress::Done)
}

fn gauge(name: &str, value: u64) -> Value {
    json!({"Name": format!("consul.{name}"), "Value": value, "Labels": {}})
}

/// Summarizes a histogram in milliseconds, Consul's unit for timings.
fn sample(name: &str, times: &Published) -> Value {
    let (times, ms) = (times.read(), |nanos: f64| nanos / 1e6);
    json!({
        "Name": format!("consul.{name}"), "Count": times.len(), "Sum": ms(times.mean() * times.len() as f64),
        "Rate": 0.0, "Min": ms(times.min() as f64), "Max": ms(times.max() as f64), "Mean": ms(times.mean()),
        "Stddev": ms(times.stdev()), "Labels": {},
    })
}

/// The reporting interval of metrics.
const INTERVAL: Nanos = Nanos(10_000_000_000);

/// Sends the metrics once per interval until the client disconnects.
pub fn stream(request: &Request, context: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    ready!(metrics(request, context, state, reply)?);
    reply.body.push(b'\n');
    Ok(Progress::Repeat(INTERVAL))
}

pub fn metrics(request: &Request, context: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    if request.param("format").is_some_and(|format| format == "prometheus") {
        let text = "Prometheus is not enabled since its retention time is not positive; this server's metrics are at \
                    /metrics of its admin port";
        return Err(Refused::new(415, text));
    }
    let standing = context.standing;
    let [nodes, instances, sessions, keys] = state.sizes();
    let status = read(context, "/proc/self/status");
    let gauges = [
        gauge("autopilot.healthy", standing.leader.is_some().into()),
        gauge("members.servers", standing.members.len() as u64),
        gauge("raft.applied_index", state.index()),
        gauge("raft.last_index", state.index()),
        gauge("runtime.alloc_bytes", bytes(&status, "VmRSS")),
        gauge("server.isLeader", (standing.leader == Some(standing.me)).into()),
        gauge("session_ttl.active", sessions),
        gauge("state.kv_entries", keys),
        gauge("state.nodes", nodes),
        gauge("state.service_instances", instances),
    ];
    let metrics = context.config.metrics.get();
    let samples = metrics.map(|metrics| {
        [sample("raft.commitTime", &metrics.disk), sample("raft.fsm.apply", &metrics.apply)].to_vec()
    });
    let now = context.config.world.map_or(0, |world| (world.wall_ms)());
    let interval = INTERVAL.0 / 1_000_000;
    let at = date(now / interval * interval)[..19].replace('T', " ");
    let all = json!({
        "Timestamp": format!("{at} +0000 UTC"), "Gauges": gauges, "Points": [], "Counters": [],
        "Samples": samples.unwrap_or_default(),
    });
    put_value(&mut reply.body, &all);
    Ok(Progress::Done)
}
