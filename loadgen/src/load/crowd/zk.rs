//! ZooKeeper: sessions, ephemerals, one-shot watches. Replies come in the order of the requests.

use std::collections::VecDeque;

use super::{Ask, Event, Part, Settings, Talk};
use crate::wire::Malformed;
use crate::wire::zk::session::{
    CLOSE, CREATE, DELETE, EPHEMERAL, EXISTS, GET_CHILDREN, GET_DATA, MULTI, MULTI_READ, PERSISTENT, PING,
    Reply, SET_DATA, Session, XID_NOTICE, XID_PING, begin, end, i32_at, put_acl, put_bytes, put_i32,
};

/// `numChildren` within a Stat.
const CHILDREN_AT: usize = 56;

pub struct Zk {
    settings: Settings,
    session: Session,
    asked: VecDeque<(u32, i32)>,
    /// Outstanding pings, with a tag if their answer is reported.
    pings: VecDeque<Option<u32>>,
}

impl Talk for Zk {
    const ONE_SHOT: bool = true;
    const TELLS_ALL: bool = false;

    fn new(settings: &Settings) -> Zk {
        Zk {
            session: Session::new(&settings.access, settings.session_ms as i32),
            settings: settings.clone(),
            asked: VecDeque::new(),
            pings: VecDeque::new(),
        }
    }

    fn hello(&mut self, out: &mut Vec<u8>) {
        self.asked.clear();
        self.pings.clear();
        self.session.hello(out);
    }

    fn ask(&mut self, ask: Ask<'_>, tag: u32, out: &mut Vec<u8>) {
        let kind = match ask {
            // Every connection has its session already.
            Ask::Open | Ask::KeepAlive => return self.ping(Some(tag), out),
            Ask::Make { .. } | Ask::Acquire(_) => CREATE,
            Ask::Put(_) => SET_DATA,
            Ask::Drop(_) => DELETE,
            Ask::Watch(_) | Ask::Get { .. } => GET_DATA,
            Ask::WatchBelow { .. } | Ask::List { .. } => GET_CHILDREN,
            Ask::All(parts) if parts.iter().all(|part| matches!(part, Part::Get(_))) => MULTI_READ,
            Ask::All(_) => MULTI,
            // Jobs that need these requests are refused for this protocol.
            Ask::Guard { .. } | Ask::Consul(_) | Ask::Etcd(_) => return,
            Ask::Count(_) | Ask::WatchOnce(_) => EXISTS,
            Ask::Bye => CLOSE,
        };
        self.asked.push_back((tag, kind));
        let frame = begin(out, tag as i32, kind);
        match ask {
            Ask::Acquire(key) => {
                put_bytes(out, key.as_bytes());
                put_bytes(out, &self.settings.value);
                put_acl(out, &self.settings.access, EPHEMERAL);
            }
            Ask::Make { key, ephemeral } => {
                put_bytes(out, key.as_bytes());
                put_bytes(out, &self.settings.value);
                put_acl(out, &self.settings.access, if ephemeral { EPHEMERAL } else { PERSISTENT });
            }
            Ask::Put(key) => {
                put_bytes(out, key.as_bytes());
                put_bytes(out, &self.settings.value);
                put_i32(out, -1);
            }
            Ask::Drop(key) => {
                put_bytes(out, key.as_bytes());
                put_i32(out, -1);
            }
            Ask::Watch(key) | Ask::WatchOnce(key) | Ask::Count(key) => {
                put_bytes(out, key.as_bytes());
                out.push(u8::from(matches!(ask, Ask::Watch(_) | Ask::WatchOnce(_))));
            }
            Ask::Get { key, .. } | Ask::List { below: key, .. } | Ask::WatchBelow { key, .. } => {
                put_bytes(out, key.as_bytes());
                out.push(u8::from(matches!(ask, Ask::WatchBelow { .. })));
            }
            Ask::All(parts) => {
                parts.iter().for_each(|part| self.put_part(part, out));
                put_head(-1, true, out);
            }
            _ => {}
        }
        end(out, frame);
    }

