//! One native connection.

use std::fmt::Display;
use std::io::Write as _;
use std::net::IpAddr;

use quorate_base::Nanos;
use quorate_base::planted::{self, Bug};
use quorate_door::watch::{self, Events, Slice, UNREAD_MAX, Want, Watcher, Watching};
use quorate_door::{Answer, Cx, LISTS_MAX, Level, Outcome, Stop, Taken, Write};
use quorate_realms::kv;
use quorate_realms::kv::ops::{self, Guarded, Record};
use quorate_realms::reply::{self, Reply, Status};
use quorate_state::RealmId;
use rkyv::rancor::Failure;

use crate::Native;
use crate::precheck::{self, Progress};
use crate::wire::{self, Ask, Fault, Front, Hello, REQUEST_MAX, Say, Welcome};

/// One connection's state. Keep it small, because a node may have many idle connections.
#[derive(Debug)]
pub struct Session {
    pub(super) from: IpAddr,
    greeted: bool,
    pub(super) precheck: Progress,
    /// Another connection has opened the exactly-once session.
    pub(super) is_resumed: bool,
    /// The exactly-once session that writes belong to; 0 for none.
    pub(super) client: u64,
    pub(super) ttl: Nanos,
    /// The highest revision that the client saw on earlier connections. Reset to 0 once this node has reached it.
    seen: u64,
    /// The connection's watches, numbered by the request that opened them.
    pub(super) watching: Watching,
    /// The leases that this connection keeps alive.
    pub(super) leases: Vec<u64>,
    /// Pending reads of more than one key.
    lists: Vec<u64>,
}

/// The maximum number of leases that are tracked for one connection.
const LEASES_MAX: usize = 10_000;

/// Bit 62 of a token, above the request number. Bit 63 is `watch::OURS`.
mod purpose {
    pub const REPLY: u64 = 0;
    /// A local read whose revision must be checked against `Session::seen`.
    pub const LOCAL: u64 = 1;
}

fn token(purpose: u64, request: u64) -> u64 {
    purpose << 62 | request
}

/// Rejects a connection whose address has reached the connection limit.
pub(super) fn turn_away(cx: &mut Cx<'_>) {
    say_error(cx, 0, &Fault::TooManyConnections.into());
    cx.hang_up("too many connections from this address");
}

impl Session {
    pub(super) fn new(from: IpAddr) -> Session {
        Session {
            from,
            greeted: false,
            precheck: Progress::None,
            is_resumed: false,
            client: 0,
            ttl: Nanos(0),
            seen: 0,
            watching: Watching::default(),
            leases: Vec::new(),
            lists: Vec::new(),
        }
    }

    pub(super) fn on_bytes(&mut self, door: &mut Native, cx: &mut Cx<'_>, bytes: &[u8]) -> Taken {
        let mut rest = bytes;
        let stop = loop {
            let before = rest;
            match wire::take_frame(&mut rest, wire::BODY_MAX) {
                Ok(Front::Need(bytes)) => break Stop::Frame(bytes),
                Ok(Front::Frame(..)) if !cx.admits() => {
                    rest = before;
                    break Stop::Permits;
                }
                Ok(Front::Frame(..)) if self.has_enough(cx) => {
                    rest = before;
                    break Stop::Session;
                }
                Ok(Front::Frame(head, _)) if self.greeted && self.awaits_precheck(cx, &head) => {
                    rest = before;
                    break Stop::Session;
                }
                Ok(Front::Frame(head, body)) => {
                    if std::mem::take(&mut self.precheck) != Progress::Answered
                        && let Err(refusal) = self.on_frame(door, cx, &head, body)
                    {
                        say_error(cx, head.request, &refusal);
                    }
                }
                Err(malformed) => {
                    wire::put_frame_with(cx.out(), Say::Error as u8, 0, |out| {
                        out.extend_from_slice(&(Fault::Malformed as u16).to_le_bytes());
                        out.extend_from_slice(malformed.to_string().as_bytes());
                    });
                    cx.hang_up("malformed frame head");
                }
            }
            if cx.is_hanging_up() {
                break Stop::Session;
            }
        };
        Taken { bytes: bytes.len() - rest.len(), stop }
    }

