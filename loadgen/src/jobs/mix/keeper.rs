//! ClickHouse's keeper-bench, a mix of list, create, set and multi requests. Four out of five
//! create requests are replaced by the removal of an older znode. The initial tree has ten leaves,
//! and ten directories with ten znodes each. Multi requests create their znodes in a directory that
//! is never listed.

use std::collections::VecDeque;

use quorate_base::Rng;

use super::{MixedWorkload, Outcome, TAG_REQUEST, pick_weighted};
use crate::clock::unique_run_id;
use crate::jobs::{JobContext, NODE_EXISTS};
use crate::load::error::RunError;
use crate::load::pool::{ClientPool, ClientProtocol, MultiOp, Request};
use crate::types::Job;

const TREE_WIDTH: u64 = 10;
/// The probability that a create request is replaced by the removal of an older znode.
const REMOVE_PROBABILITY: f64 = 0.8;
const GETS_PER_MULTI: usize = 10;

/// The parameters of a keeper-bench workload.
struct Profile {
    /// The relative weights of list, create, set and multi requests.
    weights: [u64; 4],
    name_len: usize,
    /// Whether a multi request contains two writes instead of ten reads.
    has_write_multis: bool,
}

const READ_HEAVY: Profile =
    Profile { weights: [20, 2, 2, 75], name_len: 10, has_write_multis: false };
const WRITE_HEAVY: Profile =
    Profile { weights: [20, 5, 5, 70], name_len: 50, has_write_multis: true };

pub struct KeeperWorkload {
    profile: Profile,
    root: String,
    rng: Rng,
    next_id: u64,
    /// For each client, the znodes that it has created and not yet removed, oldest first.
    created_keys: Vec<VecDeque<String>>,
    pending_creates: Vec<Option<String>>,
}

impl KeeperWorkload {
    fn random_node(&mut self) -> String {
        format!(
            "{}/dir-{}/node-{}",
            self.root,
            self.rng.below(TREE_WIDTH),
            self.rng.below(TREE_WIDTH)
        )
    }

    fn next_name(&mut self, dir: &str) -> String {
        self.next_id += 1;
        format!("{}/{dir}/{:0width$}", self.root, self.next_id, width = self.profile.name_len)
    }
}

impl<T: ClientProtocol> MixedWorkload<T> for KeeperWorkload {
    const OP_NAMES: &'static [&'static str] = &["list", "create", "set", "multi"];

    fn prepare(ctx: &mut JobContext<'_, T>) -> Result<KeeperWorkload, RunError> {
        // Each run has its own tree, so that its list requests return no znodes of earlier runs.
        let root = format!("{}/keeper-{}", ctx.create_root()?, unique_run_id());
        let mut tree_keys = vec![root.clone(), format!("{root}/multi")];
        tree_keys.extend((0..TREE_WIDTH).map(|leaf| format!("{root}/leaf-{leaf}")));
        for dir in 0..TREE_WIDTH {
            tree_keys.push(format!("{root}/dir-{dir}"));
            tree_keys.extend((0..TREE_WIDTH).map(|node| format!("{root}/dir-{dir}/node-{node}")));
        }
        for key in &tree_keys {
            ctx.call(0, Request::Create { key, is_ephemeral: false }, "create the tree")?;
        }
        Ok(KeeperWorkload {
            profile: if ctx.plan.job == Some(Job::KeeperWrite) { WRITE_HEAVY } else { READ_HEAVY },
            root,
            rng: Rng::new(ctx.plan.seed),
            next_id: 0,
            created_keys: vec![VecDeque::new(); ctx.plan.conns],
            pending_creates: vec![None; ctx.plan.conns],
        })
    }

    fn send_next(&mut self, pool: &mut ClientPool<T>, client: usize) -> usize {
        let kind = pick_weighted(&mut self.rng, &self.profile.weights);
        match kind {
            0 => {
                let dir = format!("{}/dir-{}", self.root, self.rng.below(TREE_WIDTH));
                pool.send(
                    client,
                    Request::List { prefix: &dir, limit: 0, is_stale: false },
                    TAG_REQUEST,
                );
            }
            1 => {
                if self.rng.chance(REMOVE_PROBABILITY)
                    && let Some(key) = self.created_keys[client].pop_front()
                {
                    pool.send(client, Request::Delete(&key), TAG_REQUEST);
                } else {
                    let dir = format!("dir-{}", self.rng.below(TREE_WIDTH));
                    let key = self.next_name(&dir);
                    pool.send(
                        client,
                        Request::Create { key: &key, is_ephemeral: false },
                        TAG_REQUEST,
                    );
                    self.pending_creates[client] = Some(key);
                }
            }
            2 => pool.send(client, Request::Put(&self.random_node()), TAG_REQUEST),
            _ if self.profile.has_write_multis => {
                let writes: Vec<(bool, String)> = (0..2)
                    .map(|_| match self.rng.chance(0.5) {
                        true => (true, self.next_name("multi")),
                        false => (false, self.random_node()),
                    })
                    .collect();
                let mut ops: Vec<MultiOp<'_>> = writes
                    .iter()
                    .map(
                        |(is_create, key)| {
                            if *is_create { MultiOp::Create(key) } else { MultiOp::Put(key) }
                        },
                    )
                    .collect();
                if writes[0].1 == writes[1].1 {
                    ops.truncate(1); // etcd and Consul reject duplicate keys in a transaction.
                }
                pool.send(client, Request::Multi(&ops), TAG_REQUEST);
            }
            _ => {
                let keys: Vec<String> = (0..GETS_PER_MULTI).map(|_| self.random_node()).collect();
                let ops: Vec<MultiOp<'_>> = keys.iter().map(|key| MultiOp::Get(key)).collect();
                pool.send(client, Request::Multi(&ops), TAG_REQUEST);
            }
        }
        kind
    }

    fn on_done(
        &mut self,
        _pool: &mut ClientPool<T>,
        client: usize,
        code: i32,
        _value: i64,
    ) -> Outcome {
        if let Some(key) = self.pending_creates[client].take()
            && matches!(code, 0 | NODE_EXISTS)
        {
            self.created_keys[client].push_back(key);
        }
        Outcome::from_code(code)
    }
}
