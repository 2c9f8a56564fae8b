//! Checks the host's clock, io_uring and limits.

use quorate_runtime as runtime;
use quorate_runtime::Runtime;
use quorate_server::config::Config;

use super::report::Report;

pub fn check_clock(report: &mut Report) {
    // SAFETY: all zeros are a valid `timex` that requests no adjustment. The kernel fills in the
    // struct.
    let (state, timex) = unsafe {
        let mut timex: libc::timex = std::mem::zeroed();
        (libc::adjtimex(&mut timex), timex)
    };

    if state == libc::TIME_ERROR || timex.status & libc::STA_UNSYNC != 0 {
        let remedy = "Run chrony or systemd-timesyncd: certificate checks and timestamps depend on \
            the clock. For a container, run it on the host.";
        report.warn("clock", "this host's clock is not synchronised", remedy);
    } else {
        report.ok(
            "clock",
            format!("it is synchronised, to {} ms at the worst", timex.maxerror / 1000),
        );
    }
}

pub fn check_io_uring(config: &Config, report: &mut Report) {
    match quorate_server::probe_ring() {
        _ if config.runtime == Some(Runtime::Epoll) => {
            report.ok("io_uring", "it is disabled (--runtime epoll)")
        }
        Err(error) => {
            let severity = if config.runtime.is_none() { "warning" } else { "critical" };
            report.error("io_uring", severity, &error);
        }
        Ok(()) => {
            let describe = |(feature, since, is_supported): (&str, &str, bool)| match is_supported {
                true => format!("with {feature}"),
                false => format!("without {feature} (Linux {since})"),
            };
            report.ok(
                "io_uring",
                format!("allowed, {}", runtime::ring_features().map(describe).join(", ")),
            );
        }
    }
}

/// Checks the resource limits. If the node is running, reads the limits of its process, because a
/// service's limits differ from a shell's.
pub fn check_limits(config: &Config, node_pid: Option<u32>, report: &mut Report) {
    let process = node_pid.map_or("self".into(), |pid| pid.to_string());
    let text = std::fs::read_to_string(format!("/proc/{process}/limits")).unwrap_or_default();
    let process = if node_pid.is_some() { "the node" } else { "a node that is started from here" };

    check_open_files(config, &text, process, report);
    if config.runtime != Some(Runtime::Epoll) {
        check_locked_memory(config, &text, process, report);
    }
}

/// `limits` is the text of `/proc/PID/limits`, and `process` names that process in messages.
fn check_open_files(config: &Config, limits: &str, process: &str, report: &mut Report) {
    let files_needed = quorate_server::recommended_file_limit(config);
    match hard_limit(limits, "Max open files") {
        Some(limit) if limit < files_needed => report.warn(
            "open files",
            format!(
                "{process} may have {limit} open, but needs {files_needed} for its connection \
                limit"
            ),
            format!(
                "Raise the limit by `ulimit -Hn {files_needed}` (LimitNOFILE= in a systemd \
                unit), or lower --max-connections."
            ),
        ),
        Some(limit) => report.ok(
            "open files",
            format!("{process} may have {limit} open, {files_needed} are enough"),
        ),
        None => {
            report.info("open files", "the limit cannot be read", "Run this as the node's user.")
        }
    }
}

fn check_locked_memory(config: &Config, limits: &str, process: &str, report: &mut Report) {
    let locked_bytes = quorate_server::locked_bytes(config.loops.len()) as u64;
    let locked_kib = locked_bytes.div_ceil(1024);

    match hard_limit(limits, "Max locked memory") {
        Some(limit) if limit < locked_bytes => report.critical(
            "locked memory",
            format!("{process} may lock {} KiB, and io_uring needs {locked_kib}", limit / 1024),
            format!(
                "Raise the limit by `ulimit -l {locked_kib}` (LimitMEMLOCK= in a systemd \
                unit), or lower --cores."
            ),
        ),
        Some(_) => report.ok(
            "locked memory",
            format!("{process} may lock the {locked_kib} KiB that io_uring needs"),
        ),
        None => {
            report.info("locked memory", "the limit cannot be read", "Run this as the node's user.")
        }
    }
}

/// Parses the hard limit called `name` from the text of `/proc/PID/limits`.
fn hard_limit(text: &str, name: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix(name))?;
    match line.split_whitespace().nth(1)? {
        "unlimited" => Some(u64::MAX),
        number => number.parse().ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hard_limits_are_read() {
        let text = "Limit                     Soft Limit           Hard Limit           Units     \
            \n\
            Max open files            1024                 524288               files     \n\
            Max locked memory         8388608              unlimited            bytes     \n";
        assert_eq!(hard_limit(text, "Max open files"), Some(524_288));
        assert_eq!(hard_limit(text, "Max locked memory"), Some(u64::MAX));
        assert_eq!(hard_limit(text, "Max nothing"), None);
    }
}
