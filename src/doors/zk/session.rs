//! One connection's state and its queue of requests.
//!
//! Responses are sent in request order. A read sees all earlier writes and no later ones, because it runs between them, so
//! reads and writes can be pending together. A `sync` waits until all earlier requests are answered. Writes after a `sync` wait
//! for it, while reads join its quorum check.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;

use quorate_base::Nanos;
use quorate_base::planted::{self, Bug};
use quorate_door::watch::UNREAD_MAX;
use quorate_door::{Answer, Cx, LISTS_MAX, Level, Outcome, Stop, Taken, Write};
use quorate_realms::tree::acl::{Ids, OwnIds, Scheme};
use quorate_realms::tree::jute::Malformed;
use quorate_realms::tree::ops::{code, kind, op};
use quorate_realms::tree::read::{Query, own};
use quorate_realms::tree::{self, LEVEL};
use quorate_state::RealmId;

use super::conn_stats::{Answered, ConnStats};
use super::item::{Item, Step};
use super::locals::{RISEN, Scope};
use super::long::Longs;
use super::precheck::Precheck;
use super::reconfig::Reconfig;
use super::sort::{Class, Sort, check, class_of, is_list, is_table, watched_path};
use super::{Zk, keeper, scans, tables, wire, words};

/// How long a connection may take until its session is open.
const HANDSHAKE: Nanos = Nanos(10_000_000_000);

/// The door stops reading from a connection with `WINDOW` unanswered requests or `HELD_MAX` bytes of held requests.
const WINDOW: usize = 16 << 10;
const HELD_MAX: usize = 4 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// The first frame has not arrived yet.
    Greeting,
    /// A four-letter word waits for data from the realm.
    Word(words::Word),
    /// The session is being opened or attached.
    Opening,
    Open,
    /// A pending request will close the connection. Further input is discarded.
    Leaving,
}

/// One connection's state.
pub struct Session {
    pub(super) phase: Phase,
    pub(super) id: u64,
    pub(super) scope: Scope,
    pub(super) timeout_ms: i32,
    stats: Arc<ConnStats>,
    pub(super) ids: OwnIds,
    /// The nonce of the SASL login in progress.
    pub(super) nonce: Option<Box<str>>,
    /// Clients may change the members here.
    pub(super) reconfigures: bool,
    /// The client has read Keeper's feature flags, so it expects Keeper's form of `multiRead`.
    is_keeper: bool,
    pub(super) heard: Nanos,
    pub(super) precheck: Precheck,
    pub(super) queue: VecDeque<Item>,
    /// Long reads in progress. They precede all items in `queue`.
    pub(super) long: Longs,
    /// Items at the front of the queue that wait for nothing but their answer.
    issued: usize,
    /// The class of the first issued request, which decides what can be issued along with it.
    together: Class,
    /// The number of issued, unanswered requests. `lists` counts the listings among them.
    asked: u32,
    lists: u32,
    /// The lane's sequence number of this connection's last write, or 0.
    written: u64,
    /// The zxid of the last response from the realm.
    pub(super) shown: u64,
    /// The sum of `Item::bytes` over the queue.
    pub(super) held_bytes: usize,
    /// Fields of the handshake request, kept until it is answered.
    pub(super) last_zxid: i64,
    pub(super) wants_flag: bool,
    /// The session's password is derived from the cluster's secret.
    pub(super) has_secret: bool,
    /// The session moved or ended before its handshake was answered.
    pub(super) lost: bool,
}

