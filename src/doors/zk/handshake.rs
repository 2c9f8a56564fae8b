//! A connection's first request: a four-letter word, or the handshake, which opens a new session or resumes an existing one.

use quorate_door::{Cx, Level, Write};
use quorate_realms::machine::LIMITS_LEVEL;
use quorate_realms::tree::LEVEL;
use quorate_realms::tree::jute::Reader;
use quorate_realms::tree::ops::{code, kind};
use quorate_realms::tree::read::{Query, own};
use quorate_state::RealmId;

use super::locals::{Locals, Scope};
use super::passwords::Password;
use super::session::{Phase, Session};
use super::{Zk, silence, wire, words};

fn write(kind: u8, session: u64) -> Write {
    Write { realm: RealmId::Tree, kind, feature: 0, principal: 0, session, request: 0 }
}

impl Session {
    pub(super) fn on_word(&mut self, door: &mut Zk, cx: &mut Cx<'_>, word: words::Word) {
        self.stats().received.add(1);
        door.lane().received.add(1);
        if !door.config.words.iter().any(|known| known == word.name() || known == "*") {
            words::refuse(word, cx.out());
            door.refuse(self, cx.now, "word", word.name().as_bytes(), "not listed in zk-words");
            return cx.hang_up("a four-letter word that is not allowed");
        }
        if let Some(text) = words::at_once(word, door, cx.serving) {
            cx.out().extend_from_slice(text.as_bytes());
            return cx.hang_up("a four-letter word");
        }
        self.phase = Phase::Word(word);
        let code = if word == words::Word::Dump { own::DUMP } else { own::FACTS };
        let query = Query { session: 0, ids: self.ids.bytes(), code, record: &[] };
        cx.read(RealmId::Tree, Level::Local, 0, |out| query.write(out));
    }

    pub(super) fn on_connect(&mut self, door: &mut Zk, cx: &mut Cx<'_>, body: &[u8]) {
        let Ok(connect) = wire::Connect::read(body) else {
            return cx.hang_up("malformed handshake");
        };
        if !cx.serving {
            return cx.hang_up("this node has no leader with a quorum");
        }
        let (low, high) = door.config.timeout_ms;
        self.timeout_ms = connect.timeout_ms.max(low).min(high);
        self.last_zxid = connect.last_zxid;
        self.wants_flag = connect.read_only.is_some();
        let password = connect.password.and_then(|bytes| bytes.try_into().ok()).unwrap_or_default();
        let needs_secret = match connect.session {
            0 => cx.standing().level >= LIMITS_LEVEL,
            id => password != wire::password(id),
        };
        self.phase = Phase::Opening;
        if !needs_secret || door.passwords.has_secret() {
            return self.open_or_resume(door, cx, connect.session, password);
        }
        door.passwords.waiting.insert(cx.conn, (connect.session, password));
        if connect.session == 0 {
            let write = Write { feature: LIMITS_LEVEL, ..write(kind::SECRET, 0) };
            cx.write(&write, 0, |out| out.extend_from_slice(&door.passwords.proposal));
        } else {
            // This node may lag behind the one that has opened the session.
            let query = Query { session: 0, ids: self.ids.bytes(), code: own::SECRET, record: &[] };
            cx.read(RealmId::Tree, Level::Linearizable, 0, |out| query.write(out));
        }
    }

    /// Handles the realm's reply to any step of the handshake.
    pub(super) fn on_handshake_reply(&mut self, door: &mut Zk, cx: &mut Cx<'_>, reply: &[u8]) {
        let Some((id, password)) = door.passwords.waiting.remove(&cx.conn) else {
            return self.on_connected(door, cx, reply);
        };
        let Some([0, 0, 0, 0, secret @ ..]) = reply.get(8..) else {
            return cx.hang_up("the secret for session passwords is not available");
        };
        if !secret.is_empty() {
            door.passwords.set_secret(secret);
        }
        self.open_or_resume(door, cx, id, password);
    }

    fn open_or_resume(&mut self, door: &mut Zk, cx: &mut Cx<'_>, id: u64, password: Password) {
        let has_locals = door.config.locals != Locals::Off && cx.standing().level >= LEVEL;
        if id == 0 {
            self.has_secret = door.passwords.has_secret();
            if has_locals {
                self.begin_local(door, cx, 0);
            } else {
                cx.write(&write(kind::OPEN_SESSION, 0), 0, |out| self.write_terms(out));
            }
            return;
        }
        // Anyone can compute ZooKeeper's password, so it must not displace a connection that has presented the other one.
        let needs_secret = door.conns.get(&id).is_some_and(|(_, has_secret)| *has_secret);
        match door.passwords.verify(id, password) {
            Some(has_secret) if has_secret || !needs_secret => self.has_secret = has_secret,
            _ => return self.refuse_password(door, cx),
        }
        // Close the session's previous connection on this lane, so that it sees no results of later requests.
        if let Some((old, _)) = door.conns.insert(id, (cx.conn, self.has_secret))
            && old != cx.conn
        {
            cx.evict(old, "the session has a new connection");
        }
        if has_locals && self.begin_local(door, cx, id) {
            return;
        }
        self.id = id;
        cx.write(&write(kind::ATTACH_SESSION, id), 0, |out| {
            out.extend_from_slice(&id.to_be_bytes());
            self.write_terms(out);
        });
    }

    /// Writes the timeout and the kind of password, as the commands for sessions expect them.
    pub(super) fn write_terms(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.timeout_ms.to_be_bytes());
        out.extend(self.has_secret.then_some(1));
    }

    fn refuse_password(&mut self, door: &mut Zk, cx: &mut Cx<'_>) {
        door.refuse(self, cx.now, "session", b"", "wrong session password");
        self.refuse(cx, "wrong session password");
    }

    /// Responds that the session has expired, and closes the connection.
    fn refuse(&mut self, cx: &mut Cx<'_>, why: &'static str) {
        wire::write_connected(cx.out(), 0, 0, &[0; 16], self.wants_flag);
        self.phase = Phase::Leaving;
        cx.hang_up(why);
    }

    fn on_connected(&mut self, door: &mut Zk, cx: &mut Cx<'_>, reply: &[u8]) {
        let zxid = door.saw(reply);
        let mut reader = Reader::new(&reply[8..]);
        let id = match (reader.i32(), reader.i64()) {
            (Ok(code::OK), _) if self.scope == Scope::Local => self.id,
            (Ok(code::OK), Ok(id)) => id as u64,
            (Ok(code::AUTH_FAILED), _) => return self.refuse_password(door, cx),
            _ => return self.refuse(cx, "the session is unknown"),
        };
        if self.lost {
            return cx.hang_up("the session has moved to another connection");
        }
        self.id = id;
        door.conns.insert(self.id, (cx.conn, self.has_secret));
        door.spoken.insert(cx.conn, self.id);
        self.stats().open(self.id, self.timeout_ms);
        self.stats().sent.add(1);
        if self.last_zxid > zxid as i64 {
            // The client has seen a zxid that this cluster has not reached. It belongs to another cluster, or the state is older.
            return cx.hang_up("the client is ahead of this cluster");
        }
        let password = door.passwords.of(self.id, self.has_secret);
        wire::write_connected(cx.out(), self.timeout_ms, self.id, &password, self.wants_flag);
        self.phase = Phase::Open;
        self.heard = cx.now;
        cx.alarm(cx.now.plus(silence(self.timeout_ms)));
    }
}
