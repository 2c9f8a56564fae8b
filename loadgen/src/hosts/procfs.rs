//! Reads the resource usage of processes, disks and the loopback interface from `/proc` and `/sys`.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use serde::{Deserialize, Serialize};

/// `USER_HZ`, the unit of CPU times in `/proc`.
const TICKS_PER_SECOND: u64 = 100;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    pub cpu_us: u64,
    pub rss_kb: u64,
    /// The number of bytes that the process has written to storage.
    pub disk_write_bytes: u64,
    pub context_switches: u64,
}

impl Usage {
    /// Returns the CPU time used since `before`, in microseconds. The subtraction saturates,
    /// because a dead process reports its time only in clock ticks, which may be less than the
    /// precise time in `before`.
    pub fn cpu_since(&self, before: &Usage) -> u64 {
        self.cpu_us.saturating_sub(before.cpu_us)
    }

    pub fn sum<'a>(usages: impl Iterator<Item = &'a Usage>) -> Usage {
        usages.fold(Usage::default(), |total, usage| Usage {
            cpu_us: total.cpu_us + usage.cpu_us,
            rss_kb: total.rss_kb + usage.rss_kb,
            disk_write_bytes: total.disk_write_bytes + usage.disk_write_bytes,
            context_switches: total.context_switches + usage.context_switches,
        })
    }
}

/// Returns the resource usage of a process, or `None` if it does not exist or its `/proc` files are
/// unreadable.
pub fn usage(pid: u32) -> Option<Usage> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let mut usage = Usage { cpu_us: cpu_us(&stat)?, ..Usage::default() };
    usage.rss_kb = parse_field(&read(format!("/proc/{pid}/status")), "VmRSS:");

    // Sum over all threads, because the process-level files count only the main thread.
    let mut run_time_ns = 0;
    for task in fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten() {
        let schedstat = read(task.path().join("schedstat"));
        let status = read(task.path().join("status"));
        run_time_ns += schedstat.split(' ').next().and_then(|ns| ns.parse().ok()).unwrap_or(0u64);
        usage.context_switches += parse_field(&status, "voluntary_ctxt_switches:")
            + parse_field(&status, "nonvoluntary_ctxt_switches:");
    }
    // Take the larger of the two CPU times. The one from `schedstat` has nanosecond precision, but
    // only the one from `stat` includes threads that have exited.
    usage.cpu_us = usage.cpu_us.max(run_time_ns / 1000);

    let io_stats = read(format!("/proc/{pid}/io"));
    usage.disk_write_bytes = parse_field(&io_stats, "write_bytes:")
        .saturating_sub(parse_field(&io_stats, "cancelled_write_bytes:"));
    Some(usage)
}

/// A zombie whose threads have all ended does not count, because it has released its ports and
/// files.
pub fn is_running(pid: u32) -> bool {
    let status = read(format!("/proc/{pid}/status"));
    let Some(state) = first_word_after(&status, "State:") else { return false };
    state != "Z" || first_word_after(&status, "Threads:") != Some("1")
}

/// Returns the sum of user and system time from the text of `/proc/PID/stat`. The process name may
/// contain spaces, so the fields are counted from the parenthesis that closes the name.
fn cpu_us(stat: &str) -> Option<u64> {
    let fields: Vec<&str> = stat[stat.rfind(')')? + 1..].split_whitespace().collect();
    let ticks: u64 = fields.get(11)?.parse::<u64>().ok()? + fields.get(12)?.parse::<u64>().ok()?;
    Some(ticks * 1_000_000 / TICKS_PER_SECOND)
}

/// Returns the trimmed contents of a file, or an empty string if the file cannot be read.
pub fn read(path: impl AsRef<Path>) -> String {
    fs::read_to_string(path).unwrap_or_default().trim().to_string()
}

/// Finds the line that begins with `label`, and returns the word that follows the label.
pub fn first_word_after<'a>(text: &'a str, label: &str) -> Option<&'a str> {
    text.lines().find_map(|line| line.strip_prefix(label))?.split_whitespace().next()
}

fn parse_field(text: &str, label: &str) -> u64 {
    first_word_after(text, label).and_then(|number| number.parse().ok()).unwrap_or(0)
}

/// Machine-wide counters since boot: the I/O of one disk and of the loopback interface, and stolen
/// CPU time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineStats {
    pub disk_writes: u64,
    pub disk_write_bytes: u64,
    /// The number of flushes of the disk's write cache. Disks without Force Unit Access (FUA) need
    /// them to make writes durable.
    pub disk_flushes: u64,
    pub loopback_bytes: u64,
    /// CPU time that the hypervisor gave to other guests, summed over all cores.
    pub stolen_us: u64,
    /// The CPU time of all processes, summed over all cores.
    pub busy_us: u64,
    pub free_page_reports: u64,
    pub cores: usize,
    /// Whether the disk's counters are known.
    pub has_disk: bool,
}

impl MachineStats {
    /// Reads the current counters. `disk` is a device number from `device_id`.
    pub fn now(disk: Option<&str>) -> MachineStats {
        let disk_stat =
            disk.map(|disk| read(format!("/sys/dev/block/{disk}/stat"))).unwrap_or_default();
        let fields = Vec::from_iter(disk_stat.split_whitespace());
        let field =
            |index: usize| fields.get(index).and_then(|word| word.parse().ok()).unwrap_or(0u64);
        let stat = read("/proc/stat");

        MachineStats {
            disk_writes: field(4),
            disk_write_bytes: field(6) * 512,
            disk_flushes: field(15),
            loopback_bytes: parse_field(&read("/proc/net/dev").replace("lo:", "\nlo: "), "lo:"),
            stolen_us: stolen_us(&stat),
            busy_us: busy_us(&stat),
            free_page_reports: free_page_reports().unwrap_or(0),
            cores: stat.matches("\ncpu").count(),
            has_disk: disk.is_some(),
        }
    }

