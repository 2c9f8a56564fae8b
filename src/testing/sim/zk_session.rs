//! The client side of a ZooKeeper session, without I/O: handshakes, request ids, pings and the
//! order of responses.
//!
//! Two workloads use this module. `sessions::client` tests the lifetime of sessions and watches.
//! The ZooKeeper client in `callers` compares all kinds of requests with a model.

use std::collections::VecDeque;

use anyhow::{Context, Error, Result, anyhow, ensure};
use quorate_base::Nanos;
use quorate_zookeeper::door::wire;
use quorate_zookeeper::door::wire::xid;
use quorate_zookeeper::realm::jute::{DecodeError, Reader, Write};
use quorate_zookeeper::realm::ops::op;

/// A session, which outlives its connections. `R` is the type in which the workload describes a
/// pending request.
pub struct Session<R> {
    /// The session id, or 0 until a server has assigned one.
    pub id: u64,
    password: Vec<u8>,
    /// The highest zxid in any response.
    pub last_zxid: u64,
    /// Whether the handshake of the current connection is complete.
    pub is_open: bool,
    /// The requests that await a response, with their xids, oldest first.
    pub pending: VecDeque<(i32, R)>,
    /// The number of requests sent so far.
    pub sent_count: i32,
    sent_at: Nanos,
    timeout_ms: i32,
    inbox: Vec<u8>,
}

/// A frame from the server.
pub enum Frame<R> {
    Connected,
    /// The server has rejected the handshake, because the session has expired. The workload must
    /// call `Session::abandon`.
    Expired,
    /// A watch event. `zxid` is -1 if the change happened while the client was disconnected.
    Event {
        zxid: i64,
        event_type: u8,
        path: Vec<u8>,
    },
    /// The response to `request`. `reply` holds the four bytes of `err`, followed by the response
    /// record.
    Response {
        request: R,
        zxid: i64,
        err: i32,
        reply: Vec<u8>,
    },
}

impl<R> Session<R> {
    pub fn new(timeout_ms: i32) -> Session<R> {
        Session {
            id: 0,
            password: Vec::new(),
            last_zxid: 0,
            is_open: false,
            pending: VecDeque::new(),
            sent_count: 0,
            sent_at: Nanos(0),
            timeout_ms,
            inbox: Vec::new(),
        }
    }

    /// The request that opens or resumes the session on a new connection.
    pub fn handshake(&self) -> Vec<u8> {
        let mut out = Vec::new();
        let password = if self.id == 0 { &[0; 16] } else { &self.password[..] };
        wire::write_frame(&mut out, |out| {
            out.put_i32(0);
            out.put_i64(self.last_zxid as i64);
            out.put_i32(self.timeout_ms);
            out.put_i64(self.id as i64);
            out.put_bytes(password);
            out.put_bool(false);
        });
        out
    }

    /// Appends a request with the opcode `code` and the encoded `record` to `out`. `next_frame`
    /// later returns `request` together with the response.
    pub fn send(&mut self, now: Nanos, out: &mut Vec<u8>, code: i32, record: &[u8], request: R) {
        self.sent_count += 1;
        self.sent_at = now;
        let xid = match code {
            op::PING => xid::PING,
            op::AUTH => xid::AUTH,
            _ => self.sent_count,
        };
        wire::write_frame(out, |out| {
            out.put_i32(xid);
            out.put_i32(code);
            out.extend_from_slice(record);
        });
        self.pending.push_back((xid, request));
    }

    /// Encodes a `SetWatches` record from three lists of paths, or a `SetWatches2` record from
    /// five.
    pub fn encode_set_watches(&self, lists: &[Vec<&[u8]>]) -> Vec<u8> {
        let mut record = Vec::new();
        record.put_i64(self.last_zxid as i64);
        for paths in lists {
            record.put_i32(paths.len() as i32);
            paths.iter().for_each(|path| record.put_bytes(path));
        }
        record
    }

    pub fn is_ping_due(&self, now: Nanos) -> bool {
        now.since(self.sent_at) >= Nanos::from_millis(self.timeout_ms as u64 / 3)
    }

    /// Whether the session is connected and has no pending requests.
    pub fn is_idle(&self) -> bool {
        self.is_open && self.pending.is_empty()
    }

    /// Drops the state of the connection and returns its pending requests.
    pub fn disconnect(&mut self) -> VecDeque<(i32, R)> {
        self.is_open = false;
        self.inbox.clear();
        std::mem::take(&mut self.pending)
    }

    /// Makes the next handshake open a new session.
    pub fn abandon(&mut self) {
        self.id = 0;
        self.last_zxid = 0;
    }

