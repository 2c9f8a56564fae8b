//! Supplies the checkpoint that the state is loaded from: a local one at startup, or one that the
//! checkpoint stage receives from a peer.

use std::sync::Arc;

use quorate_base::{Index, Nanos};
use quorate_checkpoint::message::{CheckpointIn, LoadKind, ReceiveEvent};
use quorate_replica::Replica;
use quorate_wal::message::Base;
use quorate_wal::pages::Root;

use super::channels::Channels;

/// A checkpoint for the checkpoint stage to load.
#[derive(Debug)]
pub struct Load {
    pub base: Base,
    pub root: Arc<Root>,
    pub kind: LoadKind,
}

/// Offers each local checkpoint once for each kind of load, and passes only the events of the
/// current transfer to the replica.
#[derive(Debug)]
pub struct StateLoader {
    /// Checkpoints that the state can be loaded from at startup. The last element is tried first.
    candidates: Vec<Load>,
    /// The id of the current attempt to receive a delta. The checkpoint stage's messages about
    /// earlier attempts are dropped.
    attempt_id: u32,
    /// The index of the checkpoint being received.
    receiving: Option<Index>,
    /// The root of the received checkpoint, until the replica asks for its load.
    sealed_root: Option<Arc<Root>>,
}

impl StateLoader {
    /// `checkpoints` lists the local checkpoints, oldest first.
    pub fn new(checkpoints: &[(Base, Arc<Root>)]) -> StateLoader {
        let mut candidates = Vec::new();
        for kind in [LoadKind::LastResort, LoadKind::Local] {
            for (base, root) in checkpoints {
                candidates.push(Load { base: *base, root: root.clone(), kind });
            }
        }

        StateLoader { candidates, attempt_id: 0, receiving: None, sealed_root: None }
    }

    /// Returns the best local checkpoint that has not been tried yet.
    pub fn next_local(&mut self, log_base: Index) -> Option<Load> {
        let load = self.candidates.pop()?;
        if load.kind == LoadKind::LastResort && log_base == Index(0) {
            self.candidates.clear(); // A replay of the whole log loses nothing.
            return None;
        }
        Some(load)
    }

    pub fn on_loaded(&mut self) {
        self.candidates.clear();
    }

    pub fn begin_receiving(&mut self, base: Base, channels: &mut Channels) {
        self.attempt_id += 1;
        self.receiving = Some(base.index);
        channels
            .send_to_checkpoint(CheckpointIn::ReceiveDelta { attempt_id: self.attempt_id, base });
    }

    pub fn on_receive_event(
        &mut self,
        now: Nanos,
        attempt_id: u32,
        event: ReceiveEvent,
        replica: &mut Replica,
    ) {
        let Some(index) = self.receiving else { return };
        if attempt_id != self.attempt_id {
            return;
        }

        match event {
            ReceiveEvent::NeedsChangesSince(since) => replica.on_ready_for_delta(now, since),
            ReceiveEvent::PartConsumed => replica.on_part_written(index),
            ReceiveEvent::Received => replica.on_delta_received(),
            ReceiveEvent::Sealed(root) => {
                self.sealed_root = Some(root);
                replica.on_fetched_snapshot(now, index, true);
            }
            ReceiveEvent::Failed => _ = replica.on_fetched_snapshot(now, index, false),
        }
    }

    /// Ends the transfer, and returns its checkpoint.
    pub fn take_received(&mut self, base: Base) -> Load {
        let root = self
            .sealed_root
            .take()
            .expect("the replica loads a checkpoint when its root is sealed");
        self.receiving = None;
        Load { base, root, kind: LoadKind::Received }
    }

    pub fn discard_received(&mut self, index: Index, channels: &mut Channels) {
        self.receiving = None;
        channels.send_to_checkpoint(CheckpointIn::DiscardReceived(index));
    }
}