    /// Whether to stop reading requests because of unsent output or pending lists.
    fn has_enough(&self, cx: &mut Cx<'_>) -> bool {
        let is_unread = cx.out_len() > UNREAD_MAX;
        if is_unread {
            cx.alarm_when_read();
        }
        is_unread || self.lists.len() >= LISTS_MAX
    }

    fn on_frame(
        &mut self,
        door: &mut Native,
        cx: &mut Cx<'_>,
        head: &wire::Head,
        body: &[u8],
    ) -> Result<(), Refusal> {
        let request = head.request;
        let ask = Ask::from_byte(head.kind).ok_or(Fault::UnknownKind)?;
        if self.greeted == (ask == Ask::Hello) {
            cx.hang_up("hello must be the first frame and may not be repeated");
            return Err(Fault::Malformed.into());
        }
        if request >= REQUEST_MAX {
            return Err(Fault::Number.into());
        }
        match ask {
            Ask::Hello => self.on_hello(door, cx, request, body),
            Ask::Write => self.on_write(cx, request, body),
            Ask::Read => self.on_read(cx, Level::Linearizable, purpose::REPLY, request, body),
            Ask::ReadLocal => {
                let purpose = if self.seen > 0 { purpose::LOCAL } else { purpose::REPLY };
                self.on_read(cx, Level::Local, purpose, request, body)
            }
            Ask::OpenSession => self.on_open(door, cx, request, body),
            Ask::CloseSession => self.on_close(door, cx, request, body),
            Ask::Watch => self.on_watch(door, cx, request, body),
            Ask::CancelWatch => self.on_cancel(door, cx, body),
            Ask::KeepAlive => self.on_keep_alive(door, cx, request, body),
            Ask::Ping => {
                wire::put_frame(cx.out(), Say::Pong as u8, request, &[]);
                Ok(())
            }
        }
    }

    fn on_hello(&mut self, door: &Native, cx: &mut Cx<'_>, request: u64, body: &[u8]) -> Result<(), Refusal> {
        let Some(hello) = Hello::decode(body) else {
            cx.hang_up("malformed hello");
            return Err(Fault::Malformed.into());
        };
        self.greeted = true;
        self.is_resumed = hello.session != 0;
        self.seen = if planted::is(Bug::ForgetSeen) { 0 } else { hello.seen };
        self.join(door, cx, hello.session, hello.ttl_ms);
        let welcome = Welcome { body_max: wire::BODY_MAX }.encode();
        wire::put_frame(cx.out(), Say::Welcome as u8, request, &welcome);
        Ok(())
    }

    pub(super) fn set_alarm(&mut self, cx: &mut Cx<'_>) {
        cx.alarm(if self.client == 0 { Nanos::MAX } else { cx.now.plus(Nanos(self.ttl.0 / 3)) });
    }

    fn on_write(&mut self, cx: &mut Cx<'_>, request: u64, body: &[u8]) -> Result<(), Refusal> {
        let archive = ops::Write::open(body).ok_or(Fault::Malformed)?;
        archive.check()?;
        if self.client != 0 && request == 0 {
            return Err(Fault::Number.into());
        }
        let write = Write {
            realm: RealmId::Kv,
            kind: ops::WRITE,
            feature: 0,
            principal: 0,
            session: self.client,
            request: if self.client == 0 { 0 } else { request },
        };
        let token = token(purpose::REPLY, request);
        match Guarded::of(archive).filter(|_| cx.standing().level >= kv::LEVEL) {
            Some(guarded) => {
                let update = Write { kind: ops::UPDATE, feature: kv::LEVEL, ..write };
                cx.write(&update, token, |payload| guarded.write(payload))
            }
            None => cx.write(&write, token, |payload| payload.extend_from_slice(body)),
        };
        Ok(())
    }

