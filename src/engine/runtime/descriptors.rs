//! Keeps file descriptors available for the log and the checkpoints, however many sockets other
//! parties make the node open.
//!
//! The kernel always assigns the lowest free descriptor. A new socket's number therefore shows that
//! all lower numbers are in use. The node closes a socket whose number is above the limit for its
//! purpose, which leaves the highest numbers to files.

use std::os::fd::{AsFd, AsRawFd};
use std::sync::atomic::{AtomicU64, Ordering};

use quorate_base::ports::Listener;

/// The lowest limit of open files with which a node starts.
pub const FILE_LIMIT_MIN: u64 = 1024;

/// The number of descriptors that only files may use. Half as many again are left to files, peers
/// and the admin port.
const RESERVE_MAX: u64 = 1024;

/// The number of low descriptors that the node expects to use for other purposes than clients.
const OWN_USE_MAX: u64 = 512;

/// The number of connections without credentials that the peer port and the admin port keep
/// together.
const UNAUTHENTICATED_MAX: u64 = 192;

static FILE_LIMIT: AtomicU64 = AtomicU64::new(u64::MAX);

#[derive(Clone, Copy)]
pub enum Purpose {
    /// A client's connection, a health check or a forwarded request.
    Client,
    /// A connection to the peer port or the admin port.
    Cluster,
}

impl From<Listener> for Purpose {
    fn from(listener: Listener) -> Purpose {
        if listener == Listener::PEERS { Purpose::Cluster } else { Purpose::Client }
    }
}

/// Sets the process's limit of open files. Until then, every socket is allowed.
pub fn set_file_limit(file_limit: u64) {
    FILE_LIMIT.store(file_limit, Ordering::Relaxed);
}

fn limit_for(purpose: Purpose, file_limit: u64) -> u64 {
    let reserve = RESERVE_MAX.min(file_limit / 4);
    match purpose {
        Purpose::Client => file_limit - reserve - reserve / 2,
        Purpose::Cluster => file_limit - reserve,
    }
}

/// Whether the node may keep a socket that it has just accepted or created.
pub fn is_allowed(socket: impl AsFd, purpose: Purpose) -> bool {
    let number = socket.as_fd().as_raw_fd() as u64;
    number < limit_for(purpose, FILE_LIMIT.load(Ordering::Relaxed))
}

/// The number of running requests that each `ThreadQuota` allows at most.
pub fn outgoing_requests_max() -> usize {
    outgoing_requests_within(FILE_LIMIT.load(Ordering::Relaxed)) as usize
}

fn outgoing_requests_within(file_limit: u64) -> u64 {
    (file_limit / 64).min(1024)
}

/// The number of client connections that fit into a limit of open files, even if all other sockets
/// are in use.
pub fn clients_within(file_limit: u64) -> usize {
    // A health check and a forwarded request take two descriptors each, and a query to a member
    // takes one.
    let other_count = OWN_USE_MAX.min(file_limit / 8)
        + UNAUTHENTICATED_MAX
        + 5 * outgoing_requests_within(file_limit);

    let client_count = limit_for(Purpose::Client, file_limit).saturating_sub(other_count);
    usize::try_from(client_count).unwrap_or(usize::MAX)
}

/// A limit of open files that suffices for this many client connections.
pub fn file_limit_for(clients: usize) -> u64 {
    let first_factor = (clients as u64 / FILE_LIMIT_MIN).max(1);
    let mut limits = (first_factor..).map_while(|factor| factor.checked_mul(FILE_LIMIT_MIN));
    limits.find(|limit| clients_within(*limit) >= clients).unwrap_or(u64::MAX)
}
