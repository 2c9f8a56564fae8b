//! Per-connection statistics for `cons` and `stat`.

use std::fmt::Write;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};

use quorate_realms::tree::ops::op;

/// A counter that one edge writes and any thread may read.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Adds `delta`. Only the owning edge may call this, because the update is not an atomic read-modify-write.
    pub fn add(&self, delta: u64) {
        self.0.store(self.get().wrapping_add(delta), Ordering::Relaxed);
    }

    pub fn sub(&self, delta: u64) {
        self.0.store(self.get().wrapping_sub(delta), Ordering::Relaxed);
    }

    pub fn set(&self, value: u64) {
        self.0.store(value, Ordering::Relaxed);
    }

    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

#[derive(Debug)]
pub struct ConnStats {
    pub remote_addr: SocketAddr,
    /// The session id, or 0 until the session is open.
    pub session: Counter,
    pub timeout_ms: Counter,
    pub received: Counter,
    pub sent: Counter,
    /// The `last_` fields describe the last completed request. `last_response_ms` is a time on the monotonic clock.
    last_opcode: Counter,
    last_xid: Counter,
    last_zxid: Counter,
    last_response_ms: Counter,
    last_latency_us: Counter,
    /// The monotonic time at which the connection was accepted.
    accepted_at_ms: u64,
    responses: Counter,
    latency_us: Counter,
    latency_us_max: Counter,
    latency_us_min: Counter,
}

#[derive(Clone, Copy, Debug)]
pub struct CompletedRequest {
    pub xid: i32,
    pub opcode: i32,
    pub zxid: u64,
    pub now_ms: u64,
    pub latency_us: u64,
}

impl ConnStats {
    pub fn new(remote_addr: SocketAddr, accepted_at_ms: u64) -> ConnStats {
        let conn = ConnStats {
            remote_addr,
            session: Counter::default(),
            timeout_ms: Counter::default(),
            received: Counter::default(),
            sent: Counter::default(),
            last_opcode: Counter::default(),
            last_xid: Counter::default(),
            last_zxid: Counter::default(),
            last_response_ms: Counter::default(),
            last_latency_us: Counter::default(),
            accepted_at_ms,
            responses: Counter::default(),
            latency_us: Counter::default(),
            latency_us_max: Counter::default(),
            latency_us_min: Counter::default(),
        };
        conn.reset();
        conn
    }

    pub fn set_session(&self, session: u64, timeout_ms: i32) {
        self.session.set(session);
        self.timeout_ms.set(timeout_ms as u64);
    }

    pub fn record_response(&self, request: CompletedRequest) {
        self.sent.add(1);
        self.last_opcode.set(request.opcode as i64 as u64);
        // Pings and other special requests have negative xids, which do not count as the client's last xid.
        if request.xid >= 0 {
            self.last_xid.set(request.xid as u64);
        }
        self.last_zxid.set(request.zxid);
        self.last_response_ms.set(request.now_ms);
        self.last_latency_us.set(request.latency_us);
        self.responses.add(1);
        self.latency_us.add(request.latency_us);
        self.latency_us_max.set(self.latency_us_max.get().max(request.latency_us));
        self.latency_us_min.set(self.latency_us_min.get().min(request.latency_us));
    }

    /// Resets the counters, for the four-letter word `crst`.
    pub fn reset(&self) {
        for counter in [&self.received, &self.sent, &self.responses, &self.latency_us, &self.latency_us_max] {
            counter.set(0);
        }
        self.latency_us_min.set(u64::MAX);
        self.last_opcode.set(NO_REQUEST as u64);
        self.last_xid.set(u64::MAX);
        self.last_zxid.set(u64::MAX);
        self.last_response_ms.set(0);
        self.last_latency_us.set(0);
    }

    /// The number of requests that await a response. Four-letter words do not count.
    pub fn outstanding(&self) -> u64 {
        match self.session.get() {
            0 => 0,
            _ => self.received.get().saturating_sub(self.sent.get()),
        }
    }

    fn latencies_ms(&self) -> (u64, u64, u64) {
        let responses = self.responses.get();
        let mean = self.latency_us.get().checked_div(responses).unwrap_or(0);
        let min = if responses == 0 { 0 } else { self.latency_us_min.get() };
        (min / 1000, mean / 1000, self.latency_us_max.get() / 1000)
    }

