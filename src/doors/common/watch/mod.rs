//! Watches on the keys of the `kv` realm, shared by all doors that offer them. A door only encodes the messages.
//!
//! A watch first catches up: it reads history in slices until a slice ends at the state's current revision. It is then *live* and
//! follows the stream of changes. Answers and changes arrive on one lane in the order of the state, so the switch neither loses
//! nor repeats an event. If a revision has too many events for the stream, every live watch reads it from history.
//!
//! A live watch is suspended while its client does not read. It later resumes from history, or ends if that history has been
//! compacted.

mod ranges;
mod told;

use std::collections::VecDeque;

use quorate_base::planted::{self, Bug};
use quorate_base::{ConnId, work};
use quorate_realms::kv::ops::{self, Group, Record};
use quorate_realms::reply::{Reply, Status};
use quorate_state::RealmId;
pub use ranges::{Handle, Ranges};
use told::Hit;
pub use told::{Events, Slice};

use crate::{Crowd, Cx, Level};

/// Watches are suspended while their connection has more unsent bytes than this.
pub const UNREAD_MAX: usize = 128 << 10;

/// The maximum number of watches per lane. `WATCHES_EACH` is the limit per connection.
const WATCHES_MAX: usize = 200_000;

/// If the events of one revision match more watches than this in all, the watches read it from history, at their own pace.
const MATCHES_MAX: usize = WATCHES_MAX;
pub const WATCHES_EACH: usize = 10_000;

/// The memory of a watch without its keys.
const WATCH_BYTES: usize = 160;

/// The maximum number of pending history reads per connection. Each can produce an answer of the maximum size.
const HISTORIES_MAX: u32 = 8;

/// The number of watches that one revision may skip without a charge to the turn.
const FREE_VISITS: usize = 16;

/// The token bit of reads that watches issue. Pass their answers to `Watches::on_answer`.
pub const OURS: u64 = 1 << 63;
/// An additional token bit for the read that fetches the current revision.
const NOW: u64 = 1 << 62;

/// A session that supports watches. It chooses their numbers, which must be below 2^62.
pub trait Watcher: Sized {
    /// If true, every watch first reads the current revision, even one that starts in the past.
    const ASKS_NOW: bool;

    fn watching(&mut self) -> &mut Watching;

