//! Batches lease renewals and replicates them through the log.
//!
//! Because renewals are in the log, every later leader knows each acknowledged renewal, and a deposed leader cannot acknowledge a
//! renewal. The edge collects renewals for a short interval and proposes them together. An idle edge proposes a renewal
//! immediately.

use std::collections::BTreeMap;

use quorate_base::{ConnId, Nanos};
use quorate_door::Cx;
use quorate_realms::kv::ops;

use crate::realm::kv_command;

/// The minimum interval between two proposals.
const BATCH_INTERVAL: Nanos = Nanos(40_000_000);
/// The maximum number of renewals in one command. It is limited because one turn writes the responses to all of them.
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
    /// The renewals of each in-flight command, by token.
    pub pending_batches: BTreeMap<u64, Vec<Renewal>>,
    last_token: u32,
    /// The earliest time for the next command.
    next_flush_at: Nanos,
}

impl RenewalBatcher {
    /// Adds a renewal on behalf of `user` to the next batch.
    pub fn push(&mut self, conn: ConnId, stream: u32, lease: u64, user: u32) {
        self.next_batch.push(Renewal { lease, user, conn, stream });
    }

    /// Moves the renewals of the command with `token` into the next batch, because that command was not executed.
    pub fn requeue(&mut self, token: u64) {
        self.next_batch.extend(self.pending_batches.remove(&token).unwrap_or_default());
    }

    /// The time at which the next command is due.
    pub fn deadline(&self) -> Nanos {
        if self.next_batch.is_empty() { Nanos::MAX } else { self.next_flush_at }
    }

    pub fn flush(&mut self, cx: &mut Cx<'_>) {
        for batch in std::mem::take(&mut self.next_batch).chunks(BATCH_MAX) {
            self.last_token = self.last_token.wrapping_add(1);
            cx.write(&kv_command(ops::RENEW), self.last_token.into(), |out| {
                for Renewal { lease, user, .. } in batch {
                    out.extend_from_slice(&lease.to_le_bytes());
                    out.extend_from_slice(&u64::from(*user).to_le_bytes());
                }
            });
            self.pending_batches.insert(self.last_token.into(), batch.to_vec());
        }
        self.next_flush_at = cx.now.plus(BATCH_INTERVAL);
    }
}
