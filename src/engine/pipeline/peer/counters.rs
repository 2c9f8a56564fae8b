//! Metrics of the links between nodes.

use quorate_observe::counters;

counters!(
    /// Counters of the links to the other members.
    PeerCounters {
        /// Links to other nodes that are up.
        links_up: Gauge,
        /// Links to other nodes, whether up or down.
        links: Gauge,
        /// Times that a link was lost.
        links_lost: Total,
        /// Connections of peers that were closed because of invalid input.
        malformed: Total,
        /// Bytes from peers.
        bytes_in: Total,
        /// Bytes to peers.
        bytes_out: Total,
        /// Bytes that wait for the slowest peer.
        outbox_bytes: Gauge,
        /// The maximum number of bytes that may wait for one peer.
        outbox_bytes_max: Gauge,
    }
);
