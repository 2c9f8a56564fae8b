//! Limits on the memory that clients may use in an edge stage.

use quorate_base::Nanos;

/// Limits on the resources of each connection and on the number of connections.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    pub connections: usize,
    /// If more output than this waits, no more is read from the connection.
    pub out_high_bytes: usize,
    /// If more output than this waits, the connection is cut: its client does not read.
    pub out_max_bytes: usize,
    /// The limit on the buffers of all connections together, including incomplete requests. Above it, stalled clients are
    /// disconnected, the largest first. Above twice the limit, the client with the most output is disconnected in any case.
    pub out_all_bytes: usize,
    /// Input kept for one connection. It must be more than the longest frame and what the network delivers after a pause.
    pub in_max_bytes: usize,
    /// A connection is closed if a send makes no progress for this long. The timeout is long, because a stalled client does no
    /// harm while there is room, whereas a disconnected client reconnects and repeats its requests.
    pub stall: Nanos,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            connections: 65_536,
            out_high_bytes: 1 << 20,
            out_max_bytes: 32 << 20,
            out_all_bytes: OUT_NODE_BYTES,
            in_max_bytes: 8 << 20,
            stall: Nanos::from_millis(600_000),
        }
    }
}

/// The limit on unread output for a whole node, and each lane's minimum share of it, which must fit long responses.
const OUT_NODE_BYTES: usize = 64 << 20;
const OUT_LANE_BYTES: usize = 16 << 20;

impl Limits {
    /// The limits of each of `lanes` lanes.
    pub fn shared_by(lanes: usize) -> Limits {
        let out_all_bytes = (OUT_NODE_BYTES / lanes.max(1)).max(OUT_LANE_BYTES);
        Limits { out_all_bytes, ..Limits::default() }
    }
}
