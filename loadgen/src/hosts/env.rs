//! Collects the machine properties that affect benchmark results. Host names and paths are omitted
//! because results are published.

use std::fs;
use std::path::Path;

use serde_json::{Map, Value, json};

use crate::hosts::procfs::{self, read};

/// The kernel boot options that affect results. Other options are omitted because they could
/// identify the host.
const BOOT_OPTIONS: [&str; 10] = [
    "mitigations",
    "isolcpus",
    "nohz_full",
    "rcu_nocbs",
    "transparent_hugepage",
    "intel_idle.max_cstate",
    "processor.max_cstate",
    "idle",
    "nosmt",
    "clocksource",
];

const SYSCTLS: [&str; 9] = [
    "vm/swappiness",
    "vm/dirty_ratio",
    "vm/dirty_background_ratio",
    "vm/overcommit_memory",
    "net/core/somaxconn",
    "net/core/rmem_max",
    "net/core/wmem_max",
    "kernel/sched_autogroup_enabled",
    "kernel/io_uring_disabled",
];

pub fn describe(data_dir: &Path) -> Value {
    let sysctl = |name: &str| (name.to_string(), json!(read(format!("/proc/sys/{name}"))));
    json!({
        "kernel": read("/proc/sys/kernel/osrelease"),
        "boot_options": boot_options(&read("/proc/cmdline")),
        "cpu": cpu_info(),
        "memory_kb": meminfo_kb("MemTotal:"),
        "swap_kb": meminfo_kb("SwapTotal:"),
        "numa_nodes": read("/sys/devices/system/node/online"),
        "huge_pages": read("/sys/kernel/mm/transparent_hugepage/enabled"),
        "clock_source": read("/sys/devices/system/clocksource/clocksource0/current_clocksource"),
        "disk": disk_info(data_dir),
        "limits": limits(&read("/proc/self/limits")),
        "sysctls": Map::from_iter(SYSCTLS.map(sysctl)),
        "container": {
            "cpu": read("/sys/fs/cgroup/cpu.max"),
            "memory": read("/sys/fs/cgroup/memory.max"),
        },
        "free_page_reporting": procfs::free_page_reports().is_some(),
        "cpu_time_stolen_percent": steal_percent(&read("/proc/stat")),
    })
}

fn cpu_info() -> Value {
    let text = read("/proc/cpuinfo");
    let field = |name: &str| {
        text.lines()
            .find_map(|line| Some(line.strip_prefix(name)?.trim_start().strip_prefix(':')?.trim()))
    };
    let flags = field("flags").unwrap_or_default();

    json!({
        "model": field("model name"),
        "online": std::thread::available_parallelism().map(usize::from).ok(),
        "mhz": field("cpu MHz"),
        "cache": field("cache size"),
        "virtual": flags.split(' ').any(|flag| flag == "hypervisor"),
        "smt": read("/sys/devices/system/cpu/smt/active"),
        "governor": read("/sys/devices/system/cpu/cpu0/cpufreq/scaling_governor"),
        "mitigations": mitigations(),
    })
}

fn meminfo_kb(name: &str) -> Option<u64> {
    procfs::first_word_after(&read("/proc/meminfo"), name)?.parse().ok()
}

fn boot_options(line: &str) -> Vec<&str> {
    line.split_whitespace()
        .filter(|word| BOOT_OPTIONS.contains(&word.split('=').next().unwrap_or(word)))
        .collect()
}

fn mitigations() -> Map<String, Value> {
    let Ok(entries) = fs::read_dir("/sys/devices/system/cpu/vulnerabilities") else {
        return Map::new();
    };
    // The map sorts the entries by name.
    entries
        .flatten()
        .map(|file| (file.file_name().to_string_lossy().into_owned(), json!(read(file.path()))))
        .collect()
}

fn disk_info(data_dir: &Path) -> Value {
    let Some(device_id) = procfs::device_id(data_dir) else {
        return json!({ "file_system": mount_info(data_dir) });
    };

    let device_path = format!("/sys/dev/block/{device_id}");
    // A partition has no `queue` directory, so use that of its disk.
    let disk_path = if Path::new(&device_path).join("queue").exists() {
        device_path
    } else {
        format!("{device_path}/..")
    };

    let sectors = read(format!("{disk_path}/size")).parse::<u64>().ok();
    let read_queue_setting = |name: &str| read(format!("{disk_path}/queue/{name}"));
    json!({
        "model": read(format!("{disk_path}/device/model")),
        "size_bytes": sectors.map(|sectors| sectors * 512),
        "rotational": read_queue_setting("rotational"),
        "write_cache": read_queue_setting("write_cache"),
        "fua": read_queue_setting("fua"),
        "scheduler": read_queue_setting("scheduler"),
        "file_system": mount_info(data_dir),
    })
}

/// Returns the type and the options of the file system that holds `data_dir`.
fn mount_info(data_dir: &Path) -> Value {
    let path = fs::canonicalize(data_dir).unwrap_or_else(|_| data_dir.to_path_buf());
    let mounts = read("/proc/self/mounts");
    let longest_match = mounts
        .lines()
        .filter_map(|line| {
            let fields: Vec<&str> = line.split(' ').collect();
            let [_, mount_point, kind, options, ..] = fields[..] else { return None };
            path.starts_with(mount_point).then_some((mount_point.len(), kind, options))
        })
        .max_by_key(|(length, ..)| *length);
    longest_match
        .map_or(Value::Null, |(_, kind, options)| json!({ "type": kind, "options": options }))
}

fn limits(text: &str) -> Value {
    let soft_limit = |name: &str| procfs::first_word_after(text, name);
    json!({
        "open_files": soft_limit("Max open files"),
        "locked_memory_bytes": soft_limit("Max locked memory"),
    })
}

/// The percentage of CPU time since boot that the hypervisor gave to other guests.
fn steal_percent(stat: &str) -> Option<f64> {
    let words = stat.lines().next()?.split_whitespace().skip(1);
    let ticks: Vec<f64> = words.filter_map(|word| word.parse().ok()).collect();

    let total_ticks: f64 = ticks.iter().take(8).sum();
    let stolen_ticks = ticks.get(7).copied().unwrap_or(0.0);
    (total_ticks > 0.0).then(|| (stolen_ticks / total_ticks * 10_000.0).round() / 100.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_machine_is_described_without_its_name() {
        let env = describe(Path::new("."));
        assert!(env["memory_kb"].as_u64().is_some_and(|kb| kb > 1000), "{env}");
        assert!(!env["kernel"].as_str().unwrap_or_default().is_empty());
        let host = read("/proc/sys/kernel/hostname");
        assert!(host.len() < 4 || !env.to_string().contains(&host), "{host}");
        assert_eq!(boot_options("root=/dev/vda quiet mitigations=off ro"), ["mitigations=off"]);
        assert_eq!(steal_percent("cpu  50 0 40 0 0 0 0 10 0 0"), Some(10.0));
    }
}
