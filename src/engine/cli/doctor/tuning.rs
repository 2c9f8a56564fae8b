//! Checks the items of `docs/tuning.md`.

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::Duration;

use quorate_pipeline::layout::Stage;
use quorate_server::config::Config;

use super::report::Report;

/// How long the check for other users of the disk waits.
const SAMPLE_TIME: Duration = Duration::from_millis(250);
/// An idle state counts as deep if leaving it takes more microseconds than this.
const WAKE_UP_US_MAX: u64 = 20;

/// The files of `/proc` and `/sys` that describe the node's host.
struct Host<'a> {
    root: PathBuf,
    config: &'a Config,
    /// The node's directory in `/proc`, or else that of this process.
    process: String,
    /// The major and minor number of the data directory's file system.
    device: String,
    /// The directory of the disk in `/sys`.
    disk: String,
}

/// The message of a finding, and whether it needs the remedy. `None` means that the host does not
/// show the facts.
type Finding = Option<(String, bool)>;
/// The topic, the check and the remedy.
type Item = (&'static str, fn(&Host<'_>) -> Finding, &'static str);

const ITEMS: [Item; 13] = [
    (
        "write cache",
        write_cache,
        "Each synced write flushes the whole cache. Use a disk with power-loss protection, or with \
         FUA.",
    ),
    ("shared disk", shared_disk, "Give the data directory a disk of its own."),
    ("discard", discard, "Mount the file system without `discard`, and run fstrim at quiet times."),
    (
        "freed memory",
        freed_memory,
        "The disk can stall whenever a process frees memory. Turn off free page reporting in the hypervisor.",
    ),
    (
        "CPU mask",
        cpu_mask,
        "Give the node CPUs of its own (taskset, AllowedCPUs=), and leave out --cores and --pin.",
    ),
    (
        "CPU quota",
        cpu_quota,
        "Remove the CPU limit, or use whole CPUs: a cpuset, or the static CPU manager of \
         Kubernetes.",
    ),
    ("stolen time", stolen_time, "Use an instance with dedicated CPUs."),
    ("governor", governor, "Run `cpupower frequency-set -g performance`."),
    ("idle states", idle_states, "Run `cpupower idle-set -D 21`, or pass --busy-poll-us."),
    ("huge pages", huge_pages, "Write `madvise` to /sys/kernel/mm/transparent_hugepage/enabled."),
    (
        "interrupts",
        interrupts,
        "Write other CPUs to /proc/irq/N/smp_affinity_list, and keep irqbalance away from these.",
    ),
    (
        "busy polling",
        busy_polling,
        "If the node has CPUs of its own, --busy-poll-us 200 saves wake-ups.",
    ),
    (
        "long commands",
        long_commands,
        "Unless another member sets the limit, pass --max-atomic-records 100000.",
    ),
];

pub fn check(config: &Config, node_pid: Option<u32>, report: &mut Report) {
    let device = super::disk::existing_dir(config).metadata().map_or(0, |metadata| metadata.dev());
    let device = format!("{}:{}", libc::major(device), libc::minor(device));
    let mut disk = format!("sys/dev/block/{device}");
    if std::fs::exists(format!("/{disk}/partition")).unwrap_or(false) {
        disk += "/..";
    }
    let host = Host {
        root: "/".into(),
        config,
        process: node_pid.map_or("proc/self".into(), |pid| format!("proc/{pid}")),
        device,
        disk,
    };

    for (topic, check, remedy) in ITEMS {
        match check(&host) {
            Some((message, is_slow)) => report.advise(topic, message, is_slow, remedy),
            None => report.info(
                topic,
                "it cannot be checked from here",
                "Check it on the host; see docs/tuning.md.",
            ),
        }
    }
}

impl Host<'_> {
    fn read(&self, path: &str) -> Option<String> {
        std::fs::read_to_string(self.root.join(path)).ok().map(|text| text.trim().into())
    }

    /// The number after `label` at the start of a line.
    fn field(&self, path: &str, label: &str) -> Option<u64> {
        self.read(path)?.lines().find_map(|line| line.strip_prefix(label)?.trim().parse().ok())
    }

    /// The numbers in the first line.
    fn numbers(&self, path: &str) -> Option<Vec<u64>> {
        Some(
            self.read(path)?
                .lines()
                .next()?
                .split_whitespace()
                .filter_map(|word| word.parse().ok())
                .collect(),
        )
    }

    fn list(&self, path: &str) -> Vec<String> {
        let entries = std::fs::read_dir(self.root.join(path)).into_iter().flatten().flatten();
        entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
    }

    fn cpu_dirs(&self) -> impl Iterator<Item = String> {
        self.config.topology.cpus.iter().map(|cpu| format!("sys/devices/system/cpu/cpu{}", cpu.id))
    }
}

