//! Startup checks that the machine meets the server's requirements. Each error message suggests a
//! fix.

use std::io;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::path::Path;
use std::sync::Arc;

use quorate_api::door::Host;
use quorate_base::channel::ChannelWaker;
use quorate_base::ports::Listener;
use quorate_pipeline::layout;
use quorate_pipeline::peer::Secrets;
use quorate_runtime::dir::retry_while_busy;
use quorate_runtime::entropy::random;
use quorate_runtime::{LoopWaker, Runtime, clock, descriptors};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::config::Config;
use crate::reload::Reloader;
use crate::start_error::StartError;

/// Returns the number of receive buffers per loop. With io_uring, the buffers are locked memory, so
/// all loops together get 1 MiB, but each loop gets at least 8 buffers.
pub fn buffer_count(runtime: Runtime, loop_count: usize) -> u16 {
    let buffers_per_loop = if runtime == Runtime::IoUring { 128 / loop_count.max(1) } else { 128 };
    (1 << buffers_per_loop.max(1).ilog2()).clamp(8, 128)
}

/// Returns the bytes of memory that the io_uring instances of `loop_count` loops lock. Each loop
/// needs its queues (56 KiB) and its receive buffers (see `buffer_count`). All other memory,
/// including the log's blocks, is not locked.
pub fn locked_bytes(loop_count: usize) -> usize {
    loop_count * quorate_runtime::ring_footprint(buffer_count(Runtime::IoUring, loop_count))
}

/// The default limit of client connections. This limit leaves room for the 10,000 blocking queries
/// that a Consul deployment can have at one node.
const DEFAULT_CLIENTS_MAX: usize = 50_000;

/// At startup, the node logs a warning if the limit of open files allows fewer than this many
/// client connections.
const CLIENTS_WARN_THRESHOLD: usize = 10_000;

/// Returns the recommended limit of open files for a node with this configuration.
pub fn recommended_file_limit(config: &Config) -> u64 {
    descriptors::file_limit_for(config.connections_max.unwrap_or(CLIENTS_WARN_THRESHOLD))
}

/// Returns the number of files that this process may have open.
pub fn files_max() -> u64 {
    soft_limit(Resource::Nofile)
}

/// Returns the limit of client connections: the configured number, or fewer if the limit of open
/// files is too low for it.
pub fn clients_max(config: &Config) -> usize {
    let configured_max = config.connections_max.unwrap_or(DEFAULT_CLIENTS_MAX);
    configured_max.min(descriptors::clients_within(hard_limit(Resource::Nofile)))
}

/// Each edge has caches and buffers of its own, and its share of the clients' memory must hold
/// several of the largest requests.
const MEMORY_PER_EDGE: u64 = 256 << 20;
/// An edge needs this many slots to evict connections fairly during a flood.
const CLIENTS_PER_EDGE_MIN: usize = 64;

/// Removes the edges from the layout for which the node has too little memory or too few
/// connections. Returns a note for the operator if it has removed any.
pub fn limit_edges(config: &mut Config) -> Option<String> {
    let memory_bytes = config.memory_limit.unwrap_or_else(quorate_runtime::budget::default);
    let max_by_memory = (memory_bytes / MEMORY_PER_EDGE) as usize;
    let max_by_clients = clients_max(config) / CLIENTS_PER_EDGE_MIN;
    let edges_max = max_by_memory.min(max_by_clients).max(1);

    let edge_count = layout::edge_count(&config.loops);
    if edge_count <= edges_max {
        return None;
    }

    layout::truncate_edges(&mut config.loops, edges_max);
    Some(format!(
        "{edges_max} instead of {edge_count} threads serve clients, because each needs {}M of \
         --memory and {CLIENTS_PER_EDGE_MIN} of --max-connections",
        MEMORY_PER_EDGE >> 20
    ))
}