    /// Whether the client has so much unread output that this watch must be suspended.
    fn is_full(&mut self, cx: &mut Cx<'_>, number: u64) -> bool;

    /// Appends an event in wire format, once for all watchers. The previous value must come last. Returns the length without it,
    /// for watchers that have not requested it.
    fn encode(event: &Record<'_>, before: Option<&Record<'_>>, out: &mut Vec<u8>) -> usize;

    /// Confirms a new watch that starts at revision `next`. `now` is the current revision, if it was read.
    fn say_opened(&mut self, cx: &mut Cx<'_>, number: u64, next: u64, now: Option<u64>);

    /// Sends the events of one revision.
    fn say_events(&mut self, cx: &mut Cx<'_>, number: u64, revision: u64, events: Events<'_>);

    /// Sends a slice of history to a watch that is catching up.
    fn say_history(&mut self, cx: &mut Cx<'_>, number: u64, slice: &Slice<'_>);

    /// Reports the end of a watch. `why` is the realm's error, or `None` if no quorum confirmed the current revision. All events
    /// below revision `next` have been sent.
    fn say_ended(&mut self, cx: &mut Cx<'_>, number: u64, why: Option<Status>, next: u64);
}

/// The watches of one connection.
#[derive(Debug, Default)]
pub struct Watching {
    /// Sorted by watch number.
    all: Vec<(u64, Handle)>,
    /// The memory of these watches.
    bytes: usize,
    /// The number of pending history reads.
    histories: u32,
    /// Suspended watches. They resume when the client has read its output, or when other history reads have completed.
    waiting: VecDeque<u64>,
}

/// The parameters of a new watch.
#[derive(Clone, Copy, Debug)]
pub struct Want<'a> {
    pub key: &'a [u8],
    /// The end of the range, encoded as in `ops::Delete`.
    pub end: &'a [u8],
    /// The first revision, or 0 to start after the current one.
    pub revision: u64,
    /// The number of events of that revision to skip.
    pub sub: u32,
    /// Include each key's previous value.
    pub before: bool,
    /// The user whose permissions apply, or 0 for an anonymous client.
    pub user: u32,
}

#[derive(Debug)]
struct Watch {
    conn: ConnId,
    number: u64,
    /// Events below this revision have been sent, or are not wanted.
    next: u64,
    /// Events of that revision that have been sent.
    sub: u32,
    wants_before: bool,
    user: u32,
    opened: bool,
    state: State,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    CatchingUp,
    /// Suspended until the connection has room for more output.
    Waiting,
    Live,
}

/// All watches of one door on one lane.
#[derive(Debug, Default)]
pub struct Watches {
    ranges: Ranges<Watch>,
    /// The group being delivered: its matches, its encoded events, and the number of matches already sent.
    hits: Vec<Hit>,
    events: Vec<u8>,
    told: usize,
    /// The offset of that group in the command's changes.
    at: usize,
    /// Watches of closed connections. They are removed gradually, because one connection may have thousands.
    left: Vec<Watching>,
}

impl Watching {
    pub fn len(&self) -> usize {
        self.all.len()
    }

    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub fn bytes(&self) -> usize {
        self.bytes
            + self.all.capacity() * size_of::<(u64, Handle)>()
            + self.waiting.capacity() * size_of::<u64>()
    }

    /// The watch's position in `all`, or the position at which to insert it.
    fn find(&self, number: u64) -> Result<usize, usize> {
        self.all.binary_search_by_key(&number, |(known, _)| *known)
    }

    pub fn has(&self, number: u64) -> bool {
        self.find(number).is_ok()
    }

    /// Queues a watch in `State::Waiting` to be resumed later.
    fn wait(&mut self, cx: &mut Cx<'_>, number: u64) {
        self.waiting.push_back(number);
        cx.alarm_when_read();
    }
}

impl Watches {
    pub fn len(&self) -> usize {
        self.ranges.len()
    }

    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Adds a watch. `level` applies to the read of the current revision. Returns false if a limit is reached or the number is in
    /// use.
    pub fn open<S: Watcher>(
        &mut self,
        session: &mut S,
        cx: &mut Cx<'_>,
        number: u64,
        want: &Want<'_>,
        level: Level,
    ) -> bool {
        let watching = session.watching();
        let Err(at) = watching.find(number) else { return false };
        if self.ranges.len() >= WATCHES_MAX || watching.all.len() >= WATCHES_EACH {
            return false;
        }
        let late = u64::from(planted::is(Bug::ResumeBehind) && want.revision > 0);
        let watch = Watch {
            conn: cx.conn,
            number,
            next: want.revision + late,
            sub: want.sub,
            wants_before: want.before,
            user: want.user,
            opened: false,
            state: State::CatchingUp,
        };
        let handle = match want.end {
            [] => self.ranges.insert(want.key, Some(&[want.key, &[0]].concat()), watch),
            [0] => self.ranges.insert(want.key, None, watch),
            end => self.ranges.insert(want.key, Some(end), watch),
        };
        watching.all.insert(at, (number, handle));
        let (bytes, mut freed) = (self.bytes_of(handle), 0);
        watching.bytes += bytes;
        // Otherwise clients could add watches faster than those of closed connections are removed.
        while freed < bytes && self.has_left() {
            freed += self.forget_some();
        }
        if want.revision > 0 && !S::ASKS_NOW {
            self.catch_up(session, cx, number, handle);
            return true;
        }
        // Use a history query, because that also makes this node start publishing changes.
        let flags = if want.before { ops::flag::BEFORE } else { 0 };
        let (key, end) = (want.key.to_vec(), want.end.to_vec());
        let query = ops::Query::History(ops::History { key, end, flags, ..ops::History::default() }).encode();
        cx.user = want.user;
        cx.read(RealmId::Kv, level, OURS | NOW | number, |out| out.extend_from_slice(&query));
        true
    }

    /// Cancels a watch. If it existed, returns the revision below which all its events have been sent.
    pub fn cancel<S: Watcher>(&mut self, session: &mut S, number: u64) -> Option<u64> {
        let watching = session.watching();
        let (_, handle) = watching.all.remove(watching.find(number).ok()?);
        watching.bytes -= self.bytes_of(handle);
        self.ranges.remove(handle).map(|watch| watch.next)
    }

    fn bytes_of(&self, handle: Handle) -> usize {
        self.ranges.range(handle).map_or(0, |(key, end)| WATCH_BYTES + key.len() + end.map_or(0, <[u8]>::len))
    }

    /// Queues the watches of a closed connection for removal by `forget_some`.
    pub fn leave(&mut self, watching: &mut Watching) {
        if !watching.is_empty() {
            self.left.push(std::mem::take(watching));
        }
    }

    pub fn has_left(&self) -> bool {
        !self.left.is_empty()
    }

    /// Removes one watch of a closed connection, and returns its memory.
    pub fn forget_some(&mut self) -> usize {
        let Some((_, handle)) = self.left.last_mut().and_then(|gone| gone.all.pop()) else {
            self.left.pop();
            return 0;
        };
        let bytes = self.bytes_of(handle);
        self.ranges.remove(handle);
        bytes
    }

    /// Whether this watch has caught up, so that it receives the changes after `revision` as they happen.
    pub fn is_live(&self, watching: &Watching, number: u64, revision: u64) -> bool {
        let handle = watching.find(number).ok().map(|at| watching.all[at].1);
        handle
            .and_then(|handle| self.ranges.at(handle))
            .is_some_and(|watch| watch.state == State::Live && watch.next <= revision + 1)
    }

    /// Reads the next slice of a watch's history, or suspends the watch if the connection has no room.
    fn catch_up<S: Watcher>(&mut self, session: &mut S, cx: &mut Cx<'_>, number: u64, handle: Handle) {
        if session.watching().histories >= HISTORIES_MAX || session.is_full(cx, number) {
            self.watch(handle).state = State::Waiting;
            return session.watching().wait(cx, number);
        }
        session.watching().histories += 1;
        let query = self.history(handle);
        cx.user = self.watch(handle).user;
        cx.read(RealmId::Kv, Level::Local, OURS | number, |out| out.extend_from_slice(&query));
    }

    /// The query for a watch's next slice of history.
    fn history(&self, handle: Handle) -> Vec<u8> {
        let (key, end) = self.ranges.range(handle).expect("a session's watch is open");
        let watch = self.ranges.at(handle).expect("a session's watch is open");
        let history = ops::History {
            key: key.to_vec(),
            end: end.map_or(vec![0], <[u8]>::to_vec),
            revision: watch.next,
            sub: watch.sub,
            flags: if watch.wants_before { ops::flag::BEFORE } else { 0 },
        };
        ops::Query::History(history).encode()
    }

    fn watch(&mut self, handle: Handle) -> &mut Watch {
        self.ranges.at_mut(handle).expect("a session's watch is open")
    }

    /// Resumes suspended watches, oldest first, while the connection has room. Call this whenever the client may have read some
    /// output.
    pub fn go_on<S: Watcher>(&mut self, session: &mut S, cx: &mut Cx<'_>) {
        for _ in 0..session.watching().waiting.len() {
            if session.watching().histories >= HISTORIES_MAX || cx.out_len() > UNREAD_MAX {
                break;
            }
            let Some(number) = session.watching().waiting.pop_front() else { break };
            let watching = session.watching();
            let Ok(at) = watching.find(number) else { continue }; // Cancelled meanwhile.
            let handle = watching.all[at].1;
            if self.watch(handle).state != State::Waiting {
                continue;
            }
            if session.is_full(cx, number) {
                cx.spend(work::RECORD);
                session.watching().waiting.push_back(number);
                continue;
            }
            self.watch(handle).state = State::CatchingUp;
            self.catch_up(session, cx, number, handle);
        }
        if !session.watching().waiting.is_empty() {
            cx.alarm_when_read();
        }
    }

    /// Handles the answer to a read whose token has the bit `OURS`.
    pub fn on_answer<S: Watcher>(
        &mut self,
        session: &mut S,
        cx: &mut Cx<'_>,
        token: u64,
        answer: Option<&[u8]>,
    ) {
        let (number, asked_now) = (token & (NOW - 1), token & NOW != 0);
        let watching = session.watching();
        watching.histories -= u32::from(!asked_now);
        if let Ok(at) = watching.find(number) {
            let handle = watching.all[at].1;
            let gone_on = match answer {
                Some(answer) if asked_now => self.on_now(session, cx, handle, answer).map_err(Some),
                Some(answer) => self.on_history(session, cx, handle, answer).map_err(Some),
                None => Err(None),
            };
            if let Err(why) = gone_on {
                let next = self.cancel(session, number).unwrap_or_default();
                session.say_ended(cx, number, why, next);
            }
        }
        self.go_on(session, cx);
    }

    /// Handles the answer with the current revision. A watch without a start revision starts after it.
    fn on_now<S: Watcher>(
        &mut self,
        session: &mut S,
        cx: &mut Cx<'_>,
        handle: Handle,
        answer: &[u8],
    ) -> Result<(), Status> {
        let now = told::reply(answer)?.revision;
        let watch = self.watch(handle);
        if watch.next == 0 {
            watch.next = now + 1;
        }
        watch.say_opened(session, cx, Some(now));
        self.follow(session, cx, handle, now);
        Ok(())
    }

    /// Makes the watch live if it has passed `revision`, the state's revision at the last answer. Otherwise reads more history.
    fn follow<S: Watcher>(&mut self, session: &mut S, cx: &mut Cx<'_>, handle: Handle, revision: u64) {
        let watch = self.watch(handle);
        if watch.next > revision || (watch.next > 1 && planted::is(Bug::LiveTooSoon)) {
            watch.state = State::Live;
        } else {
            let number = watch.number;
            self.catch_up(session, cx, number, handle);
        }
    }

    fn on_history<S: Watcher>(
        &mut self,
        session: &mut S,
        cx: &mut Cx<'_>,
        handle: Handle,
        answer: &[u8],
    ) -> Result<(), Status> {
        let watch = self.watch(handle);
        let found = told::reply(answer);
        if found == Err(Status::FutureRevision) {
            watch.say_opened(session, cx, None);
            watch.state = State::Live; // The watch starts in the future.
            return Ok(());
        }
        let Reply { revision, body, .. } = found?;
        let slice = Slice::open(body, revision).ok_or(Status::Malformed)?;
        watch.say_opened(session, cx, None);
        session.say_history(cx, watch.number, &slice);
        // Never move a watch back before its start revision, which may be in the future.
        (watch.next, watch.sub) = (watch.next.max(slice.next), slice.sub);
        self.follow(session, cx, handle, revision);
        Ok(())
    }

    /// Delivers one command's changes. Each group is one revision and goes to each watch in one piece. Returns false if it must
    /// be called again.
    pub fn on_changes<S: Watcher>(&mut self, changes: &[u8], crowd: &mut impl Crowd<S>) -> bool {
        if self.ranges.is_empty() {
            (self.at, self.told) = (0, 0);
            self.hits.clear();
            return true;
        }
        let mut rest = &changes[self.at..];
        while let Some(group) = Group::take(&mut rest) {
            let has_events = group.events != ops::EVENTS_UNTOLD;
            let mut visited =
                if has_events && self.hits.is_empty() { self.find_hits::<S>(&group) } else { 0 };
            if !has_events || visited > MATCHES_MAX {
                visited += self.ranges.len();
                let all: Vec<Handle> = self.ranges.all().map(|(handle, _)| handle).collect();
                all.into_iter().for_each(|handle| self.look_up(handle, group.revision, crowd));
            } else {
                let (hits, events) = (std::mem::take(&mut self.hits), std::mem::take(&mut self.events));
                let mut through = true;
                for run in hits[self.told..].chunk_by(|a, b| a.handle == b.handle) {
                    through = crowd.has_time(0);
                    if !through {
                        break;
                    }
                    self.tell(group.revision, run, &events, crowd);
                    self.told += run.len();
                }
                (self.hits, self.events) = (hits, events);
                if !through {
                    return false;
                }
                self.hits.clear();
                self.told = 0;
            }
            self.at = changes.len() - rest.len();
            // Watches that are not live get no event, but finding them takes time as well.
            if visited > FREE_VISITS && !crowd.has_time(visited * work::RECORD / 4) {
                return false;
            }
        }
        self.at = 0;
        true
    }

    /// After a snapshot has replaced the state, makes all live watches read the skipped changes from history.
    pub fn on_jump<S: Watcher>(&mut self, crowd: &mut impl Crowd<S>) {
        if planted::is(Bug::JumpUntold) {
            return;
        }
        let all: Vec<(Handle, u64)> = self.ranges.all().map(|(handle, watch)| (handle, watch.next)).collect();
        all.into_iter().for_each(|(handle, next)| self.look_up(handle, next, crowd));
    }

    /// Switches a live watch back to reading history, starting at `revision`.
    fn look_up<S: Watcher>(&mut self, handle: Handle, revision: u64, crowd: &mut impl Crowd<S>) {
        let watch = self.watch(handle);
        if watch.state != State::Live || revision < watch.next {
            return; // The watch is already catching up, or starts later.
        }
        (watch.state, watch.next, watch.sub) = (State::CatchingUp, revision, 0);
        let (conn, number) = (watch.conn, watch.number);
        crowd.visit(conn, |session, cx| self.catch_up(session, cx, number, handle));
    }

    /// Matches a group's events against the watches. Sorts the hits by connection, watch and event. Returns the number of
    /// matches that were skipped because their watch does not take the event now. Beyond `MATCHES_MAX`, all are skipped.
    fn find_hits<S: Watcher>(&mut self, group: &Group<'_>) -> usize {
        let mut skipped = 0;
        self.hits.clear();
        self.events.clear();
        let mut rest = group.bytes;
        while let Some((event, before)) = Record::take_event(&mut rest) {
            let (begin, hits) = (self.hits.len(), &mut self.hits);
            self.ranges.find(event.key, |handle, watch| {
                if watch.is_told(group.revision) {
                    hits.push(Hit { conn: watch.conn, handle, bytes: [0; 3], deletion: false });
                } else {
                    skipped += 1;
                }
            });
            if hits.len() + skipped > MATCHES_MAX {
                return skipped + std::mem::take(hits).len();
            }
            if hits.len() > begin {
                let start = self.events.len();
                let end = start + S::encode(&event, before.as_ref(), &mut self.events);
                let bytes = [start, end, self.events.len()].map(|at| at as u32);
                let deletion = event.is_deletion();
                hits[begin..].iter_mut().for_each(|hit| *hit = Hit { bytes, deletion, ..*hit });
            }
        }
        self.hits.sort_unstable();
        skipped
    }

    fn tell<S: Watcher>(&mut self, revision: u64, run: &[Hit], events: &[u8], crowd: &mut impl Crowd<S>) {
        // Since the last turn, the watch may have been closed and its handle reused.
        let watch = self.ranges.at_mut(run[0].handle);
        let Some(watch) = watch.filter(|watch| watch.is_told(revision)) else { return };
        crowd.visit(watch.conn, |session: &mut S, cx| {
            if session.is_full(cx, watch.number) {
                (watch.state, watch.next, watch.sub) = (State::Waiting, revision, 0);
                return session.watching().wait(cx, watch.number);
            }
            session.say_events(cx, watch.number, revision, Events::new(run, events, watch.wants_before));
            watch.next = revision + 1;
        });
    }
}

impl Watch {
    /// Whether the watch is live and still needs this revision.
    fn is_told(&self, revision: u64) -> bool {
        self.state == State::Live && revision >= self.next
    }

    /// Confirms the watch once, before its first event.
    fn say_opened<S: Watcher>(&mut self, session: &mut S, cx: &mut Cx<'_>, now: Option<u64>) {
        if !std::mem::replace(&mut self.opened, true) {
            session.say_opened(cx, self.number, self.next, now);
        }
    }
}
