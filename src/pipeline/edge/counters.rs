//! The counters of one edge lane, for the metrics page.

use quorate_observe::counters;

counters!(
    /// One edge lane's activity since startup, and its current load.
    Counters {
        /// Connections accepted.
        accepted: Total,
        /// Connections refused: too many, or no such door.
        refused: Total,
        /// Connections ended by the other side or the network.
        ended: Total,
        /// Connections closed by the server, after their last output.
        hung_up: Total,
        /// Connections cut because clients together held too much memory.
        cut_crowded: Total,
        /// Connections cut because nothing of a send went out for too long.
        cut_stalled: Total,
        /// Times that this node lost its contact to a leader with a quorum; ZooKeeper's clients are disconnected then.
        leaderless: Total,
        /// Times that a connection waited for a permit.
        parked: Total,
        /// Writes that were applied.
        writes: Total,
        /// Writes whose outcome this node cannot know.
        writes_unknown: Total,
        /// Reads that were answered.
        reads: Total,
        /// Linearizable reads that no quorum confirmed in time.
        reads_failed: Total,
        /// Requests that were not answered in time, for any reason.
        timed_out: Total,
        /// Touches dropped because there were too many in one turn.
        touches_dropped: Total,
        /// Bytes from clients.
        bytes_in: Total,
        /// Bytes to clients.
        bytes_out: Total,
        /// Sends to clients.
        sends: Total,
        /// Open connections.
        connections: Gauge,
        /// The maximum number of connections that are accepted.
        connections_max: Gauge,
        /// Connections that wait for a permit.
        parked_now: Gauge,
        /// Bytes of output that clients have not read.
        unsent_bytes: Gauge,
        /// Writes in progress.
        writes_pending: Gauge,
        /// The maximum number of writes in progress.
        writes_pending_max: Gauge,
        /// Bytes of the writes in progress.
        write_bytes_pending: Gauge,
        /// The maximum number of bytes of writes in progress.
        write_bytes_pending_max: Gauge,
        /// Reads in progress.
        reads_pending: Gauge,
        /// The maximum number of reads in progress.
        reads_pending_max: Gauge,
        /// Watches of native clients.
        native_watches: Gauge,
        /// Leases that native clients keep alive.
        native_leases: Gauge,
    }
);
