//! Limits for the memory that clients may take of an edge.

use quorate_base::Nanos;

/// Limits on the resources of each connection and on the number of connections.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    pub connections: usize,
    /// If more output than this waits, no more is read from the connection.
    pub out_high_bytes: usize,
    /// If more output than this waits, the connection is cut: its client does not read.
    pub out_max_bytes: usize,
    /// The same for all connections together, including incomplete requests. Above it, clients that neither read nor send are
    /// cut, the largest first; above twice as much, the client with the most output is cut in any case.
    pub out_all_bytes: usize,
    /// Input kept for one connection. It must be more than the longest frame and what the network delivers after a pause.
    pub in_max_bytes: usize,
    /// If nothing of a send goes out for this long, the connection is cut. This is long, since a client that does not read does
    /// no harm as long as there is room, and one that is cut reconnects and asks again.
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

/// Output that all clients of a node may leave unread, and the least share of each lane: some answers are long.
const OUT_NODE_BYTES: usize = 64 << 20;
const OUT_LANE_BYTES: usize = 16 << 20;

impl Limits {
    /// The limits of each of `lanes` lanes.
    pub fn shared_by(lanes: usize) -> Limits {
        let out_all_bytes = (OUT_NODE_BYTES / lanes.max(1)).max(OUT_LANE_BYTES);
        Limits { out_all_bytes, ..Limits::default() }
    }
}
