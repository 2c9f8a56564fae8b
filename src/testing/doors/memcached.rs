//! A minimal protocol, as an example. It serves memcached's `get` and `set` from the `kv` realm,
//! one request at a time, and ignores flags and expiry times.

use std::net::SocketAddr;

use quorate_api::Protocol;
use quorate_api::door::{
    AnyDoor, Consistency, Consumed, Cx, Door, Host, ListenAddresses, ListenerSpec, NodeSettings,
    Outcome, ReadResult, StopReason, WriteHeader,
};
use quorate_base::keys::ConfigError;
use quorate_base::ports::Listener;
use quorate_base::{Identity, Origin, keys};
use quorate_frames::reply::{Reply, Status};
use quorate_kv::Kv;
use quorate_kv::ops::{self, Op, Put, Query, Range, RangeResult};

pub const LISTENER: Listener = Listener { door: DOOR_ID, index: 0 };

/// This door's id, which must be unique among all doors.
pub const DOOR_ID: u32 = 99;

const LINE_MAX: usize = 1024;
const VALUE_MAX: usize = 1 << 20;
const PUT: WriteHeader = WriteHeader::new(Kv::ID, ops::WRITE);

#[derive(Default)]
pub struct Memcached;

#[derive(Default)]
pub struct Session {
    has_pending_request: bool,
}

/// Parses the first request and returns it with its length in bytes. The request is `None` if it is
/// unknown or invalid. If it is incomplete, `Err` holds the minimum number of bytes needed.
fn parse_request(bytes: &[u8]) -> Result<(Option<Request<'_>>, usize), usize> {
    let line_len = bytes.windows(2).position(|end| end == b"\r\n").ok_or(bytes.len() + 1)?;
    let words: Vec<&[u8]> = bytes[..line_len].split(|byte| *byte == b' ').collect();
    let parse_number = |word: &[u8]| std::str::from_utf8(word).ok()?.parse::<usize>().ok();
    match words[..] {
        [b"get", key] => Ok((Some(Request::Get(key)), line_len + 2)),
        [b"set", key, _, _, length] => {
            let Some(length) = parse_number(length).filter(|length| *length <= VALUE_MAX) else {
                return Ok((None, line_len + 2));
            };
            let value_range = line_len + 2..line_len + 2 + length;
            let end = value_range.end + 2;
            let value = bytes.get(..end).map(|_| &bytes[value_range]).ok_or(end)?;
            Ok((Some(Request::Set(key, value)), end))
        }
        _ => Ok((None, line_len + 2)),
    }
}

enum Request<'a> {
    Get(&'a [u8]),
    Set(&'a [u8], &'a [u8]),
}

impl Door for Memcached {
    type Session = Session;

    const ID: u32 = DOOR_ID;
    const NAME: &'static str = "memcached";
    const LISTENERS: &'static [ListenerSpec] = &[ListenerSpec::plain("memcached")];

    fn open(
        &mut self,
        _: &mut Cx<'_>,
        _: Listener,
        _: SocketAddr,
        _: Option<&Identity>,
    ) -> Session {
        Session::default()
    }

    fn on_bytes(&mut self, session: &mut Session, cx: &mut Cx<'_>, bytes: &[u8]) -> Consumed {
        let mut offset = 0;
        loop {
            if session.has_pending_request {
                return Consumed { bytes: offset, stop: StopReason::SessionBusy };
            }
            let (request, length) = match parse_request(&bytes[offset..]) {
                Ok(result) => result,
                Err(needed_bytes) => {
                    if needed_bytes > LINE_MAX + VALUE_MAX {
                        cx.close("the request line is too long");
                    }
                    return Consumed { bytes: offset, stop: StopReason::NeedBytes(needed_bytes) };
                }
            };
            if !cx.can_admit() {
                return Consumed { bytes: offset, stop: StopReason::NoPermits };
            }
            offset += length;
            session.has_pending_request = true;
            match request {
                Some(Request::Set(key, value)) if (1..=ops::KEY_MAX).contains(&key.len()) => {
                    let put =
                        Op::Put(Put { key: key.into(), value: value.into(), ..Put::default() })
                            .encode();
                    cx.write(&PUT, 0, |payload| payload.extend_from_slice(&put));
                }
                Some(Request::Get(key)) if (1..=ops::KEY_MAX).contains(&key.len()) => {
                    let query =
                        Query::Range(Range { key: key.into(), ..Range::default() }).encode();
                    cx.read(Kv::ID, Consistency::Linearizable, 0, |out| {
                        out.extend_from_slice(&query)
                    });
                }
                _ => respond(session, cx, b"ERROR\r\n"),
            }
        }
    }

    fn on_outcome(&mut self, session: &mut Session, cx: &mut Cx<'_>, _: u64, outcome: Outcome<'_>) {
        match outcome.reply().and_then(Reply::parse) {
            Some(Reply { status: Status::Ok, .. }) => respond(session, cx, b"STORED\r\n"),
            Some(reply) => {
                respond(session, cx, format!("SERVER_ERROR {}\r\n", reply.status).as_bytes())
            }
            None => cx.close("the outcome of the write is unknown"),
        }
    }

