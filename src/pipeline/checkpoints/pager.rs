//! Reads the leaves that are on disk only. Those that commands and queries wait for come first.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use quorate_base::Nanos;
use quorate_journal::pages::Root;
use quorate_journal::parcel::StoreIn;
use quorate_state::Wants;
use quorate_state::checkpoint::{Bringer, Fill, Ledger, Parts, span_of};
use quorate_state::table::Want;

use super::Tickets;

/// Reads in flight: of leaves that are needed, and of whole strips in the background.
const LEAF_READS: usize = 64;
const STRIP_READS: usize = 2;
/// No further read of needed leaves begins while so many bytes are in flight.
const READ_BYTES: usize = 8 << 20;
/// The look-ahead in the log pauses while so many leaves wait for their reads.
const AHEAD: usize = 1024;
/// Adjacent leaves share a read of up to this many bytes.
const RUN_BYTES: u64 = 128 << 10;

/// At any time, at most one command waits for leaves, and one query that holds up the later ones.
#[derive(Clone, Copy, Debug)]
pub enum Waiter {
    Command,
    Query,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Queued,
    Reading,
    /// It was damaged in two reads, and has to come from a peer.
    Rotten,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    First,
    /// The first fault may have been in the reading.
    Repeated,
    Background,
}

#[derive(Default)]
pub struct Pager {
    /// Leaves to read, the most urgent first. A leaf may be listed twice.
    queue: VecDeque<Want>,
    again: Wants,
    /// By position: the leaves that were requested and have not arrived.
    states: BTreeMap<u64, State>,
    pending: BTreeMap<u64, (Kind, Wants)>,
    awaited: [BTreeSet<u64>; 2],
    /// The positions of leaves whose requests have ended since the caller last emptied this list.
    pub ended: Vec<u64>,
    /// Leaves that were found to be rotten since then.
    pub rotten: Wants,
    pub bringer: Bringer,
    /// After a start with enough memory: the leaves to read in the background, and from when on.
    pub fill: Option<(Nanos, Fill)>,
    strip_reads: usize,
    read_bytes: usize,
}

impl Pager {
    pub fn is_awaited(&self, waiter: Waiter) -> bool {
        !self.awaited[waiter as usize].is_empty()
    }

    pub fn awaits(&self, at: u64) -> bool {
        self.awaited.iter().any(|awaited| awaited.contains(&at))
    }

    pub fn is_rotten(&self, at: u64) -> bool {
        self.states.get(&at) == Some(&State::Rotten)
    }

    /// Requests these leaves ahead of all others.
    pub fn demand(&mut self, waiter: Option<Waiter>, wants: &[Want]) {
        for want in wants.iter().rev() {
            if *self.states.entry(want.at()).or_insert(State::Queued) == State::Queued {
                self.queue.push_front(*want);
            }
            waiter.into_iter().for_each(|waiter| _ = self.awaited[waiter as usize].insert(want.at()));
        }
    }

    /// Requests leaves that will be needed soon.
    pub fn expect(&mut self, wants: &[Want]) {
        for want in wants {
            self.states.entry(want.at()).or_insert_with(|| {
                self.queue.push_back(*want);
                State::Queued
            });
        }
    }

    /// Whether more leaves may be requested in advance.
    pub fn looks_ahead(&self) -> bool {
        self.queue.len() < AHEAD
    }

    /// The leaf is in memory, or the table no longer has it.
    pub fn end(&mut self, at: u64) {
        if self.states.remove(&at).is_some() {
            self.awaited.iter_mut().for_each(|awaited| _ = awaited.remove(&at));
            self.ended.push(at);
        }
    }

    /// The next read of leaves that were requested.
    pub fn read(&mut self, root: &Arc<Root>, tickets: &mut Tickets) -> Option<StoreIn> {
        while self.pending.len() < LEAF_READS && self.read_bytes < READ_BYTES {
            let (kind, mut wants) = match self.again.pop() {
                Some(want) => (Kind::Repeated, vec![want]),
                None => (Kind::First, self.next_run()?),
            };
            // A leaf that has changed since its request may lie in a strip that is free by now.
            wants.extract_if(.., |want| !is_in(root, want)).for_each(|want| self.end(want.at()));
            match wants.windows(2).all(|pair| pair[0].away.home.is_just_before(pair[1].away.home)) {
                true if !wants.is_empty() => return Some(self.begin(kind, wants, root, tickets)),
                _ => self.again.append(&mut wants),
            }
        }
        None
    }

    /// Takes the next leaves of the queue that one read covers. `None`: the queue is empty.
    fn next_run(&mut self) -> Option<Wants> {
        let mut run = Wants::new();
        let joins = |run: &Wants, next: &Want| {
            run.last().is_none_or(|last| {
                last.away.home.is_just_before(next.away.home) && next.at() < run[0].at() + RUN_BYTES
            })
        };
        while let Some(want) = self.queue.front().copied().filter(|next| joins(&run, next)) {
            self.queue.pop_front();
            if let Some(state) = self.states.get_mut(&want.at()).filter(|state| **state == State::Queued) {
                *state = State::Reading;
                run.push(want);
            }
        }
        (!run.is_empty()).then_some(run)
    }

    fn begin(&mut self, kind: Kind, wants: Wants, root: &Arc<Root>, tickets: &mut Tickets) -> StoreIn {
        let (ticket, (at, len)) = (tickets.next(), span_of(&wants));
        self.pending.insert(ticket, (kind, wants));
        self.read_bytes += len;
        StoreIn::PagesRead { ticket, root: root.clone(), at, len }
    }

    /// Does a slice of the work that precedes the reads in the background. Returns true if more is left.
    pub fn prepare_fill(&mut self, ledger: &Ledger) -> bool {
        ledger.has_index() && self.fill.as_mut().is_some_and(|(_, fill)| fill.sort(ledger))
    }

    /// The next read in the background.
    pub fn read_strip(&mut self, root: &Arc<Root>, tickets: &mut Tickets) -> Option<StoreIn> {
        self.fill.take_if(|(_, fill)| fill.is_done());
        let (_, fill) = self.fill.as_mut().filter(|_| self.strip_reads < STRIP_READS)?;
        let saved = |mut wants: Wants| {
            wants.retain(|want| is_in(root, want));
            (!wants.is_empty()).then_some(wants)
        };
        let wants = std::iter::from_fn(|| fill.next_group()).find_map(saved)?;
        self.strip_reads += 1;
        Some(self.begin(Kind::Background, wants, root, tickets))
    }

    /// Takes the bytes of a read; none if the disk could not read them. Returns the number of leaves that it was for.
    pub fn take(&mut self, parts: &mut impl Parts, ticket: u64, bytes: &[u8]) -> usize {
        let Some((kind, wants)) = self.pending.remove(&ticket) else { return 0 };
        self.strip_reads -= usize::from(kind == Kind::Background);
        let (at, len) = span_of(&wants);
        self.read_bytes -= len;
        for &want in &wants {
            match (self.bringer.bring(parts, want, at, bytes), kind) {
                (Ok(()), _) => self.end(want.at()),
                (Err(_), Kind::Background) => self.expect(&[want]),
                (Err(_), Kind::First) => self.again.push(want),
                (Err(_), Kind::Repeated) => {
                    self.states.insert(want.at(), State::Rotten);
                    self.rotten.push(want);
                }
            }
        }
        wants.len()
    }
}

fn is_in(root: &Root, want: &Want) -> bool {
    want.away.home.strips(root.strip_bytes).all(|number| root.strip(number).is_some())
}