    pub fn receive(&mut self, bytes: &[u8]) {
        self.inbox.extend_from_slice(bytes);
    }

    /// Takes the next complete frame from the received bytes. `is_alive` returns whether the
    /// committed state contains the session with a given id.
    pub fn next_frame(
        &mut self,
        now: Nanos,
        is_alive: impl Fn(u64) -> bool,
    ) -> Result<Option<Frame<R>>> {
        let next_frame =
            wire::take_frame(&self.inbox, u32::MAX >> 1).map_err(|error| anyhow!("{error}"))?;
        let Some((body, size)) = next_frame else { return Ok(None) };
        let body = body.to_vec();
        self.inbox.drain(..size);
        if self.is_unrequested_pong(&body) {
            return self.next_frame(now, is_alive);
        }

        let reader = Reader::new(&body);
        let frame = if self.is_open {
            self.on_frame(reader)
        } else {
            self.on_handshake(now, reader, is_alive)
        };
        frame.map(Some)
    }

    /// A server that delays a session's writes responds to pings that it has not read yet.
    fn is_unrequested_pong(&self, body: &[u8]) -> bool {
        self.is_open
            && body.starts_with(&xid::PING.to_be_bytes())
            && self.pending.front().is_none_or(|(expected_xid, _)| *expected_xid != xid::PING)
    }

    /// Invariant 22: a server resumes a live session under its own id.
    fn on_handshake(
        &mut self,
        now: Nanos,
        mut reader: Reader<'_>,
        is_alive: impl Fn(u64) -> bool,
    ) -> Result<Frame<R>> {
        let _version = reader.i32().map_err(malformed)?;
        let timeout = reader.i32().map_err(malformed)?;
        let id = reader.i64().map_err(malformed)? as u64;
        if timeout <= 0 {
            ensure!(!is_alive(self.id), "22: live session {:x} is reported as expired", self.id);
            return Ok(Frame::Expired);
        }
        ensure!(
            self.id == 0 || id == self.id,
            "22: the client requested session {:x} and received {id:x}",
            self.id
        );
        self.password = reader.bytes().map_err(malformed)?.unwrap_or_default().to_vec();
        self.id = id;
        self.is_open = true;
        self.sent_at = now;
        Ok(Frame::Connected)
    }

    /// Invariant 13: responses arrive in the order of their requests, and their zxids never
    /// decrease.
    fn on_frame(&mut self, mut reader: Reader<'_>) -> Result<Frame<R>> {
        let xid = reader.i32().map_err(malformed)?;
        let zxid = reader.i64().map_err(malformed)?;
        let reply = reader.rest();
        let err = reader.i32().map_err(malformed)?;
        if xid == xid::EVENT {
            let event_type = reader.i32().map_err(malformed)? as u8;
            let _state = reader.i32().map_err(malformed)?;
            let path = reader.bytes().map_err(malformed)?.unwrap_or_default().to_vec();
            return Ok(Frame::Event { zxid, event_type, path });
        }
        let (expected_xid, request) =
            self.pending.pop_front().context("a response arrived without a request")?;
        ensure!(xid == expected_xid, "a response has xid {xid} instead of {expected_xid}");
        if zxid > 0 {
            ensure!(
                zxid as u64 >= self.last_zxid,
                "13: the zxid went back from {} to {zxid}",
                self.last_zxid
            );
            self.last_zxid = zxid as u64;
        }
        Ok(Frame::Response { request, zxid, err, reply: reply.to_vec() })
    }
}

pub fn malformed(error: DecodeError) -> Error {
    anyhow!("a response is malformed: {error}")
}

pub fn create_record(path: &[u8], data: &[u8], acl_bytes: &[u8], flags: i32) -> Vec<u8> {
    let mut record = Vec::new();
    record.put_bytes(path);
    record.put_bytes(data);
    record.extend_from_slice(acl_bytes);
    record.put_i32(flags);
    record
}

pub fn set_data_record(path: &[u8], data: &[u8], version: i32) -> Vec<u8> {
    create_record(path, data, &[], version) // The layout is the same, without the ACL.
}

pub fn read_record(path: &[u8], watch: bool) -> Vec<u8> {
    let mut record = Vec::new();
    record.put_bytes(path);
    record.put_bool(watch);
    record
}

/// Encodes a request record that consists of a path and a number: the version for `delete` and
/// `check`, or the mode for `addWatch`.
pub fn path_and_int_record(path: &[u8], number: i32) -> Vec<u8> {
    let mut record = Vec::new();
    record.put_bytes(path);
    record.put_i32(number);
    record
}
