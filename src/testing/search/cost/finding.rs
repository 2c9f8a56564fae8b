//! The rules that a step must not violate.

use std::fmt;
use std::time::Duration;

use quorate_harness::Protocol;
use quorate_harness::fixture::{CLIENT_BYTES, MEMORY_BYTES};
use serde::{Deserialize, Serialize};

use super::measurement::Cost;

/// The number of bytes that the log may grow during a step of a client without permission. It is
/// not zero, because the node also appends entries of its own.
const LOGGED_BYTES_MAX: usize = 256 << 10;
/// The CPU time allowed for rejecting one request. `TIME_PER_BYTE` is added for each byte of the
/// request and the response.
const TIME_PER_REQUEST: Duration = Duration::from_micros(250);
const TIME_PER_BYTE: Duration = Duration::from_nanos(250);

/// A call needs no permission if its name contains one of these strings, which match logins and
/// etcd's API version 2.
const PUBLIC_CALLS: [&str; 4] = ["Auth/Authenticate", "auth/authenticate", "acl/login", " /v2/"];

/// Whether a node with access control should deny this call to an anonymous client. ZooKeeper is
/// exempt, because it lets every client open a session and write. Single HTTP/2 frames are exempt
/// too.
pub fn needs_permission(protocol: Protocol, name: &str) -> bool {
    !matches!(protocol, Protocol::Zk | Protocol::Http2)
        && !PUBLIC_CALLS.iter().any(|public_call| name.contains(public_call))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Rule {
    Memory,
    Turn,
    /// Limits the time spent on a write that changes nothing. A client can repeat such a write
    /// forever, and each repetition delays all other writes.
    WastedWrite,
    WorkWithoutPermission,
    LogWithoutPermission,
}

impl Rule {
    pub const ALL: [Rule; 5] = [
        Rule::Memory,
        Rule::Turn,
        Rule::WastedWrite,
        Rule::WorkWithoutPermission,
        Rule::LogWithoutPermission,
    ];

    /// The fraction of this rule's limit that a step has used. `limit` is the time limit of one
    /// turn.
    pub fn utilization(self, cost: &Cost, limit: Duration) -> f64 {
        match self {
            Rule::Memory if cost.requests == 1 => (cost.peak_bytes as f64 / MEMORY_BYTES as f64)
                .max(cost.memory_growth_bytes() as f64 / CLIENT_BYTES as f64),
            Rule::Memory => cost.peak_bytes as f64 / MEMORY_BYTES as f64,
            Rule::Turn => cost.longest_turn.div_duration_f64(limit),
            Rule::WastedWrite => {
                let excess_time =
                    cost.wasted_time.saturating_sub(TIME_PER_BYTE * cost.sent_bytes as u32);
                excess_time
                    .checked_div(cost.requests as u32)
                    .unwrap_or_default()
                    .div_duration_f64(limit)
            }
            _ if !cost.lacks_permission => 0.0,
            Rule::WorkWithoutPermission => {
                let allowed_time = TIME_PER_REQUEST * cost.requests as u32
                    + TIME_PER_BYTE * (cost.sent_bytes + cost.received_bytes) as u32;
                cost.total_time.saturating_sub(allowed_time).div_duration_f64(limit)
            }
            Rule::LogWithoutPermission => cost.logged_bytes as f64 / LOGGED_BYTES_MAX as f64,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Finding {
    /// The node panicked. `location` is the source file and line.
    Panic { location: String, message: String },
    /// A signal killed the child process, for example because it exhausted its stack or CPU time.
    /// The string is the exit status.
    Killed(String),
    /// A step exceeded the limit of a rule.
    Exceeded(Rule),
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Finding::Panic { location, .. } => write!(f, "panic at {location}"),
            Finding::Killed(status) => write!(f, "ended by {status}"),
            Finding::Exceeded(Rule::Memory) => write!(f, "too much memory"),
            Finding::Exceeded(Rule::Turn) => write!(f, "long turn"),
            Finding::Exceeded(Rule::WastedWrite) => write!(f, "long write without effect"),
            Finding::Exceeded(Rule::WorkWithoutPermission) => write!(f, "work without permission"),
            Finding::Exceeded(Rule::LogWithoutPermission) => write!(f, "logged without permission"),
        }
    }
}
