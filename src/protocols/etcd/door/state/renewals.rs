//! Batches lease renewals, and sends them to the leader's timers.
//!
//! One request is in flight at a time. If it fails, its renewals go through the log. Later renewals
//! then follow them there, because the responses must keep their order.

use std::collections::BTreeMap;

use quorate_api::door::Cx;
use quorate_base::{ConnId, Nanos};
use quorate_kv::{lease_requests, ops};

use crate::door::realm::{TOKEN_LEASE, kv_command};

/// While a command is in flight, the next one follows after this time. A renewal that is in the log
/// prevents the expiry, even if the apply stage is slow.
const COMMAND_INTERVAL: Nanos = Nanos(100_000_000);
/// A backlog of this many renewals goes through the log, which takes several batches at once.
const BACKLOG_MAX: usize = 16 * BATCH_MAX;
/// While this many renewals wait for the next batch, the keep-alive streams pause.
const WAITING_MAX: usize = 4 * BACKLOG_MAX;
/// The maximum number of renewals in one command. It is limited because one turn writes the
/// responses to all of them.
const BATCH_MAX: usize = 1024;

#[derive(Clone, Copy, Debug)]
pub struct Renewal {
    pub lease: u64,
    pub user: u32,
    pub conn: ConnId,
    pub stream: u32,
}

#[derive(Debug, Default)]
pub struct RenewalBatcher {
    pub next_batch: Vec<Renewal>,
    /// The renewals of the request that is in flight.
    pub requested_batch: Vec<Renewal>,
    /// The renewals of each in-flight command, by token.
    pub pending_batches: BTreeMap<u64, Vec<Renewal>>,
    last_token: u32,
    /// The earliest time for the next command.
    next_flush_at: Nanos,
}

fn encode(batch: &[Renewal], out: &mut Vec<u8>) {
    for renewal in batch {
        out.extend_from_slice(
            [renewal.lease, renewal.user.into()].map(u64::to_le_bytes).as_flattened(),
        );
    }
}

impl RenewalBatcher {
    /// Adds a renewal on behalf of `user` to the next batch.
    pub fn push(&mut self, conn: ConnId, stream: u32, lease: u64, user: u32) {
        self.next_batch.push(Renewal { lease, user, conn, stream });
    }

    pub fn is_full(&self) -> bool {
        self.next_batch.len() >= WAITING_MAX
    }

    /// Moves the renewals of the command with `token` into the next batch, because that command was
    /// not executed.
    pub fn requeue(&mut self, token: u64) {
        self.next_batch.extend(self.pending_batches.remove(&token).unwrap_or_default());
    }

    /// The time at which the next batch is due.
    pub fn deadline(&self) -> Nanos {
        match self.pending_batches.is_empty() {
            _ if self.next_batch.is_empty() || !self.requested_batch.is_empty() => Nanos::MAX,
            true => Nanos(0),
            false => self.next_flush_at,
        }
    }

    pub fn flush(&mut self, cx: &mut Cx<'_>) {
        if !self.pending_batches.is_empty() || self.next_batch.len() > BACKLOG_MAX {
            return self.propose(cx);
        }
        self.requested_batch.extend(self.next_batch.drain(..self.next_batch.len().min(BATCH_MAX)));
        let mut request = vec![lease_requests::RENEW];
        encode(&self.requested_batch, &mut request);
        cx.request_lease(TOKEN_LEASE, request);
    }

    /// Sends all waiting renewals through the log.
    pub fn propose(&mut self, cx: &mut Cx<'_>) {
        for batch in [&mut self.requested_batch, &mut self.next_batch]
            .map(std::mem::take)
            .concat()
            .chunks(BATCH_MAX)
        {
            self.last_token = self.last_token.wrapping_add(1);
            cx.write(&kv_command(ops::RENEW), self.last_token.into(), |out| encode(batch, out));
            self.pending_batches.insert(self.last_token.into(), batch.to_vec());
        }
        self.next_flush_at = cx.now.plus(COMMAND_INTERVAL);
    }
}
