//! Per-connection statistics for the four-letter words `cons` and `stat`.

use std::fmt::Write;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::realm::ops::op;

/// A counter that one edge writes and any thread may read.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Adds `delta`. Only the owning edge may call this function, because the update is not an
    /// atomic read-modify-write.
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
    /// The monotonic time at which the connection was accepted.
    accepted_at_ms: u64,
    /// The session id, or 0 until the session is open.
    pub session: Counter,
    timeout_ms: Counter,
    pub packets_received: Counter,
    pub packets_sent: Counter,
    last_request: LastRequest,
    latencies: Latencies,
    latency_min_us: Counter,
}

/// The last completed request of a connection.
#[derive(Debug, Default)]
struct LastRequest {
    opcode: Counter,
    xid: Counter,
    zxid: Counter,
    /// The time of the response, on the monotonic clock.
    completed_at_ms: Counter,
    latency_us: Counter,
}

/// The number of responses, with their total and maximum latency.
#[derive(Debug, Default)]
pub struct Latencies {
    pub count: Counter,
    pub total_us: Counter,
    pub max_us: Counter,
}

impl Latencies {
    pub fn record(&self, latency_us: u64) {
        self.count.add(1);
        self.total_us.add(latency_us);
        self.max_us.set(self.max_us.get().max(latency_us));
    }

    pub fn reset(&self) {
        [&self.count, &self.total_us, &self.max_us].into_iter().for_each(|counter| counter.set(0));
    }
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
        let stats = ConnStats {
            remote_addr,
            accepted_at_ms,
            session: Counter::default(),
            timeout_ms: Counter::default(),
            packets_received: Counter::default(),
            packets_sent: Counter::default(),
            last_request: LastRequest::default(),
            latencies: Latencies::default(),
            latency_min_us: Counter::default(),
        };
        stats.reset();
        stats
    }

    pub fn set_session(&self, session: u64, timeout_ms: i32) {
        self.session.set(session);
        self.timeout_ms.set(timeout_ms as u64);
    }

    pub fn record_response(&self, request: CompletedRequest) {
        self.packets_sent.add(1);
        self.last_request.opcode.set(request.opcode as i64 as u64);
        // Pings and other special requests have negative xids, which do not count as the client's
        // last xid.
        if request.xid >= 0 {
            self.last_request.xid.set(request.xid as u64);
        }
        self.last_request.zxid.set(request.zxid);
        self.last_request.completed_at_ms.set(request.now_ms);
        self.last_request.latency_us.set(request.latency_us);
        self.latencies.record(request.latency_us);
        self.latency_min_us.set(self.latency_min_us.get().min(request.latency_us));
    }

    /// Resets the counters, for the four-letter word `crst`.
    pub fn reset(&self) {
        self.packets_received.set(0);
        self.packets_sent.set(0);
        self.latencies.reset();
        self.latency_min_us.set(u64::MAX);
        self.last_request.opcode.set(NO_REQUEST as u64);
        self.last_request.xid.set(u64::MAX);
        self.last_request.zxid.set(u64::MAX);
        self.last_request.completed_at_ms.set(0);
        self.last_request.latency_us.set(0);
    }

    /// The number of requests that await a response. It is 0 for a connection without a session,
    /// such as one that sends a four-letter word.
    fn outstanding_count(&self) -> u64 {
        if self.session.get() == 0 {
            0
        } else {
            self.packets_received.get().saturating_sub(self.packets_sent.get())
        }
    }

    /// The minimum, mean and maximum latency.
    fn latencies_ms(&self) -> (u64, u64, u64) {
        let count = self.latencies.count.get();
        let mean = self.latencies.total_us.get().checked_div(count).unwrap_or(0);
        let min = if count == 0 { 0 } else { self.latency_min_us.get() };
        (min / 1000, mean / 1000, self.latencies.max_us.get() / 1000)
    }

    /// Appends the connection's line for the four-letter word `stat`, or for `cons` if
    /// `is_detailed` is true. Adding `wall_offset_ms` converts a monotonic time to wall-clock time.
    pub fn write_line(&self, is_detailed: bool, wall_offset_ms: u64, text: &mut String) {
        let has_session = self.session.get() != 0;
        let _ = write!(
            text,
            " /{}[{}](queued={}",
            self.remote_addr,
            u8::from(has_session),
            self.outstanding_count()
        );
        let _ = write!(
            text,
            ",recved={},sent={}",
            self.packets_received.get(),
            self.packets_sent.get()
        );

        if is_detailed && has_session {
            let (min, mean, max) = self.latencies_ms();
            let _ = write!(
                text,
                ",sid=0x{:x},lop={},est={},to={},lcxid=0x{:x},lzxid=0x{:x},lresp={},llat={},\
                 minlat={min},avglat={mean},maxlat={max}",
                self.session.get(),
                op_abbreviation(self.last_request.opcode.get() as i64),
                self.accepted_at_ms.wrapping_add(wall_offset_ms),
                self.timeout_ms.get(),
                self.last_request.xid.get(),
                self.last_request.zxid.get(),
                self.last_request.completed_at_ms.get(),
                self.last_request.latency_us.get() / 1000,
            );
        }

        text.push_str(")\n");
    }

    /// Returns the statistics of `write_line` as JSON, for the admin pages.
    pub fn to_json(&self, is_detailed: bool, wall_offset_ms: u64) -> serde_json::Value {
        let mut value = serde_json::json!({
            "remote_socket_address": self.remote_addr.to_string(),
            "interest_ops": u8::from(self.session.get() != 0),
            "outstanding_requests": self.outstanding_count(),
            "packets_received": self.packets_received.get(),
            "packets_sent": self.packets_sent.get(),
        });
        if is_detailed {
            let (min, mean, max) = self.latencies_ms();
            value["session_id"] = (self.session.get() as i64).into();
            value["last_operation"] = op_abbreviation(self.last_request.opcode.get() as i64).into();
            value["established"] = self.accepted_at_ms.wrapping_add(wall_offset_ms).into();
            value["session_timeout"] = self.timeout_ms.get().into();
            value["last_cxid"] = (self.last_request.xid.get() as i64).into();
            value["last_zxid"] = (self.last_request.zxid.get() as i64).into();
            value["last_response_time"] = self.last_request.completed_at_ms.get().into();
            value["last_latency"] = (self.last_request.latency_us.get() / 1000).into();
            value["min_latency"] = min.into();
            value["avg_latency"] = mean.into();
            value["max_latency"] = max.into();
        }
        value
    }
}

/// The value of `LastRequest::opcode` for a connection that has not completed a request yet.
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
