//! Sends recorded requests to ZooKeeper.

use quorate_codecs::DecodeError;

use super::Request;
use super::wire::{self, Replies, XID_AUTH, XID_PING, put_bytes, put_frame, put_i32, take_frame};
use crate::bindings::Bindings;
use crate::client::{Client, Login, Received, Reply};
use crate::record;

/// The timeout of a session whose start the trace does not have.
const DEFAULT_TIMEOUT_MS: i32 = 30_000;
/// The tag of a connect request that is not in the trace.
const OWN_TAG: u64 = u64::MAX;

pub struct ZkClient {
    user: Option<(String, String)>,
    timeout_ms: i32,
    /// The session's id and password, or nothing.
    session: Vec<u8>,
    last_zxid: u64,
    last_xid: i32,
    has_sent_connect: bool,
    replies: Replies,
}

impl ZkClient {
    pub fn new(login: &Login) -> ZkClient {
        ZkClient {
            user: login.user.clone(),
            timeout_ms: DEFAULT_TIMEOUT_MS,
            session: Vec::new(),
            last_zxid: 0,
            last_xid: 0,
            has_sent_connect: false,
            replies: Replies::default(),
        }
    }

    fn send_connect(&mut self, tag: u64, out: &mut Vec<u8>) {
        put_frame(out, |out| {
            wire::put_connect(out, self.last_zxid, self.timeout_ms, &self.session)
        });
        self.has_sent_connect = true;
        self.replies.connect = Some(tag);

        let Some((name, password)) = &self.user else { return };
        put_frame(out, |out| {
            [XID_AUTH, wire::AUTH, 0].into_iter().for_each(|number| put_i32(out, number));
            put_bytes(out, b"digest");
            put_bytes(out, format!("{name}:{password}").as_bytes());
        });
    }

    fn on_connected(&mut self, tag: u64, reply: &Reply) -> Result<(), DecodeError> {
        self.session = if reply.code == 0 { reply.body.clone() } else { Vec::new() };
        match reply.code != 0 && tag == OWN_TAG {
            true => Err(DecodeError("the session has expired".into())),
            false => Ok(()),
        }
    }
}

impl Client for ZkClient {
    fn connect(&mut self, _out: &mut Vec<u8>) {
        self.has_sent_connect = false;
        self.replies = Replies::default();
    }

    fn prepare(&mut self, request: &record::Request, out: &mut Vec<u8>) -> bool {
        let is_connect = matches!(request, record::Request::Zk(Request::Connect { .. }));
        if !self.has_sent_connect && !is_connect {
            self.send_connect(OWN_TAG, out);
        }
        self.replies.connect.is_none()
    }

    fn send(
        &mut self,
        tag: u64,
        request: &record::Request,
        bindings: &Bindings,
        out: &mut Vec<u8>,
    ) {
        let record::Request::Zk(request) = request else { return };
        if let Request::Connect { timeout_ms, session } = request
            && !self.has_sent_connect
        {
            let session = session.as_ref().and_then(|session| bindings.alias(session));
            self.session = session.unwrap_or_default().to_vec();
            self.timeout_ms = *timeout_ms;
            return self.send_connect(tag, out);
        }

        self.last_xid = self.last_xid % i32::MAX + 1;
        let is_ping = matches!(request, Request::Ping | Request::Connect { .. });
        let xid = if is_ping { XID_PING } else { self.last_xid };
        put_frame(out, |out| {
            put_i32(out, xid);
            wire::put_request(out, request, bindings);
        });
        self.replies.pending.push_back((xid, tag));
    }

    fn receive(
        &mut self,
        input: &mut &[u8],
        _out: &mut Vec<u8>,
        received: &mut Vec<Received>,
    ) -> Result<(), DecodeError> {
        while let Some(frame) = take_frame(input)? {
            let is_connect = self.replies.connect.is_some();
            let Some(message) = self.replies.on_frame(frame)? else { continue };

            if let Received::Reply(tag, reply) = &message {
                self.last_zxid = self.last_zxid.max(reply.index);
                if is_connect {
                    self.on_connected(*tag, reply)?;
                }
            }
            if !matches!(message, Received::Reply(OWN_TAG, _)) {
                received.push(message);
            }
        }
        Ok(())
    }
}
