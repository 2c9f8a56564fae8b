//! Two clients that send few writes on a fixed schedule. One shares its address with the heavy
//! client.

use std::collections::BTreeSet;

use super::RAMP_TIME;
use super::heavy::Dataset;
use crate::hosts::raise_priority;
use crate::jobs::context::{JobContext, SESSION_MS};
use crate::load::error::RunError;
use crate::load::pool::{ClientEvent, ClientProtocol, Event, Request};
use crate::load::record::OpStats;
use crate::load::recorder::LATE_THRESHOLD;
use crate::load::run::warn_not_realtime;

#[derive(Default)]
pub struct LightStats {
    /// The client at the address of the heavy one, and the client at another address.
    pub own: OpStats,
    pub other: OpStats,
    /// The share of the writes that loadgen has sent late. Their latencies include that delay.
    pub late_percent: f64,
}

impl LightStats {
    pub fn combined(&self) -> OpStats {
        OpStats::sum([&self.own, &self.other])
    }
}

/// Each client has a connection to each server.
pub struct LightClients<'a, T> {
    ctx: JobContext<'a, T>,
    key: &'a str,
    server_count: usize,
}

impl<'a, T: ClientProtocol> LightClients<'a, T> {
    pub fn connect(dataset: &'a Dataset<'_>) -> Result<LightClients<'a, T>, RunError> {
        let mut ctx = JobContext::new(dataset.plan, SESSION_MS)?;
        let server_count = dataset.plan.servers().addresses().len();
        for source in [None, Some(dataset.plan.clients().second_address())] {
            ctx.pool.source = source;
            ctx.connect_clients(server_count)?;
        }
        Ok(LightClients { ctx, key: &dataset.light_key, server_count })
    }

    /// Measures the writes that are due in the `duration` after `RAMP_TIME`. A write without a
    /// response counts as an error. This method needs a thread of its own, whose priority it may raise.
    pub fn run(&mut self, duration: u64) -> Result<LightStats, RunError> {
        if self.ctx.plan.clients().wants_realtime()
            && let Err(error) = raise_priority(1)
        {
            warn_not_realtime(&error);
        }

        let start = self.ctx.clock.now();
        let interval = self.ctx.plan.schedule().interval();
        let due_time = |number: u32| start + u64::from(number) * interval;
        let count = ((RAMP_TIME + duration) / interval) as u32;
        let deadline = due_time(count) + self.ctx.plan.clients().timeout_ns();

        let mut stats = LightStats::default();
        let mut record = |number: u32, time: u64, has_succeeded| {
            let client = if number.is_multiple_of(2) { &mut stats.own } else { &mut stats.other };
            if due_time(number) >= start + RAMP_TIME {
                client.add(time - due_time(number), has_succeeded);
            }
        };

        let mut pending = BTreeSet::new();
        let mut next_number = 0;
        let mut late_count = 0;
        while (next_number < count || !pending.is_empty()) && self.ctx.clock.now() < deadline {
            while next_number < count && due_time(next_number) <= self.ctx.clock.now() {
                let delay = self.ctx.clock.now() - due_time(next_number);
                late_count += u32::from(delay > LATE_THRESHOLD);

                self.send(next_number);
                pending.insert(next_number);
                next_number += 1;
            }

            let wake_at = if next_number < count { due_time(next_number) } else { deadline };
            for ClientEvent { event, time, .. } in self.ctx.poll(wake_at)? {
                if let Event::Done { tag, code, .. } = event
                    && pending.remove(&tag)
                {
                    record(tag, time, code == 0);
                }
            }
        }

        pending.into_iter().for_each(|number| record(number, deadline, false));
        stats.late_percent = 100.0 * f64::from(late_count) / f64::from(count.max(1));
        Ok(stats)
    }

    fn send(&mut self, number: u32) {
        let client = number as usize % 2;
        let server = number as usize / 2 % self.server_count;
        self.ctx.pool.send(client * self.server_count + server, Request::Put(self.key), number);
    }
}
