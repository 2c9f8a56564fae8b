//! Answers reads: a bounded share of them in each turn, in the order in which they came. A read of the tree that takes longer is
//! left to its edge, together with a picture of the tree, so that no write waits for it.

use std::sync::Arc;

use quorate_base::planted::{self, Bug};
use quorate_base::{Index, work};
use quorate_realms::{Flow, Mark, reply};
use quorate_state::RealmId;
use quorate_state::table::KEYS_AHEAD;

use super::Apply;
use super::paging::Readiness;
use super::pictures::Pictures;
use crate::account::Abandoned;
use crate::parcel::{Answers, EdgeOut, Reads};
use crate::reads_after::ReadsAfter;

/// Records that one turn looks at for reads: half a millisecond of them.
pub const VISITS: usize = work::RECORDS_PER_TURN;
/// Bytes of answers that go to an edge together, unless the last one is longer.
pub(super) const PARCEL_BYTES: usize = 256 << 10;
/// The most bytes that are reserved for an answer before its size is known.
const ANSWER_ROOM: usize = 16 << 10;

/// Reads on their way to be answered.
#[derive(Debug)]
pub(super) struct Answering {
    /// Records that a turn looks at.
    pub visits: usize,
    mark: Mark,
    /// By lane.
    abandoned: Vec<Arc<Abandoned>>,
    pub pictures: Pictures,
    /// The reads being answered, the next item of them, and the answers that are not sent yet.
    pub parcel: Option<(Reads, usize)>,
    answers: Answers,
    /// The size of recent answers in bytes: so much is reserved for each of the next ones.
    answer_bytes: usize,
    /// By lane: parcels that must be answered before another batch is begun. Empty: they have to be counted again.
    owed: Vec<usize>,
    /// Local reads wait until this index is applied: all that this node knew to be decided when it started.
    opens_at: Index,
    /// The last batch that was here when `owed` was counted. Later batches may hold writes that were sent after reads that are
    /// not counted.
    pub upto: Index,
}

impl Default for Answering {
    fn default() -> Answering {
        Answering {
            visits: VISITS,
            mark: Mark::default(),
            abandoned: Vec::new(),
            pictures: Pictures::default(),
            parcel: None,
            answers: Answers::default(),
            answer_bytes: 0,
            owed: Vec::new(),
            opens_at: Index(0),
            upto: Index(0),
        }
    }
}

impl Apply {
    /// No local read is answered before the state has come to this index.
    pub fn open_at(&mut self, index: Index) {
        self.reads.opens_at = if planted::is(Bug::ForgetDecided) { Index(0) } else { index };
    }

    /// Whether local reads may be answered: all that this node knew to be decided when it started is applied.
    pub(super) fn is_open(&self) -> bool {
        self.applied >= self.reads.opens_at
    }

    /// Tells the doors which access control is in use.
    pub(super) fn publish_users(&self) {
        self.standing.pulse.publish_access_control(&self.machine);
    }

    /// Lets this stage skip the reads of closed connections. There is one entry for each edge.
    pub fn skip_reads(&mut self, abandoned: Vec<Arc<Abandoned>>) {
        self.reads.abandoned = abandoned;
    }

    /// How many records a turn may look at for reads.
    pub fn set_read_visits(&mut self, visits: usize) {
        self.reads.visits = visits;
    }

    /// All work that this stage has counted, in the unit of `quorate_base::work`.
    pub fn work(&self) -> usize {
        self.work
    }

    pub(super) fn count_reads(&mut self) {
        self.work += self.reads.visits.saturating_sub(self.reads.mark.visits) * work::RECORD;
    }

    pub(super) fn begin_reads(&mut self) {
        self.reads.mark.visits = self.reads.visits;
    }

