//! The two ends of a difference: the giver reads one of its checkpoints, and the receiver writes a new one.

use std::sync::Arc;

use quorate_base::{Index, Nanos, NodeId};
use quorate_journal::pages::Root;
use quorate_journal::parcel::{Base, StoreIn};
use quorate_state::checkpoint::{Damaged, Giving, Ledger, Receipt, Receiving};

use super::Tickets;
use super::reads::Reads;
use crate::parcel::Received;

/// Strips that the store has and that are not durable yet.
const IN_FLIGHT: usize = 16;
/// A peer that asks for more parts at a time is ignored.
const OWED_MAX: usize = 64;

/// Makes the parts for one peer.
pub struct Giver {
    pub to: NodeId,
    since: Index,
    giving: Giving,
    reads: Reads,
    /// The time of the peer's last request.
    pub asked_at: Nanos,
}

impl Giver {
    pub fn new(to: NodeId, root: Arc<Root>, since: Index) -> Result<Giver, Damaged> {
        let giving = Giving::new(&root.manifest, root.strip_bytes, since.0)?;
        Ok(Giver { to, since, giving, reads: Reads::new(root), asked_at: Nanos(0) })
    }

    pub fn root(&self) -> &Arc<Root> {
        &self.reads.root
    }

    /// Returns false if only a new giver can make this part.
    pub fn want(&mut self, now: Nanos, root: &Arc<Root>, since: Index, part: u64) -> bool {
        self.asked_at = now;
        let is_same = Arc::ptr_eq(root, self.root()) && since == self.since;
        is_same && (self.giving.owed() >= OWED_MAX || self.giving.want(part))
    }

    pub fn has_work(&self) -> bool {
        self.giving.has_work()
    }

    pub fn work(&mut self) -> Result<(), Damaged> {
        if self.has_work() { self.giving.work() } else { Ok(()) }
    }

    pub fn read(&mut self, tickets: &mut Tickets) -> Option<StoreIn> {
        self.reads.next(&mut self.giving, tickets)
    }

    pub fn take(&mut self, ticket: u64, bytes: &[u8]) -> Result<(), Damaged> {
        self.reads.take(&mut self.giving, ticket, bytes)
    }

    pub fn next_part(&mut self) -> Option<(u64, Vec<u8>)> {
        self.giving.next_part()
    }
}

/// Writes the checkpoint at `base` from a peer's parts.
pub struct Receiver {
    base: Base,
    receiving: Receiving,
    /// Of the own checkpoint, if the difference builds on one.
    reads: Option<Reads>,
    in_flight: usize,
    /// The root waits for the last strips.
    root: Option<StoreIn>,
    is_done: bool,
    /// The time of the last part.
    pub heard_at: Nanos,
}

impl Receiver {
    /// `ledger` describes `root`.
    pub fn new(now: Nanos, base: Base, ledger: &Ledger, root: Option<Arc<Root>>) -> Receiver {
        let (receiving, reads) = (Receiving::new(ledger), root.map(Reads::new));
        Receiver { base, receiving, reads, in_flight: 0, root: None, is_done: false, heard_at: now }
    }

    pub fn push(&mut self, now: Nanos, part: Vec<u8>) {
        self.heard_at = now;
        self.receiving.push(part);
    }

    pub fn queued(&self) -> usize {
        self.receiving.queued()
    }

    pub fn on_written(&mut self, index: Index) {
        self.in_flight = self.in_flight.saturating_sub(usize::from(index == self.base.index));
    }

    /// Whether it can only continue when the next part has come.
    pub fn is_starved(&self) -> bool {
        !self.is_done && self.receiving.is_starved()
    }

    pub fn has_work(&self) -> bool {
        match self.is_done {
            true => self.root.is_some() && self.in_flight == 0,
            false => self.receiving.has_work() && self.in_flight < IN_FLIGHT,
        }
    }

    /// Does a slice of work. Returns a message for the order stage, if there is one.
    pub fn step(&mut self) -> Result<Option<Received>, Damaged> {
        if self.is_done {
            return Ok(self.root.take().map(Received::Store));
        }
        Ok(match self.receiving.step()? {
            Receipt::More => None,
            Receipt::Taken => Some(Received::Taken),
            Receipt::Strip(number, block) => {
                self.in_flight += 1;
                Some(Received::Store(StoreIn::Strip { index: self.base.index, number, block }))
            }
            Receipt::Done { manifest, strips } => {
                (self.is_done, self.root) =
                    (true, Some(StoreIn::CheckpointRoot { base: self.base, strips, manifest }));
                None
            }
        })
    }

    pub fn read(&mut self, tickets: &mut Tickets) -> Option<StoreIn> {
        self.reads.as_mut()?.next(&mut self.receiving, tickets)
    }

    pub fn take(&mut self, ticket: u64, bytes: &[u8]) -> Result<(), Damaged> {
        self.reads.as_mut().map_or(Ok(()), |reads| reads.take(&mut self.receiving, ticket, bytes))
    }
}
