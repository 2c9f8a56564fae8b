//! A minimal door for tests: memcached's `get` and `set` on the `kv` realm, one request at a time. It ignores flags and expiry
//! times.

use std::net::SocketAddr;

use quorate_base::keys;
use quorate_base::keys::BadConfig;
use quorate_base::ports::Listener;
use quorate_base::{ConnId, Identity, Index, Origin};
use quorate_realms::kv::ops::{self, Found, Op, Put, Query, Range};
use quorate_realms::reply::{Reply, Status};
use quorate_state::RealmId;

use super::{
    Answer, Crowd, Cx, Door, Host, Level, ListenerSpec, NodeKeys, Numbered, Outcome, Places, Stop, Taken,
    Tls, Usage, Write,
};

pub const LISTENER: Listener = Listener { door: Session::DOOR, nth: 0 };

impl Numbered for Session {
    const DOOR: u32 = 99;
}

const LINE_MAX: usize = 1024;
const VALUE_MAX: usize = 1 << 20;
const PUT: Write =
    Write { realm: RealmId::Kv, kind: ops::WRITE, feature: 0, principal: 0, session: 0, request: 0 };

#[derive(Default)]
pub struct Memcached;

#[derive(Default)]
pub struct Session {
    /// A request is pending.
    asked: bool,
}

/// Parses the first request and returns it with its length. If it is incomplete, `Err` holds the minimum number of bytes needed.
fn request(bytes: &[u8]) -> Result<(Option<Request<'_>>, usize), usize> {
    let line = bytes.windows(2).position(|end| end == b"\r\n").ok_or(bytes.len() + 1)?;
    let words: Vec<&[u8]> = bytes[..line].split(|byte| *byte == b' ').collect();
    let number = |word: &[u8]| std::str::from_utf8(word).ok()?.parse::<usize>().ok();
    match words[..] {
        [b"get", key] => Ok((Some(Request::Get(key)), line + 2)),
        [b"set", key, _, _, length] if number(length).is_some_and(|length| length <= VALUE_MAX) => {
            let value = line + 2..line + 2 + number(length).expect("just seen");
            let end = value.end + 2;
            let value = bytes.get(..end).map(|_| &bytes[value]).ok_or(end)?;
            Ok((Some(Request::Set(key, value)), end))
        }
        _ => Ok((None, line + 2)),
    }
}

enum Request<'a> {
    Get(&'a [u8]),
    Set(&'a [u8], &'a [u8]),
}

impl Door for Memcached {
    type Session = Session;

    const LISTENERS: &'static [ListenerSpec] =
        &[ListenerSpec { name: "memcached", tls: Tls::Off, http2: false, dev_port: None, datagrams: false }];

    fn open(&mut self, _: &mut Cx<'_>, _: Listener, _: SocketAddr, _: Option<&Identity>) -> Session {
        Session::default()
    }

    fn on_bytes(&mut self, session: &mut Session, cx: &mut Cx<'_>, bytes: &[u8]) -> Taken {
        let mut at = 0;
        loop {
            if session.asked {
                return Taken { bytes: at, stop: Stop::Session };
            }
            let (request, length) = match request(&bytes[at..]) {
                Ok(found) => found,
                Err(needs) => {
                    if needs > LINE_MAX + VALUE_MAX {
                        cx.hang_up("the request line is too long");
                    }
                    return Taken { bytes: at, stop: Stop::Frame(needs) };
                }
            };
            if !cx.admits() {
                return Taken { bytes: at, stop: Stop::Permits };
            }
            at += length;
            session.asked = true;
            match request {
                Some(Request::Set(key, value)) if (1..=ops::KEY_MAX).contains(&key.len()) => {
                    let put =
                        Op::Put(Put { key: key.into(), value: value.into(), ..Put::default() }).encode();
                    cx.write(&PUT, 0, |payload| payload.extend_from_slice(&put));
                }
                Some(Request::Get(key)) if (1..=ops::KEY_MAX).contains(&key.len()) => {
                    let query = Query::Range(Range { key: key.into(), ..Range::default() }).encode();
                    cx.read(RealmId::Kv, Level::Linearizable, 0, |out| out.extend_from_slice(&query));
                }
                _ => say(session, cx, b"ERROR\r\n"),
            }
        }
    }

    fn on_outcome(&mut self, session: &mut Session, cx: &mut Cx<'_>, _: u64, outcome: Outcome<'_>) {
        let reply =
            if let Outcome::Done { mut reply, .. } = outcome { Reply::take(&mut reply) } else { None };
        match reply {
            Some(Reply { status: Status::Ok, .. }) => say(session, cx, b"STORED\r\n"),
            Some(reply) => say(session, cx, format!("SERVER_ERROR {}\r\n", reply.status).as_bytes()),
            None => cx.hang_up("the outcome of the write is unknown"),
        }
    }

