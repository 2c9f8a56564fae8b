//! ClickHouse's keeper-bench, a mix of list, create, set and multi requests. Four of five creates are replaced by the removal of
//! an older node. The initial tree has ten leaves and ten directories of ten nodes each. Multi requests create their nodes in a
//! directory that is never listed.

use std::collections::VecDeque;
use std::marker::PhantomData;

use quorate_base::Rng;

use super::{MixedWorkload, Outcome, TAG_REQUEST};
use crate::clock::unique_run_id;
use crate::jobs::{JobContext, NODE_EXISTS};
use crate::load::error::RunError;
use crate::load::pool::{ClientPool, ClientProtocol, MultiOp, Request};

const TREE_WIDTH: u64 = 10;
/// The share of creates that remove an older node instead.
const REMOVE_PROBABILITY: f64 = 0.8;
const GETS_PER_MULTI: usize = 10;

/// The parameters of a keeper-bench workload.
pub trait KeeperProfile {
    /// The relative weights of list, create, set and multi requests.
    const WEIGHTS: [u64; 4];
    const NAME_LEN: usize;
    /// Whether a multi writes twice instead of reading ten times.
    const MULTI_WRITES: bool;
}

pub struct KeeperWorkload<M> {
    root: String,
    rng: Rng,
    next_id: u64,
    /// For each client, the nodes that it has created and not yet removed, oldest first.
    created: Vec<VecDeque<String>>,
    creating: Vec<Option<String>>,
    profile: PhantomData<M>,
}

impl<M: KeeperProfile> KeeperWorkload<M> {
    fn random_node(&mut self) -> String {
        format!("{}/dir-{}/node-{}", self.root, self.rng.below(TREE_WIDTH), self.rng.below(TREE_WIDTH))
    }

    fn next_name(&mut self, dir: &str) -> String {
        self.next_id += 1;
        format!("{}/{dir}/{:0width$}", self.root, self.next_id, width = M::NAME_LEN)
    }
}

impl<T: ClientProtocol, M: KeeperProfile> MixedWorkload<T> for KeeperWorkload<M> {
    const OP_NAMES: &'static [&'static str] = &["list", "create", "set", "multi"];

    fn prepare(ctx: &mut JobContext<'_, T>, first_client: usize) -> Result<KeeperWorkload<M>, RunError> {
        // Each run has its own tree, so that its lists contain no nodes of earlier runs.
        let root = format!("{}/keeper-{}", ctx.create_root(first_client)?, unique_run_id());
        let mut tree = vec![root.clone(), format!("{root}/multi")];
        tree.extend((0..TREE_WIDTH).map(|leaf| format!("{root}/leaf-{leaf}")));
        for dir in 0..TREE_WIDTH {
            tree.push(format!("{root}/dir-{dir}"));
            tree.extend((0..TREE_WIDTH).map(|node| format!("{root}/dir-{dir}/node-{node}")));
        }
        for key in &tree {
            ctx.call(first_client, Request::Create { key, ephemeral: false }, "create the tree")?;
        }
        let clients = ctx.plan.conns;
        Ok(KeeperWorkload {
            root,
            rng: Rng::new(ctx.plan.seed),
            next_id: 0,
            created: vec![VecDeque::new(); clients],
            creating: vec![None; clients],
            profile: PhantomData,
        })
    }

    fn send_next(&mut self, pool: &mut ClientPool<T>, first_client: usize, index: usize) -> usize {
        let client = first_client + index;
        let mut sample = self.rng.below(M::WEIGHTS.iter().sum());
        let kind = M::WEIGHTS.iter().position(|weight| {
            let found = sample < *weight;
            sample = sample.saturating_sub(*weight);
            found
        });
        let kind = kind.expect("the sample is below the total weight");
        match kind {
            0 => {
                let dir = format!("{}/dir-{}", self.root, self.rng.below(TREE_WIDTH));
                pool.send(client, Request::List { prefix: &dir, limit: 0, stale: false }, TAG_REQUEST);
            }
            1 => {
                let removed = if self.rng.chance(REMOVE_PROBABILITY) { self.created[index].pop_front() } else { None };
                if let Some(key) = removed {
                    pool.send(client, Request::Delete(&key), TAG_REQUEST);
                } else {
                    let dir = format!("dir-{}", self.rng.below(TREE_WIDTH));
                    let key = self.next_name(&dir);
                    pool.send(client, Request::Create { key: &key, ephemeral: false }, TAG_REQUEST);
                    self.creating[index] = Some(key);
                }
            }
            2 => {
                let key = self.random_node();
                pool.send(client, Request::Put(&key), TAG_REQUEST);
            }
            _ if M::MULTI_WRITES => {
                let sample: Vec<(bool, String)> = (0..2)
                    .map(|_| match self.rng.chance(0.5) {
                        true => (true, self.next_name("multi")),
                        false => (false, self.random_node()),
                    })
                    .collect();
                let mut ops: Vec<MultiOp<'_>> = sample
                    .iter()
                    .map(|(is_create, key)| if *is_create { MultiOp::Create(key) } else { MultiOp::Put(key) })
                    .collect();
                if sample[0].1 == sample[1].1 {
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
        _: &mut ClientPool<T>,
        _first_client: usize,
        index: usize,
        code: i32,
        _value: i64,
    ) -> Outcome {
        if let Some(key) = self.creating[index].take()
            && matches!(code, 0 | NODE_EXISTS)
        {
            self.created[index].push_back(key);
        }
        Outcome::from_code(code)
    }
}
