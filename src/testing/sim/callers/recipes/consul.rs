//! Consul's lock recipe, as its Go client runs it. A contender creates a session, waits in a
//! blocking query until the key has no owner, and acquires the key. The key's `LockIndex` is the
//! token.

use anyhow::{Context, Result, anyhow, bail};
use quorate_base::Nanos;
use serde_json::{Value, json};

use super::oracle::{Claim, FREE_WAIT_MAX, LOCK_KEY};
use super::{random_deadline, random_release, random_time};
use crate::callers::consul::wire::{Response, encode_request, parse_response};
use crate::callers::shared::SharedState;
use crate::callers::{ClientConn, ProtocolClient};

/// Half of the sessions' TTL.
const RENEWAL_INTERVAL: Nanos = Nanos(5_000_000_000);

/// What the contender does next. It repeats a step whose outcome is unknown, except for `Acquire`
/// and `Release`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    CreateSession,
    Rest {
        until: Nanos,
    },
    /// Reads the key once its index exceeds this one.
    Read {
        index: u64,
    },
    Acquire,
    /// The contender holds the lock, and reads the key for its token.
    ReadToken,
    Hold {
        until: Nanos,
    },
    Release,
    DestroySession,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Request {
    /// The request of the current step.
    Step,
    Renew,
}

pub struct ConsulContender {
    conn: ClientConn,
    session: String,
    renewed_at: Nanos,
    step: Step,
    pending: Option<Request>,
    /// When the contender cancels its current attempt.
    deadline: Nanos,
}

impl ConsulContender {
    pub(super) fn new(conn: ClientConn) -> ConsulContender {
        ConsulContender {
            conn,
            session: String::new(),
            renewed_at: Nanos(0),
            step: Step::CreateSession,
            pending: None,
            deadline: Nanos::MAX,
        }
    }

    fn rest(&mut self, now: Nanos) -> Step {
        Step::Rest { until: random_time(&mut self.conn.rng, now, 30) }
    }

    /// Leaves the lock, and returns the step that opens a new session.
    fn abandon_session(&self, shared: &mut SharedState) -> Step {
        shared.recipes.on_leave(self.conn.client_id);
        Step::CreateSession
    }

    /// Whether the current attempt has timed out. In a stable cluster none does, because that would
    /// hide a query that sleeps.
    fn is_overdue(&self, now: Nanos, shared: &SharedState) -> bool {
        matches!(self.step, Step::Read { .. } | Step::Acquire)
            && now >= self.deadline
            && !shared.recipes.is_stable()
    }

    /// Takes the steps that depend on time.
    fn advance(&mut self, now: Nanos, shared: &mut SharedState) {
        let client_id = self.conn.client_id;
        match self.step {
            Step::Rest { until } if now >= until && shared.recipes.needs_more_grants(client_id) => {
                shared.recipes.on_wait(client_id, Claim::Key { session: self.session.clone() });
                self.deadline = random_deadline(&mut self.conn.rng, now);
                self.step = Step::Read { index: 0 };
            }
            Step::Hold { until } if now >= until => {
                shared.recipes.on_leave(client_id);
                self.step =
                    if self.conn.rng.chance(0.2) { Step::DestroySession } else { Step::Release };
            }
            // An acquisition with an unknown outcome may have succeeded, so a contender that
            // cancels also releases the key.
            _ if self.is_overdue(now, shared) => {
                shared.recipes.on_leave(client_id);
                shared.stats.lock_cancellations += 1;
                self.step = Step::Release;
            }
            _ => {}
        }
    }

    fn encode_step(&mut self, now: Nanos, shared: &SharedState) -> Option<Vec<u8>> {
        let session = &self.session;
        let (method, path) = match self.step {
            Step::Rest { .. } | Step::Hold { .. } => return None,
            Step::CreateSession => {
                let body = json!({ "TTL": "10s", "LockDelay": "1ms" });
                return Some(encode_request("PUT", "session/create", &body.to_string()));
            }
            Step::Read { index: 0 } | Step::ReadToken => ("GET", format!("kv/{LOCK_KEY}")),
            Step::Read { index } => {
                // In a stable cluster, the query must not end by its timeout before the oracle has
                // noticed that it sleeps.
                let wait_ms = if shared.recipes.is_stable() {
                    FREE_WAIT_MAX.as_millis() + 3_000
                } else {
                    500
                };
                self.conn.waiting_since = now.plus(Nanos::from_millis(wait_ms));
                ("GET", format!("kv/{LOCK_KEY}?index={index}&wait={wait_ms}ms"))
            }
            Step::Acquire => ("PUT", format!("kv/{LOCK_KEY}?acquire={session}")),
            Step::Release => ("PUT", format!("kv/{LOCK_KEY}?release={session}")),
            Step::DestroySession => ("PUT", format!("session/destroy/{session}")),
        };
        Some(encode_request(method, &path, ""))
    }