    fn hear(
        &mut self,
        input: &[u8],
        _out: &mut Vec<u8>,
        events: &mut Vec<Event>,
    ) -> Result<usize, Malformed> {
        let (mut rest, greeted) = (input, self.session.ready);
        while let Some(Reply { xid, err: mut code, body }) = self.session.take(&mut rest)? {
            match xid {
                XID_PING => {
                    if let Some(tag) = self.pings.pop_front().flatten() {
                        events.push(Event::Done { tag, code: 0, value: 0 });
                    }
                }
                XID_NOTICE => events.push(Event::Fired),
                _ => {
                    let stray = || Malformed("an unexpected reply".into());
                    let (tag, kind) = self.asked.pop_front().ok_or_else(stray)?;
                    if code == 0 && kind == MULTI {
                        code = first_error(body);
                    }
                    let counted = kind == EXISTS && body.len() >= CHILDREN_AT + 4;
                    let value = if counted { i64::from(i32_at(body, CHILDREN_AT)) } else { 0 };
                    events.push(Event::Done { tag, code, value });
                }
            }
        }
        if !greeted && self.session.ready {
            events.push(Event::Ready);
        }
        Ok(input.len() - rest.len())
    }

    fn beat(&mut self, out: &mut Vec<u8>) {
        self.ping(None, out);
    }
}

/// Writes the header of a part of a multi, or of its end.
fn put_head(kind: i32, last: bool, out: &mut Vec<u8>) {
    put_i32(out, kind);
    out.push(u8::from(last));
    put_i32(out, -1);
}

/// If a multi fails, all its results are errors; those before the failed part have code 0.
fn first_error(body: &[u8]) -> i32 {
    const RESULT: usize = 4 + 1 + 4 + 4;
    let errors = body.chunks_exact(RESULT).take_while(|part| i32_at(part, 0) == -1);
    errors.map(|part| i32_at(part, RESULT - 4)).find(|code| *code != 0).unwrap_or(0)
}

impl Zk {
    fn put_part(&self, part: &Part<'_>, out: &mut Vec<u8>) {
        let (kind, key) = match *part {
            Part::Get(key) | Part::Page(key, _) => (GET_DATA, key),
            Part::Make(key) => (CREATE, key),
            Part::Put(key) => (SET_DATA, key),
        };
        put_head(kind, false, out);
        put_bytes(out, key.as_bytes());
        match kind {
            GET_DATA => out.push(0),
            CREATE => {
                put_bytes(out, &self.settings.value);
                put_acl(out, &self.settings.access, PERSISTENT);
            }
            _ => {
                put_bytes(out, &self.settings.value);
                put_i32(out, -1);
            }
        }
    }

    fn ping(&mut self, tag: Option<u32>, out: &mut Vec<u8>) {
        self.pings.push_back(tag);
        let frame = begin(out, XID_PING, PING);
        end(out, frame);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::zk::session::put_i64;

    fn frame(xid: i32, err: i32, body: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        put_i32(&mut out, 16 + body.len() as i32);
        put_i32(&mut out, xid);
        put_i64(&mut out, 9);
        put_i32(&mut out, err);
        out.extend_from_slice(body);
        out
    }

    #[test]
    fn a_multi_fails_with_the_code_of_the_failed_operation() {
        let part = |code: i32| {
            let mut out = Vec::new();
            put_head(-1, false, &mut out);
            put_i32(&mut out, code);
            out
        };
        let mut end = Vec::new();
        put_head(-1, true, &mut end);
        assert_eq!(first_error(&[part(0), part(-110), part(-2), end.clone()].concat()), -110);
        let mut made = Vec::new();
        put_head(SET_DATA, false, &mut made);
        made.extend_from_slice(&[0; 68]);
        assert_eq!(first_error(&[made, end].concat()), 0);
    }

    #[test]
    fn answers_notices_and_counts_are_told_apart() {
        let mut zk =
            Zk::new(&Settings { value: vec![b'v'; 3], session_ms: 9000, access: Default::default() });
        let (mut out, mut events) = (Vec::new(), Vec::new());
        zk.hello(&mut out);
        let mut input = Vec::new();
        put_i32(&mut input, 37);
        input.extend_from_slice(&[0, 0, 0, 0, 0, 0, 0x23, 0x28, 0, 0, 0, 0, 0, 0, 0, 5]);
        put_bytes(&mut input, &[9; 16]);
        input.push(0);
        assert_eq!(zk.hear(&input, &mut out, &mut events).expect("valid"), input.len());
        zk.ask(Ask::Watch("/a"), 7, &mut out);
        zk.ask(Ask::Count("/a"), 8, &mut out);
        let mut stat = [0; 68];
        stat[CHILDREN_AT + 3] = 5;
        let input = [frame(XID_NOTICE, 0, &[0; 8]), frame(7, -101, &[]), frame(8, 0, &stat)].concat();
        zk.hear(&input, &mut out, &mut events).expect("valid");
        let want = [
            Event::Ready,
            Event::Fired,
            Event::Done { tag: 7, code: -101, value: 0 },
            Event::Done { tag: 8, code: 0, value: 5 },
        ];
        assert_eq!(events, want);
    }
}