impl Session {
    pub fn new(cx: &mut Cx<'_>, from: SocketAddr) -> Session {
        cx.alarm(cx.now.plus(HANDSHAKE));
        let mut ids = OwnIds::default();
        ids.add(Scheme::Ip, from.ip().to_canonical().to_string().as_bytes());
        Session {
            phase: Phase::Greeting,
            id: 0,
            scope: Scope::Global,
            timeout_ms: 0,
            stats: Arc::new(ConnStats::new(from, cx.now.0 / 1_000_000)),
            ids,
            nonce: None,
            reconfigures: false,
            is_keeper: false,
            heard: cx.now,
            precheck: Precheck::Needed,
            queue: VecDeque::new(),
            long: None,
            issued: 0,
            together: Class::Read,
            asked: 0,
            lists: 0,
            written: 0,
            shown: 0,
            held_bytes: 0,
            last_zxid: 0,
            wants_flag: false,
            has_secret: false,
            lost: false,
        }
    }

    pub fn id(&self) -> u64 {
        self.id
    }

    pub fn stats(&self) -> &Arc<ConnStats> {
        &self.stats
    }

    /// Adds the subject of the client's certificate as an id.
    pub fn prove(&mut self, subject: &[u8]) {
        self.ids.add(Scheme::X509, subject);
    }

