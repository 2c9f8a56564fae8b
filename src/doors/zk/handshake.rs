//! The handshake, which opens a new session or resumes an existing one.

use quorate_door::{Cx, Write};
use quorate_realms::tree::LEVEL;
use quorate_realms::tree::jute::Reader;
use quorate_realms::tree::ops::kind;
use quorate_state::RealmId;

use super::locals::Locals;
use super::session::{Phase, Session};
use super::{Zk, silence, wire};

impl Session {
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
        let write = |kind| Write {
            realm: RealmId::Tree,
            kind,
            feature: 0,
            principal: 0,
            session: connect.session,
            request: 0,
        };
        let has_locals = door.config.locals != Locals::Off && cx.standing().level >= LEVEL;
        if has_locals && connect.session == 0 {
            self.phase = Phase::Opening;
            self.begin_local(door, cx, 0);
            return;
        }
        if connect.session == 0 {
            let timeout = self.timeout_ms.to_be_bytes();
            self.phase = Phase::Opening;
            cx.write(&write(kind::OPEN_SESSION), 0, |out| out.extend_from_slice(&timeout));
            return;
        }
        if connect.password != Some(&wire::password(connect.session)[..]) {
            door.refuse(self, cx.now, "session", b"", "wrong session password");
            return self.refuse(cx, "wrong session password");
        }
        // Close the session's previous connection on this lane, so that it sees no results of later requests.
        if let Some(old) = door.conns.insert(connect.session, cx.conn)
            && old != cx.conn
        {
            cx.evict(old, "the session has a new connection");
        }
        self.phase = Phase::Opening;
        if has_locals && self.begin_local(door, cx, connect.session) {
            return;
        }
        self.id = connect.session;
        let timeout = self.timeout_ms.to_be_bytes();
        cx.write(&write(kind::ATTACH_SESSION), 0, |out| {
            out.extend_from_slice(&connect.session.to_be_bytes());
            out.extend_from_slice(&timeout);
        });
    }

    /// Responds that the session has expired, and closes the connection.
    fn refuse(&mut self, cx: &mut Cx<'_>, why: &'static str) {
        wire::write_connected(cx.out(), 0, 0, &[0; 16], self.wants_flag);
        self.phase = Phase::Leaving;
        cx.hang_up(why);
    }

    pub(super) fn on_connected(&mut self, door: &mut Zk, cx: &mut Cx<'_>, reply: &[u8]) {
        let zxid = door.saw(reply);
        let mut reader = Reader::new(&reply[8..]);
        let (Ok(0), Ok(id)) = (reader.i32(), reader.i64()) else {
            return self.refuse(cx, "the session is unknown");
        };
        if self.lost {
            return cx.hang_up("the session has moved to another connection");
        }
        self.id = id as u64;
        door.conns.insert(self.id, cx.conn);
        door.spoken.insert(cx.conn, self.id);
        self.stats().open(self.id, self.timeout_ms);
        self.stats().sent.add(1);
        if self.last_zxid > zxid as i64 {
            // The client has seen a zxid that this cluster has not reached. It belongs to another cluster, or the state is older.
            return cx.hang_up("the client is ahead of this cluster");
        }
        wire::write_connected(cx.out(), self.timeout_ms, self.id, &wire::password(self.id), self.wants_flag);
        self.phase = Phase::Open;
        self.heard = cx.now;
        cx.alarm(cx.now.plus(silence(self.timeout_ms)));
    }
}
