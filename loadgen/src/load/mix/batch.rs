//! Sends the unmeasured requests before and after the measurement.

use std::collections::BTreeMap;

use super::connections::Connections;
use super::tag::Tag;
use crate::clock::MILLI;
use crate::load::error::RunError;
use crate::load::pool::{ClientEvent, ClientPool, ClientProtocol, Event};
use crate::load::record::{CODE_CONNECTION_LOST, code_name};
use crate::load::worker::RunContext;

const IN_FLIGHT_PER_CONNECTION: usize = 16;
const IN_FLIGHT_MAX: usize = 512;
const ATTEMPTS_MAX: usize = 10;
const RETRY_PAUSE: u64 = 200 * MILLI;

/// Requests that must all succeed. Those that fail are sent again.
pub struct Batch<'a, 'b, T> {
    pub run: RunContext<'a>,
    pub connections: &'b mut Connections<'a, T>,
    /// Completes the message "cannot ...".
    pub action: &'static str,
    /// The error codes that also count as a success.
    pub accepted_codes: &'static [i32],
}

#[derive(Clone, Copy, Default)]
pub struct Response {
    pub code: i32,
    pub value: i64,
}

impl<T: ClientProtocol> Batch<'_, '_, T> {
    /// Sends a request for each item, and returns the responses in the same order. `send` must use
    /// the given tag, and return the connection that it has used.
    pub fn run<I>(
        mut self,
        items: &[I],
        mut send: impl FnMut(&mut ClientPool<T>, &I, Tag) -> usize,
    ) -> Result<Vec<Response>, RunError> {
        let mut responses = vec![Response::default(); items.len()];
        let mut indexes = Vec::from_iter(0..items.len());
        let mut send = |pool: &mut _, index: usize| send(pool, &items[index], Tag::Batch(index));

        for _ in 0..ATTEMPTS_MAX {
            self.attempt(&indexes, &mut send, &mut responses)?;
            indexes.retain(|index| !self.is_success(responses[*index].code));
            if indexes.is_empty() {
                return Ok(responses);
            }
            self.pause()?;
        }

        let code = code_name(self.run.plan.protocol(), responses[indexes[0]].code);
        let cause =
            self.connections.last_error.as_ref().map(|error| format!("; last error: {error}"));
        Err(self.error(&format!("the last attempt ended with {code}{}", cause.unwrap_or_default())))
    }

    fn is_success(&self, code: i32) -> bool {
        code == 0 || self.accepted_codes.contains(&code)
    }

    fn attempt(
        &mut self,
        indexes: &[usize],
        send: &mut impl FnMut(&mut ClientPool<T>, usize) -> usize,
        responses: &mut [Response],
    ) -> Result<(), RunError> {
        let RunContext { plan, clock, .. } = self.run;
        let in_flight_max = IN_FLIGHT_MAX.min(IN_FLIGHT_PER_CONNECTION * self.connections.count());
        let mut unsent = indexes.iter().copied();
        // The connection of each request in flight.
        let mut in_flight = BTreeMap::new();
        let mut deadline = clock.now() + plan.clients().timeout_ns();

        loop {
            while in_flight.len() < in_flight_max
                && let Some(index) = unsent.next()
            {
                responses[index].code = CODE_CONNECTION_LOST;
                let connection = send(&mut self.connections.pool, index);
                if self.connections.pool.is_ready(connection) {
                    in_flight.insert(index, connection);
                }
            }
            if in_flight.is_empty() {
                return Ok(());
            }
            if clock.now() >= deadline {
                return Err(self.error("the servers do not respond; see --timeout-ms"));
            }

            for ClientEvent { client, event, time } in self.poll(deadline)? {
                if let Event::Done { tag, code, value } = event
                    && let Tag::Batch(index) = tag.into()
                    && in_flight.remove(&index).is_some()
                {
                    responses[index] = Response { code, value };
                    deadline = time + plan.clients().timeout_ns();
                } else if event == Event::Disconnected {
                    in_flight.retain(|_, connection| *connection != client);
                }
            }
        }
    }

    pub fn pause(&mut self) -> Result<(), RunError> {
        let end = self.run.clock.now() + RETRY_PAUSE;
        while self.run.clock.now() < end {
            self.poll(end)?;
        }
        Ok(())
    }

    fn poll(&mut self, deadline: u64) -> Result<Vec<ClientEvent>, RunError> {
        if self.run.shared.is_stopped() {
            return Err(self.error("the run was interrupted"));
        }

        let mut events = Vec::new();
        self.connections.turn(deadline, &mut events)?;
        Ok(events)
    }

    fn error(&self, reason: &str) -> RunError {
        RunError::Prepare(format!("cannot {}: {reason}", self.action))
    }
}
