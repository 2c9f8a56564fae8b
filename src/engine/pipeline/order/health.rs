//! Warns the operator of problems, and halts the node when it cannot continue safely.

use std::fmt::Display;

use quorate_base::{Index, Nanos, NodeId};
use quorate_observe::Throttle;
use quorate_replica::Replica;

use super::channels::Channels;
use super::digests::{DigestVerdict, Digests};
use crate::message::{ApplyError, EdgeOut};
use crate::peer::PeerIn;

/// A warning is logged if a batch waits this long to be written to disk.
const SLOW_DISK_THRESHOLD: Nanos = Nanos(1_000_000_000);

/// A halt is final. Only its first reason is kept, and the peers and the edges are told once.
#[derive(Debug)]
pub struct Health {
    node_id: NodeId,
    halt_reason: Option<String>,
    /// Whether damaged data caused the halt.
    is_data_damaged: bool,
    digests: Digests,
    log_throttle: Throttle<NodeId>,
}

impl Health {
    pub fn new(node_id: NodeId) -> Health {
        Health {
            node_id,
            halt_reason: None,
            is_data_damaged: false,
            digests: Digests::default(),
            log_throttle: Throttle::default(),
        }
    }

    pub fn halt_reason(&self) -> Option<&str> {
        self.halt_reason.as_deref()
    }

    pub fn digests(&self) -> &Digests {
        &self.digests
    }

    pub fn is_data_damaged(&self) -> bool {
        self.is_data_damaged
    }

    pub fn halt(&mut self, reason: String, channels: &mut Channels) {
        tracing::error!(node = %self.node_id, "{reason}");
        if self.halt_reason.is_none() {
            self.halt_reason = Some(reason);
            channels.send_to_peer(PeerIn::Leave);
            channels.notify_edges(|| EdgeOut::Serving(false));
        }
    }

    pub fn halt_on_damage(&mut self, reason: String, channels: &mut Channels) {
        self.is_data_damaged |= self.halt_reason.is_none();
        self.halt(reason, channels);
    }

    pub fn on_apply_error(&mut self, error: &ApplyError, channels: &mut Channels) {
        match error {
            ApplyError::DamagedLeaf => {
                self.halt_on_damage(format!("{error}; start the node again"), channels);
            }
            ApplyError::MissedDrop { .. } => self.halt_on_damage(error.to_string(), channels),
            _ => self.halt(error.to_string(), channels),
        }
    }

    /// Checks that the replicas' digests for `index` are equal. Halts this replica if it alone
    /// differs from two or more replicas that agree.
    pub fn on_digest(&mut self, from: NodeId, index: Index, digest: u128, channels: &mut Channels) {
        match self.digests.compare(self.node_id, from, index, digest) {
            DigestVerdict::Consistent => {}
            DigestVerdict::Mismatch => tracing::error!(%index, "replicas disagree about the state"),
            DigestVerdict::Outlier(other_count) => {
                let reason = format!(
                    "after batch {index} this replica's state differs from that of {other_count} \
                     others; it is quarantined. Keep its data directory for analysis, wipe it and \
                     let the node rejoin"
                );
                self.halt_on_damage(reason, channels);
            }
        }
    }

    pub fn log_ignored_peer(&mut self, now: Nanos, peer: NodeId, reason: impl Display) {
        if let Some(suppressed) = self.log_throttle.record(now, "hello", peer) {
            tracing::error!(suppressed, "ignoring a peer: {reason}");
        }
    }

    /// Logs a warning if the batch at `index` has waited too long for the disk. An operator might
    /// not notice a slow follower otherwise, because no client waits for its disk.
    pub fn warn_of_slow_disk(&mut self, now: Nanos, index: Index, lag: Nanos, replica: &Replica) {
        if lag >= SLOW_DISK_THRESHOLD
            && let Some(suppressed) = self.log_throttle.record(now, "disk", self.node_id)
        {
            tracing::warn!(
                node = %self.node_id,
                suppressed,
                "this disk is slow: batch {} has waited for {} ms, {} KiB wait in all. Check the \
                 device under the data directory",
                index.0,
                lag.as_millis(),
                replica.unwritten_bytes() >> 10
            );
        }
    }
}