fn write_cache(host: &Host<'_>) -> Finding {
    let [cache, fua] =
        ["write_cache", "fua"].map(|name| host.read(&format!("{}/queue/{name}", host.disk)));
    let cache = cache?;
    let has_fua = fua? == "1";
    Some((
        format!("the disk's cache is {cache}, {} FUA", if has_fua { "with" } else { "without" }),
        cache == "write back" && !has_fua,
    ))
}

fn shared_disk(host: &Host<'_>) -> Finding {
    let written_bytes = || {
        Some([
            512 * host.numbers(&format!("{}/stat", host.disk))?.get(6)?,
            host.field(&format!("{}/io", host.process), "write_bytes:")?,
        ])
    };

    let before = written_bytes()?;
    std::thread::sleep(SAMPLE_TIME);
    let after = written_bytes()?;

    let [disk_rate, node_rate] = [0, 1].map(|index| {
        after[index].saturating_sub(before[index]) as f64 / SAMPLE_TIME.as_secs_f64() / 1e6
    });
    let other_rate = (disk_rate - node_rate).max(0.0);
    // The file system's journal adds a little to the node's own writes.
    Some((
        format!("other programs write {other_rate:.1} MB/s to this disk"),
        other_rate > 1.0 + node_rate / 4.0,
    ))
}

fn discard(host: &Host<'_>) -> Finding {
    let mounts = host.read(&format!("{}/mountinfo", host.process))?;
    let mount = mounts.lines().find(|line| line.split(' ').nth(2) == Some(&host.device))?;
    let is_enabled = mount.rsplit(' ').next()?.split(',').any(|option| option == "discard");

    let verb = if is_enabled { "discards" } else { "does not discard" };
    Some((format!("the file system {verb} the blocks of deleted files at once"), is_enabled))
}

fn freed_memory(host: &Host<'_>) -> Finding {
    // The balloon driver has this queue only with free page reporting.
    let is_enabled = host.read("proc/interrupts")?.contains("-reporting_vq");
    let verb = if is_enabled { "reports" } else { "does not report" };
    Some((format!("the kernel {verb} free pages to a hypervisor"), is_enabled))
}

fn cpu_mask(host: &Host<'_>) -> Finding {
    let status = host.read(&format!("{}/status", host.process))?;
    let mask = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:"))?.trim();
    let is_pinned = host.config.loops[0].cpu.is_some();
    let message = format!(
        "the node may use CPUs {mask}, and its loops are {}",
        if is_pinned { "pinned" } else { "not pinned" }
    );
    Some((message, !is_pinned && host.config.loops.len() > 1))
}

fn cpu_quota(host: &Host<'_>) -> Finding {
    let mut throttled_count = 0;
    for line in host.read(&format!("{}/cgroup", host.process))?.lines() {
        let [_, controllers, group] = line.splitn(3, ':').collect::<Vec<_>>()[..] else { continue };
        let files = std::path::Path::new(group)
            .ancestors()
            .map(|group| format!("sys/fs/cgroup/{controllers}{}/cpu.stat", group.display()));
        throttled_count += files.filter_map(|file| host.field(&file, "nr_throttled")).sum::<u64>();
    }

    let quota = host
        .config
        .topology
        .quota
        .map_or("no quota below the mask".into(), |cpus| format!("a quota of {cpus} CPUs"));
    let message =
        format!("there is {quota}, and the node's cgroup was throttled {throttled_count} times");
    Some((message, throttled_count > 0 || host.config.topology.quota.is_some()))
}

fn stolen_time(host: &Host<'_>) -> Finding {
    let [user, nice, system, _, _, irq, soft_irq, stolen] =
        *host.numbers("proc/stat")?.first_chunk()?;
    let percent =
        100.0 * stolen as f64 / (user + nice + system + irq + soft_irq + stolen).max(1) as f64;
    Some((
        format!("the hypervisor has withheld {percent:.1} % of the busy time since the boot"),
        percent >= 0.5,
    ))
}

fn governor(host: &Host<'_>) -> Finding {
    let governors =
        host.cpu_dirs().filter_map(|cpu| host.read(&format!("{cpu}/cpufreq/scaling_governor")));
    let name = governors.max_by_key(|name| name != "performance")?;
    Some((format!("the frequency governor is {name}"), name != "performance"))
}

fn idle_states(host: &Host<'_>) -> Finding {
    let states = host.cpu_dirs().flat_map(|cpu| {
        host.list(&format!("{cpu}/cpuidle"))
            .into_iter()
            .map(move |state| format!("{cpu}/cpuidle/{state}"))
    });
    let enabled_states =
        states.filter(|state| host.field(&format!("{state}/disable"), "") != Some(1));
    let micros =
        enabled_states.filter_map(|state| host.field(&format!("{state}/latency"), "")).max()?;
    Some((format!("an idle CPU needs up to {micros} us to wake up"), micros > WAKE_UP_US_MAX))
}

fn huge_pages(host: &Host<'_>) -> Finding {
    let setting = host.read("sys/kernel/mm/transparent_hugepage/enabled")?;
    let mode = setting.split(['[', ']']).nth(1)?;
    Some((format!("transparent huge pages are set to {mode}"), mode == "never"))
}

