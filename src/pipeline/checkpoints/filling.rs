//! After a start: reads the leaves that are still on disk. Those that commands and queries need come first.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use quorate_base::{Block, Nanos};
use quorate_journal::parcel::StoreIn;
use quorate_state::Wants;
use quorate_state::checkpoint::{Damaged, Group, Missing, Parts};
use quorate_state::table::Away;

use super::{CheckpointLimits, Tickets};

/// Reads in flight: of single leaves that are needed, and of whole strips in the background.
const LEAF_READS: usize = 64;
const STRIP_READS: usize = 2;
/// The look-ahead in the log pauses while so many leaves wait for their reads.
const AHEAD: usize = 1024;

pub struct Filling {
    missing: Missing,
    /// Leaves to read, the most urgent first.
    queue: VecDeque<Arc<Away>>,
    /// The leaves that the current command or query waits for.
    awaited: Wants,
    /// It waits for all leaves.
    awaits_all: bool,
    pending: BTreeMap<u64, Request>,
    /// Reads to repeat: the first fault may have been in the reading.
    again: Vec<Request>,
    /// The positions of the single leaves that are being read.
    asked: BTreeSet<u64>,
    strip_reads: usize,
    /// How many more single leaves a replay reads before it also reads whole strips.
    patience: u64,
    /// No whole strip is read before this time.
    pub strips_from: Nanos,
    is_verified: bool,
}

struct Request {
    group: Group,
    is_background: bool,
    is_repeated: bool,
}

impl Filling {
    pub fn new(now: Nanos, missing: Missing, limits: CheckpointLimits) -> Filling {
        Filling {
            missing,
            queue: VecDeque::new(),
            awaited: Wants::new(),
            awaits_all: false,
            pending: BTreeMap::new(),
            again: Vec::new(),
            asked: BTreeSet::new(),
            strip_reads: 0,
            patience: 4 * limits.leaves,
            strips_from: now.plus(limits.fill_delay),
            is_verified: false,
        }
    }

    pub fn missing(&self) -> &Missing {
        &self.missing
    }

    /// Whether commands and queries have to name their leaves.
    pub fn is_incomplete(&self) -> bool {
        !self.is_verified
    }

    /// Whether a command or query waits for a read.
    pub fn is_awaited(&self) -> bool {
        self.awaited.iter().rev().any(|leaf| !leaf.is_here()) || (self.awaits_all && self.missing.count() > 0)
    }

    /// The current command scans leaves that it has not named. Reading all strips in order is quicker than a read for each leaf.
    pub fn await_all(&mut self) {
        (self.awaits_all, self.patience, self.strips_from) = (true, 0, Nanos(0));
    }

    /// Returns true if the leaves that `name` lists are in memory. Otherwise requests them, ahead of all others.
    pub fn has(&mut self, name: impl FnOnce(&mut Wants)) -> bool {
        if self.is_awaited() {
            return false;
        }
        self.awaited.clear();
        name(&mut self.awaited);
        self.awaited.iter().rev().for_each(|leaf| self.queue.push_front(leaf.clone()));
        self.awaited.is_empty()
    }

    /// Whether more leaves may be requested in advance.
    pub fn looks_ahead(&self) -> bool {
        self.queue.len() < AHEAD && !self.is_verified
    }

    /// Requests leaves that will be needed soon.
    pub fn expect(&mut self, wants: &mut Wants) {
        self.queue.extend(wants.drain(..));
    }

    /// Whether whole strips may be read. A short replay has the disk to itself, because clients wait for it.
    fn may_read_strips(&self, now: Nanos, is_replaying: bool) -> bool {
        (!is_replaying || self.patience == 0) && now >= self.strips_from
    }

    /// Does a slice of the work that precedes the reads of strips. Returns true if more is left.
    pub fn prepare(&mut self, now: Nanos, is_replaying: bool) -> bool {
        self.may_read_strips(now, is_replaying) && self.missing.sort()
    }

    /// The next read to start, if any.
    pub fn read(&mut self, now: Nanos, tickets: &mut Tickets, is_replaying: bool) -> Option<StoreIn> {
        let request = self.again.pop().or_else(|| self.next_leaf()).or_else(|| {
            let may = self.strip_reads < STRIP_READS && self.may_read_strips(now, is_replaying);
            let group = may.then(|| self.missing.next_group())??;
            self.strip_reads += 1;
            Some(Request { group, is_background: true, is_repeated: false })
        })?;
        let (ticket, (at, len)) = (tickets.next(), request.group.span());
        self.pending.insert(ticket, request);
        Some(StoreIn::PagesRead { ticket, at, len })
    }

    fn next_leaf(&mut self) -> Option<Request> {
        while self.asked.len() < LEAF_READS {
            if let Some(group) =
                Group::of(vec![self.queue.pop_front()?]).filter(|group| self.asked.insert(group.span().0))
            {
                self.patience = self.patience.saturating_sub(1);
                return Some(Request { group, is_background: false, is_repeated: false });
            }
        }
        None
    }

    /// Takes the bytes of a read; none if the disk could not read them.
    pub fn take(&mut self, ticket: u64, block: &Block) -> Result<(), Damaged> {
        let Some(request) = self.pending.remove(&ticket) else { return Ok(()) };
        match self.missing.bring(&request.group, block) {
            Err(why) if request.is_repeated => return Err(why),
            Err(_) => self.again.push(Request { is_repeated: true, ..request }),
            Ok(()) if request.is_background => self.strip_reads -= 1,
            Ok(()) => _ = self.asked.remove(&request.group.span().0),
        }
        while self.awaited.pop_if(|leaf| leaf.is_here()).is_some() {}
        Ok(())
    }

    /// Once all leaves have arrived: does a slice of the remaining work. Returns true when none is left.
    pub fn finish(&mut self, parts: &mut impl Parts) -> Result<bool, Damaged> {
        if !std::mem::replace(&mut self.is_verified, true) {
            self.missing.verify()?;
        }
        Ok(self.missing.settle(parts))
    }
}