    fn on_read_result(
        &mut self,
        session: &mut Session,
        cx: &mut Cx<'_>,
        _: u64,
        response: ReadResult<'_>,
    ) {
        let ReadResult::Reply(mut bytes) = response else {
            return respond(session, cx, b"SERVER_ERROR no quorum\r\n");
        };
        let first_record =
            Reply::decode(&mut bytes).and_then(|reply| RangeResult::parse(reply.body)?.first());
        if let Some(record) = first_record {
            let key = String::from_utf8_lossy(record.key);
            cx.out()
                .extend_from_slice(format!("VALUE {key} 0 {}\r\n", record.value.len()).as_bytes());
            cx.out().extend_from_slice(record.value);
            cx.out().extend_from_slice(b"\r\n");
        }
        respond(session, cx, b"END\r\n");
    }
}

/// Writes the last part of a response, and lets the session read its next request.
fn respond(session: &mut Session, cx: &mut Cx<'_>, text: &[u8]) {
    cx.out().extend_from_slice(text);
    session.has_pending_request = false;
}

keys! {
    pub struct Args {
        /// Address to listen on for memcached clients.
        pub memcached: SocketAddr,
    }
}

pub struct Server;

impl Protocol for Server {
    type Args = Args;
    type Config = ();
    type Door = Memcached;

    fn validate(args: &Args, _: &NodeSettings<'_>) -> Result<(ListenAddresses, ()), ConfigError> {
        Ok((args.memcached.map(|address| (LISTENER, address)).into_iter().collect(), ()))
    }

    fn open(_: &(), _: &Host) -> Result<Server, ConfigError> {
        Ok(Server)
    }

    fn new_door(&self, _: Origin) -> AnyDoor {
        AnyDoor::new(Memcached)
    }
}

mod tests {
    use quorate_api::{ApplyContext, Effects, Machine, Meter};
    use quorate_base::{BootCount, Index, Nanos, NodeId};
    use quorate_tables::Command;

    use quorate_api::door::{Doors, Link, PendingRequests};
    use quorate_base::ConnId;

    use super::*;

    #[test]
    fn listed_door_gets_listener_and_requests() {
        let address = "127.0.0.1:11211".parse().unwrap();
        let protocols = quorate_all_protocols::protocols().with::<Server>();
        let args = protocols.args_from_toml("memcached = '127.0.0.1:11211'").unwrap();
        let doors = &args.per_door();
        let node = NodeSettings {
            id: NodeId(1),
            data_dir: "data".as_ref(),
            peer: None,
            has_tls: false,
            memory_budget: u64::MAX,
            doors,
        };
        assert!(args.validate(&node).unwrap().0.contains(&(LISTENER, address)));

        let origin = Origin::new(NodeId(1), 0, BootCount(1));
        let mut doors = Doors::default().with(Server.new_door(origin));
        let meter = Meter::unlimited();
        let mut pending = PendingRequests::new(origin, Default::default());
        let conn = ConnId { slot: 0, generation: 1 };
        let mut link = Link::default();
        let mut machine = Machine::new(&protocols.realms());
        let mut cx = Cx::new(Nanos(0), conn, true, &mut link, &mut pending, &meter);
        let session = doors.open(&mut cx, LISTENER, address, None).unwrap();
        assert_eq!(
            doors.on_bytes(session, &mut cx, b"set a 0 0 5\r\nhel").bytes,
            0,
            "the value is incomplete"
        );
        doors.on_bytes(session, &mut cx, b"drop a\r\nset a 0 0 5\r\nhello\r\n");

        let commands = pending.writes.take_unsent().commands;
        let context = ApplyContext { index: Index(1), level: 1, ..ApplyContext::default() };
        let mut effects = Effects::new(true);
        let _ = machine
            .apply(
                &context,
                &Command::decode_all(&commands).next().unwrap(),
                true,
                &mut effects,
                &meter,
            )
            .unwrap();
        let mut cx = Cx::new(Nanos(0), conn, true, &mut link, &mut pending, &meter);
        doors.on_outcome(
            session,
            &mut cx,
            0,
            Outcome::Done { index: context.index, reply: &effects.reply },
        );
        doors.on_bytes(session, &mut cx, b"get a\r\n");

        let mut reply = Vec::new();
        machine.read(Kv::ID, &pending.reads.unsent(Consistency::Linearizable).bytes, &mut reply);
        let mut cx = Cx::new(Nanos(0), conn, true, &mut link, &mut pending, &meter);
        doors.on_read_result(session, &mut cx, 0, ReadResult::Reply(&reply));
        assert_eq!(cx.out(), b"ERROR\r\nSTORED\r\nVALUE a 0 5\r\nhello\r\nEND\r\n");
    }
}
