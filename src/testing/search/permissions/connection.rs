//! One connection of a client that sends random requests, from the handshake to the disconnect.

use std::time::Duration;

use anyhow::{Result, bail};
use quorate_base::Rng;
use quorate_calls::{Dictionary, RandomClient, ResponseCounts};

use super::protocols::Protocol;
use super::roles::Role;
use super::secrets::Scanner;
use crate::cluster::{Cluster, Conn};

/// After this time without a response, a client sends its next request anyway.
const RESPONSE_WAIT: Duration = Duration::from_millis(100);

/// A client disconnects after receiving nothing for this long.
const IDLE_TIMEOUT: Duration = Duration::from_millis(600);

/// The parameters that determine all requests of a connection. A retry runs the same plan against
/// another member.
#[derive(Clone)]
pub struct Plan {
    pub protocol: Protocol,
    pub role: Role,
    pub node: u8,
    pub dict: Dictionary,
    pub seed: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum CloseMode {
    /// The client disconnects in the middle of its last request.
    MidRequest,
    /// The client disconnects this long after sending its last requests, whether or not the
    /// responses have arrived.
    AfterDelay(Duration),
    /// The client waits for all responses.
    Graceful,
    /// The client stays connected until `Owner::trigger_watches` has run, so that it receives any
    /// watch events.
    Watch,
}

pub struct Connection {
    pub plan: Plan,
    pub conn: Conn,
    pub close_mode: CloseMode,
    /// The names of the calls that were sent completely.
    pub calls: Vec<String>,
    client: Box<dyn RandomClient>,
    rng: Rng,
    /// The number of times that the client will still write to the socket. Each write carries
    /// several requests.
    writes_left: u64,
    /// When the client last sent requests.
    sent_at: Duration,
    received_at: Duration,
    /// The most recently received bytes, which the scanner needs to find a secret that spans two
    /// reads. `decoded_tail` holds the same for the decoded responses.
    raw_tail: Vec<u8>,
    decoded_tail: Vec<u8>,
}

impl Connection {
    pub fn open(
        cluster: &mut dyn Cluster,
        plan: Plan,
        mut client: Box<dyn RandomClient>,
    ) -> Connection {
        let mut rng = Rng::new(plan.seed);
        let conn = cluster.connect(plan.node, *rng.pick(plan.protocol.profile().ports));
        cluster.send(conn, &client.connect(&mut rng));
        let close_mode = match rng.below(10) {
            0 => CloseMode::MidRequest,
            1..=3 => CloseMode::AfterDelay(Duration::ZERO),
            4 => CloseMode::AfterDelay(Duration::from_micros(rng.below(3000))),
            5 | 6 => CloseMode::Watch,
            _ => CloseMode::Graceful,
        };
        let writes_left = if plan.protocol == Protocol::Peer { 1 } else { rng.between(1, 8) };
        let sent_at = cluster.now();
        let received_at = cluster.now();
        let (calls, raw_tail, decoded_tail) = Default::default();
        Connection {
            plan,
            conn,
            close_mode,
            calls,
            client,
            rng,
            writes_left,
            sent_at,
            received_at,
            raw_tail,
            decoded_tail,
        }
    }

    pub fn response_counts(&self) -> ResponseCounts {
        self.client.response_counts()
    }

    /// Reads the server's output, and fails if it contains a secret. Returns false if the
    /// connection has ended.
    pub fn read(&mut self, cluster: &mut dyn Cluster, scanner: &Scanner) -> Result<bool> {
        let Some(bytes) = cluster.receive(self.conn) else { return Ok(false) };
        if bytes.is_empty() {
            return Ok(true);
        }
        self.received_at = cluster.now();
        let mut out = Vec::new();
        let is_open = self.client.receive(&bytes, &mut out, &mut self.decoded_tail).is_ok();
        cluster.send(self.conn, &out);
        self.raw_tail.extend(bytes);
        if let Err(text) =
            scanner.scan(&mut self.raw_tail).and_then(|()| scanner.scan(&mut self.decoded_tail))
        {
            bail!("a client has received a secret: {text}\n{}", self.describe());
        }
        if self.plan.protocol == Protocol::Peer && self.response_counts().accepted > 0 {
            bail!("the request of a removed member was accepted\n{}", self.describe());
        }
        Ok(is_open)
    }

    /// Sends the next requests if they are due. Returns false if the client is done.
    pub fn write(&mut self, cluster: &mut dyn Cluster) -> bool {
        let now = cluster.now();
        let ResponseCounts { accepted, rejected } = self.response_counts();
        let is_due =
            accepted + rejected >= self.calls.len() as u64 || now > self.sent_at + RESPONSE_WAIT;
        if self.writes_left > 0 && is_due && self.client.is_ready() {
            self.writes_left -= 1;
            let request_count = match self.close_mode {
                _ if self.plan.protocol == Protocol::Peer => 1,
                // Leave many requests pending at the disconnect.
                CloseMode::AfterDelay(_) if self.writes_left == 0 => self.rng.between(1, 32),
                _ => self.rng.between(1, 8),
            };
            let mut out = Vec::new();
            let mut start = 0;
            for _ in 0..request_count {
                start = out.len();
                self.calls.push(self.client.write_call(&mut self.rng, &self.plan.dict, &mut out));
            }
            if self.writes_left == 0 && self.close_mode == CloseMode::MidRequest {
                out.truncate(self.rng.between(start as u64, out.len() as u64) as usize);
                self.calls.pop();
            }
            cluster.send(self.conn, &out);
            self.sent_at = now;
        } else if self.writes_left == 0 && is_due {
            return false;
        }
        match self.close_mode {
            CloseMode::MidRequest if self.writes_left == 0 => false,
            CloseMode::AfterDelay(delay) if self.writes_left == 0 => now < self.sent_at + delay,
            _ => now < self.received_at + IDLE_TIMEOUT,
        }
    }

    fn describe(&self) -> String {
        let Plan { protocol, role, node, dict, .. } = &self.plan;
        let texts: Vec<_> = dict.texts.iter().map(|text| String::from_utf8_lossy(text)).collect();
        let recent_calls = self.calls[self.calls.len().saturating_sub(10)..].join(", ");
        format!(
            "  client: {role:?}, {protocol:?}, node {node}\n  arguments: {texts:?} {:?}\n  latest \
             calls: {recent_calls}",
            dict.numbers
        )
    }
}
