//! The errors that keep a node from starting, or a data directory from being formatted.

use std::io;
use std::net::SocketAddr;

use quorate_base::ports::DiskFault;
use quorate_runtime::dir::DirError;
use quorate_tls as tls;
use quorate_wal::OpenError;

use crate::config::{Config, ConfigError};

/// A startup failure. The message states what failed, where, and how to fix it.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(
        "io_uring is switched off on this machine (kernel.io_uring_disabled = {setting}); \
         allow it with `sysctl kernel.io_uring_disabled=0`"
    )]
    RingDisabled { setting: String },
    #[error(
        "io_uring is filtered here, as container runtimes do by default ({error}); run with a \
         seccomp profile that allows io_uring_setup, io_uring_enter and io_uring_register"
    )]
    RingFiltered { error: io::Error },
    #[error(
        "Linux {release} lacks required io_uring features ({error}); Linux 6.0 or newer has them"
    )]
    KernelTooOld { release: String, error: io::Error },
    #[error("cannot create an io_uring: {error}; see the kernel's log")]
    Ring { error: io::Error },
    #[error(
        "io_uring needs {required_kib} KiB of locked memory for {loops} loops, the limit is \
         {limit_kib}; raise it with `ulimit -l {required_kib}` (LimitMEMLOCK= in a systemd unit) \
         or lower --cores"
    )]
    Memlock { loops: usize, limit_kib: u64, required_kib: u64 },
    #[error(
        "at most {limit} files may be open, but a node needs {}; raise the limit with `ulimit -Hn \
         {recommended_limit}` (LimitNOFILE= in a systemd unit)",
        quorate_runtime::descriptors::FILE_LIMIT_MIN
    )]
    FileLimit { limit: u64, recommended_limit: u64 },
    #[error(
        "the {door} port {address} is in use; find the process with `ss -lntup sport = :{}`, or \
         pass another --{door}", .address.port()
    )]
    PortInUse { door: &'static str, address: SocketAddr },
    #[error("the {door} port cannot listen at {address}: {error}; pass another --{door}")]
    Listen { door: &'static str, address: SocketAddr, error: io::Error },
    #[error("cannot listen at the socket {}: {error}; check its folder, and that no other server \
        uses it", path.display())]
    ListenUnix { path: std::path::PathBuf, error: io::Error },
    #[error(transparent)]
    Dir(#[from] DirError),
    #[error("{dir}: {error}")]
    Wal { dir: String, error: OpenError },
    #[error(
        "cannot write the state to {dir}: {error}. Empty that directory before the next attempt"
    )]
    Convert { dir: String, error: quorate_checkpoint::ConvertError },
    #[error("{0}; check the device, then start again")]
    Disk(#[from] DiskFault),
    #[error("cannot determine the free space of {dir}: {error}")]
    FreeSpace { dir: String, error: io::Error },
    #[error(
        "{dir} is limited to {available_mib} MiB, but an empty node needs {required_mib}: pass \
         --disk {required_mib}M or more, on a file system with that much free space"
    )]
    DiskTooSmall { dir: String, available_mib: u64, required_mib: u64 },
    #[error(
        "the peer secret in {file} {reason}; make one with `openssl rand -hex 32 >FILE`, the same \
         on every node"
    )]
    Secret { file: String, reason: String },
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Tls(#[from] tls::TlsError),
    #[error("cannot start a thread: {0}; see the limits of this user with `ulimit -u`")]
    Thread(io::Error),
}

pub fn wal_error(config: &Config, error: OpenError) -> StartError {
    StartError::Wal { dir: config.data_dir.display().to_string(), error }
}
