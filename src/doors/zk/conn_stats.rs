//! Per-connection statistics for `cons` and `stat`.

use std::fmt::Write;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};

use quorate_realms::tree::ops::op;

/// A counter that one lane writes and any thread may read.
#[derive(Debug, Default)]
pub struct Count(AtomicU64);

impl Count {
    /// Only the lane itself adds, so no read-modify-write is needed.
    pub fn add(&self, more: u64) {
        self.0.store(self.get().wrapping_add(more), Ordering::Relaxed);
    }

    pub fn sub(&self, less: u64) {
        self.0.store(self.get().wrapping_sub(less), Ordering::Relaxed);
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
    pub from: SocketAddr,
    /// 0 until its session is open.
    pub session: Count,
    pub timeout_ms: Count,
    pub received: Count,
    pub sent: Count,
    /// The last answered request: its opcode, xid, zxid, response time on the stages' clock, and latency.
    last_code: Count,
    last_xid: Count,
    last_zxid: Count,
    last_ms: Count,
    last_us: Count,
    /// When the connection was accepted, on the stages' clock.
    since_ms: u64,
    answered: Count,
    latency_us: Count,
    latency_us_max: Count,
    latency_us_min: Count,
}

/// A request that was answered.
#[derive(Clone, Copy, Debug)]
pub struct Answered {
    pub xid: i32,
    pub code: i32,
    pub zxid: u64,
    pub now_ms: u64,
    pub us: u64,
}

impl ConnStats {
    pub fn new(from: SocketAddr, since_ms: u64) -> ConnStats {
        let conn = ConnStats {
            from,
            session: Count::default(),
            timeout_ms: Count::default(),
            received: Count::default(),
            sent: Count::default(),
            last_code: Count::default(),
            last_xid: Count::default(),
            last_zxid: Count::default(),
            last_ms: Count::default(),
            last_us: Count::default(),
            since_ms,
            answered: Count::default(),
            latency_us: Count::default(),
            latency_us_max: Count::default(),
            latency_us_min: Count::default(),
        };
        conn.reset();
        conn
    }

    pub fn open(&self, session: u64, timeout_ms: i32) {
        self.session.set(session);
        self.timeout_ms.set(timeout_ms as u64);
    }

    pub fn answered(&self, request: Answered) {
        self.sent.add(1);
        self.last_code.set(request.code as i64 as u64);
        // Pings and events do not count as the client's last request.
        if request.xid >= 0 {
            self.last_xid.set(request.xid as u64);
        }
        self.last_zxid.set(request.zxid);
        self.last_ms.set(request.now_ms);
        self.last_us.set(request.us);
        self.answered.add(1);
        self.latency_us.add(request.us);
        self.latency_us_max.set(self.latency_us_max.get().max(request.us));
        self.latency_us_min.set(self.latency_us_min.get().min(request.us));
    }

    /// Implements `crst`.
    pub fn reset(&self) {
        for count in [&self.received, &self.sent, &self.answered, &self.latency_us, &self.latency_us_max] {
            count.set(0);
        }
        self.latency_us_min.set(u64::MAX);
        self.last_code.set(NOTHING as u64);
        self.last_xid.set(u64::MAX);
        self.last_zxid.set(u64::MAX);
        self.last_ms.set(0);
        self.last_us.set(0);
    }

    /// The number of unanswered requests. Four-letter words do not count.
    pub fn outstanding(&self) -> u64 {
        match self.session.get() {
            0 => 0,
            _ => self.received.get().saturating_sub(self.sent.get()),
        }
    }

    fn latencies_ms(&self) -> (u64, u64, u64) {
        let answered = self.answered.get();
        let mean = self.latency_us.get().checked_div(answered).unwrap_or(0);
        let least = if answered == 0 { 0 } else { self.latency_us_min.get() };
        (least / 1000, mean / 1000, self.latency_us_max.get() / 1000)
    }

    /// Writes the connection's line for `stat` or, with `all`, for `cons`. `wall_ms` is the offset from the stages' clock to wall
    /// time.
    pub fn line(&self, all: bool, wall_ms: u64, text: &mut String) {
        let open = self.session.get() != 0;
        let _ = write!(
            text,
            " /{}[{}](queued={},recved={},sent={}",
            self.from,
            u8::from(open),
            self.outstanding(),
            self.received.get(),
            self.sent.get()
        );
        if all && open {
            let (least, mean, most) = self.latencies_ms();
            let _ = write!(
                text,
                ",sid=0x{:x},lop={},est={},to={},lcxid=0x{:x},lzxid=0x{:x},lresp={},llat={},minlat={least},avglat={mean},maxlat={most}",
                self.session.get(),
                name_of(self.last_code.get() as i64),
                self.since_ms.wrapping_add(wall_ms),
                self.timeout_ms.get(),
                self.last_xid.get(),
                self.last_zxid.get(),
                self.last_ms.get(),
                self.last_us.get() / 1000,
            );
        }
        text.push_str(")\n");
    }

    /// Like `line`, as JSON for the admin pages.
    pub fn json(&self, all: bool, wall_ms: u64) -> serde_json::Value {
        let mut value = serde_json::json!({
            "remote_socket_address": self.from.to_string(),
            "interest_ops": u8::from(self.session.get() != 0),
            "outstanding_requests": self.outstanding(),
            "packets_received": self.received.get(),
            "packets_sent": self.sent.get(),
        });
        if all {
            let (least, mean, most) = self.latencies_ms();
            let more = serde_json::json!({
                "session_id": self.session.get() as i64,
                "last_operation": name_of(self.last_code.get() as i64),
                "established": self.since_ms.wrapping_add(wall_ms),
                "session_timeout": self.timeout_ms.get(),
                "last_cxid": self.last_xid.get() as i64,
                "last_zxid": self.last_zxid.get() as i64,
                "last_response_time": self.last_ms.get(),
                "last_latency": self.last_us.get() / 1000,
                "min_latency": least,
                "avg_latency": mean,
                "max_latency": most,
            });
            let (Some(value), serde_json::Value::Object(more)) = (value.as_object_mut(), more) else {
                unreachable!("both are objects")
            };
            value.extend(more);
        }
        value
    }
}

/// The value of `last_code` before the first request.
const NOTHING: i64 = i64::MIN;

/// ZooKeeper's abbreviation of an operation.
fn name_of(code: i64) -> &'static str {
    match code as i32 {
        _ if code == NOTHING => "NA",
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
