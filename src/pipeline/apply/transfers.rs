//! The apply stage's part in differences: it gives them to members that lag, and receives one if this member does.

use std::sync::Arc;

use quorate_base::{Index, Nanos, NodeId};
use quorate_journal::pages::Root;
use quorate_journal::parcel::{Base, StoreIn};
use quorate_state::checkpoint::{Damaged, Ledger};

use super::Apply;
use crate::checkpoints::{Giver, Receiver};
use crate::parcel::{ApplyOut, Received};

/// A transfer ends when the other side has been silent for so long.
const SILENCE: Nanos = Nanos(30_000_000_000);
/// The same for a receiver whose own checkpoint is due: only one checkpoint is written at a time.
const SILENCE_WHEN_DUE: Nanos = Nanos(3_000_000_000);
/// The most members that are served at a time.
const GIVERS_MAX: usize = 8;
/// The receiver's slices of work in one turn.
const SLICES: usize = 4;

#[derive(Default)]
pub(super) struct Transfers {
    givers: Vec<Giver>,
    /// The order stage's number for the current attempt to receive.
    life: u32,
    /// That attempt has not begun yet. It waits for the own checkpoint, on which it builds.
    asked: Option<Base>,
    receiver: Option<Receiver>,
    /// A difference has failed, so the next attempt asks for the whole state.
    pub wants_all: bool,
    /// The own state was dropped to make room for the received one.
    pub has_dropped_state: bool,
}

impl Transfers {
    pub fn is_receiving(&self) -> bool {
        self.receiver.is_some()
    }

    /// Begins another attempt, or only ends the current one.
    pub fn receive(&mut self, next: Option<(u32, Base)>) {
        (self.receiver, self.asked) = (None, next.map(|(_, base)| base));
        self.life = next.map_or(self.life, |(life, _)| life);
    }

    pub fn on_written(&mut self, index: Index) {
        self.receiver.iter_mut().for_each(|receiver| receiver.on_written(index));
    }
}

impl Apply {
    /// A peer asks for a part of the difference between its checkpoint at `since` and this root.
    pub(super) fn give(&mut self, to: NodeId, root: Arc<Root>, since: Index, part: u64) {
        let (now, givers) = (self.now, &mut self.transfers.givers);
        if givers.iter_mut().any(|giver| giver.to == to && giver.want(now, &root, since, part)) {
            return;
        }
        givers.retain(|giver| giver.to != to);
        match Giver::new(to, root.clone(), since) {
            Ok(_) if givers.len() >= GIVERS_MAX => {}
            Ok(mut giver) => {
                giver.want(now, &root, since, part);
                givers.push(giver);
            }
            Err(why) => self.cannot_give(&root, &why),
        }
    }

    fn cannot_give(&mut self, root: &Root, why: &Damaged) {
        tracing::error!(index = %root.index, "this checkpoint cannot be read for a peer: {why}");
        if let Damaged::Check { at } = why {
            root.strip(at / root.strip_bytes)
                .into_iter()
                .for_each(|strip| self.checkpointer.on_damaged(strip));
        }
        self.notify_order(ApplyOut::CannotGive { index: root.index });
    }

    /// Calls `work` for each giver, and ends those for which it fails.
    fn for_givers(&mut self, mut work: impl FnMut(&mut Apply, &mut Giver) -> Result<(), Damaged>) {
        let mut givers = std::mem::take(&mut self.transfers.givers);
        givers.retain_mut(|giver| {
            work(self, giver).inspect_err(|why| self.cannot_give(giver.root(), why)).is_ok()
        });
        self.transfers.givers = givers;
    }

    pub(super) fn on_transfer_bytes(&mut self, ticket: u64, bytes: &[u8]) {
        self.for_givers(|_, giver| giver.take(ticket, bytes));
        if let Some(Err(why)) = self.transfers.receiver.as_mut().map(|receiver| receiver.take(ticket, bytes))
        {
            self.cannot_receive(&why);
        }
    }