    /// The step after a request that may still take effect.
    fn step_after_unknown_outcome(&self) -> Step {
        match self.step {
            Step::Acquire => Step::Read { index: 0 },
            // A late release would end the session's next hold, so the session must not get the
            // lock again.
            Step::Release => Step::DestroySession,
            step => step,
        }
    }

    fn on_grant(&self, shared: &mut SharedState) -> Result<Step> {
        shared.stats.consul_lock_grants += 1;
        shared.recipes.on_grant(self.conn.client_id, &shared.oracle.tree)?;
        Ok(Step::ReadToken)
    }

    /// Returns the step after a response to the current step.
    fn next_step(
        &mut self,
        now: Nanos,
        response: &Response,
        shared: &mut SharedState,
    ) -> Result<Step> {
        let body: Value = serde_json::from_slice(&response.body).unwrap_or_default();
        let owner = body[0]["Session"].as_str();
        let is_owner = owner == Some(self.session.as_str());

        Ok(match (self.step, response.status) {
            (Step::Acquire, 500) if response.text().contains("invalid session") => {
                self.abandon_session(shared)
            }
            (_, 500..) => self.step_after_unknown_outcome(),
            (Step::CreateSession, 200) => {
                self.session = body["ID"].as_str().context("a session without an id")?.into();
                self.renewed_at = now;
                self.rest(now)
            }
            (Step::Read { .. }, 200) if is_owner => self.on_grant(shared)?,
            (Step::Read { .. }, 200) if owner.is_some() => Step::Read { index: response.index },
            (Step::Read { .. }, 200 | 404) => Step::Acquire,
            (Step::Acquire, 200) if body == true => self.on_grant(shared)?,
            (Step::Acquire, 200) => Step::Read { index: 0 },
            (Step::ReadToken, 200) => {
                if let Some(token) = body[0]["LockIndex"].as_u64().filter(|_| is_owner) {
                    shared.recipes.on_token(self.conn.client_id, token)?;
                }
                Step::Hold { until: random_release(&mut self.conn.rng, now) }
            }
            (Step::Release, 200) => self.rest(now),
            (Step::DestroySession, 200) => Step::CreateSession,
            (step, status) => bail!("12: {step:?} returned status {status}: {}", response.text()),
        })
    }

    fn on_response(
        &mut self,
        now: Nanos,
        response: &Response,
        shared: &mut SharedState,
    ) -> Result<()> {
        let request = self.pending.take().context("a response without a request")?;
        match (request, response.status) {
            (Request::Step, _) => self.step = self.next_step(now, response, shared)?,
            (Request::Renew, 200) => self.renewed_at = now,
            (Request::Renew, 404) => self.step = self.abandon_session(shared),
            (Request::Renew, _) => {}
        }
        Ok(())
    }
}

impl ProtocolClient for ConsulContender {
    fn conn(&mut self) -> &mut ClientConn {
        &mut self.conn
    }

    fn is_waiting(&self) -> bool {
        self.pending.is_some()
    }

    /// Sometimes the contender also crashes, and leaves its session to expire.
    fn on_disconnect(&mut self, shared: &mut SharedState) {
        if self.pending.take() == Some(Request::Step) {
            self.step = self.step_after_unknown_outcome();
        }
        if !shared.recipes.is_stable() && self.conn.rng.chance(0.01) {
            self.step = self.abandon_session(shared);
        }
    }

    fn next_requests(&mut self, now: Nanos, shared: &mut SharedState, _: bool) -> Vec<u8> {
        if self.pending.is_some() {
            // An HTTP client cancels a request by closing its connection.
            self.conn.should_close = self.is_overdue(now, shared);
            return Vec::new();
        }
        self.conn.waiting_since = now;

        if self.step != Step::CreateSession && now.since(self.renewed_at) > RENEWAL_INTERVAL {
            self.pending = Some(Request::Renew);
            return encode_request("PUT", &format!("session/renew/{}", self.session), "");
        }

        self.advance(now, shared);
        let bytes = self.encode_step(now, shared);
        self.pending = bytes.is_some().then_some(Request::Step);
        bytes.unwrap_or_default()
    }

    fn receive(&mut self, now: Nanos, bytes: &[u8], shared: &mut SharedState) -> Result<Vec<u8>> {
        self.conn.input.extend_from_slice(bytes);
        while let Some(response) = parse_response(&mut self.conn.input)? {
            let result = self.on_response(now, &response, shared);
            result
                .map_err(|error| anyhow!("{error} (Consul contender {})", self.conn.client_id))?;
        }
        Ok(Vec::new())
    }
}