    fn on_answer(&mut self, session: &mut Session, cx: &mut Cx<'_>, _: u64, answer: Answer<'_>) {
        let Answer::Found(mut bytes) = answer else { return say(session, cx, b"SERVER_ERROR no quorum\r\n") };
        let found = Reply::take(&mut bytes).and_then(|reply| Found::open(reply.body)?.first());
        if let Some(record) = found {
            let key = String::from_utf8_lossy(record.key);
            cx.out().extend_from_slice(format!("VALUE {key} 0 {}\r\n", record.value.len()).as_bytes());
            cx.out().extend_from_slice(record.value);
            cx.out().extend_from_slice(b"\r\n");
        }
        say(session, cx, b"END\r\n");
    }

    fn on_alarm(&mut self, _: &mut Session, _: &mut Cx<'_>) {}

    fn on_serving(&mut self, _: &mut Session, _: &mut Cx<'_>) {}

    fn usage(&self, _: &mut Session, _: ConnId) -> Usage {
        Usage::default()
    }

    fn on_ended(&mut self, _: &mut Session, _: ConnId) {}

    fn on_changes(&mut self, _: Index, _: RealmId, _: &[u8], _: &mut impl Crowd<Session>) -> bool {
        true
    }

    fn on_gone(&mut self, _: RealmId, _: u64, _: &mut impl Crowd<Session>) {}

    fn serves(&self, _: RealmId) -> bool {
        false
    }
}

/// Finishes a response, which allows the next request.
fn say(session: &mut Session, cx: &mut Cx<'_>, words: &[u8]) {
    cx.out().extend_from_slice(words);
    session.asked = false;
}

keys! {
    pub struct Args {
        /// Address to listen on for memcached clients.
        pub memcached: SocketAddr,
    }
}

pub struct Server;

impl super::Server for Server {
    type Args = Args;
    type Config = ();
    type Door = Memcached;

    fn check(args: &Args, _: &NodeKeys<'_>) -> Result<(Places, ()), BadConfig> {
        Ok((args.memcached.map(|at| (LISTENER, at)).into_iter().collect(), ()))
    }

    fn open(_: &(), _: &Host) -> Result<Server, BadConfig> {
        Ok(Server)
    }

    fn lane(&self, _: Origin) -> Memcached {
        Memcached
    }
}

#[cfg(test)]
mod tests {
    use quorate_base::{BootCount, Nanos, NodeId};
    use quorate_realms::{Effects, Machine, Stamp};
    use quorate_state::Command;

    use super::*;
    use crate::{Doors, Link, PendingRequests};

    #[test]
    fn a_line_in_the_list_gives_a_door_its_listener_and_its_requests() {
        let address = "127.0.0.1:11211".parse().unwrap();
        let args = crate::Args::from_toml("memcached = '127.0.0.1:11211'").unwrap();
        let node =
            NodeKeys { id: NodeId(1), data: "data".as_ref(), peer: None, in_tls: false, doors: &args.each() };
        assert!(args.check(&node).unwrap().0.contains(&(LISTENER, address)));

        let mut doors = Doors { memcached: Some(Memcached), ..Doors::default() };
        let mut pending = PendingRequests::new(Origin::new(NodeId(1), 0, BootCount(1)), Default::default());
        let (conn, mut link, mut machine) =
            (ConnId { slot: 0, generation: 1 }, Link::default(), Machine::new());
        let mut cx = Cx::new(Nanos(0), conn, true, &mut link, &mut pending);
        let session = &mut doors.open(&mut cx, LISTENER, address, None).unwrap();
        assert_eq!(
            doors.on_bytes(session, &mut cx, b"set a 0 0 5\r\nhel").bytes,
            0,
            "the value is incomplete"
        );
        doors.on_bytes(session, &mut cx, b"drop a\r\nset a 0 0 5\r\nhello\r\n");

        let (_, _, commands) = pending.take_commands(Vec::new());
        let stamp = Stamp { index: Index(1), wall_ms: 0, ticks: Nanos(0), level: 1 };
        let mut effects = Effects::of(true);
        let _ = machine.apply(&stamp, &Command::all(&commands).next().unwrap(), true, &mut effects).unwrap();
        let mut cx = Cx::new(Nanos(0), conn, true, &mut link, &mut pending);
        doors.on_outcome(session, &mut cx, 0, Outcome::Done { at: stamp.index, reply: &effects.reply });
        doors.on_bytes(session, &mut cx, b"get a\r\n");

        let mut found = Vec::new();
        machine.read(RealmId::Kv as u8, &pending.linear.bytes, &mut found);
        let mut cx = Cx::new(Nanos(0), conn, true, &mut link, &mut pending);
        doors.on_answer(session, &mut cx, 0, Answer::Found(&found));
        assert_eq!(cx.out(), b"ERROR\r\nSTORED\r\nVALUE a 0 5\r\nhello\r\nEND\r\n");
    }
}