    fn on_read(
        &mut self,
        cx: &mut Cx<'_>,
        level: Level,
        purpose: u64,
        request: u64,
        body: &[u8],
    ) -> Result<(), Refusal> {
        let query = ops::Query::open(body).ok_or(Fault::Malformed)?;
        if !matches!(query, ops::ArchivedQuery::Range(range) if range.end.is_empty()) {
            self.lists.push(request);
        }
        cx.read(RealmId::Kv, level, token(purpose, request), |query| query.extend_from_slice(body));
        Ok(())
    }

    fn on_watch(
        &mut self,
        door: &mut Native,
        cx: &mut Cx<'_>,
        request: u64,
        body: &[u8],
    ) -> Result<(), Refusal> {
        let ask = rkyv::access::<ops::ArchivedHistory, Failure>(body).map_err(|_| Fault::Malformed)?;
        if ask.key.is_empty() || ask.key.len() > ops::KEY_MAX {
            return Err(Status::KeyLength.into());
        }
        if self.watching.has(request) || request == precheck::TOKEN % REQUEST_MAX {
            return Err(Fault::Number.into());
        }
        let want = Want {
            key: &ask.key,
            end: &ask.end,
            revision: ask.revision.to_native(),
            sub: ask.sub.to_native(),
            before: ask.flags.to_native() & ops::flag::BEFORE != 0,
            user: 0,
        };
        let level = if self.seen > 0 { Level::Linearizable } else { Level::Local };
        match door.watches.open(self, cx, request, &want, level) {
            true => Ok(()),
            false => Err(Fault::TooManyWatches.into()),
        }
    }

    fn on_cancel(&mut self, door: &mut Native, cx: &mut Cx<'_>, body: &[u8]) -> Result<(), Refusal> {
        let request = wire::number(body).ok_or(Fault::Malformed)?;
        let next = door.watches.cancel(self, request).ok_or(Fault::Number)?;
        say_ended(cx, request, 0, next);
        Ok(())
    }

    /// The touch reaches the leader before the read does. If the read finds the lease, the lease therefore existed when the touch
    /// arrived.
    fn on_keep_alive(
        &mut self,
        door: &mut Native,
        cx: &mut Cx<'_>,
        request: u64,
        body: &[u8],
    ) -> Result<(), Refusal> {
        let lease = wire::number(body).ok_or(Fault::Malformed)?;
        cx.touch(RealmId::Kv, lease);
        if self.leases.len() < LEASES_MAX && door.keepers.insert((lease, cx.conn), ()).is_none() {
            self.leases.push(lease);
        }
        let query = ops::Query::Lease { lease, keys: false, from: Vec::new() }.encode();
        cx.read(RealmId::Kv, Level::Linearizable, token(purpose::REPLY, request), |out| {
            out.extend_from_slice(&query);
        });
        Ok(())
    }

    pub(super) fn on_outcome(&mut self, cx: &mut Cx<'_>, token: u64, outcome: Outcome<'_>) {
        let request = token & (REQUEST_MAX - 1);
        match outcome {
            Outcome::Done { reply, .. } => wire::put_frame(cx.out(), Say::Reply as u8, request, reply),
            Outcome::Unknown => say_error(cx, request, &Fault::Unknown.into()),
        }
    }

    pub(super) fn on_answer(&mut self, door: &mut Native, cx: &mut Cx<'_>, token: u64, answer: Answer<'_>) {
        let found = if let Answer::Found(bytes) = answer { Some(bytes) } else { None };
        if token == precheck::TOKEN {
            return self.on_precheck(cx, found);
        }
        if token & watch::OURS != 0 {
            return door.watches.on_answer(self, cx, token, found);
        }
        let request = token & (REQUEST_MAX - 1);
        if let Some(at) = self.lists.iter().position(|list| *list == request) {
            self.lists.swap_remove(at);
        }
        let Some(bytes) = found else { return say_error(cx, request, &Fault::Unconfirmed.into()) };
        if token >> 62 == purpose::LOCAL
            && let Some(Reply { revision, .. }) = Reply::take(&mut &bytes[..])
        {
            if revision < self.seen {
                return say_error(cx, request, &Fault::Behind.into());
            }
            self.seen = 0; // A node's state never goes back.
        }
        wire::put_frame(cx.out(), Say::Reply as u8, request, bytes);
        door.watches.go_on(self, cx);
    }

