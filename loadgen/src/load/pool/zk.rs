//! The pool's ZooKeeper client, with sessions, ephemeral znodes and one-shot watches. Replies
//! arrive in request order.

use std::collections::VecDeque;

use super::protocol::{ClientProtocol, ClientSettings, Event, MultiOp, Request};
use crate::drivers::DecodeError;
use crate::drivers::zk::session::{
    CLOSE, CREATE, DELETE, EPHEMERAL, EXISTS, GET_CHILDREN, GET_DATA, MULTI, MULTI_READ,
    PERSISTENT, PING, Reply, SET_DATA, Session, XID_NOTIFICATION, XID_PING, begin_frame, end_frame,
    i32_at, put_acl, put_bytes, put_i32,
};

/// The byte offset of `numChildren` within a Stat.
const NUM_CHILDREN_OFFSET: usize = 56;
/// The expected version that makes a write unconditional.
const ANY_VERSION: i32 = -1;

pub struct ZkClient {
    settings: ClientSettings,
    session: Session,
    /// The tag and the opcode of each request that awaits its reply, oldest first.
    pending_requests: VecDeque<(u32, i32)>,
    /// The outstanding pings. A ping has a tag if its reply must be reported as an event.
    pings: VecDeque<Option<u32>>,
}

impl ClientProtocol for ZkClient {
    const HAS_ONE_SHOT_WATCHES: bool = true;
    const REPORTS_EVERY_CHANGE: bool = false;

    fn new(settings: &ClientSettings) -> ZkClient {
        ZkClient {
            session: Session::new(&settings.security, settings.session_ms as i32),
            settings: settings.clone(),
            pending_requests: VecDeque::new(),
            pings: VecDeque::new(),
        }
    }

    fn value_mut(&mut self) -> &mut Vec<u8> {
        &mut self.settings.value
    }

    fn handshake(&mut self, out: &mut Vec<u8>) {
        self.pending_requests.clear();
        self.pings.clear();
        self.session.handshake(out);
    }

    fn encode(&mut self, request: Request<'_>, tag: u32, out: &mut Vec<u8>) {
        let kind = match request {
            // A ping serves both requests, because the handshake has already opened the session.
            Request::OpenSession | Request::KeepAlive => return self.ping(Some(tag), out),
            Request::Create { .. } | Request::Acquire(_) => CREATE,
            Request::Put(_) => SET_DATA,
            Request::Delete(_) => DELETE,
            Request::Watch(_) | Request::Get { .. } => GET_DATA,
            Request::WatchPrefix { .. } | Request::List { .. } => GET_CHILDREN,
            Request::Multi(ops) if ops.iter().all(|op| matches!(op, MultiOp::Get(_))) => MULTI_READ,
            Request::Multi(_) => MULTI,
            // This client does not support these requests. The validation of the plan rejects jobs
            // that need them.
            Request::CompareAndSwap { .. }
            | Request::CheckAllAndPut { .. }
            | Request::Consul(_)
            | Request::Etcd(_) => return,
            Request::Count(_) | Request::WatchOnce(_) => EXISTS,
            Request::CloseSession => CLOSE,
        };
        self.pending_requests.push_back((tag, kind));

        let frame = begin_frame(out, tag as i32, kind);
        self.put_body(request, out);
        end_frame(out, frame);
    }

    fn decode(
        &mut self,
        input: &[u8],
        _out: &mut Vec<u8>,
        events: &mut Vec<Event>,
    ) -> Result<usize, DecodeError> {
        let mut rest = input;
        let was_ready = self.session.is_ready;
        while let Some(reply) = self.session.next_reply(&mut rest)? {
            match reply.xid {
                XID_PING => {
                    if let Some(tag) = self.pings.pop_front().flatten() {
                        events.push(Event::Done { tag, code: 0, value: 0 });
                    }
                }
                XID_NOTIFICATION => events.push(Event::WatchFired),
                _ => events.push(self.on_reply(&reply)?),
            }
        }

        if !was_ready && self.session.is_ready {
            events.push(Event::Ready);
        }
        Ok(input.len() - rest.len())
    }

    fn heartbeat(&mut self, out: &mut Vec<u8>) {
        self.ping(None, out);
    }
}

/// Writes the body of a getData, getChildren or exists request.
fn put_read(path: &str, sets_watch: bool, out: &mut Vec<u8>) {
    put_bytes(out, path.as_bytes());
    out.push(u8::from(sets_watch));
}

/// Writes the MultiHeader that precedes an operation or, with `is_last`, terminates the multi.
fn put_multi_header(kind: i32, is_last: bool, out: &mut Vec<u8>) {
    put_i32(out, kind);
    out.push(u8::from(is_last));
    put_i32(out, -1);
}

/// Returns the error code in the response to a multi request, or 0 if it succeeded. If one
/// operation fails, every operation gets an error result, and those before the failed operation
/// have code 0.
fn first_error(body: &[u8]) -> i32 {
    const RESULT_LEN: usize = 4 + 1 + 4 + 4;
    let (results, _) = body.as_chunks::<RESULT_LEN>();
    let errors = results.iter().take_while(|&op| i32_at(op, 0) == -1);
    errors.map(|op| i32_at(op, RESULT_LEN - 4)).find(|code| *code != 0).unwrap_or(0)
}

