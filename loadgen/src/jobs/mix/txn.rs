//! etcd's `benchmark txn-mixed`, with the parameters of etcd's `rw-heatmaps` tool. Every request is
//! a transaction that either reads up to a hundred records or writes one record.

use quorate_base::Rng;

use super::{MixedWorkload, TAG_REQUEST};
use crate::jobs::context::JobContext;
use crate::load::error::RunError;
use crate::load::pool::{ClientPool, ClientProtocol, MultiOp, Request};
use crate::types::Job;

/// The number of keys with `--scale small`. The full scale has ten times as many, about 65,536.
const SMALL_SCALE_KEYS: u64 = 6_554;
const KEY_SIZE: usize = 256;
const RANGE_LIMIT: u32 = 100;

pub struct TxnWorkload {
    root: String,
    rng: Rng,
    key_count: u64,
    read_ratio: f64,
}

impl TxnWorkload {
    fn key(&self, index: u64) -> String {
        let width = KEY_SIZE.saturating_sub(self.root.len() + 5).max(8);
        format!("{}/txn-{index:0width$}", self.root)
    }
}

impl<T: ClientProtocol> MixedWorkload<T> for TxnWorkload {
    const OP_NAMES: &'static [&'static str] = &["read", "write"];

    fn prepare(ctx: &mut JobContext<'_, T>) -> Result<TxnWorkload, RunError> {
        let plan = ctx.plan;
        let read_ratio = match plan.job() {
            Some(Job::TxnPut) => 0.0,
            _ if plan.ops().read_percent() > 0.0 => plan.ops().read_percent() / 100.0,
            _ => 0.5,
        };

        let root = ctx.create_root()?;
        let workload = TxnWorkload {
            root,
            rng: Rng::new(plan.seed()),
            key_count: plan.scale_up(SMALL_SCALE_KEYS),
            read_ratio,
        };

        // Preload the keys only if the workload reads them.
        if read_ratio > 0.0 {
            ctx.create_keys(workload.key_count as usize, 1, |index| workload.key(index as u64))?;
        }
        Ok(workload)
    }

    fn send_next(&mut self, pool: &mut ClientPool<T>, client: usize) -> usize {
        let index = self.rng.below(self.key_count);
        let key = self.key(index);
        let (op, kind) = if self.rng.chance(self.read_ratio) {
            (MultiOp::Page(&key, RANGE_LIMIT), 0)
        } else {
            (MultiOp::Put(&key), 1)
        };
        pool.send(client, Request::Multi(&[op]), TAG_REQUEST);
        kind
    }
}
