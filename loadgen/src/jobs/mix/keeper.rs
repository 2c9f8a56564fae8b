//! ClickHouse's keeper-bench, a mix of list, create, set and multi requests. Four out of five
//! create requests are replaced by the removal of an older znode. The initial tree has ten leaves,
//! and ten directories with ten znodes each. Multi requests create their znodes in a directory that
//! is never listed.

use std::collections::VecDeque;

use quorate_base::Rng;

use super::{MixedWorkload, Outcome, TAG_REQUEST, pick_weighted};
use crate::clock::unique_run_id;
use crate::jobs::context::{JobContext, NODE_EXISTS};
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

// The indexes into `OP_NAMES` and `Profile::weights`. The last kind is the multi request.
const LIST: usize = 0;
const CREATE: usize = 1;
const SET: usize = 2;

/// A write within a multi request.
#[derive(PartialEq)]
enum Write {
    Create(String),
    Put(String),
}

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
    fn random_dir(&mut self) -> String {
        format!("{}/dir-{}", self.root, self.rng.below(TREE_WIDTH))
    }

    fn random_node(&mut self) -> String {
        let dir = self.random_dir();
        format!("{dir}/node-{}", self.rng.below(TREE_WIDTH))
    }

    fn new_key_in(&mut self, dir: &str) -> String {
        self.next_id += 1;
        format!("{dir}/{:0width$}", self.next_id, width = self.profile.name_len)
    }

    fn create_or_remove<T: ClientProtocol>(&mut self, pool: &mut ClientPool<T>, client: usize) {
        if self.rng.chance(REMOVE_PROBABILITY)
            && let Some(key) = self.created_keys[client].pop_front()
        {
            return pool.send(client, Request::Delete(&key), TAG_REQUEST);
        }

        let dir = self.random_dir();
        let key = self.new_key_in(&dir);
        pool.send(client, Request::create(&key), TAG_REQUEST);
        self.pending_creates[client] = Some(key);
    }

    fn random_write(&mut self) -> Write {
        if self.rng.chance(0.5) {
            Write::Create(self.new_key_in(&format!("{}/multi", self.root)))
        } else {
            Write::Put(self.random_node())
        }
    }

    fn write_multi<T: ClientProtocol>(&mut self, pool: &mut ClientPool<T>, client: usize) {
        let mut writes = vec![self.random_write(), self.random_write()];
        writes.dedup(); // etcd and Consul reject duplicate keys in a transaction.

        let ops = Vec::from_iter(writes.iter().map(|write| match write {
            Write::Create(key) => MultiOp::Create(key),
            Write::Put(key) => MultiOp::Put(key),
        }));
        pool.send(client, Request::Multi(&ops), TAG_REQUEST);
    }

    fn read_multi<T: ClientProtocol>(&mut self, pool: &mut ClientPool<T>, client: usize) {
        let keys = Vec::from_iter((0..GETS_PER_MULTI).map(|_| self.random_node()));
        let ops = Vec::from_iter(keys.iter().map(|key| MultiOp::Get(key)));
        pool.send(client, Request::Multi(&ops), TAG_REQUEST);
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
            ctx.call(0, Request::create(key), "create the tree")?;
        }

        Ok(KeeperWorkload {
            profile: if ctx.plan.job() == Some(Job::KeeperWrite) {
                WRITE_HEAVY
            } else {
                READ_HEAVY
            },
            root,
            rng: Rng::new(ctx.plan.seed()),
            next_id: 0,
            created_keys: vec![VecDeque::new(); ctx.plan.clients().conns()],
            pending_creates: vec![None; ctx.plan.clients().conns()],
        })
    }

    fn send_next(&mut self, pool: &mut ClientPool<T>, client: usize) -> usize {
        let kind = pick_weighted(&mut self.rng, &self.profile.weights);
        match kind {
            LIST => {
                let request =
                    Request::List { prefix: &self.random_dir(), limit: 0, is_stale: false };
                pool.send(client, request, TAG_REQUEST);
            }
            CREATE => self.create_or_remove(pool, client),
            SET => pool.send(client, Request::Put(&self.random_node()), TAG_REQUEST),
            _ if self.profile.has_write_multis => self.write_multi(pool, client),
            _ => self.read_multi(pool, client),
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
