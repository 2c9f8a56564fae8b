//! One connection of a generated client, from its greeting to its hang-up.

use std::time::Duration;

use quorate_base::Rng;
use quorate_calls::{Answers, RandomClient, Words};

use super::fixture::Role;
use super::protocols::Protocol;
use super::secrets::Scanner;
use crate::cluster::{Cluster, Conn};

/// After this time without a response, a client sends its next request anyway.
const RESPONSE_WAIT: Duration = Duration::from_millis(100);

/// The time limit for a greeting, and for a response to the next request.
const SILENCE_MAX: Duration = Duration::from_millis(600);

/// Determines the requests of a connection. A retry runs the same plan at another member.
#[derive(Clone)]
pub struct Plan {
    pub protocol: Protocol,
    pub role: Role,
    pub node: u8,
    pub words: Words,
    pub seed: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Ending {
    /// The client hangs up in the middle of its last requests.
    Cut,
    /// The client hangs up this long after its last requests.
    HangUp(Duration),
    /// The client waits for all responses.
    Orderly,
    /// The client stays until the owner has triggered its watches.
    Watch,
}

pub struct Connection {
    pub plan: Plan,
    pub conn: Conn,
    pub ending: Ending,
    /// The names of the calls that were sent completely.
    pub calls: Vec<String>,
    client: Box<dyn RandomClient>,
    rng: Rng,
    /// The number of writes to come. Each holds a few requests.
    writes: u64,
    last_sent: Duration,
    last_received: Duration,
    /// The end of the input, as it arrived and as the client has decoded it.
    raw: Vec<u8>,
    decoded: Vec<u8>,
}

impl Connection {
    pub fn open(cluster: &mut dyn Cluster, plan: Plan, mut client: Box<dyn RandomClient>) -> Connection {
        let mut rng = Rng::new(plan.seed);
        let conn = cluster.connect(plan.node, *rng.pick(plan.protocol.ports()));
        cluster.send(conn, &client.connect(&mut rng));
        let ending = match rng.below(10) {
            0 => Ending::Cut,
            1..=3 => Ending::HangUp(Duration::ZERO),
            4 => Ending::HangUp(Duration::from_micros(rng.below(3000))),
            5 | 6 => Ending::Watch,
            _ => Ending::Orderly,
        };
        let writes = if plan.protocol == Protocol::Peer { 1 } else { rng.between(1, 8) };
        let (now, (calls, raw, decoded)) = (cluster.now(), Default::default());
        Connection {
            plan,
            conn,
            ending,
            calls,
            client,
            rng,
            writes,
            last_sent: now,
            last_received: now,
            raw,
            decoded,
        }
    }

    pub fn answers(&self) -> Answers {
        self.client.answers()
    }

    /// Reads and checks the server's output. Returns false if the connection has ended.
    pub fn read(&mut self, cluster: &mut dyn Cluster, secrets: &Scanner) -> Result<bool, String> {
        let Some(bytes) = cluster.receive(self.conn) else { return Ok(false) };
        if bytes.is_empty() {
            return Ok(true);
        }
        self.last_received = cluster.now();
        let mut out = Vec::new();
        let is_open = self.client.hear(&bytes, &mut out, &mut self.decoded).is_ok();
        cluster.send(self.conn, &out);
        self.raw.extend(bytes);
        if let Err(text) = secrets.scan(&mut self.raw).and_then(|()| secrets.scan(&mut self.decoded)) {
            return Err(format!("a client has received a secret: {text}\n{}", self.describe()));
        }
        if self.plan.protocol == Protocol::Peer && self.answers().accepted > 0 {
            return Err(format!("the request of a removed member was accepted\n{}", self.describe()));
        }
        Ok(is_open)
    }

    /// Sends the next requests if they are due. Returns false if the client is done.
    pub fn write(&mut self, cluster: &mut dyn Cluster) -> bool {
        let (now, Answers { accepted, refused }) = (cluster.now(), self.answers());
        let is_due = accepted + refused >= self.calls.len() as u64 || now > self.last_sent + RESPONSE_WAIT;
        if self.writes > 0 && is_due && self.client.is_ready() {
            self.writes -= 1;
            let count = match self.ending {
                _ if self.plan.protocol == Protocol::Peer => 1,
                // Many requests should be pending at the hang-up.
                Ending::HangUp(_) if self.writes == 0 => self.rng.between(1, 32),
                _ => self.rng.between(1, 8),
            };
            let (mut out, mut start) = (Vec::new(), 0);
            for _ in 0..count {
                start = out.len();
                self.calls.push(self.client.call(&mut self.rng, &self.plan.words, &mut out));
            }
            if self.writes == 0 && self.ending == Ending::Cut {
                out.truncate(self.rng.between(start as u64, out.len() as u64) as usize);
                self.calls.pop();
            }
            cluster.send(self.conn, &out);
            self.last_sent = now;
        } else if self.writes == 0 && is_due {
            return false;
        }
        match self.ending {
            Ending::Cut if self.writes == 0 => false,
            Ending::HangUp(delay) if self.writes == 0 => now < self.last_sent + delay,
            _ => now < self.last_received + SILENCE_MAX,
        }
    }

    fn describe(&self) -> String {
        let Plan { protocol, role, node, words, .. } = &self.plan;
        let texts: Vec<_> = words.texts.iter().map(|text| String::from_utf8_lossy(text)).collect();
        let latest = self.calls[self.calls.len().saturating_sub(10)..].join(", ");
        format!(
            "  client: {role:?}, {protocol:?}, node {node}\n  arguments: {texts:?} {:?}\n  latest calls: {latest}",
            words.numbers
        )
    }
}