    /// Writes the connection's line for `stat` or, with `is_detailed`, for `cons`. `wall_offset_ms` converts monotonic time to
    /// wall time.
    pub fn write_line(&self, is_detailed: bool, wall_offset_ms: u64, text: &mut String) {
        let has_session = self.session.get() != 0;
        let _ = write!(
            text,
            " /{}[{}](queued={},recved={},sent={}",
            self.remote_addr,
            u8::from(has_session),
            self.outstanding(),
            self.received.get(),
            self.sent.get()
        );
        if is_detailed && has_session {
            let (min, mean, max) = self.latencies_ms();
            let _ = write!(
                text,
                ",sid=0x{:x},lop={},est={},to={},lcxid=0x{:x},lzxid=0x{:x},lresp={},llat={},minlat={min},avglat={mean},maxlat={max}",
                self.session.get(),
                op_abbreviation(self.last_opcode.get() as i64),
                self.accepted_at_ms.wrapping_add(wall_offset_ms),
                self.timeout_ms.get(),
                self.last_xid.get(),
                self.last_zxid.get(),
                self.last_response_ms.get(),
                self.last_latency_us.get() / 1000,
            );
        }
        text.push_str(")\n");
    }

    /// Like `write_line`, as JSON for the admin pages.
    pub fn to_json(&self, is_detailed: bool, wall_offset_ms: u64) -> serde_json::Value {
        let mut value = serde_json::json!({
            "remote_socket_address": self.remote_addr.to_string(),
            "interest_ops": u8::from(self.session.get() != 0),
            "outstanding_requests": self.outstanding(),
            "packets_received": self.received.get(),
            "packets_sent": self.sent.get(),
        });
        if is_detailed {
            let (min, mean, max) = self.latencies_ms();
            let details = serde_json::json!({
                "session_id": self.session.get() as i64,
                "last_operation": op_abbreviation(self.last_opcode.get() as i64),
                "established": self.accepted_at_ms.wrapping_add(wall_offset_ms),
                "session_timeout": self.timeout_ms.get(),
                "last_cxid": self.last_xid.get() as i64,
                "last_zxid": self.last_zxid.get() as i64,
                "last_response_time": self.last_response_ms.get(),
                "last_latency": self.last_latency_us.get() / 1000,
                "min_latency": min,
                "avg_latency": mean,
                "max_latency": max,
            });
            let (Some(value), serde_json::Value::Object(details)) = (value.as_object_mut(), details) else {
                unreachable!("both are objects")
            };
            value.extend(details);
        }
        value
    }
}

/// The last opcode of a connection that has not completed a request yet.
const NO_REQUEST: i64 = i64::MIN;

/// ZooKeeper's abbreviation of an operation.
fn op_abbreviation(opcode: i64) -> &'static str {
    match opcode as i32 {
        _ if opcode == NO_REQUEST => "NA",
        op::CREATE | op::CREATE2 | op::CREATE_CONTAINER | op::CREATE_TTL => "CREA",
        op::DELETE => "DELE",
        op::EXISTS => "EXIS",
        op::GET_DATA => "GETD",
        op::SET_DATA => "SETD",
        op::GET_ACL => "GETA",
        op::SET_ACL => "SETA",
        op::GET_CHILDREN | op::GET_CHILDREN2 => "GETC",
        op::SYNC => "SYNC",
        op::PING => "PING",
        op::CHECK => "CHEC",
        op::MULTI => "MULT",
        op::MULTI_READ => "MLTR",
        op::RECONFIG => "RECO",
        op::CHECK_WATCHES => "CHKW",
        op::REMOVE_WATCHES => "REMW",
        op::SET_WATCHES => "SETW",
        op::SET_WATCHES2 => "STW2",
        op::ADD_WATCH => "ADDW",
        op::GET_EPHEMERALS => "GETE",
        op::GET_ALL_CHILDREN_NUMBER => "GETACN",
        op::WHO_AM_I => "HOMI",
        op::CLOSE_SESSION => "CLOS",
        op::OPEN_SESSION => "SESS",
        _ => "NA",
    }
}