impl ZkClient {
    fn on_reply(&mut self, &Reply { err, body, .. }: &Reply<'_>) -> Result<Event, DecodeError> {
        let request = self.pending_requests.pop_front();
        let (tag, kind) = request.ok_or_else(|| DecodeError("an unexpected reply".into()))?;

        let code = if err == 0 && kind == MULTI { first_error(body) } else { err };
        let has_stat = kind == EXISTS && body.len() >= NUM_CHILDREN_OFFSET + 4;
        let value = if has_stat { i64::from(i32_at(body, NUM_CHILDREN_OFFSET)) } else { 0 };
        Ok(Event::Done { tag, code, value })
    }

    fn put_body(&self, request: Request<'_>, out: &mut Vec<u8>) {
        match request {
            Request::Acquire(key) | Request::Create { key, is_ephemeral: true } => {
                self.put_create(key, EPHEMERAL, out)
            }
            Request::Create { key, is_ephemeral: false } => self.put_create(key, PERSISTENT, out),
            Request::Put(key) => self.put_set_data(key, out),
            Request::Delete(key) => {
                put_bytes(out, key.as_bytes());
                put_i32(out, ANY_VERSION);
            }
            Request::Watch(key) | Request::WatchOnce(key) | Request::WatchPrefix { key, .. } => {
                put_read(key, true, out)
            }
            Request::Get { key, .. } | Request::List { prefix: key, .. } | Request::Count(key) => {
                put_read(key, false, out)
            }
            Request::Multi(ops) => {
                ops.iter().for_each(|op| self.put_multi_op(op, out));
                put_multi_header(-1, true, out);
            }
            _ => {}
        }
    }

    fn put_multi_op(&self, op: &MultiOp<'_>, out: &mut Vec<u8>) {
        let (kind, key) = match *op {
            MultiOp::Get(key) | MultiOp::Page(key, _) => (GET_DATA, key),
            MultiOp::Create(key) => (CREATE, key),
            MultiOp::Put(key) => (SET_DATA, key),
        };
        put_multi_header(kind, false, out);
        match kind {
            GET_DATA => put_read(key, false, out),
            CREATE => self.put_create(key, PERSISTENT, out),
            _ => self.put_set_data(key, out),
        }
    }

    fn put_create(&self, path: &str, flags: i32, out: &mut Vec<u8>) {
        put_bytes(out, path.as_bytes());
        put_bytes(out, &self.settings.value);
        put_acl(out, &self.settings.security, flags);
    }

    fn put_set_data(&self, path: &str, out: &mut Vec<u8>) {
        put_bytes(out, path.as_bytes());
        put_bytes(out, &self.settings.value);
        put_i32(out, ANY_VERSION);
    }

    fn ping(&mut self, tag: Option<u32>, out: &mut Vec<u8>) {
        self.pings.push_back(tag);
        let frame = begin_frame(out, XID_PING, PING);
        end_frame(out, frame);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::drivers::zk::tests::reply;

    #[test]
    fn a_multi_fails_with_the_code_of_the_failed_operation() {
        let error_result = |code: i32| {
            let mut out = Vec::new();
            put_multi_header(-1, false, &mut out);
            put_i32(&mut out, code);
            out
        };
        let mut terminator = Vec::new();
        put_multi_header(-1, true, &mut terminator);
        assert_eq!(
            first_error(
                &[error_result(0), error_result(-110), error_result(-2), terminator.clone()]
                    .concat()
            ),
            -110
        );
        let mut success_result = Vec::new();
        put_multi_header(SET_DATA, false, &mut success_result);
        success_result.extend_from_slice(&[0; 68]);
        assert_eq!(first_error(&[success_result, terminator].concat()), 0);
    }

    #[test]
    fn decodes_replies_notifications_and_counts() {
        let mut zk = ZkClient::new(&ClientSettings::for_test());
        let mut out = Vec::new();
        let mut events = Vec::new();
        zk.handshake(&mut out);
        let mut input = Vec::new();
        put_i32(&mut input, 37);
        input.extend_from_slice(&[0, 0, 0, 0, 0, 0, 0x23, 0x28, 0, 0, 0, 0, 0, 0, 0, 5]);
        put_bytes(&mut input, &[9; 16]);
        input.push(0);
        assert_eq!(zk.decode(&input, &mut out, &mut events).expect("valid"), input.len());
        zk.encode(Request::Watch("/a"), 7, &mut out);
        zk.encode(Request::Count("/a"), 8, &mut out);
        let mut stat = [0; 68];
        stat[NUM_CHILDREN_OFFSET + 3] = 5;
        let input =
            [reply(XID_NOTIFICATION, 0, &[0; 8]), reply(7, -101, &[]), reply(8, 0, &stat)].concat();
        zk.decode(&input, &mut out, &mut events).expect("valid");
        let expected = [
            Event::Ready,
            Event::WatchFired,
            Event::Done { tag: 7, code: -101, value: 0 },
            Event::Done { tag: 8, code: 0, value: 5 },
        ];
        assert_eq!(events, expected);
    }
}
