//! Watches over the keys of the `kv` realm, for every door that has them: what is left to a protocol is its words.
//!
//! A watch first catches up: it asks for history, slice by slice, until a slice ends at the state's own revision.
//! Answers and changes come on one lane in the order of the state, so from that answer on the changes are what
//! follows, without a gap and without a repetition. Where changes do not tell, being too many
//! at once, every live watch asks for history once more. A live watch whose client does not read is told nothing more:
//! it goes on from history when that has read what is there, or ends if history has been compacted by then.

mod ranges;
mod told;

use std::collections::VecDeque;

use quorate_base::ConnId;
use quorate_base::planted::{self, Bug};
use quorate_realms::kv::ops::{self, Group, Record};
use quorate_realms::reply::{Reply, Status};
use quorate_state::RealmId;
pub use ranges::{Handle, Ranges};
use told::Hit;
pub use told::{Events, Slice};

use crate::{Crowd, Cx, Level};

/// Output that waits for a client above which its watches add no more.
pub const UNREAD_MAX: usize = 128 << 10;

/// Watches of one lane, and of one connection.
const WATCHES_MAX: usize = 200_000;
pub const WATCHES_EACH: usize = 10_000;

/// Slices of history under way at once for one connection: each may be as large as an answer can be.
const HISTORIES_MAX: u32 = 8;

/// Reads whose tokens have this bit are those of watches: their answers go to `Watches::on_answer`.
pub const OURS: u64 = 1 << 63;
/// Of those: it asks what revision now is.
const NOW: u64 = 1 << 62;

/// A session whose client watches. Its watches have numbers of its own choice, below 2^62.
pub trait Watcher: Sized {
    /// Every watch asks first what revision now is, also one that begins in the past.
    const ASKS_NOW: bool;

    fn watching(&mut self) -> &mut Watching;

