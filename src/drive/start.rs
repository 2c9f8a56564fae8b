//! Checks before anything runs that the machine has what the server needs. Errors say what to do.

use std::io;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::path::Path;
use std::sync::Arc;

use quorate_base::ports::{DiskFault, Listener};
use quorate_doors::{self as doors, Host};
use quorate_journal::OpenError;
use quorate_pipeline::peer::Secrets;
use quorate_tls as tls;

use crate::config::{BadConfig, Config, Runtime};
use crate::dir::{DirError, after_the_dead};
use crate::serve::random;
use crate::setup::PEERS_MAX;
use crate::{clock, kernel, probes, reload::Reloader};

/// Why the server does not start: what failed, where, and what to do next.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(
        "io_uring is switched off on this machine (kernel.io_uring_disabled = {setting}); \
         allow it with `sysctl kernel.io_uring_disabled=0`"
    )]
    RingDisabled { setting: String },
    #[error(
        "io_uring is filtered here, as container runtimes do by default ({why}); \
         run with a seccomp profile that allows io_uring_setup, io_uring_enter and io_uring_register"
    )]
    RingFiltered { why: io::Error },
    #[error("Linux {have} lacks required io_uring features ({why}); Linux 6.0 or newer has them")]
    RingOld { have: String, why: io::Error },
    #[error("cannot create an io_uring: {why}; see the kernel's log")]
    Ring { why: io::Error },
    #[error(
        "io_uring needs {need_kib} KiB of locked memory for {loops} loops, the limit is {have_kib}; raise it with \
         `ulimit -l {need_kib}` (LimitMEMLOCK= in a systemd unit) or lower --cores"
    )]
    Memlock { loops: usize, have_kib: u64, need_kib: u64 },
    #[error(
        "port {at} of the {door} door is taken; find the process with `ss -lntup sport = :{}`, or pass another --{door}", .at.port()
    )]
    PortTaken { door: &'static str, at: SocketAddr },
    #[error("the {door} door cannot listen at {at}: {why}; pass another --{door}")]
    Listen { door: &'static str, at: SocketAddr, why: io::Error },
    #[error("cannot listen at the socket {}: {why}; check its folder, and that no other server uses it", path.display())]
    ListenUnix { path: std::path::PathBuf, why: io::Error },
    #[error(transparent)]
    Dir(#[from] DirError),
    #[error("{dir}: {why}")]
    Journal { dir: String, why: OpenError },
    #[error("{0}; check the device, then start again")]
    Disk(#[from] DiskFault),
    #[error("cannot determine the free space of {dir}: {why}")]
    Volume { dir: String, why: io::Error },
    #[error(
        "{dir} is limited to {have} MiB, but an empty node needs {needs}: pass --disk {needs}M or more, on a file system with \
         that much free space"
    )]
    TooSmall { dir: String, have: u64, needs: u64 },
    #[error(
        "the secret between members in {file} {why}; make one with `openssl rand -hex 32 >FILE`, the same on every node"
    )]
    Secret { file: String, why: String },
    #[error(transparent)]
    Config(#[from] BadConfig),
    #[error(transparent)]
    Tls(#[from] tls::BadTls),
    #[error("cannot start a thread: {0}; see the limits of this user with `ulimit -u`")]
    Thread(io::Error),
    #[error("{0}")]
    Ended(String),
}

/// The number of receive buffers of each loop. With a ring, where they are locked memory, all `loops` loops share 1 MiB, and each
/// has at least a few.
pub fn buffers(runtime: Runtime, loops: usize) -> u16 {
    let share = if runtime == Runtime::Ring { 128 / loops.max(1) } else { 128 };
    (1 << share.max(1).ilog2()).clamp(8, 128)
}

/// The memory that all rings register or lock: for each loop its queues (56 KiB) and its receive buffers (8 KiB each, 128 over
/// all loops). Log blocks are not registered (see the decision on syncing), and state and lanes are ordinary memory.
pub fn locked_bytes(loops: usize) -> usize {
    loops * kernel::footprint(buffers(Runtime::Ring, loops))
}

/// Open files reserved for peers, the log, snapshots and the admin door.
const FILES_SPARE: u64 = PEERS_MAX as u64 + 256;

/// The default limit of client connections per loop. Consul deployments can have 10,000 blocking queries at one node, so a limit
/// of 10,000 was too low.
const CLIENTS: usize = 50_000;

/// If fewer than these are possible, a warning is logged.
const CLIENTS_FEW: usize = 10_000;

fn files_for(clients: usize, config: &Config) -> u64 {
    (clients * config.loops.len()) as u64 + FILES_SPARE
}

/// The number of open files that a node of this configuration should be allowed.
pub fn files_wanted(config: &Config) -> u64 {
    files_for(config.connections_max.unwrap_or(CLIENTS_FEW), config)
}

/// The number of files that this process may have open.
pub fn files_max() -> u64 {
    limit(libc::RLIMIT_NOFILE).0
}

/// The limit of client connections per loop: the configured number, or fewer if this process may not open so many files.
pub fn clients_max(config: &Config) -> usize {
    let files = files_max();
    let free = files - FILES_SPARE.min(files / 2);
    config.connections_max.unwrap_or(CLIENTS).min(free as usize / config.loops.len())
}

/// Chooses the runtime. Fails if the machine cannot run this configuration, and warns of conditions that make it slow.
pub fn check(config: &Config) -> Result<Runtime, StartError> {
    let runtime = match config.runtime {
        Some(Runtime::Poll) => Runtime::Poll,
        Some(wanted) => check_ring(config.loops.len()).map(|()| wanted)?,
        None => match check_ring(config.loops.len()) {
            Ok(()) => Runtime::Ring,
            Err(why) => {
                tracing::warn!(
                    "{why}. The node uses epoll and threads instead, which takes more CPU per write"
                );
                Runtime::Poll
            }
        },
    };
    let (soft, hard) = limit(libc::RLIMIT_NOFILE);
    let most = files_for(config.connections_max.unwrap_or(CLIENTS), config).min(hard);
    if soft < most {
        set_limit(libc::RLIMIT_NOFILE, most, hard);
    }
    let wanted = files_wanted(config);
    if hard < wanted {
        tracing::warn!(
            "at most {hard} files may be open, so this node accepts fewer clients than configured; raise the limit with \
             `ulimit -Hn {wanted}` (LimitNOFILE= in a systemd unit) or lower --connections"
        );
    }
    if let Some(name) = slow_clock() {
        tracing::warn!(
            "the clock source is {name}, which costs a system call per reading; if the machine's tsc is \
             reliable, boot with clocksource=tsc"
        );
    }
    Ok(runtime)
}

/// The secrets by which members authenticate each other, if the configuration names any.
pub fn secrets(config: &Config) -> Result<Option<Secrets>, StartError> {
    let Some((path, is_optional)) = &config.peer_secret else { return Ok(None) };
    read_secrets(path, |text| Secrets::new(text, *is_optional)).map(Some)
}

/// Replaces the secrets when their file changes.
pub fn secrets_again(config: &Config, secrets: &Secrets) -> Option<Reloader> {
    let (path, secrets) = (config.peer_secret.as_ref()?.0.clone(), secrets.clone());
    Some(Reloader::new(vec![path.clone()], move || {
        let count = read_secrets(&path, |text| secrets.replace(text)).map_err(|why| why.to_string())?;
        tracing::info!("read again: {}, {count} secret(s) between members", path.display());
        Ok(())
    }))
}

fn read_secrets<T>(path: &Path, parse: impl FnOnce(&[u8]) -> Result<T, String>) -> Result<T, StartError> {
    let text = std::fs::read(path).map_err(|why| format!("cannot be read: {why}"));
    let file = || path.display().to_string();
    text.and_then(|text| parse(&text)).map_err(|why| StartError::Secret { file: file(), why })
}

/// The services that the process provides to doors.
pub fn host(lanes: usize) -> Host {
    let read =
        |file: &Path| std::fs::read(file).map_err(|why| format!("{} cannot be read: {why}", file.display()));
    // SAFETY: no pointers.
    let stop = || _ = unsafe { libc::kill(libc::getpid(), libc::SIGTERM) };
    Host {
        lanes,
        now: clock::now(),
        wall_ms: clock::wall_ms,
        random,
        stop,
        reload: crate::reload::ask,
        probe: probes::start,
        read,
        exchange: None,
        forwarded: Default::default(),
    }
}

/// Checks that the kernel grants one ring per loop.
fn check_ring(loops: usize) -> Result<(), StartError> {
    probe_ring()?;
    check_locked_memory(loops)
}

/// Checks that the kernel grants a ring at all.
pub fn probe_ring() -> Result<(), StartError> {
    let Err(why) = kernel::probe() else { return Ok(()) };
    let setting = std::fs::read_to_string("/proc/sys/kernel/io_uring_disabled").unwrap_or_default();
    let setting = setting.trim();
    Err(match why.raw_os_error() {
        Some(libc::EPERM) if !matches!(setting, "" | "0") => {
            StartError::RingDisabled { setting: setting.to_owned() }
        }
        Some(libc::EPERM | libc::EACCES) => StartError::RingFiltered { why },
        // Old kernels return the same errors as seccomp filters that pretend to be old: the release tells them apart.
        Some(libc::ENOSYS | libc::EINVAL) => {
            let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
            let have = release.trim().to_owned();
            let major = have.split('.').next().and_then(|n| n.parse::<u32>().ok());
            if major.is_some_and(|major| major < 6) {
                StartError::RingOld { have, why }
            } else {
                StartError::RingFiltered { why }
            }
        }
        _ => StartError::Ring { why },
    })
}

fn check_locked_memory(loops: usize) -> Result<(), StartError> {
    let need = locked_bytes(loops) as u64;
    let (soft, hard) = limit(libc::RLIMIT_MEMLOCK);
    if hard < need {
        return Err(StartError::Memlock { loops, have_kib: hard >> 10, need_kib: need.div_ceil(1024) });
    }
    if soft < need {
        set_limit(libc::RLIMIT_MEMLOCK, hard, hard);
    }
    Ok(())
}

#[derive(Debug)]
pub struct Listeners {
    pub doors: Vec<(Listener, TcpListener)>,
    /// At the same ports, for doors that also take datagrams.
    pub datagrams: Vec<(Listener, UdpSocket)>,
    pub admin: Option<TcpListener>,
}

/// Opens all listeners of a configuration, or returns the first error. A door that is on by default and whose port is taken is
/// removed from the configuration.
pub fn listen(config: &mut Config) -> Result<Listeners, StartError> {
    let mut listeners = Listeners { doors: Vec::new(), datagrams: Vec::new(), admin: None };
    for (door, at) in std::mem::take(&mut config.listen) {
        let Some(listener) = bind_or_yield(config, door_name(door), at)? else { continue };
        if doors::listener(door).is_some_and(|spec| spec.datagrams) {
            let at = listener.local_addr().unwrap_or(at);
            listeners.datagrams.push((door, bind(door_name(door), at, UdpSocket::bind)?));
        }
        listeners.doors.push((door, listener));
        config.listen.push((door, at));
    }
    for (door, path) in &config.listen_unix {
        let listen = || match config.runtime {
            Some(crate::config::Runtime::Glommio) => {
                Err(io::Error::other("the runtime glommio has no Unix sockets"))
            }
            _ => crate::socket::listen_unix(path),
        };
        let bound = after_the_dead(listen, is_taken)
            .map_err(|why| StartError::ListenUnix { path: path.clone(), why })?;
        listeners.doors.push((*door, bound));
    }
    if let Some(at) = config.admin {
        listeners.admin = bind_or_yield(config, "admin", at)?;
        config.admin = listeners.admin.is_some().then_some(at);
    }
    Ok(listeners)
}

/// `None`: the port is taken, and the door is on only by default.
fn bind_or_yield(
    config: &Config,
    door: &'static str,
    at: SocketAddr,
) -> Result<Option<TcpListener>, StartError> {
    match bind(door, at, TcpListener::bind) {
        Err(StartError::PortTaken { .. }) if config.unasked.contains(&at) => {
            tracing::warn!(
                "starting without the {door} door: {at} is taken; pass --{door} ADDRESS:PORT to enable it"
            );
            Ok(None)
        }
        bound => bound.map(Some),
    }
}

fn bind<T>(
    door: &'static str,
    at: SocketAddr,
    open: impl Fn(SocketAddr) -> io::Result<T>,
) -> Result<T, StartError> {
    after_the_dead(|| open(at), is_taken).map_err(|why| match why.kind() {
        io::ErrorKind::AddrInUse => StartError::PortTaken { door, at },
        _ => StartError::Listen { door, at, why },
    })
}

fn is_taken<T>(bound: &io::Result<T>) -> bool {
    bound.as_ref().is_err_and(|why| why.kind() == io::ErrorKind::AddrInUse)
}

pub fn door_name(at: Listener) -> &'static str {
    doors::listener(at).map_or("peer", |spec| spec.name)
}

