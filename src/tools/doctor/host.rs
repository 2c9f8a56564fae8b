//! Checks the host's clock, io_uring and limits.

use quorate_drive as drive;
use quorate_drive::config::{Config, Runtime};

use super::Report;

pub fn clock(report: &mut Report) {
    // SAFETY: all zeros are a valid `timex` that asks for no change; the kernel fills it.
    let (state, about) = unsafe {
        let mut about: libc::timex = std::mem::zeroed();
        (libc::adjtimex(&mut about), about)
    };
    if state == libc::TIME_ERROR || about.status & libc::STA_UNSYNC != 0 {
        let remedy = "Run chrony or systemd-timesyncd: certificate checks and timestamps depend on the clock. For a container, \
            run it on the host.";
        report.warn("clock", "this host's clock is not synchronised", remedy);
    } else {
        report.good("clock", format!("it is synchronised, to {} ms at the worst", about.maxerror / 1000));
    }
}

pub fn ring(config: &Config, report: &mut Report) {
    match drive::probe_ring() {
        _ if config.runtime == Some(Runtime::Poll) => {
            report.good("io_uring", "it is disabled (--runtime poll)")
        }
        Err(why) => {
            let grade = if config.runtime.is_none() { "warning" } else { "bad" };
            report.error("io_uring", grade, &why);
        }
        Ok(()) => {
            let part = |(what, since, has): (&str, &str, bool)| match has {
                true => format!("with {what}"),
                false => format!("without {what} (Linux {since})"),
            };
            report.good("io_uring", format!("allowed, {}", drive::ring_extras().map(part).join(", ")));
        }
    }
}

/// Checks the limits of the node's process, if it runs: a service has other limits than a shell.
pub fn limits(config: &Config, running: Option<u32>, report: &mut Report) {
    let whose = running.map_or("self".into(), |pid| pid.to_string());
    let text = std::fs::read_to_string(format!("/proc/{whose}/limits")).unwrap_or_default();
    let whose = if running.is_some() { "the node" } else { "a node that is started from here" };
    let files = drive::files_wanted(config);
    match hard(&text, "Max open files") {
        Some(have) if have < files => report.warn(
            "open files",
            format!("{whose} may have {have} open, but needs {files} for its connection limit"),
            format!("Raise the limit by `ulimit -Hn {files}` (LimitNOFILE= in a systemd unit), or lower --connections."),
        ),
        Some(have) => report.good("open files", format!("{whose} may have {have} open, {files} are enough")),
        None => report.note("open files", "the limit cannot be read", "Run this as the node's user."),
    }
    let locked = drive::locked_bytes(config.loops.len()) as u64;
    let kib = locked.div_ceil(1024);
    match hard(&text, "Max locked memory") {
        _ if config.runtime == Some(Runtime::Poll) => {}
        Some(have) if have < locked => report.bad(
            "locked memory",
            format!("{whose} may lock {} KiB, and io_uring needs {kib}", have / 1024),
            format!(
                "Raise the limit by `ulimit -l {kib}` (LimitMEMLOCK= in a systemd unit), or lower --cores."
            ),
        ),
        Some(_) => {
            report.good("locked memory", format!("{whose} may lock the {kib} KiB that io_uring needs"))
        }
        None => report.note("locked memory", "the limit cannot be read", "Run this as the node's user."),
    }
}

/// The hard limit of this name in `/proc/PID/limits`.
fn hard(text: &str, name: &str) -> Option<u64> {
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
        let text = "Limit                     Soft Limit           Hard Limit           Units     \n\
                    Max open files            1024                 524288               files     \n\
                    Max locked memory         8388608              unlimited            bytes     \n";
        assert_eq!(hard(text, "Max open files"), Some(524_288));
        assert_eq!(hard(text, "Max locked memory"), Some(u64::MAX));
        assert_eq!(hard(text, "Max nothing"), None);
    }
}