    /// The client has not read enough of what it was told for more to make sense.
    fn is_full(&mut self, cx: &mut Cx<'_>, number: u64) -> bool;

    /// Appends an event as it goes out, once for all who are told. What it replaced comes last, and the length in front
    /// of that is returned: not everybody wants it.
    fn encode(event: &Record<'_>, before: Option<&Record<'_>>, out: &mut Vec<u8>) -> usize;

    /// The watch stands, and tells what happens from revision `next` on. `now`: the state's revision, if that was asked.
    fn say_opened(&mut self, cx: &mut Cx<'_>, number: u64, next: u64, now: Option<u64>);

    /// What one revision has changed.
    fn say_events(&mut self, cx: &mut Cx<'_>, number: u64, revision: u64, events: Events<'_>);

    /// What happened before it was live.
    fn say_history(&mut self, cx: &mut Cx<'_>, number: u64, slice: &Slice<'_>);

    /// The watch is no more: the realm refused to go on, or (`None`) no quorum confirmed what revision is now. Events below
    /// `next` have been told.
    fn say_ended(&mut self, cx: &mut Cx<'_>, number: u64, why: Option<Status>, next: u64);
}

/// The watches of one connection.
#[derive(Debug, Default)]
pub struct Watching {
    /// By number.
    all: Vec<(u64, Handle)>,
    /// Slices of history under way.
    histories: u32,
    /// Watches that go on when the client has read what lies in front of them, or others' histories have come.
    waiting: VecDeque<u64>,
}

/// What a client wants to be told of.
#[derive(Clone, Copy, Debug)]
pub struct Want<'a> {
    pub key: &'a [u8],
    /// As `ops::Delete` has it.
    pub end: &'a [u8],
    /// The first revision; 0: what comes after now.
    pub revision: u64,
    /// Events of that revision that are known already.
    pub sub: u32,
    /// Also what was there before.
    pub before: bool,
    /// On whose behalf; 0: nobody's.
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
    /// Its client has enough to read: what comes next is not asked for yet.
    Waiting,
    Live,
}

/// The watches of one lane's connections of one door.
#[derive(Debug, Default)]
pub struct Watches {
    ranges: Ranges<Watch>,
    /// Of the group that is being told: who is told what, the events, and how many hits are done.
    hits: Vec<Hit>,
    events: Vec<u8>,
    told: usize,
    /// Bytes of the command's changes that lie before that group.
    at: usize,
    /// What connections that are gone have left: thousands of watches may end with one.
    left: Vec<Watching>,
}

impl Watching {
    pub fn len(&self) -> usize {
        self.all.len()
    }

    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Where it stands, or where it would.
    fn find(&self, number: u64) -> Result<usize, usize> {
        self.all.binary_search_by_key(&number, |(known, _)| *known)
    }

    pub fn has(&self, number: u64) -> bool {
        self.find(number).is_ok()
    }

    /// This watch, which is marked as waiting, goes on later.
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

    /// Adds a watch. `level`: how fresh "now" must be. False: there are too many, or the number is taken.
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
        if want.revision > 0 && !S::ASKS_NOW {
            self.catch_up(session, cx, number, handle);
            return true;
        }
        // Asking for history is what makes this node tell changes.
        let flags = if want.before { ops::flag::BEFORE } else { 0 };
        let (key, end) = (want.key.to_vec(), want.end.to_vec());
        let query = ops::Query::History(ops::History { key, end, flags, ..ops::History::default() }).encode();
        cx.user = want.user;
        cx.read(RealmId::Kv, level, OURS | NOW | number, |out| out.extend_from_slice(&query));
        true
    }

    /// Ends a watch by its client's wish. `Some`: events below this revision have been told.
    pub fn cancel<S: Watcher>(&mut self, session: &mut S, number: u64) -> Option<u64> {
        let watching = session.watching();
        let (_, handle) = watching.all.remove(watching.find(number).ok()?);
        self.ranges.remove(handle).map(|watch| watch.next)
    }

    /// These watches' connection is gone; they are removed by and by: see `forget_some`.
    pub fn leave(&mut self, watching: &mut Watching) {
        if !watching.is_empty() {
            self.left.push(std::mem::take(watching));
        }
    }

    pub fn has_left(&self) -> bool {
        !self.left.is_empty()
    }

    /// Removes one watch that was left.
    pub fn forget_some(&mut self) {
        let Some(gone) = self.left.last_mut() else { return };
        match gone.all.pop() {
            Some((_, handle)) => drop(self.ranges.remove(handle)),
            None => drop(self.left.pop()),
        }
    }

    /// This watch has been told all up to a revision, and what comes next will be told as it happens.
    pub fn is_live(&self, watching: &Watching, number: u64, revision: u64) -> bool {
        let handle = watching.find(number).ok().map(|at| watching.all[at].1);
        handle
            .and_then(|handle| self.ranges.at(handle))
            .is_some_and(|watch| watch.state == State::Live && watch.next <= revision + 1)
    }

    /// Asks for the next slice of a watch's history, unless the client has enough to read already.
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

    /// The query for its next slice.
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

    /// Those that have waited longest go on, as far as there is room for what they have to say. To be called whenever
    /// the client may have read something.
    pub fn go_on<S: Watcher>(&mut self, session: &mut S, cx: &mut Cx<'_>) {
        for _ in 0..session.watching().waiting.len() {
            if session.watching().histories >= HISTORIES_MAX {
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

    /// The answer to a read that the watches have asked: its token has the bit `OURS`.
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

    /// What revision the state had when the watch asked: it begins behind it, unless it wants what came before.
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

    /// The state was at this revision: from there on changes tell, or history does first.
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
            watch.state = State::Live; // Nothing of it has happened yet.
            return Ok(());
        }
        let Reply { revision, body, .. } = found?;
        let slice = Slice::open(body, revision).ok_or(Status::Malformed)?;
        watch.say_opened(session, cx, None);
        session.say_history(cx, watch.number, &slice);
        // A watch may begin in the future: what comes before that is not for it.
        (watch.next, watch.sub) = (watch.next.max(slice.next), slice.sub);
        self.follow(session, cx, handle, revision);
        Ok(())
    }

    /// One command's changes: every group is one revision, and goes to each watch at once. False: call it again.
    pub fn on_changes<S: Watcher>(&mut self, changes: &[u8], crowd: &mut impl Crowd<S>) -> bool {
        if self.ranges.is_empty() {
            (self.at, self.told) = (0, 0);
            self.hits.clear();
            return true;
        }
        let mut rest = &changes[self.at..];
        while let Some(group) = Group::take(&mut rest) {
            if group.events == ops::EVENTS_UNTOLD {
                let all: Vec<Handle> = self.ranges.all().map(|(handle, _)| handle).collect();
                all.into_iter().for_each(|handle| self.look_up(handle, group.revision, crowd));
            } else {
                if self.hits.is_empty() {
                    self.find_hits::<S>(&group);
                }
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
        }
        self.at = 0;
        true
    }

    /// The state was replaced: what lies between was told to nobody, and history knows it.
    pub fn on_jump<S: Watcher>(&mut self, crowd: &mut impl Crowd<S>) {
        if planted::is(Bug::JumpUntold) {
            return;
        }
        let all: Vec<(Handle, u64)> = self.ranges.all().map(|(handle, watch)| (handle, watch.next)).collect();
        all.into_iter().for_each(|(handle, next)| self.look_up(handle, next, crowd));
    }

    /// A live watch asks for history from this revision on.
    fn look_up<S: Watcher>(&mut self, handle: Handle, revision: u64, crowd: &mut impl Crowd<S>) {
        let watch = self.watch(handle);
        if watch.state != State::Live || revision < watch.next {
            return; // It is on its way there already, or begins later.
        }
        (watch.state, watch.next, watch.sub) = (State::CatchingUp, revision, 0);
        let (conn, number) = (watch.conn, watch.number);
        crowd.visit(conn, |session, cx| self.catch_up(session, cx, number, handle));
    }

    /// Sorted by connection and watch; for each of them in the order of events.
    fn find_hits<S: Watcher>(&mut self, group: &Group<'_>) {
        self.hits.clear();
        self.events.clear();
        let mut rest = group.bytes;
        while let Some((event, before)) = Record::take_event(&mut rest) {
            let (begin, hits) = (self.hits.len(), &mut self.hits);
            self.ranges.find(event.key, |handle, watch| {
                if watch.is_told(group.revision) {
                    hits.push(Hit { conn: watch.conn, handle, bytes: [0; 3], deletion: false });
                }
            });
            if hits.len() > begin {
                let start = self.events.len();
                let end = start + S::encode(&event, before.as_ref(), &mut self.events);
                let bytes = [start, end, self.events.len()].map(|at| at as u32);
                let deletion = event.is_deletion();
                hits[begin..].iter_mut().for_each(|hit| *hit = Hit { bytes, deletion, ..*hit });
            }
        }
        self.hits.sort_unstable();
    }

    fn tell<S: Watcher>(&mut self, revision: u64, run: &[Hit], events: &[u8], crowd: &mut impl Crowd<S>) {
        // Between two turns it may have been closed, and another opened in its place.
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
    /// Changes carry it on, and this is the next.
    fn is_told(&self, revision: u64) -> bool {
        self.state == State::Live && revision >= self.next
    }

    /// The reply to the request, before any event.
    fn say_opened<S: Watcher>(&mut self, session: &mut S, cx: &mut Cx<'_>, now: Option<u64>) {
        if !std::mem::replace(&mut self.opened, true) {
            session.say_opened(cx, self.number, self.next, now);
        }
    }
}
