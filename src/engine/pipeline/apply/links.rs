//! The apply stage's ends of its channels to the order and checkpoint stages.

use std::collections::VecDeque;

use quorate_base::channel::{Rx, Tx};
use quorate_checkpoint::message::{StateEvent, StateRequest};

use crate::message::{ApplyIn, ApplyOut, EdgeOut, Reads};

/// The number of slots that must stay free in each outgoing channel before the stage starts more
/// work. These slots are for the messages that the work produces, so that the stage never has to
/// stop halfway.
pub(super) const RESERVED_SLOTS: usize = 4;

#[derive(Debug)]
pub struct ApplyChannels {
    pub order: (Tx<ApplyOut>, Rx<ApplyIn>),
    pub checkpoint: (Tx<StateEvent>, Rx<StateRequest>),
    /// One pair of channels per edge, indexed by edge id.
    pub edges: Vec<(Tx<EdgeOut>, Rx<Reads>)>,
}

/// The channels to and from the order stage. A message waits here while its channel is full.
pub(super) struct OrderLink {
    tx: Tx<ApplyOut>,
    rx: Rx<ApplyIn>,
    /// Whether this turn has sent a message that needs prompt handling.
    is_urgent: bool,
    /// The feature level that the order stage knows.
    announced_level: u16,
}

impl OrderLink {
    pub fn new((tx, rx): (Tx<ApplyOut>, Rx<ApplyIn>)) -> OrderLink {
        OrderLink { tx, rx, is_urgent: false, announced_level: 1 }
    }

    pub fn has_messages(&self) -> bool {
        !self.rx.is_empty()
    }

    pub fn try_recv(&mut self) -> Option<ApplyIn> {
        self.rx.try_recv()
    }

    pub fn free_slots(&self) -> usize {
        self.tx.free_slots()
    }

    /// Sends a report that can wait until the order stage runs for another reason.
    pub fn report(&mut self, message: ApplyOut) {
        self.tx.send_or_queue(message);
    }

    /// Sends an urgent message, and requests another turn. The order stage has already run in this
    /// round, and there may be no other event to wake the loop.
    pub fn notify(&mut self, message: ApplyOut) {
        self.is_urgent = true;
        self.tx.send_or_queue(message);
    }

    /// Whether `notify` was called since the last call of this method.
    pub fn take_urgency(&mut self) -> bool {
        std::mem::take(&mut self.is_urgent)
    }

    /// Notifies the order stage if the feature level has changed.
    pub fn announce_level(&mut self, level: u16) {
        if std::mem::replace(&mut self.announced_level, level) != level {
            self.notify(ApplyOut::FeatureLevel(level));
        }
    }

    pub fn can_flush(&self) -> bool {
        self.tx.can_flush()
    }

    /// Returns true if no message waits any more.
    pub fn flush(&mut self) -> bool {
        self.tx.flush()
    }
}

/// The channels to and from the checkpoint stage.
pub(super) struct CheckpointLink {
    tx: Tx<StateEvent>,
    rx: Rx<StateRequest>,
    /// Requests that wait for the end of a command which may roll back.
    deferred: VecDeque<StateRequest>,
}

impl CheckpointLink {
    pub fn new((tx, rx): (Tx<StateEvent>, Rx<StateRequest>)) -> CheckpointLink {
        CheckpointLink { tx, rx, deferred: VecDeque::new() }
    }

    /// Whether the channel holds any requests.
    pub fn has_requests(&self) -> bool {
        !self.rx.is_empty()
    }

    pub fn has_deferred_requests(&self) -> bool {
        !self.deferred.is_empty()
    }

    /// The oldest request. The deferred ones do not count while a command may roll back.
    pub fn next_request(&mut self, may_roll_back: bool) -> Option<StateRequest> {
        let deferred = if may_roll_back { None } else { self.deferred.pop_front() };
        deferred.or_else(|| self.rx.try_recv())
    }

    pub fn defer(&mut self, request: StateRequest) {
        self.deferred.push_back(request);
    }

    pub fn send(&mut self, event: StateEvent) {
        self.tx.send_or_queue(event);
    }

    /// Returns true if no event waits any more.
    pub fn flush(&mut self) -> bool {
        self.tx.flush()
    }
}