    /// Answers all local reads that came before the next batch and wait for no write. Returns false if some are left.
    pub(super) fn answer_local(&mut self) -> bool {
        if !self.is_open() {
            // They stay in their lanes, and must not see what is decided later.
            self.reads.upto = self.reads.opens_at;
            return true;
        }
        let edges = &self.lanes.edges;
        if self.reads.owed.is_empty() {
            self.reads.owed.extend(edges.iter().map(|(_, reads)| reads.len()));
            self.reads.upto = self.queue.back().map_or(self.applied, |batch| batch.index());
        }
        if !self.answer_on() {
            return false;
        }
        while let Some(reads) = self.paging.resumed.pop() {
            if !self.answer(reads) {
                return false;
            }
        }
        for lane in 0..self.lanes.edges.len() {
            if !self.answer_ready(lane) {
                return false;
            }
            while self.reads.owed[lane] > 0 {
                if self.lanes.edges[lane].0.room() <= 1 {
                    return false;
                }
                self.reads.owed[lane] -= 1;
                let Some(reads) = self.lanes.edges[lane].1.take() else { break };
                let reads = self.reads_after[lane].sift(reads);
                if !self.answer(reads) {
                    return false;
                }
            }
        }
        true
    }

    /// The next reads to answer are those that came while batches were applied.
    pub(super) fn end_reads(&mut self) {
        self.reads.owed.clear();
    }

    /// Answers the reads whose write is applied. Returns false if some are left: they come before any other command.
    pub(super) fn answer_ready(&mut self, lane: usize) -> bool {
        while self.reads_after[lane].is_ready() {
            if self.reads.parcel.is_some() || self.lanes.edges[lane].0.room() <= 1 {
                return false;
            }
            let take_ready = self.reads_after[lane].take_ready().expect("checked above");
            if !self.answer(take_ready) {
                return false;
            }
        }
        true
    }

    /// Answers linearizable reads whose index is applied.
    pub(super) fn answer_waiting(&mut self) {
        while self.reads.parcel.is_none()
            && let Some(mut entry) = self.waiting.first_entry()
            && (*entry.key() <= self.applied || planted::is(Bug::SkipReadWait))
        {
            let Some(next) = entry.get().first() else {
                entry.remove();
                continue;
            };
            if self.lanes.edges[usize::from(next.lane)].0.room() <= 1 {
                return;
            }
            let reads = entry.get_mut().remove(0);
            if !self.answer(reads) {
                return;
            }
        }
    }

    /// Returns false if the turn's share is used up before all of them are answered.
    fn answer(&mut self, reads: Reads) -> bool {
        assert!(self.reads.parcel.is_none(), "reads overtake others");
        if reads.items.is_empty() {
            return true;
        }
        self.reads.parcel = Some((reads, 0));
        self.answer_on()
    }

