//! Imitates the requests that Kubernetes sends to etcd, in the proportions of etcd's robustness
//! tests. Writes are conditional on the last seen revision. Readers send lists, watches, and
//! linearizable, historical and stale reads. A table of revisions that all clients share stands in
//! for the API server's cache. In the workload `k8s-mix`, half of the clients write and half read.
//! In `k8s-churn`, all clients write.

use quorate_base::Rng;

use super::{MixedWorkload, Outcome, TAG_REQUEST, TAG_WATCH, pick_weighted};
use crate::jobs::context::JobContext;
use crate::load::error::RunError;
use crate::load::pool::{ClientPool, ClientProtocol, REVISION_MISMATCH, Request};
use crate::types::Job;

/// The number of objects with `--scale small`. The full scale has ten times as many.
const SMALL_SCALE_OBJECTS: u64 = 1000;
const NAMESPACE_COUNT: u64 = 10;
const PAGE_SIZE: u32 = 500;

// The indexes into `OP_NAMES`. The first kind is the update.
const DELETE: usize = 1;
const CREATE: usize = 2;
const LIST: usize = 3;
const GET: usize = 4;

pub struct KubeWorkload {
    /// The relative weights of update, delete and create.
    write_weights: [u64; 3],
    has_readers: bool,
    root: String,
    rng: Rng,
    /// The last seen revision of each object, or 0 if the object does not exist.
    revisions: Vec<i64>,
    /// For each client, the object that it is writing, and whether the write is a put.
    pending_writes: Vec<Option<(usize, bool)>>,
    is_watching: Vec<bool>,
    latest_revision: i64,
}

impl KubeWorkload {
    fn namespace(&self, index: u64) -> String {
        format!("{}/registry/pods/ns-{index}", self.root)
    }

    fn key(&self, object: usize) -> String {
        format!("{}/pod-{object:06}", self.namespace(object as u64 % NAMESPACE_COUNT))
    }

    /// Returns the index of a random object that, as last seen, exists or does not exist, as
    /// `should_exist` demands. If an absent object is needed but all objects exist, adds a new one.
    fn pick_object(&mut self, should_exist: bool) -> usize {
        let count = self.revisions.len();
        let start = self.rng.below(count as u64) as usize;
        let matching_object = (start..count)
            .chain(0..start)
            .find(|object| (self.revisions[*object] > 0) == should_exist);

        if matching_object.is_none() && !should_exist {
            self.revisions.push(0);
        }
        matching_object.unwrap_or(if should_exist { start } else { count })
    }

    fn write<T: ClientProtocol>(
        &mut self,
        pool: &mut ClientPool<T>,
        client: usize,
        object: usize,
        is_put: bool,
    ) {
        let revision = self.revisions[object] as u64;
        let request = Request::CompareAndSwap { key: &self.key(object), revision, is_put };
        pool.send(client, request, TAG_REQUEST);
        self.pending_writes[client] = Some((object, is_put));
    }

    /// Sends a random list or get request. Returns its kind as an index into `OP_NAMES`.
    fn read<T: ClientProtocol>(&mut self, pool: &mut ClientPool<T>, client: usize) -> usize {
        let namespace = self.rng.below(NAMESPACE_COUNT);
        let prefix = self.namespace(namespace);
        let object = self.pick_object(true);
        let key = self.key(object);

        let sample = self.rng.below(100);
        let is_stale = sample >= 93;
        let is_list = matches!(sample, 0..80 | 93..98);

        if !is_list {
            let revision = if sample < 88 { self.latest_revision as u64 } else { 0 };
            pool.send(client, Request::Get { key: &key, revision, is_stale }, TAG_REQUEST);
            return GET;
        }

        let list = Request::List { prefix: &prefix, limit: PAGE_SIZE, is_stale };
        pool.send(client, list, TAG_REQUEST);
        // After a linearizable list, the client watches the prefix until the first change.
        if !is_stale && !self.is_watching[client] {
            self.is_watching[client] = true;
            pool.send(client, Request::WatchPrefix { key: &prefix, is_one_shot: true }, TAG_WATCH);
        }
        LIST
    }
}

impl<T: ClientProtocol> MixedWorkload<T> for KubeWorkload {
    const OP_NAMES: &'static [&'static str] = &["update", "delete", "create", "list", "get"];
    const WRITE_KIND_COUNT: usize = 3;

    fn prepare(ctx: &mut JobContext<'_, T>) -> Result<KubeWorkload, RunError> {
        let plan = ctx.plan;
        let object_count = plan.scale_up(SMALL_SCALE_OBJECTS) as usize;
        let is_churn = plan.job() == Some(Job::KubeChurn);
        let mut workload = KubeWorkload {
            write_weights: if is_churn { [0, 40, 60] } else { [90, 5, 5] },
            has_readers: !is_churn,
            root: ctx.create_root()?,
            rng: Rng::new(plan.seed()),
            revisions: vec![0; object_count],
            pending_writes: vec![None; plan.clients().conns()],
            is_watching: vec![false; plan.clients().conns()],
            latest_revision: 0,
        };
        ctx.create_keys(object_count, 1, |object| workload.key(object))?;

        // Learn each object's revision from a conditional write that is meant to fail, because the
        // failure returns the current revision.
        for object in 0..object_count {
            let request = Request::CompareAndSwap {
                key: &workload.key(object),
                revision: u32::MAX.into(),
                is_put: true,
            };
            workload.revisions[object] = ctx.query_number(0, request)?;
        }
        workload.latest_revision = workload.revisions.iter().copied().max().unwrap_or(0);
        Ok(workload)
    }

    fn send_next(&mut self, pool: &mut ClientPool<T>, client: usize) -> usize {
        if self.has_readers && client % 2 == 1 {
            return self.read(pool, client);
        }

        let kind = pick_weighted(&mut self.rng, &self.write_weights);
        let object = self.pick_object(kind != CREATE);
        self.write(pool, client, object, kind != DELETE);
        kind
    }

    fn on_done(
        &mut self,
        pool: &mut ClientPool<T>,
        client: usize,
        code: i32,
        value: i64,
    ) -> Outcome {
        let Some((object, is_put)) = self.pending_writes[client].take() else {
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
                self.write(pool, client, object, is_put);
                Outcome::Retry
            }
            _ => Outcome::Failed,
        }
    }

    fn on_watch_fired(&mut self, client: usize) {
        self.is_watching[client] = false;
    }
}