fn interrupts(host: &Host<'_>) -> Finding {
    let loops =
        host.config.loops.iter().filter(|spec| spec.runs(Stage::Order) || spec.runs(Stage::Apply));
    let cpus = Vec::from_iter(loops.filter_map(|spec| spec.cpu));
    let has_cpu = |range: &str| {
        let bounds =
            Vec::from_iter(range.split('-').filter_map(|number| number.parse::<usize>().ok()));
        // Threads that are not pinned can run on any CPU.
        cpus.is_empty()
            || cpus.iter().any(|cpu| (bounds.first()..=bounds.last()).contains(&Some(cpu)))
    };

    // The interrupts of a virtio device belong to its parent.
    let dirs = host.list("sys/class/net").into_iter().flat_map(|name| {
        ["", "/.."].map(|parent| format!("sys/class/net/{name}/device{parent}/msi_irqs"))
    });
    let mut numbers = Some(Vec::from_iter(dirs.flat_map(|dir| host.list(&dir))))
        .filter(|numbers| !numbers.is_empty())?;
    numbers.retain(|number| {
        host.read(&format!("proc/irq/{number}/effective_affinity_list"))
            .is_some_and(|list| list.split(',').any(has_cpu))
    });

    let list = if numbers.is_empty() { "none".into() } else { numbers.join(", ") };
    Some((
        format!("network interrupts on the CPUs of order and apply: {list}"),
        !numbers.is_empty(),
    ))
}

fn busy_polling(host: &Host<'_>) -> Finding {
    let micros = host.config.busy_poll.0 / 1000;
    Some((format!("a loop spins for {micros} us before it sleeps"), micros == 0))
}

fn long_commands(host: &Host<'_>) -> Finding {
    Some(match host.config.atomic_records_max {
        Some(count @ 1..) => {
            (format!("a command deletes at most {count} records one by one"), false)
        }
        _ => ("all writes wait for the end of a large lease, session or subtree".into(), true),
    })
}

#[cfg(test)]
mod tests {
    use quorate_pipeline::layout::Topology;
    use quorate_server::config::RawConfig;

    use super::*;

    #[test]
    fn the_guide_has_each_item() {
        let guide = include_str!("../../../../docs/tuning.md");
        ITEMS
            .iter()
            .for_each(|(topic, ..)| assert!(guide.contains(&format!("| {topic} |")), "{topic}"));
    }

    #[test]
    fn bad_settings_are_found() {
        let dir = testkit::temp_dir();
        let config = RawConfig::new(&Default::default()).check(Topology::uniform(4)).unwrap();
        let host = Host {
            root: dir.path().into(),
            config: &config,
            process: "proc/7".into(),
            device: "8:1".into(),
            disk: "disk".into(),
        };

        let write = |path: &str, text| {
            std::fs::create_dir_all(dir.path().join(path).parent().unwrap()).unwrap();
            std::fs::write(dir.path().join(path), text).unwrap();
        };
        write("disk/queue/write_cache", "write back\n");
        write("proc/7/cgroup", "0::/a/b\n");
        write("sys/class/net/eth0/device/msi_irqs/40", "");

        for (topic, path, good, bad) in [
            ("write cache", "disk/queue/fua", "1", "0"),
            (
                "discard",
                "proc/7/mountinfo",
                "1 0 8:2 / / rw - ext4 a rw,discard\n2 1 8:1 / /d rw - ext4 b rw,nodiscard",
                "2 1 8:1 / /d rw - ext4 b rw,discard",
            ),
            (
                "freed memory",
                "proc/interrupts",
                "31: 5 virtio0-stats",
                "32: 0 virtio0-reporting_vq",
            ),
            (
                "CPU quota",
                "sys/fs/cgroup/a/cpu.stat",
                "nr_throttled 0",
                "nr_periods 9\nnr_throttled 3",
            ),
            ("stolen time", "proc/stat", "cpu  900 0 90 5 0 0 0 1", "cpu  900 0 90 99999 0 0 0 20"),
            (
                "governor",
                "sys/devices/system/cpu/cpu2/cpufreq/scaling_governor",
                "performance",
                "powersave",
            ),
            ("idle states", "sys/devices/system/cpu/cpu1/cpuidle/state2/latency", "2", "400"),
            (
                "huge pages",
                "sys/kernel/mm/transparent_hugepage/enabled",
                "[madvise] never",
                "madvise [never]",
            ),
            ("interrupts", "proc/irq/40/effective_affinity_list", "2-3", "3,1"),
        ] {
            let (_, check, _) = ITEMS.iter().find(|item| item.0 == topic).unwrap();
            for (text, is_slow) in [(good, false), (bad, true)] {
                write(path, text);
                assert_eq!(check(&host).unwrap().1, is_slow, "{topic}: {text}");
            }
        }
    }
}