/// Chooses the runtime. Fails if the machine cannot run this configuration, and warns of conditions
/// that make it slow.
pub fn check_host(config: &Config) -> Result<Runtime, StartError> {
    let runtime = choose_runtime(config)?;
    raise_file_limit(config)?;

    if let Some(name) = slow_clock_source() {
        tracing::warn!(
            "the clock source is {name}, which costs a system call per reading; if the machine's \
             tsc is reliable, boot with clocksource=tsc"
        );
    }
    Ok(runtime)
}

fn choose_runtime(config: &Config) -> Result<Runtime, StartError> {
    if config.runtime == Some(Runtime::Epoll) {
        return Ok(Runtime::Epoll);
    }

    match (check_ring(config.loops.len()), config.runtime) {
        (Ok(()), runtime) => Ok(runtime.unwrap_or(Runtime::IoUring)),
        (Err(error), Some(_)) => Err(error),
        (Err(error), None) => {
            tracing::warn!(
                "{error}. The node uses epoll and threads instead, which takes more CPU per write"
            );
            Ok(Runtime::Epoll)
        }
    }
}

/// Raises the limit of open files as far as possible, and checks that it suffices.
fn raise_file_limit(config: &Config) -> Result<(), StartError> {
    let limit = hard_limit(Resource::Nofile);
    set_soft_limit(Resource::Nofile, limit);
    descriptors::set_file_limit(files_max());

    let recommended_limit = recommended_file_limit(config);
    if limit < descriptors::FILE_LIMIT_MIN {
        return Err(StartError::FileLimit { limit, recommended_limit });
    }
    if limit < recommended_limit {
        tracing::warn!(
            "at most {limit} files may be open, so this node accepts fewer clients than \
             configured; raise the limit with `ulimit -Hn {recommended_limit}` (LimitNOFILE= in a \
             systemd unit) or lower --max-connections"
        );
    }
    Ok(())
}

/// Loads the shared secrets with which members authenticate each other, if any are configured.
pub fn load_secrets(config: &Config) -> Result<Option<Secrets>, StartError> {
    let Some((path, is_optional)) = &config.peer_secret else { return Ok(None) };
    read_secrets(path, |text| Secrets::new(text, *is_optional)).map(Some)
}

/// Returns a `Reloader` that replaces the secrets when their file changes.
pub fn secrets_reloader(config: &Config, secrets: &Secrets) -> Option<Reloader> {
    let (path, _) = config.peer_secret.clone()?;
    let secrets = secrets.clone();
    Some(Reloader::new(vec![path.clone()], move || -> Result<(), StartError> {
        let count = read_secrets(&path, |text| secrets.replace(text))?;
        tracing::info!("reloaded: {}, {count} peer secret(s)", path.display());
        Ok(())
    }))
}

fn read_secrets<T, E: ToString>(
    path: &Path,
    parse: impl FnOnce(&[u8]) -> Result<T, E>,
) -> Result<T, StartError> {
    let secret_error = |reason| StartError::Secret { file: path.display().to_string(), reason };
    let text =
        std::fs::read(path).map_err(|error| secret_error(format!("cannot be read: {error}")))?;
    parse(&text).map_err(|error| secret_error(error.to_string()))
}

/// Returns the services, such as clocks and file access, that the process provides to the doors.
pub fn host(edge_wakers: Vec<Arc<LoopWaker>>) -> Host {
    let read = |file: &Path| {
        std::fs::read(file).map_err(|error| format!("{} cannot be read: {error}", file.display()))
    };

    Host {
        edge_count: edge_wakers.len(),
        wake_edges: Arc::new(move || edge_wakers.iter().for_each(|waker| waker.wake())),
        now: clock::now(),
        wall_ms: clock::wall_ms,
        random,
        stop: quorate_runtime::threads::request_stop,
        reload: crate::reload::request,
        read_file: read,
        forward_budget: Default::default(),
        services: Default::default(),
    }
}