/// Returns the clock source's name if reading it takes a system call.
fn slow_clock() -> Option<Arc<str>> {
    let path = "/sys/devices/system/clocksource/clocksource0/current_clocksource";
    let name = std::fs::read_to_string(path).ok()?;
    let fast = ["tsc", "kvm-clock", "hyperv_clocksource_tsc_page", "arch_sys_counter"];
    (!fast.contains(&name.trim())).then(|| name.trim().into())
}

/// Returns the soft and the hard limit.
fn limit(which: libc::__rlimit_resource_t) -> (u64, u64) {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: the kernel fills the struct that the pointer refers to.
    assert_eq!(unsafe { libc::getrlimit(which, &mut limit) }, 0);
    (limit.rlim_cur, limit.rlim_max)
}

fn set_limit(which: libc::__rlimit_resource_t, soft: u64, hard: u64) {
    let limit = libc::rlimit { rlim_cur: soft, rlim_max: hard };
    // SAFETY: the kernel reads the struct. Raising the soft limit to the hard one is always allowed.
    unsafe { libc::setrlimit(which, &limit) };
}

#[cfg(test)]
mod tests {
    use quorate_pipeline::layout::{Pin, layout};

    use super::*;
    use crate::config::Args;

    #[test]
    fn locked_memory_is_within_two_mebibytes() {
        for cores in [1, 2, 4, 8, 16] {
            let loops = layout(cores, cores, Pin::Auto).len();
            assert!(locked_bytes(loops) <= 2 << 20, "{cores} cores: {}", locked_bytes(loops));
        }
    }

    #[test]
    fn a_taken_port_names_its_door() {
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let at = taken.local_addr().unwrap();
        let mut args = Args { admin: Some(([127, 0, 0, 1], 0).into()), ..Args::default() };
        args.doors.native.native = Some(at);
        let error = listen(&mut args.check(1).unwrap()).unwrap_err();
        let text = error.to_string();
        assert!(text.contains("native door is taken") && text.contains("--native"), "{text}");
    }

    #[test]
    fn this_machine_passes_the_startup_checks() {
        check(&Args::default().check(2).unwrap()).unwrap();
    }
}
