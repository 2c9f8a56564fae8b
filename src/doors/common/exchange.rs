//! The queues between a node's edge lanes and its mover, the thread that talks to the old system during a move.
//!
//! A lane passes on the requests that the realm has bounced. The mover has no lane of its own, so lane 0 issues its commands.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use quorate_base::Epoch;
use quorate_realms::kv::Picture;
use quorate_realms::kv::source::{Comparison, Phase, Source};

use crate::Seen;

/// What the mover knows of its node's applied state.
#[derive(Clone, Debug, Default)]
pub struct View {
    pub source: Source,
    pub comparison: Comparison,
    pub revision: u64,
    pub compacted: u64,
    pub keys: u64,
    pub leases: u64,
    pub bytes: u64,
    pub has_users: bool,
    pub auth_revision: u64,
    pub is_crowded: bool,
    pub level: u16,
    /// The epoch, if this node is the leader.
    pub leads: Option<Epoch>,
}

#[derive(Debug)]
pub enum ToMover {
    /// A client's request, encoded as a `Bounced`.
    Relay {
        lane: u8,
        ticket: u64,
        request: Vec<u8>,
    },
    /// The reply to `ToLane::Write` or `ToLane::Picture`. `None` if the outcome is unknown.
    Outcome {
        id: u32,
        reply: Option<Vec<u8>>,
    },
    Picture {
        id: u32,
        picture: Arc<Picture>,
    },
    /// A client's read and this node's response, in the door's wire format.
    Sample {
        request: Vec<u8>,
        response: Vec<u8>,
    },
}

#[derive(Debug)]
pub enum ToLane {
    Relayed {
        ticket: u64,
        result: Relayed,
    },
    /// Proposes a `MOVE` command.
    Write {
        id: u32,
        payload: Vec<u8>,
    },
    Picture {
        id: u32,
    },
}

/// The result of a bounced request.
#[derive(Debug, PartialEq, Eq)]
pub enum Relayed {
    /// The old system's answer, in the realm's encoding.
    Reply(Vec<u8>),
    /// The old system may have executed the write.
    Unknown,
    /// It was not executed, and this cluster leads now: issue it again.
    Again,
    /// This node has all that the old system had acknowledged when the read began: a local read is linearizable.
    Current,
}

#[derive(Default)]
struct Mailbox {
    items: Mutex<Vec<ToLane>>,
    has_items: AtomicBool,
}

pub struct Exchange {
    lanes: Vec<Mailbox>,
    inbox: Mutex<Vec<ToMover>>,
    view: Mutex<View>,
    /// Writes may skip the realm: the old system leads, and there are no permissions to check.
    is_direct: AtomicBool,
    one_in: AtomicU32,
    wake_mover: Box<dyn Fn() + Send + Sync>,
}

fn lock<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
    shared.lock().expect("the lock is not poisoned")
}

impl Exchange {
    pub fn new(lanes: usize, wake_mover: impl Fn() + Send + Sync + 'static) -> Exchange {
        let (inbox, view, is_direct, one_in) = Default::default();
        let lanes = (0..lanes).map(|_| Mailbox::default()).collect();
        Exchange { lanes, inbox, view, is_direct, one_in, wake_mover: Box::new(wake_mover) }
    }

    /// Updates the view. Called after each turn of the apply stage.
    pub fn see(&self, seen: &Seen<'_>) {
        let (kv, standing) = (seen.machine.kv(), seen.standing);
        let (source, mut view) = (kv.source(), lock(&self.view));
        let leads = (standing.leader == Some(standing.me)).then_some(standing.epoch);
        let is_other = view.source.version != source.version || view.leads != leads;
        let has_moved = (view.revision, view.compacted) != (kv.revision(), kv.compacted());
        if is_other {
            (view.source, view.comparison, view.leads) = (source.clone(), kv.comparison(), leads);
        }
        (view.revision, view.compacted, view.bytes) = (kv.revision(), kv.compacted(), kv.filling().0);
        (view.has_users, view.auth_revision) = (kv.has_users(), kv.auth_revision());
        ((view.keys, view.leases), view.is_crowded) = (kv.counts(), kv.is_crowded());
        view.level = seen.machine.core().level();
        drop(view);
        self.is_direct.store(source.phase == Phase::Following && !kv.has_users(), Ordering::Relaxed);
        self.one_in.store(source.one_in, Ordering::Relaxed);
        if is_other || has_moved && (source.follows() || source.feeds() && leads.is_some()) {
            (self.wake_mover)();
        }
    }

    pub fn view(&self) -> View {
        lock(&self.view).clone()
    }

    pub fn is_direct(&self) -> bool {
        self.is_direct.load(Ordering::Relaxed)
    }

    /// One of this many reads is to be sent as a `Sample`. 0: none.
    pub fn one_in(&self) -> u32 {
        self.one_in.load(Ordering::Relaxed)
    }

    pub fn tell_mover(&self, item: ToMover) {
        lock(&self.inbox).push(item);
        (self.wake_mover)();
    }

    pub fn take_for_mover(&self) -> Vec<ToMover> {
        std::mem::take(&mut lock(&self.inbox))
    }

    /// The mover's driver must wake each lane that `has_mail`.
    pub fn tell_lane(&self, lane: u8, item: ToLane) {
        let mailbox = &self.lanes[usize::from(lane)];
        let mut items = lock(&mailbox.items);
        items.push(item);
        mailbox.has_items.store(true, Ordering::Release);
    }

    pub fn has_mail(&self, lane: u8) -> bool {
        self.lanes[usize::from(lane)].has_items.load(Ordering::Acquire)
    }

    pub fn take_for_lane(&self, lane: u8) -> Vec<ToLane> {
        let mailbox = &self.lanes[usize::from(lane)];
        let mut items = lock(&mailbox.items);
        mailbox.has_items.store(false, Ordering::Release);
        std::mem::take(&mut items)
    }
}

impl std::fmt::Debug for Exchange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "an exchange with {} lanes", self.lanes.len())
    }
}
