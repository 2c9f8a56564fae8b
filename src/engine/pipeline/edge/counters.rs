//! The counters of one edge, for the metrics page.

use quorate_observe::counters;

counters!(
    /// One edge's activity since startup, and its current load.
    Counters {
        /// Connections accepted.
        accepted: Total,
        /// Connections rejected because the limit was reached or the protocol is disabled.
        rejected: Total,
        /// Connections closed by the client or by a network error.
        closed_by_client: Total,
        /// Connections closed by the server, after their last output.
        closed_by_server: Total,
        /// Connections closed because clients exceeded their combined memory limit.
        disconnects_memory: Total,
        /// Connections closed because a send stalled for too long.
        disconnects_stalled: Total,
        /// Times this node lost contact with a leader that has a quorum. Each loss disconnects
        /// ZooKeeper clients.
        leader_losses: Total,
        /// Times that a connection had to wait because too many requests were in progress.
        throttled: Total,
        /// The time that connections have waited for their fair share, in microseconds.
        admission_wait_us: Total,
        /// Requests rejected because they had waited too long for their fair share.
        requests_rejected: Total,
        /// Writes that were applied.
        writes: Total,
        /// Writes whose outcome this node cannot know.
        writes_unknown: Total,
        /// Reads that were completed.
        reads: Total,
        /// Reads that the edge served without the apply stage.
        reads_from_view: Total,
        /// Linearizable reads that no quorum confirmed in time.
        reads_failed: Total,
        /// Requests that timed out, for any reason.
        timed_out: Total,
        /// Keep-alives dropped because there were too many at once.
        keep_alives_dropped: Total,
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
        /// Connections that are waiting because too many requests are in progress.
        throttled_connections: Gauge,
        /// Connections that are waiting for their fair share.
        delayed_connections: Gauge,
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