    pub(super) fn on_alarm(&mut self, door: &mut Native, cx: &mut Cx<'_>) {
        if !self.greeted {
            return cx.hang_up("timed out waiting for hello");
        }
        if self.client != 0 {
            cx.touch(RealmId::Core, self.client);
        }
        door.watches.go_on(self, cx);
        self.set_alarm(cx);
    }
}

impl Watcher for Session {
    const ASKS_NOW: bool = false;

    fn watching(&mut self) -> &mut Watching {
        &mut self.watching
    }

    fn is_full(&mut self, cx: &mut Cx<'_>, _request: u64) -> bool {
        cx.out_len() > UNREAD_MAX
    }

    fn encode(event: &Record<'_>, before: Option<&Record<'_>>, out: &mut Vec<u8>) -> usize {
        let start = out.len();
        event.write(true, out);
        let length = out.len() - start;
        before.inspect(|before| before.write(true, out));
        length
    }

    fn say_opened(&mut self, cx: &mut Cx<'_>, request: u64, next: u64, _now: Option<u64>) {
        wire::put_frame_with(cx.out(), Say::Reply as u8, request, |out| reply::bare(out, Status::Ok, next));
    }

    fn say_events(&mut self, cx: &mut Cx<'_>, request: u64, revision: u64, events: Events<'_>) {
        wire::put_frame_with(cx.out(), Say::Event as u8, request, |out| {
            let length: usize = events.all().map(|(_, bytes)| bytes.len()).sum();
            out.extend_from_slice(&revision.to_le_bytes());
            out.extend_from_slice(&(events.len() as u32).to_le_bytes());
            out.extend_from_slice(&(length as u32).to_le_bytes());
            events.all().for_each(|(_, bytes)| out.extend_from_slice(bytes));
        });
    }

    fn say_history(&mut self, cx: &mut Cx<'_>, request: u64, slice: &Slice<'_>) {
        if !slice.groups.is_empty() {
            wire::put_frame(cx.out(), Say::Event as u8, request, slice.groups);
        }
    }

    fn say_ended(&mut self, cx: &mut Cx<'_>, request: u64, why: Option<Status>, next: u64) {
        match why {
            Some(status) => say_ended(cx, request, status as u16, next),
            None => say_error(cx, request, &Fault::Unconfirmed.into()),
        }
    }
}

fn say_ended(cx: &mut Cx<'_>, request: u64, code: u16, revision: u64) {
    wire::put_frame_with(cx.out(), Say::WatchEnded as u8, request, |out| {
        out.extend_from_slice(&u64::from(code).to_le_bytes());
        out.extend_from_slice(&revision.to_le_bytes());
    });
}

/// Why the door or the realm rejected a frame.
pub(super) enum Refusal {
    Door(Fault),
    Realm(Status),
}

impl From<Fault> for Refusal {
    fn from(fault: Fault) -> Refusal {
        Refusal::Door(fault)
    }
}

impl From<Status> for Refusal {
    fn from(status: Status) -> Refusal {
        Refusal::Realm(status)
    }
}

pub(super) fn say_error(cx: &mut Cx<'_>, request: u64, refusal: &Refusal) {
    let (code, text): (u16, &dyn Display) = match refusal {
        Refusal::Door(fault) => (*fault as u16, fault),
        Refusal::Realm(status) => (*status as u16, status),
    };
    wire::put_frame_with(cx.out(), Say::Error as u8, request, |out| {
        out.extend_from_slice(&code.to_le_bytes());
        let _ = write!(out, "{text}"); // Writing to a `Vec` cannot fail.
    });
}