    pub fn since(&self, before: &MachineStats) -> MachineStats {
        self.combine(before, u64::saturating_sub)
    }

    /// Adds the counters of another machine.
    pub fn plus(self, other: MachineStats) -> MachineStats {
        let cores = self.cores + other.cores;
        let has_disk = self.has_disk || other.has_disk;
        MachineStats { cores, has_disk, ..self.combine(&other, u64::saturating_add) }
    }

    fn combine(&self, other: &MachineStats, operation: fn(u64, u64) -> u64) -> MachineStats {
        MachineStats {
            disk_writes: operation(self.disk_writes, other.disk_writes),
            disk_write_bytes: operation(self.disk_write_bytes, other.disk_write_bytes),
            disk_flushes: operation(self.disk_flushes, other.disk_flushes),
            loopback_bytes: operation(self.loopback_bytes, other.loopback_bytes),
            stolen_us: operation(self.stolen_us, other.stolen_us),
            busy_us: operation(self.busy_us, other.busy_us),
            free_page_reports: operation(self.free_page_reports, other.free_page_reports),
            ..*self
        }
    }
}

/// Parses the steal time, which is the eighth number in the first line of `/proc/stat`.
pub fn stolen_us(stat: &str) -> u64 {
    let ticks =
        stat.lines().next().and_then(|line| line.split_whitespace().nth(8)?.parse::<u64>().ok());
    ticks.unwrap_or(0) * 1_000_000 / TICKS_PER_SECOND
}

/// Adds the first three numbers of `/proc/stat`: the user, nice and system time.
fn busy_us(stat: &str) -> u64 {
    let fields = stat.split_whitespace().skip(1).take(3);
    let ticks: u64 = fields.filter_map(|field| field.parse::<u64>().ok()).sum();
    ticks * 1_000_000 / TICKS_PER_SECOND
}

/// Returns how often the kernel has returned free memory to its hypervisor, or `None` if it never
/// does. The balloon driver receives an interrupt for each report.
pub fn free_page_reports() -> Option<u64> {
    parse_free_page_reports(&read("/proc/interrupts"))
}

fn parse_free_page_reports(interrupts: &str) -> Option<u64> {
    let line = interrupts.lines().find(|line| line.ends_with("-reporting_vq"))?;
    Some(line.split_whitespace().skip(1).map_while(|word| word.parse::<u64>().ok()).sum())
}

/// The requests of one block device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskRequests {
    /// Reads and writes since the boot. The kernel counts a flush as a write.
    pub completed: u64,
    pub in_flight: u64,
}

/// Returns the requests of each block device.
pub fn disk_requests() -> Vec<DiskRequests> {
    read("/proc/diskstats").lines().filter_map(parse_disk_requests).collect()
}

fn parse_disk_requests(line: &str) -> Option<DiskRequests> {
    let field = |index| line.split_whitespace().nth(index)?.parse::<u64>().ok();
    Some(DiskRequests { completed: field(3)? + field(7)?, in_flight: field(11)? })
}

/// Returns the `major:minor` number of the disk that holds `path`, or `None` if the file system is
/// in memory or spans several disks.
pub fn device_id(path: &Path) -> Option<String> {
    let device = fs::metadata(path).ok()?.dev();
    let name = format!("{}:{}", rustix::fs::major(device), rustix::fs::minor(device));
    Path::new(&format!("/sys/dev/block/{name}/stat")).exists().then_some(name)
}

/// Returns the CPU time of this process in microseconds.
pub fn process_cpu_us() -> u64 {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    time.tv_sec as u64 * 1_000_000 + time.tv_nsec as u64 / 1_000
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_name_with_spaces_does_not_shift_the_fields() {
        let stat = "42 (a) b) S 1 42 42 0 -1 4194304 100 0 0 0 250 50 0 0 20 0 3 0 100 1000 10";
        assert_eq!(cpu_us(stat), Some(3_000_000));
    }

    #[test]
    fn steal_time_is_the_eighth_field() {
        assert_eq!(stolen_us("cpu  9 8 7 6 5 4 3 2 1 0\ncpu0 1 1 1 1 1 1 1 1 1 1\n"), 20_000);
        assert_eq!(stolen_us(""), 0);
    }

    #[test]
    fn free_page_reports_are_summed_over_the_cpus() {
        let stats = " 31:  0  593  PCI-MSIX-0000:00:01.0  3-edge  virtio0-stats\n";
        let reports = " 32:  530  2  PCI-MSIX-0000:00:01.0  4-edge  virtio0-reporting_vq\n";
        assert_eq!(parse_free_page_reports(&[stats, reports].concat()), Some(532));
        assert_eq!(parse_free_page_reports(stats), None);
    }

    #[test]
    fn a_disk_has_completed_its_reads_and_writes() {
        let line = " 254  0 vda 500 93 4008 89 1100 576 9124 867 2 166 1035 69 74 2447 22 338 56";
        assert_eq!(parse_disk_requests(line), Some(DiskRequests { completed: 1600, in_flight: 2 }));
    }

    #[test]
    fn the_statistics_of_this_process_are_readable() {
        let own_usage = usage(std::process::id()).expect("this process exists");
        assert!(own_usage.rss_kb > 100 && own_usage.context_switches > 0, "{own_usage:?}");
        assert_eq!(usage(u32::MAX), None);
    }
}
