//! The pool's ZooKeeper client, with sessions, ephemeral znodes and one-shot watches. Replies
//! arrive in request order.

use std::collections::VecDeque;

use super::protocol::{
    ClientProtocol, ClientSettings, Event, MultiOp, NO_NODE, NODE_EXISTS, REVISION_MISMATCH,
    Request,
};
use crate::drivers::DecodeError;
use crate::drivers::zk::session::{
    CLOSE, CREATE, DELETE, EPHEMERAL, EXISTS, GET_CHILDREN, GET_DATA, MULTI, MULTI_READ,
    PERSISTENT, PING, Reply, SET_DATA, Session, XID_NOTIFICATION, XID_PING, begin_frame, end_frame,
    i32_at, put_acl, put_bytes, put_i32,
};

/// The byte offsets of `version` and `numChildren` within a Stat.
const VERSION_OFFSET: usize = 32;
const NUM_CHILDREN_OFFSET: usize = 56;
/// The expected version that makes a write unconditional.
const ANY_VERSION: i32 = -1;

/// A request that awaits its reply.
struct PendingRequest {
    tag: u32,
    kind: i32,
    /// The key, if the request is part of a compare-and-swap.
    swapped_key: Option<String>,
}

pub struct ZkClient {
    settings: ClientSettings,
    session: Session,
    /// Oldest first.
    pending_requests: VecDeque<PendingRequest>,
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
            Request::Delete(_) | Request::CompareAndSwap { is_put: false, .. } => DELETE,
            Request::CompareAndSwap { revision: 0, .. } => CREATE,
            Request::CompareAndSwap { .. } => SET_DATA,
            Request::Watch(_) | Request::Get { .. } => GET_DATA,
            Request::WatchPrefix { .. } | Request::List { .. } => GET_CHILDREN,
            Request::Multi(ops) if ops.iter().all(|op| matches!(op, MultiOp::Get(_))) => MULTI_READ,
            Request::Multi(_) => MULTI,
            // This client does not support these requests. The validation of the plan rejects jobs
            // that need them.
            Request::CheckAllAndPut { .. } | Request::Consul(_) | Request::Etcd(_) => return,
            Request::Count(_) | Request::WatchOnce(_) => EXISTS,
            Request::CloseSession => CLOSE,
        };
        let swapped_key = match request {
            Request::CompareAndSwap { key, .. } => Some(key.into()),
            _ => None,
        };
        self.send(request, PendingRequest { tag, kind, swapped_key }, out);
    }

    fn decode(
        &mut self,
        input: &[u8],
        out: &mut Vec<u8>,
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
                _ => events.extend(self.on_reply(&reply, out)?),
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

fn put_delete(path: &str, version: i32, out: &mut Vec<u8>) {
    put_bytes(out, path.as_bytes());
    put_i32(out, version);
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
    fn send(&mut self, request: Request<'_>, pending_request: PendingRequest, out: &mut Vec<u8>) {
        let frame = begin_frame(out, pending_request.tag as i32, pending_request.kind);
        self.put_body(request, out);
        end_frame(out, frame);
        self.pending_requests.push_back(pending_request);
    }

    fn on_reply(
        &mut self,
        &Reply { err, body, .. }: &Reply<'_>,
        out: &mut Vec<u8>,
    ) -> Result<Option<Event>, DecodeError> {
        let request = self.pending_requests.pop_front();
        let PendingRequest { tag, kind, swapped_key } =
            request.ok_or_else(|| DecodeError("an unexpected reply".into()))?;
        let stat_field =
            |offset| (body.len() >= offset + 4).then(|| i64::from(i32_at(body, offset)));
        let revision = || stat_field(VERSION_OFFSET).map_or(0, |version| version + 1);

        let (code, value) = match (kind, err, swapped_key) {
            (MULTI, 0, _) => (first_error(body), 0),
            (CREATE, 0, _) => (0, 1),
            (SET_DATA, 0, _) => (0, revision()),
            (EXISTS, _, None) => (err, stat_field(NUM_CHILDREN_OFFSET).unwrap_or(0)),
            (EXISTS | SET_DATA, 0 | NO_NODE, Some(_)) => (REVISION_MISMATCH, revision()),
            // The reply to a conflict does not contain the current version.
            (_, REVISION_MISMATCH | NODE_EXISTS, Some(key)) => {
                let exists = PendingRequest { tag, kind: EXISTS, swapped_key: Some(key.clone()) };
                self.send(Request::Count(&key), exists, out);
                return Ok(None);
            }
            _ => (err, 0),
        };
        Ok(Some(Event::Done { tag, code, value }))
    }

    fn put_body(&self, request: Request<'_>, out: &mut Vec<u8>) {
        match request {
            Request::Acquire(key) | Request::Create { key, is_ephemeral: true } => {
                self.put_create(key, EPHEMERAL, out)
            }
            Request::Create { key, is_ephemeral: false }
            | Request::CompareAndSwap { key, revision: 0, is_put: true } => {
                self.put_create(key, PERSISTENT, out)
            }
            Request::Put(key) => self.put_set_data(key, ANY_VERSION, out),
            Request::Delete(key) => put_delete(key, ANY_VERSION, out),
            Request::CompareAndSwap { key, revision, is_put } => {
                let version = i32::try_from(revision).unwrap_or(i32::MAX) - 1;
                match is_put {
                    true => self.put_set_data(key, version, out),
                    false => put_delete(key, version, out),
                }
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
            _ => self.put_set_data(key, ANY_VERSION, out),
        }
    }

    fn put_create(&self, path: &str, flags: i32, out: &mut Vec<u8>) {
        put_bytes(out, path.as_bytes());
        put_bytes(out, &self.settings.value);
        put_acl(out, &self.settings.security, flags);
    }

    fn put_set_data(&self, path: &str, version: i32, out: &mut Vec<u8>) {
        put_bytes(out, path.as_bytes());
        put_bytes(out, &self.settings.value);
        put_i32(out, version);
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