/// Checks that io_uring is available and that the locked memory limit allows one ring per loop.
fn check_ring(loops: usize) -> Result<(), StartError> {
    probe_ring()?;

    let required_bytes = locked_bytes(loops) as u64;
    let limit = hard_limit(Resource::Memlock);
    if limit < required_bytes {
        let required_kib = required_bytes.div_ceil(1024);
        return Err(StartError::Memlock { loops, limit_kib: limit >> 10, required_kib });
    }

    if soft_limit(Resource::Memlock) < required_bytes {
        set_soft_limit(Resource::Memlock, limit);
    }
    Ok(())
}

/// Checks that io_uring is available, and diagnoses the cause if it is not.
pub fn probe_ring() -> Result<(), StartError> {
    quorate_runtime::probe_ring().map_err(diagnose_ring_error)
}

fn diagnose_ring_error(error: io::Error) -> StartError {
    let setting = read_kernel_setting("io_uring_disabled");
    let is_disabled = !matches!(setting.as_str(), "" | "0");

    match error.raw_os_error() {
        Some(libc::EPERM) if is_disabled => StartError::RingDisabled { setting },
        Some(libc::EPERM | libc::EACCES) => StartError::RingFiltered { error },
        // Seccomp filters can return the same errors as old kernels. The kernel release
        // distinguishes the two cases.
        Some(libc::ENOSYS | libc::EINVAL) => {
            let release = read_kernel_setting("osrelease");
            let major = release.split('.').next().and_then(|n| n.parse::<u32>().ok());
            if major.is_some_and(|major| major < 6) {
                StartError::KernelTooOld { release, error }
            } else {
                StartError::RingFiltered { error }
            }
        }
        _ => StartError::Ring { error },
    }
}

/// Returns the value of the sysctl `kernel.NAME`, or an empty string if it cannot be read.
fn read_kernel_setting(name: &str) -> String {
    let text = std::fs::read_to_string(format!("/proc/sys/kernel/{name}")).unwrap_or_default();
    text.trim().to_owned()
}

#[derive(Debug)]
pub struct Listeners {
    pub doors: Vec<(Listener, TcpListener)>,
    /// UDP sockets on the same ports, for doors that also accept datagrams.
    pub datagrams: Vec<(Listener, UdpSocket)>,
    pub admin: Option<TcpListener>,
}

/// Opens all listeners of a configuration, or returns the first error. Removes an optional listener
/// from the configuration if its port is in use.
pub fn listen(config: &mut Config) -> Result<Listeners, StartError> {
    let mut listeners = Listeners { doors: Vec::new(), datagrams: Vec::new(), admin: None };

    for (door, address) in std::mem::take(&mut config.listen) {
        let name = config.listener_name(door);
        let Some(listener) = bind_or_skip(config, name, address)? else { continue };
        if config.registry.protocols.listener(door).is_some_and(|spec| spec.datagrams) {
            let address = listener.local_addr().unwrap_or(address);
            listeners.datagrams.push((door, bind(name, address, UdpSocket::bind)?));
        }
        listeners.doors.push((door, listener));
        config.listen.push((door, address));
    }

    for (door, path) in &config.listen_unix {
        listeners.doors.push((*door, bind_unix(config, path)?));
    }

    if let Some(address) = config.admin {
        listeners.admin = bind_or_skip(config, "admin", address)?;
        config.admin = listeners.admin.is_some().then_some(address);
    }
    Ok(listeners)
}

/// Binds a TCP listener. Returns `None` if the port is in use and the listener was enabled by
/// default rather than explicitly.
fn bind_or_skip(
    config: &Config,
    door: &'static str,
    address: SocketAddr,
) -> Result<Option<TcpListener>, StartError> {
    // The standard library's backlog of 128 overflows when many clients reconnect. The kernel caps
    // this one at `somaxconn`.
    let listen = |address| {
        TcpListener::bind(address).inspect(|listener| _ = rustix::net::listen(listener, 4096))
    };

    match bind(door, address, listen) {
        Err(StartError::PortInUse { .. }) if config.optional_listeners.contains(&address) => {
            tracing::warn!(
                "starting without the {door} port: {address} is in use; pass --{door} ADDRESS:PORT \
                 to enable it"
            );
            Ok(None)
        }
        bind_result => bind_result.map(Some),
    }
}

