//! Limits on the connections of an edge stage. Their memory is limited separately, by
//! `MemoryAccount`.

use quorate_base::Nanos;

/// Limits on the resources of each connection and on the number of connections.
#[derive(Clone, Copy, Debug)]
pub struct ConnectionLimits {
    pub connections_max: usize,
    /// The edge stops reading from a connection whose unsent output exceeds this size.
    pub output_high_water_bytes: usize,
    /// A connection is closed if a send makes no progress for this long. The timeout is long,
    /// because a stalled client is harmless while memory is available, whereas a disconnected
    /// client reconnects and repeats its requests.
    pub stall_timeout: Nanos,
}

impl Default for ConnectionLimits {
    fn default() -> ConnectionLimits {
        ConnectionLimits {
            connections_max: 65_536,
            output_high_water_bytes: 1 << 20,
            stall_timeout: Nanos::from_millis(600_000),
        }
    }
}