    pub(super) fn on_part(&mut self, part: Vec<u8>) {
        self.setup.volume.checkpoints.received_bytes.add(part.len() as u64);
        if let Some(receiver) = &mut self.transfers.receiver {
            receiver.push(self.now, part);
        }
    }

    fn report(&mut self, news: Received) {
        self.notify_order(ApplyOut::Receiving(self.transfers.life, news));
    }

    fn cannot_receive(&mut self, why: &Damaged) {
        tracing::error!("a peer's checkpoint cannot be received: {why}; asking for the whole state");
        self.setup.volume.checkpoints.unfit_differences.add(matches!(why, Damaged::Shape(_)).into());
        (self.transfers.receiver, self.transfers.wants_all) = (None, true);
        self.report(Received::Failed);
    }

    fn begin_receiving(&mut self, base: Base) {
        if let Some(lost) = self.checkpointer.abandon(self.now) {
            self.notify_order(lost);
        }
        let on =
            self.checkpointer.root.clone().filter(|own| own.index <= base.index && !self.transfers.wants_all);
        let (since, empty) =
            (on.as_ref().map_or(Index(0), |own| own.index), Ledger::new(self.setup.strip_bytes));
        let ledger = if on.is_some() { &self.checkpointer.ledger } else { &empty };
        self.transfers.receiver = Some(Receiver::new(self.now, base, ledger, on.clone()));
        tracing::info!(index = %base.index, %since, "receiving the changes of the state from a peer");
        let index = base.index;
        self.report(Received::Store(StoreIn::CheckpointBegin { index, whole: 0, allowance: None, on }));
        self.report(Received::Store(StoreIn::Hurry { index: Some(index) }));
        self.report(Received::Since(since));
    }

    /// Does a slice of each transfer. Returns when there is more.
    pub(super) fn turn_transfers(&mut self) -> Nanos {
        let (now, mut next) = (self.now, Nanos::MAX);
        self.transfers.givers.retain(|giver| now < giver.asked_at.plus(SILENCE));
        self.for_givers(|apply, giver| {
            giver.work()?;
            while let Some(read) = giver.read(&mut apply.tickets) {
                apply.notify_order(ApplyOut::Store(read));
            }
            while let Some((part, bytes)) = giver.next_part() {
                apply.setup.volume.checkpoints.given_bytes.add(bytes.len() as u64);
                apply.notify_order(ApplyOut::Part { to: giver.to, index: giver.root().index, part, bytes });
            }
            next = next.min(if giver.has_work() { now } else { giver.asked_at.plus(SILENCE) });
            Ok(())
        });
        if let Some(base) = self.transfers.asked.take_if(|_| self.loading.is_none()) {
            self.begin_receiving(base);
        }
        next.min(self.receive_some())
    }

    fn receive_some(&mut self) -> Nanos {
        for _ in 0..SLICES {
            let Some(receiver) = self.transfers.receiver.as_mut().filter(|receiver| receiver.has_work())
            else {
                break;
            };
            match receiver.step() {
                Ok(news) => news.into_iter().for_each(|news| self.report(news)),
                Err(why) => self.cannot_receive(&why),
            }
        }
        while let Some(read) =
            self.transfers.receiver.as_mut().and_then(|receiver| receiver.read(&mut self.tickets))
        {
            self.notify_order(ApplyOut::Store(read));
        }
        let Some(receiver) = &self.transfers.receiver else { return Nanos::MAX };
        if !receiver.is_starved() {
            return if receiver.has_work() { self.now } else { Nanos::MAX };
        }
        let is_due = self.checkpointer.begins_at(self.applied) < Nanos::MAX;
        let until = receiver.heard_at.plus(if is_due { SILENCE_WHEN_DUE } else { SILENCE });
        if self.now < until {
            return until;
        }
        self.transfers.receiver = None;
        self.report(Received::Failed);
        self.now
    }
}