    pub fn ids(&self) -> Ids<'_> {
        self.ids.ids()
    }

    /// Handles the end of the session, or its move to another connection.
    pub fn lose(&mut self, cx: &mut Cx<'_>, why: &'static str) {
        match self.phase {
            // `on_connected` closes the connection.
            Phase::Opening => self.lost = true,
            // The client closed the session itself and still needs the response, which may wait behind a long read. Earlier
            // requests must not be answered, because the session's ephemeral znodes are already deleted.
            Phase::Leaving if self.queue.front().is_none_or(|first| first.code == op::CLOSE_SESSION) => {}
            _ => cx.hang_up(why),
        }
    }

    pub fn on_bytes(&mut self, door: &mut Zk, cx: &mut Cx<'_>, bytes: &[u8]) -> Taken {
        let mut taken = 0;
        let stop = loop {
            let rest = &bytes[taken..];
            if cx.is_hanging_up() || self.phase == Phase::Leaving {
                taken = bytes.len();
                break Stop::Frame(1);
            }
            if (cx.serving || self.phase == Phase::Open) && self.awaits_leader(door, cx) {
                break Stop::Session;
            }
            if self.phase == Phase::Greeting
                && let Some(word) = rest.first_chunk::<4>().and_then(words::Word::of)
            {
                self.on_word(door, cx, word);
                taken = bytes.len();
                break Stop::Session;
            }
            let frame = match wire::take_frame(rest, door.config.frame_max) {
                Err(_) => {
                    cx.hang_up("invalid frame length");
                    continue;
                }
                Ok(None) => break Stop::Frame(wire::frame_size(rest)),
                Ok(Some(frame)) => frame,
            };
            let is_unread = cx.out_len() + self.held_out() >= UNREAD_MAX;
            if is_unread {
                cx.alarm_when_read();
            }
            let full = self.queue.len() >= WINDOW
                || self.held_bytes >= HELD_MAX
                || self.lists as usize >= LISTS_MAX
                || self.precheck.blocks_input()
                || self.has_many_long();
            if is_unread || matches!(self.phase, Phase::Opening | Phase::Word(_)) || full {
                break Stop::Session;
            }
            if !cx.admits() {
                break Stop::Permits;
            }
            let (body, size) = frame;
            taken += size;
            self.stats.received.add(1);
            match self.phase {
                Phase::Greeting => self.on_connect(door, cx, body),
                _ => self.on_request(door, cx, body),
            }
        };
        if taken > 0 && self.phase == Phase::Open {
            self.heard = cx.now;
            if self.scope == Scope::Global {
                cx.touch(RealmId::Tree, self.id);
            }
        }
        Taken { bytes: taken, stop }
    }

    fn on_request(&mut self, door: &mut Zk, cx: &mut Cx<'_>, body: &[u8]) {
        door.lane().received.add(1);
        let Ok((head, record)) = wire::Head::split(body) else {
            return cx.hang_up("the request header is incomplete");
        };
        let is_login = matches!(head.code, op::AUTH | op::SASL);
        let is_let_in = is_login || self.is_let_in(door);
        if head.code == op::PING && is_let_in && self.queue.is_empty() && self.long.is_none() {
            return self.on_ping(door, cx, head.xid);
        }
        door.lane().outstanding.add(1);
        let mut item = Item {
            xid: head.xid,
            code: head.code,
            since: cx.now,
            bytes: record.len(),
            step: Step::Hang,
            is_scan: false,
        };
        let ready = |err, last| Step::Ready { err, body: Vec::new(), last };
        let has_keeper = cx.standing().level >= tree::keeper::LEVEL;
        let flags = keeper::flags(head.code, record).filter(|_| has_keeper && door.config.keeper);
        let step = match check(head.code, record, self.ids()) {
            _ if !is_let_in => {
                door.refuse(self, cx.now, op::name(head.code), b"", "no id of a scheme listed in zk-demand");
                ready(code::AUTH_REQUIRED, true)
            }
            Ok(_) if flags.is_some() => {
                self.is_keeper = true;
                Step::Ready { err: code::OK, body: flags.unwrap_or_default(), last: false }
            }
            Ok(_) if !has_keeper && tree::keeper::is_in(head.code, record) => {
                ready(code::UNIMPLEMENTED, true)
            }
            Ok(Sort::ManyWatches) => ready(code::BAD_ARGUMENTS, false),
            Ok(Sort::Asked) if head.code == op::CLOSE_SESSION && self.scope == Scope::Local => {
                door.board.locals.close(self.id);
                ready(code::OK, true)
            }
            Ok(sort @ (Sort::Asked | Sort::Scan)) => {
                item.is_scan = matches!(sort, Sort::Scan);
                if self.scope == Scope::Local {
                    self.rise_for(door, cx, head.code, record);
                }
                let is_held = self.holds_for_precheck(door, cx, head.code) || item.is_scan;
                if self.issued == self.queue.len() && self.may_ask(head.code) && !is_held {
                    let step = self.ask(cx, head.code, record, false);
                    self.push(Item { step, ..item });
                    self.issued += 1;
                    return;
                }
                Step::Held(record.into())
            }
            Ok(Sort::Table) => Step::Held(record.into()),
            Ok(Sort::Ping) => ready(code::OK, false),
            Ok(Sort::LongList) => ready(code::INVALID_ACL, false),
            Ok(Sort::WhoAmI) => Step::Ready { err: code::OK, body: self.who_am_i(), last: false },
            Ok(Sort::Auth) => match self.on_auth(door, cx.now, record) {
                true => ready(code::OK, false),
                false => {
                    door.lane().auth_failed.add(1);
                    ready(code::AUTH_FAILED, true)
                }
            },
            // Below this feature level, some members do not understand SASL ids.
            Ok(Sort::Sasl) if cx.standing().level < LEVEL => Step::Hang,
            Ok(Sort::Sasl) => {
                let (err, body) = self.on_sasl(door, cx, record);
                Step::Ready { err, body, last: err != code::OK }
            }
            Ok(Sort::Unknown) => ready(code::UNIMPLEMENTED, true),
            Err(Malformed::Length { .. }) => Step::Hang,
            Err(Malformed::Short | Malformed::Multi(_)) => ready(code::MARSHALLING_ERROR, false),
        };
        if matches!(step, Step::Ready { last: true, .. } | Step::Hang) {
            self.phase = Phase::Leaving;
        }
        self.push(Item { step, ..item });
        self.pump(door, cx);
    }

    fn push(&mut self, item: Item) {
        let bytes = match &item.step {
            Step::Asked(None) => 0,
            Step::Ready { body, .. } => body.capacity(),
            _ => item.bytes,
        };
        self.held_bytes += bytes;
        self.queue.push_back(Item { bytes, ..item });
    }

    /// The memory of the queue, and of the client's ids.
    pub(super) fn queue_bytes(&self) -> usize {
        self.held_bytes + self.queue.capacity() * size_of::<Item>() + self.ids.bytes().len()
    }

    /// The fast path for the most common request, a ping on an idle connection. It bypasses the queue.
    fn on_ping(&self, door: &Zk, cx: &mut Cx<'_>, xid: i32) {
        door.lane().sent.add(1);
        door.lane().latency(0);
        let now_ms = cx.now.0 / 1_000_000;
        self.stats.answered(Answered { xid, code: op::PING, zxid: door.zxid, now_ms, us: 0 });
        let mut reply = [0; 20];
        reply[3] = 16;
        reply[4..8].copy_from_slice(&xid.to_be_bytes());
        reply[8..16].copy_from_slice(&door.zxid.to_be_bytes());
        cx.out().extend_from_slice(&reply);
    }

    /// Whether a request with this opcode can be issued along with the pending ones.
    fn may_ask(&self, code: i32) -> bool {
        self.asked == 0 || self.together.takes(self.class_of(code))
    }

    /// If `reconfig` is disabled, it counts as a write, which the realm rejects.
    pub(super) fn class_of(&self, code: i32) -> Class {
        if code == op::RECONFIG && self.reconfigures { Class::Members } else { class_of(code) }
    }

    fn ask(&mut self, cx: &mut Cx<'_>, code: i32, record: &[u8], is_scan: bool) -> Step {
        let class = self.class_of(code);
        if self.asked == 0 {
            let is_wrong = class == Class::Quorum && planted::is(Bug::LocalSync);
            self.together = if is_wrong { Class::Read } else { class };
        }
        self.asked += 1;
        self.lists += u32::from(is_list(code));
        if class == Class::Members {
            self.look_at_members(cx);
            return Step::Reconfig(Box::new(Reconfig::new(record, cx.now, self.timeout_ms)));
        }
        if class == Class::Write {
            let kind = if code == op::CLOSE_SESSION { kind::CLOSE_SESSION } else { code as u8 };
            let session = self.in_log();
            let write = Write { realm: RealmId::Tree, kind, feature: 0, principal: 0, session, request: 0 };
            if code == op::CLOSE_SESSION {
                self.phase = Phase::Leaving;
            }
            let payload = |out: &mut Vec<u8>| {
                if code != op::CLOSE_SESSION {
                    out.extend_from_slice(self.ids.bytes());
                    out.extend_from_slice(record);
                }
            };
            self.written = match is_scan {
                true => cx.write_for_door::<Session>(&write, scans::SCAN, payload),
                false => cx.write(&write, 0, payload),
            };
            return Step::Asked(None);
        }
        if matches!(code, op::SET_WATCHES | op::SET_WATCHES2) {
            let pieces = tables::pieces(record);
            pieces.iter().for_each(|piece| self.query(cx, code, piece));
            return Step::Watches(pieces);
        }
        let is_keepers = code == op::MULTI_READ && self.is_keeper;
        self.query(cx, if is_keepers { own::KEEPER_MULTI_READ } else { code }, record);
        Step::Asked(match code {
            op::EXISTS
            | op::GET_DATA
            | op::GET_CHILDREN
            | op::GET_CHILDREN2
            | op::FILTERED_LIST
            | op::LIST_WITH_DATA => watched_path(record),
            _ if is_keepers && keeper::has_watches(record) => Some(record.into()),
            _ => None,
        })
    }

    fn query(&self, cx: &mut Cx<'_>, code: i32, record: &[u8]) {
        let query = Query { session: self.id, ids: self.ids.bytes(), code, record };
        match self.together == Class::Quorum {
            true => cx.read(RealmId::Tree, Level::Linearizable, 0, |out| query.write(out)),
            false => cx.read_after(RealmId::Tree, self.written, 0, |out| query.write(out)),
        }
    }

    pub fn on_outcome(&mut self, door: &mut Zk, cx: &mut Cx<'_>, token: u64, outcome: Outcome<'_>) {
        let Outcome::Done { reply, .. } = outcome else {
            return cx.hang_up("the outcome of a write is unknown");
        };
        if token == RISEN {
            self.scope = Scope::Global;
            if reply.get(8..12) != Some(&[0; 4]) {
                cx.hang_up("the session id is already in use");
            }
            return;
        }
        if self.phase == Phase::Opening {
            return self.on_handshake_reply(door, cx, reply);
        }
        self.shown = door.saw(reply);
        let item = self.answered(door, cx.now);
        let reply = self.note_denial(door, cx.now, item.code, reply);
        let err = reply.get(8..12).map_or(0, |err| i32::from_be_bytes(err.try_into().expect("four bytes")));
        if err == code::SESSION_MOVED {
            return cx.hang_up("the session has moved to another connection");
        }
        wire::write_reply(self.out(cx), item.xid, reply);
        if item.code == op::CLOSE_SESSION {
            return self.part(cx, "the client closed its session");
        }
        self.pump(door, cx);
    }

    pub fn on_answer(&mut self, door: &mut Zk, cx: &mut Cx<'_>, _: u64, answer: Answer<'_>) {
        if self.reconfig().is_some() {
            return self.go_on_with_members(door, cx, answer);
        }
        if let Answer::Tree(picture, query) = answer {
            self.shown = door.shows(picture.zxid());
            self.begin_long(door, cx, picture, query);
            return self.pump(door, cx);
        }
        let Answer::Found(reply) = answer else {
            return cx.hang_up("no quorum confirmed a read");
        };
        if self.phase == Phase::Opening {
            return self.on_handshake_reply(door, cx, reply);
        }
        if self.precheck == Precheck::Pending {
            return self.on_precheck(door, cx, reply);
        }
        let zxid = door.saw(reply);
        if let Phase::Word(word) = self.phase {
            words::answer(word, door, zxid, &reply[12..], cx.out());
            return cx.hang_up("a four-letter word");
        }
        self.shown = zxid;
        if let Some(Item { step: Step::Watches(pieces), code, .. }) = self.queue.front_mut() {
            let (code, piece) = (*code, pieces.pop_front().expect("an answer to a piece"));
            let is_last = pieces.is_empty();
            self.take_watches(door, cx, code, &piece, &reply[12..]);
            if is_last {
                let item = self.answered(door, cx.now);
                wire::write_reply(self.out(cx), item.xid, &reply[..12]);
                self.pump(door, cx);
            }
            return;
        }
        let item = self.answered(door, cx.now);
        let reply = door.heed(self, cx.now, item.code, reply);
        if let Step::Asked(Some(note)) = item.step {
            door.watch(cx.conn, item.code, &note, Some(reply));
        }
        wire::write_reply(self.out(cx), item.xid, reply);
        self.pump(door, cx);
    }

    /// The membership change at the front of the queue, if any.
    pub(super) fn reconfig(&mut self) -> Option<&mut Reconfig> {
        match self.queue.front_mut() {
            Some(Item { step: Step::Reconfig(change), .. }) => Some(change),
            _ => None,
        }
    }

    /// Removes the finished membership change from the queue and returns its xid.
    pub(super) fn end_reconfig(&mut self, door: &Zk, now: Nanos) -> i32 {
        self.answered(door, now).xid
    }

    /// Takes the first item, which has its answer, out of the queue.
    fn answered(&mut self, door: &Zk, now: Nanos) -> Item {
        let item = self.queue.pop_front().expect("an answer to a request");
        self.held_bytes -= item.bytes;
        assert!(item.step.is_asked(), "a completed request never stays at the front");
        self.issued -= 1;
        self.asked -= 1;
        self.lists -= u32::from(is_list(item.code));
        self.count_reply(door, &item, now);
        item
    }

    /// Like `answered`, for a long read. Returns its xid, its opcode and the path to watch.
    pub(super) fn take_asked(&mut self, door: &Zk, now: Nanos) -> (i32, i32, Option<Box<[u8]>>) {
        let item = self.answered(door, now);
        let Step::Asked(watched) = item.step else {
            unreachable!("watches that are set anew come in pieces")
        };
        (item.xid, item.code, watched)
    }

    /// Responds to the ready items at the front of the queue, and issues as many held requests as possible.
    pub(super) fn pump(&mut self, door: &mut Zk, cx: &mut Cx<'_>) {
        loop {
            while let Some(first) = self.queue.front() {
                match &first.step {
                    step if step.is_asked() => break,
                    Step::Held(_) if !is_table(first.code) => break,
                    _ => {}
                }
                let item = self.queue.pop_front().expect("just seen");
                self.held_bytes -= item.bytes;
                self.issued = self.issued.saturating_sub(1);
                self.finish(door, cx, item);
            }
            if !self.ask_next(door, cx) {
                return;
            }
        }
    }

    /// Issues the next request. Returns false if none can be issued now.
    fn ask_next(&mut self, door: &mut Zk, cx: &mut Cx<'_>) -> bool {
        let Some(code) = self.queue.get(self.issued).map(|next| next.code) else { return false };
        if self.precheck.blocks_input() && self.issued + 1 == self.queue.len() {
            self.begin_precheck(cx);
            return false;
        }
        let may = !is_table(code) && self.may_ask(code);
        let next = &mut self.queue[self.issued];
        match &mut next.step {
            Step::Asked(_) | Step::Watches(_) | Step::Reconfig(_) => {
                unreachable!("this request has not been submitted")
            }
            Step::Ready { .. } | Step::Hang => {
                // A finished item does not block the requests behind it.
                self.issued += 1;
                true
            }
            // The next answer tries again.
            Step::Held(_) if !may || self.asked > 0 && !cx.admits() => false,
            Step::Held(_) if next.is_scan && !door.scans.try_begin(cx.conn) => false,
            Step::Held(record) => {
                let (record, is_scan) = (std::mem::take(record), next.is_scan);
                let step = self.ask(cx, code, &record, is_scan);
                self.queue[self.issued].step = step;
                self.issued += 1;
                true
            }
        }
    }

    /// Responds to an item that needs no answer from the realm.
    fn finish(&mut self, door: &mut Zk, cx: &mut Cx<'_>, item: Item) {
        self.count_reply(door, &item, cx.now);
        let (err, body, last) = match item.step {
            Step::Hang => return self.part(cx, "invalid length in a request record"),
            Step::Ready { err, body, last } => (err, body, last),
            Step::Held(record) => {
                let (err, body) = self.on_table(door, cx, item.code, &record);
                (err, body, false)
            }
            Step::Asked(_) | Step::Watches(_) | Step::Reconfig(_) => unreachable!("the request is pending"),
        };
        let zxid = match item.code {
            op::AUTH | op::SASL => 0,
            _ if err == code::AUTH_REQUIRED => 0,
            // ZooKeeper sends this zxid for a request that it did not process.
            _ if err == code::UNIMPLEMENTED => -1,
            // The lane's zxid may be higher than that of the responses that are still to come.
            _ if self.asked > 0 => self.shown as i64,
            _ => door.zxid as i64,
        };
        wire::framed(self.out(cx), |out| {
            wire::write_head(out, item.xid, zxid, err);
            out.extend_from_slice(&body);
        });
        if last {
            self.part(cx, "a request that ends the connection");
        }
    }

    /// The number of unanswered requests.
    pub(super) fn unanswered(&self) -> u64 {
        self.queue.len() as u64
    }

    pub(super) fn count_reply(&self, door: &Zk, item: &Item, now: Nanos) {
        let lane = door.lane();
        let us = now.since(item.since).0 / 1000;
        lane.sent.add(1);
        lane.outstanding.sub(1);
        lane.latency(us);
        let Item { xid, code, .. } = *item;
        self.stats.answered(Answered { xid, code, zxid: door.zxid, now_ms: now.0 / 1_000_000, us });
    }
}