    /// Continues with the parcel that was begun. Returns true if none is left.
    pub(super) fn answer_on(&mut self) -> bool {
        let has_room = |reads: &Reads| self.lanes.edges[usize::from(reads.lane)].0.room() > 1;
        let Some((reads, mut at)) = self.reads.parcel.take_if(|(reads, _)| has_room(reads)) else {
            return self.reads.parcel.is_none();
        };
        let room = self.reads.answer_bytes * (reads.items.len() - at).min(VISITS);
        self.reads.answers.bytes.reserve(room.min(PARCEL_BYTES));
        let through = loop {
            if at == reads.items.len() {
                break true;
            }
            if self.machine.trim_loans() {
                self.reads.mark.visits = 0;
            }
            if self.reads.mark.visits == 0 {
                break false;
            }
            if self.reads.answers.bytes.len() >= PARCEL_BYTES && self.reads.mark.at.is_none() {
                if self.lanes.edges[usize::from(reads.lane)].0.room() <= 1 {
                    break false;
                }
                self.send_answers(reads.lane);
            }
            if at.is_multiple_of(KEYS_AHEAD) && self.reads.mark.at.is_none() {
                self.prefetch_reads(&reads, at);
            }
            match self.reads.mark.at.is_none().then(|| self.prepare_query(&reads, at)) {
                Some(Readiness::Waits) => break false,
                Some(Readiness::Parked) => {
                    self.reads.mark.spend(1, 0);
                    at += 1;
                    continue;
                }
                Some(Readiness::Ready) | None => {}
            }
            let (item, query) = (reads.items[at], reads.query(at));
            // Begun in an earlier turn: this turn's whole share is for it.
            let is_long = self.reads.mark.at.is_some();
            let Answers { items, bytes, pictures, trees, catalog, .. } = &mut self.reads.answers;
            let abandoned = self.reads.abandoned.get(usize::from(reads.lane));
            let mut visited = 0;
            let permission = self.machine.may_ask(item.realm, item.user, query, &mut visited);
            self.reads.mark.spend(visited, 0);
            if let Err(refused) = permission {
                self.reads.mark.spend(1, 0);
                reply::bare(bytes, refused, self.machine.kv().revision());
            } else if !is_long && abandoned.is_some_and(|reads| reads.has(item.tag as u32)) {
                self.reads.mark.spend(1, 0);
            } else if self.machine.bounces(item.realm, item.user, item.is_linear, query, bytes) {
                self.reads.mark.spend(1, query.len());
            } else if let Some(picture) = self.machine.picture(item.realm, query) {
                self.reads.pictures.add(&self.machine, item.realm, &picture);
                pictures.push((item.tag, picture));
            } else if item.realm == RealmId::Catalog as u8 {
                self.reads.pictures.add(
                    &self.machine,
                    item.realm,
                    catalog.insert(self.machine.catalog(query)),
                );
                self.reads.mark.spend(1, 0);
            } else if self.machine.read_on(item.realm, query, &mut self.reads.mark, bytes) == Flow::Again {
                let picture =
                    is_long.then(|| self.machine.tree_picture(item.realm, query, self.reads.visits));
                let Some(picture) = picture.flatten() else { continue }; // No visits are left, so the loop ends.
                bytes.truncate(self.reads.mark.at.as_ref().map_or(bytes.len(), |place| place.start));
                bytes.extend_from_slice(query);
                self.reads.pictures.add(&self.machine, item.realm, &picture);
                trees.push((item.tag, picture));
            }
            self.reads.mark.at = None;
            items.push((item.tag, bytes.len() as u32));
            at += 1;
        };
        if through || self.reads.mark.at.is_none() {
            let Answers { items, bytes, .. } = &self.reads.answers;
            self.reads.answer_bytes = (bytes.len() / items.len().max(1)).min(ANSWER_ROOM);
            self.send_answers(reads.lane);
        }
        if !through {
            self.reads.parcel = Some((reads, at));
        }
        through
    }

    /// Whether there are reads that could be answered now, if the last turn had had the time.
    pub(super) fn owes_answers(&self) -> bool {
        let waiting = self.waiting.first_key_value();
        self.reads.parcel.is_some()
            || !self.paging.resumed.is_empty()
            || waiting.is_some_and(|(index, _)| *index <= self.applied)
    }

    /// Whether there are reads that must be answered before another command is applied.
    pub(super) fn must_answer(&self) -> bool {
        self.reads.parcel.is_some() || self.reads_after.iter().any(ReadsAfter::is_ready)
    }

    /// The state was replaced: a partial answer starts over.
    pub(super) fn restart_read(&mut self) {
        self.reads.pictures.on_state_replaced();
        if let Some(place) = self.reads.mark.at.take() {
            self.reads.answers.bytes.truncate(place.start);
        }
    }

    fn send_answers(&mut self, lane: u8) {
        let answers = Answers { index: self.applied, ..std::mem::take(&mut self.reads.answers) };
        if !answers.items.is_empty() {
            self.lanes.edges[usize::from(lane)].0.send(EdgeOut::Answers(answers));
        }
    }

    /// Prefetches what the next few reads need.
    fn prefetch_reads(&mut self, reads: &Reads, at: usize) {
        let group = &reads.items[at..reads.items.len().min(at + KEYS_AHEAD)];
        if group.len() > 1 && group.iter().all(|item| item.realm == group[0].realm) {
            let mut queries = [&[][..]; KEYS_AHEAD];
            (at..).zip(&mut queries[..group.len()]).for_each(|(at, query)| *query = reads.query(at));
            self.machine.foresee_reads(group[0].realm, &queries[..group.len()]);
        }
    }
}
