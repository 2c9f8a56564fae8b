//! Models the requests that Kubernetes sends to etcd, with the weights of etcd's robustness tests. The mix contains writes
//! conditional on the last seen revision, lists, watches, and linearizable, historical and stale reads. A shared table of
//! revisions models the API server's cache. If the profile has reads, half of the clients write and half read.

use std::marker::PhantomData;

use quorate_base::Rng;

use super::{MixedWorkload, Outcome, TAG_REQUEST, TAG_WATCH};
use crate::jobs::JobContext;
use crate::load::error::RunError;
use crate::load::pool::{ClientPool, ClientProtocol, REVISION_MISMATCH, Request};

/// The number of objects at small scale. Full scale uses 10,000.
const OBJECTS: u64 = 1000;
const NAMESPACES: u64 = 10;
const PAGE_SIZE: u32 = 500;

/// The request mix of a Kubernetes workload.
pub trait TrafficProfile {
    /// The relative weights of update, delete and create.
    const WRITE_WEIGHTS: [u64; 3];
    /// Whether half of the clients read.
    const HAS_READS: bool;
}

pub struct KubeWorkload<W> {
    root: String,
    rng: Rng,
    /// The last seen revision of each object, or 0 if the object does not exist.
    revisions: Vec<i64>,
    /// For each client, the object that it is writing, and whether the write is a put.
    pending_writes: Vec<Option<(usize, bool)>>,
    watching: Vec<bool>,
    latest_revision: i64,
    traffic: PhantomData<W>,
}

impl<W: TrafficProfile> KubeWorkload<W> {
    fn namespace(&self, index: u64) -> String {
        format!("{}/registry/pods/ns-{index}", self.root)
    }

    fn key(&self, object: usize) -> String {
        format!("{}/pod-{object:06}", self.namespace(object as u64 % NAMESPACES))
    }

    /// Picks a random object whose last seen state matches `exists`. Adds a new object if an absent one is wanted but all exist.
    fn pick_object(&mut self, exists: bool) -> usize {
        let count = self.revisions.len();
        let start = self.rng.below(count as u64) as usize;
        let found = (start..count).chain(0..start).find(|object| (self.revisions[*object] > 0) == exists);
        if found.is_none() && !exists {
            self.revisions.push(0);
        }
        found.unwrap_or(if exists { start } else { count })
    }

    fn write<T: ClientProtocol>(
        &mut self,
        pool: &mut ClientPool<T>,
        client: usize,
        index: usize,
        object: usize,
        is_put: bool,
    ) {
        let revision = self.revisions[object] as u64;
        pool.send(client, Request::CompareAndSwap { key: &self.key(object), revision, is_put }, TAG_REQUEST);
        self.pending_writes[index] = Some((object, is_put));
    }

    fn read<T: ClientProtocol>(&mut self, pool: &mut ClientPool<T>, client: usize, index: usize) -> usize {
        let namespace = self.rng.below(NAMESPACES);
        let prefix = self.namespace(namespace);
        let object = self.pick_object(true);
        let key = self.key(object);
        let sample = self.rng.below(100);
        let stale = matches!(sample, 93..);
        match sample {
            0..80 | 93..98 => {
                pool.send(client, Request::List { prefix: &prefix, limit: PAGE_SIZE, stale }, TAG_REQUEST);
                // After a list the client keeps a watch until it fires.
                if !stale && !std::mem::replace(&mut self.watching[index], true) {
                    pool.send(client, Request::WatchPrefix { key: &prefix, once: true }, TAG_WATCH);
                }
                3
            }
            80..88 => {
                pool.send(
                    client,
                    Request::Get { key: &key, revision: self.latest_revision as u64, stale: false },
                    TAG_REQUEST,
                );
                4
            }
            _ => {
                pool.send(client, Request::Get { key: &key, revision: 0, stale }, TAG_REQUEST);
                4
            }
        }
    }
}

impl<T: ClientProtocol, W: TrafficProfile> MixedWorkload<T> for KubeWorkload<W> {
    const OP_NAMES: &'static [&'static str] = &["update", "delete", "create", "list", "get"];
    const WRITE_KINDS: usize = 3;

    fn prepare(ctx: &mut JobContext<'_, T>, first_client: usize) -> Result<KubeWorkload<W>, RunError> {
        let plan = ctx.plan;
        let root = ctx.create_root(first_client)?;
        let objects = plan.scale_up(OBJECTS) as usize;
        let mut kube = KubeWorkload {
            root,
            rng: Rng::new(plan.seed),
            revisions: vec![0; objects],
            pending_writes: vec![None; plan.conns],
            watching: vec![false; plan.conns],
            latest_revision: 0,
            traffic: PhantomData,
        };
        let keys: Vec<String> = (0..objects).map(|object| kube.key(object)).collect();
        ctx.create_keys(first_client, objects, |index| keys[index].clone())?;
        // Learn each object's revision from a conditional write that is meant to fail, because the failure returns the current
        // revision.
        for (object, key) in keys.iter().enumerate() {
            kube.revisions[object] = ctx.query_number(
                first_client,
                Request::CompareAndSwap { key, revision: u64::from(u32::MAX), is_put: true },
            )?;
        }
        kube.latest_revision = kube.revisions.iter().copied().max().unwrap_or(0);
        Ok(kube)
    }

    fn send_next(&mut self, pool: &mut ClientPool<T>, first_client: usize, index: usize) -> usize {
        if W::HAS_READS && index % 2 == 1 {
            return self.read(pool, first_client + index, index);
        }
        let [update, delete, _] = W::WRITE_WEIGHTS;
        let sample = self.rng.below(W::WRITE_WEIGHTS.iter().sum());
        let kind = if sample < update { 0 } else { 1 + usize::from(sample >= update + delete) };
        let object = self.pick_object(kind != 2);
        self.write(pool, first_client + index, index, object, kind != 1);
        kind
    }

    fn on_done(
        &mut self,
        pool: &mut ClientPool<T>,
        first_client: usize,
        index: usize,
        code: i32,
        value: i64,
    ) -> Outcome {
        let Some((object, is_put)) = self.pending_writes[index].take() else {
            return Outcome::from_code(code);
        };
        match code {
            0 => {
                self.revisions[object] = if is_put { value } else { 0 };
                self.latest_revision = self.latest_revision.max(value);
                Outcome::Done
            }
            REVISION_MISMATCH => {
                self.revisions[object] = value;
                self.write(pool, first_client + index, index, object, is_put);
                Outcome::Retry
            }
            _ => Outcome::Failed,
        }
    }

    fn on_watch_fired(&mut self, index: usize) {
        self.watching[index] = false;
    }
}
