//! Limits on the connections of an edge stage. `account` limits their memory.

use quorate_base::Nanos;

/// Limits on the resources of each connection and on the number of connections.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    pub connections: usize,
    /// If more output than this waits, no more is read from the connection.
    pub out_high_bytes: usize,
    /// A connection is closed if a send makes no progress for this long. The timeout is long, because a stalled client does no
    /// harm while there is room, whereas a disconnected client reconnects and repeats its requests.
    pub stall: Nanos,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits { connections: 65_536, out_high_bytes: 1 << 20, stall: Nanos::from_millis(600_000) }
    }
}
