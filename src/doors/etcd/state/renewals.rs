//! Batches lease renewals and replicates them through the log.
//!
//! Every later leader therefore knows each acknowledged renewal, and a deposed leader cannot acknowledge one. The lane collects
//! renewals for a short interval and proposes them together. On an idle lane, a renewal is proposed at once.

use std::collections::BTreeMap;

use quorate_base::{ConnId, Nanos};
use quorate_door::Cx;
use quorate_realms::kv::ops;

use crate::realm::kv_command;

/// The minimum interval between two proposals.
const PAUSE: Nanos = Nanos(40_000_000);
/// The maximum number of renewals in one command. All their responses are written in one turn.
const BATCH_MAX: usize = 1024;

#[derive(Clone, Copy, Debug)]
pub struct Renewal {
    pub lease: u64,
    pub user: u32,
    pub conn: ConnId,
    pub stream: u32,
}

#[derive(Debug, Default)]
pub struct Renewals {
    pub next: Vec<Renewal>,
    /// The batches of the pending commands, by token, and the last token.
    pub pending: BTreeMap<u64, Vec<Renewal>>,
    token: u32,
    /// The earliest time for the next command.
    rest: Nanos,
}

impl Renewals {
    /// Adds a renewal on behalf of `user` to the next batch.
    pub fn push(&mut self, conn: ConnId, stream: u32, lease: u64, user: u32) {
        self.next.push(Renewal { lease, user, conn, stream });
    }

    /// Adds the renewals of a command that was not executed to the next batch.
    pub fn repeat(&mut self, token: u64) {
        self.next.extend(self.pending.remove(&token).unwrap_or_default());
    }

    /// When the next command is due.
    pub fn due(&self) -> Nanos {
        if self.next.is_empty() { Nanos::MAX } else { self.rest }
    }

    pub fn write(&mut self, cx: &mut Cx<'_>) {
        for all in std::mem::take(&mut self.next).chunks(BATCH_MAX) {
            self.token = self.token.wrapping_add(1);
            cx.write(&kv_command(ops::RENEW), self.token.into(), |out| {
                for Renewal { lease, user, .. } in all {
                    out.extend_from_slice(&lease.to_le_bytes());
                    out.extend_from_slice(&u64::from(*user).to_le_bytes());
                }
            });
            self.pending.insert(self.token.into(), all.to_vec());
        }
        self.rest = cx.now.plus(PAUSE);
    }
}