fn bind_unix(config: &Config, path: &Path) -> Result<TcpListener, StartError> {
    let listen = || match config.runtime {
        Some(Runtime::Glommio) => Err(io::Error::other("the runtime glommio has no Unix sockets")),
        _ => quorate_runtime::listen_unix(path),
    };
    retry_while_busy(listen, is_address_in_use)
        .map_err(|error| StartError::ListenUnix { path: path.to_owned(), error })
}

fn bind<T>(
    door: &'static str,
    address: SocketAddr,
    open: impl Fn(SocketAddr) -> io::Result<T>,
) -> Result<T, StartError> {
    retry_while_busy(|| open(address), is_address_in_use).map_err(|error| match error.kind() {
        io::ErrorKind::AddrInUse => StartError::PortInUse { door, address },
        _ => StartError::Listen { door, address, error },
    })
}

fn is_address_in_use<T>(bind_result: &io::Result<T>) -> bool {
    bind_result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
}

/// Returns the clock source's name if reading it takes a system call.
fn slow_clock_source() -> Option<String> {
    let path = "/sys/devices/system/clocksource/clocksource0/current_clocksource";
    let name = std::fs::read_to_string(path).ok()?;
    let fast_sources = ["tsc", "kvm-clock", "hyperv_clocksource_tsc_page", "arch_sys_counter"];
    (!fast_sources.contains(&name.trim())).then(|| name.trim().into())
}

fn soft_limit(resource: Resource) -> u64 {
    getrlimit(resource).current.unwrap_or(u64::MAX)
}

fn hard_limit(resource: Resource) -> u64 {
    getrlimit(resource).maximum.unwrap_or(u64::MAX)
}

/// Sets the soft limit. This call needs no privileges, as long as `soft_limit` does not exceed the
/// hard limit.
fn set_soft_limit(resource: Resource, soft_limit: u64) {
    let _ = setrlimit(resource, Rlimit { current: Some(soft_limit), ..getrlimit(resource) });
}

#[cfg(test)]
mod tests {
    use quorate_pipeline::layout::{PinPolicy, Topology, layout};

    use super::*;
    use crate::Registry;
    use crate::config::RawConfig;

    fn check(text: &str, cpu_count: usize) -> Config {
        let raw_config = RawConfig::from_toml(&Registry::default(), text).unwrap();
        raw_config.check(Topology::uniform(cpu_count)).unwrap()
    }

    #[test]
    fn locked_memory_is_within_two_mebibytes() {
        for cores in [1, 2, 4, 8, 16] {
            let loops = layout(cores, &Topology::uniform(cores), PinPolicy::Auto).len();
            assert!(locked_bytes(loops) <= 2 << 20, "{cores} cores: {}", locked_bytes(loops));
        }
    }

    #[test]
    fn the_error_for_a_used_port_names_its_flag() {
        let other_listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = other_listener.local_addr().unwrap();
        let error = listen(&mut check(&format!("admin = '{address}'"), 1)).unwrap_err();
        let text = error.to_string();
        assert!(text.contains("is in use") && text.contains("--admin"), "{text}");
    }

    #[test]
    fn memory_and_connections_limit_the_edges() {
        for (memory_mib, connections, edge_count) in
            [(128, 500, 1), (1024, 500, 4), (8192, 200, 3), (8192, 1, 1)]
        {
            let text = format!("memory = '{memory_mib}M'\nmax-connections = {connections}");
            let mut config = check(&text, 64);
            assert!(limit_edges(&mut config).is_some());
            assert_eq!(config.loops.len(), edge_count + 4);
        }
    }

    #[test]
    fn this_machine_passes_the_startup_checks() {
        check_host(&check("", 2)).unwrap();
    }
}
