//! Repairs a damaged range of any checkpoint for its reader.
//!
//! The checkpoint's index names the leaves and history blocks in the range. The fetcher requests
//! each damaged one from all members, including this node. Equal records have equal bytes on all
//! nodes, so a response simply replaces the damaged bytes.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_base::{Nanos, NodeId};
use quorate_tables::checkpoint::IndexedLeaf;
use quorate_tables::table::LeafRequest;
use quorate_wal::pages::Root;

use super::denial::{self, Denial};
use super::scan::Scan;
use super::{RETRY_INTERVAL, RepairServer};
use crate::message::{CheckpointOut, LoadKind, StateRequest};
use crate::reads::DamagedRange;
use crate::stage::Context;

/// The maximum number of unanswered requests for ranges. Requests for single leaves are exempt,
/// because clients may wait for them.
const PENDING_REQUESTS_MAX: usize = 32;

#[derive(Default)]
pub struct Fetcher {
    /// The repairs in progress, keyed by their read ids.
    jobs: BTreeMap<u64, Job>,
    /// The scan in progress, and the ids of the jobs that it serves.
    scan: Option<(Scan, Vec<u64>)>,
    last_request_id: u64,
    /// When a leaf last arrived. No job times out while others make progress.
    progress_at: Nanos,
    /// The leaves that other threads wait for, keyed by their read ids.
    reported_leaves: BTreeMap<u64, LeafRequest>,
    /// When to drop the failures that no thread has collected. A later reader gets a new attempt.
    forget_failures_at: Option<Nanos>,
}

struct Job {
    range: DamagedRange,
    /// When the damaged leaves became known. `None` until then.
    located_at: Option<Nanos>,
    /// The damaged leaves, keyed by the ids of their requests.
    requests: BTreeMap<u64, Request>,
}

struct Request {
    leaf: IndexedLeaf,
    send_at: Nanos,
    /// The members that do not have these records, each with its damaged copy, if any. `None` is
    /// this node.
    denials: BTreeMap<Option<NodeId>, Vec<u8>>,
    /// Whether one of these peers has an intact, but different version, and is recent enough to
    /// supply its state.
    has_other_version: bool,
}

impl DamagedRange {
    fn bytes_of(&mut self, leaf: LeafRequest) -> Option<&mut [u8]> {
        let start = usize::try_from(leaf.offset().checked_sub(self.offset)?).ok()?;
        self.bytes.get_mut(start..)?.get_mut(..leaf.leaf_ref.location.len as usize)
    }
}

impl Request {
    /// Records a member's `Denial`. Returns the records if the damaged copies so far can be merged
    /// into them, and otherwise no bytes.
    fn on_denial(&mut self, cx: &Context, from: Option<NodeId>, denial: Denial<'_>) -> Vec<u8> {
        let copy = self.denials.entry(from).or_default();
        match denial {
            Denial::Damaged(bytes) => bytes.clone_into(copy),
            Denial::OtherVersion(index) => {
                self.has_other_version |=
                    from.is_some() && index >= cx.config.volume.log_base.read();
            }
        }

        let leaf = self.leaf.leaf_request();
        let len = leaf.leaf_ref.location.len as usize;
        let copies = self.denials.values().map(Vec::as_slice).filter(|copy| copy.len() == len);
        let copies = Vec::from_iter(copies);
        denial::merge(&copies).find(|bytes| leaf.is_intact(bytes)).unwrap_or_default()
    }

    /// Whether all members have denied the request, and none has another version.
    fn is_lost(&self, peer_count: u64) -> bool {
        !self.has_other_version && self.denials.len() as u64 > peer_count
    }
}

impl Fetcher {
    /// Starts a repair for a reader on another thread.
    pub fn on_reported(&mut self, cx: &mut Context, root: Arc<Root>, leaf: LeafRequest) {
        let bytes = vec![0; leaf.leaf_ref.location.len as usize];
        let range = DamagedRange { root, offset: leaf.offset(), bytes, leaf: None };
        self.reported_leaves.insert(cx.reads.repair(range), leaf);
    }

    pub fn on_read(&mut self, cx: &mut Context, read_id: u64, bytes: &[u8]) {
        if let Some((scan, _)) = &mut self.scan {
            scan.on_read(cx, read_id, bytes);
        }

        if let Some(leaf) = self.reported_leaves.remove(&read_id) {
            let is_lost = cx.reads.lost_offsets.contains(&leaf.offset());
            cx.config.volume.damage().end_report(leaf, leaf.is_intact(bytes), is_lost);
            self.forget_failures_at = Some(cx.now.plus(Nanos::from_millis(1_000)));
        }
    }

    /// Handles a member's response, which has the records or a `Denial`.
    pub fn on_response(
        &mut self,
        cx: &mut Context,
        from: Option<NodeId>,
        request_id: u64,
        mut bytes: Vec<u8>,
    ) {
        let Some(job) = self.jobs.values_mut().find(|job| job.requests.contains_key(&request_id))
        else {
            return;
        };
        let request = job.requests.get_mut(&request_id).expect("found above");
        let leaf = request.leaf.leaf_request();

        if !leaf.is_intact(&bytes) {
            bytes = request.on_denial(cx, from, Denial::decode(&bytes));
        }
        if request.has_other_version || !bytes.is_empty() {
            cx.reads.lost_offsets.remove(&leaf.offset());
        }

        if bytes.is_empty() {
            if request.is_lost(cx.config.volume.peer_count.read()) {
                cx.reads.lost_offsets.insert(leaf.offset());
                if let Some(first_entry) = request.leaf.first_history_entry() {
                    cx.send_to_apply(StateRequest::HistoryBlockLost(first_entry));
                }
            }
            return;
        }

        job.requests.remove(&request_id);
        job.range.bytes_of(leaf).expect("the leaf is in the range").copy_from_slice(&bytes);
        self.progress_at = cx.now;

        if let Some(suppressed) = cx.throttle("repaired") {
            tracing::info!(from = from.map(|id| id.0), suppressed, "a damaged page was repaired");
        }
        cx.config.volume.checkpoints.repaired_leaves.add(1);
        cx.config.volume.damage().add_repaired(leaf, bytes);
    }

    /// Does a bounded amount of work, and returns the time of the next poll. During a `load`, the
    /// node has nothing to serve, so it waits for a peer to connect before it gives up.
    pub fn poll(
        &mut self,
        cx: &mut Context,
        server: &mut RepairServer,
        load: Option<LoadKind>,
    ) -> Nanos {
        self.start_jobs(cx);
        for (request_id, bytes) in std::mem::take(&mut server.local_responses) {
            self.on_response(cx, None, request_id, bytes);
        }

        if self.forget_failures_at.take_if(|time| *time <= cx.now).is_some() {
            cx.config.volume.damage().failed.clear();
        }
        if self.jobs.is_empty() {
            return self.forget_failures_at.unwrap_or(Nanos::MAX);
        }

        let scan_at = self.poll_scan(cx);
        let peer_count = cx.config.volume.peer_count.read();
        if let Some(kind) = load {
            self.wait_for_peers(cx, kind, peer_count);
        }
        self.end_jobs(cx, peer_count);
        self.send_requests(cx, server);

        scan_at.min(cx.now.plus(RETRY_INTERVAL))
    }

    fn start_jobs(&mut self, cx: &mut Context) {
        for (id, range) in std::mem::take(&mut cx.reads.repairs) {
            let leaf = range.leaf.clone();
            let located_at = leaf.is_some().then_some(cx.now);
            self.jobs.insert(id, Job { range, located_at, requests: BTreeMap::new() });

            if let Some(leaf) = leaf {
                self.add_request(cx, id, leaf);
            }
        }
    }

    /// Keeps the jobs of a load from timing out while a peer may still help.
    fn wait_for_peers(&mut self, cx: &mut Context, load: LoadKind, peer_count: u64) {
        // A silent peer may have the last copy. If no other peer can help, the node waits for it.
        let mut requests = self.jobs.values().flat_map(|job| job.requests.values());
        let awaits_last_copy = load == LoadKind::LastResort
            && requests.any(|request| {
                !request.has_other_version && request.denials.keys().any(Option::is_some)
            });
        if awaits_last_copy && let Some(suppressed) = cx.throttle("last copy") {
            tracing::warn!(
                suppressed,
                "a page is damaged on all members that have responded; waiting for the others"
            );
        }

        let is_isolated = peer_count > 0 && cx.config.volume.connected_peer_count.read() == 0;
        if awaits_last_copy || is_isolated {
            self.progress_at = cx.now;
        }
    }

    /// Drops the requests that all members have denied. Completes the jobs that then have no
    /// requests, or have timed out.
    fn end_jobs(&mut self, cx: &mut Context, peer_count: u64) {
        let now = cx.now;
        let timeout = cx.config.limits.repair_timeout;
        let has_ended = |_: &u64, job: &mut Job| {
            job.requests.retain(|_, request| request.denials.len() as u64 <= peer_count);
            job.located_at.is_some_and(|time| {
                job.requests.is_empty() || now > time.max(self.progress_at).plus(timeout)
            })
        };

        for (id, job) in self.jobs.extract_if(.., has_ended) {
            cx.reads.complete(id, job.range.bytes);
        }
    }

    /// Looks for the damaged leaves of the new jobs. One scan serves all jobs of a checkpoint.
    fn poll_scan(&mut self, cx: &mut Context) -> Nanos {
        let new_jobs = self.jobs.iter().filter(|(_, job)| job.located_at.is_none());
        let Some((_, Job { range: DamagedRange { root, .. }, .. })) = new_jobs.clone().next()
        else {
            return Nanos::MAX;
        };
        let (mut scan, ids) = self.scan.take().unwrap_or_else(|| {
            let ids =
                new_jobs.filter(|(_, job)| Arc::ptr_eq(&job.range.root, root)).map(|(id, _)| *id);
            (Scan::new(root.clone()), ids.collect())
        });

        let mut jobs = Vec::from_iter(self.jobs.iter_mut().filter(|(id, _)| ids.contains(id)));
        let mut found = Vec::new();
        let poll_at = scan.poll(cx, |leaf, summaries| {
            let request = leaf.leaf_request();
            for (id, job) in &mut jobs {
                if job.range.bytes_of(request).is_some_and(|bytes| !request.is_intact(bytes)) {
                    found.push((**id, leaf.clone(), leaf.rebuild(summaries)));
                }
            }
        });
        match poll_at {
            Some(_) => self.scan = Some((scan, ids)),
            None => jobs.iter_mut().for_each(|(_, job)| job.located_at = Some(cx.now)),
        }

        for (id, leaf, copy) in found {
            if let Some(bytes) = copy {
                tracing::warn!(
                    "a damaged page was repaired with its copy in the index; check the disk"
                );
                cx.config.volume.damage().add_repaired(leaf.leaf_request(), bytes);
            }
            self.add_request(cx, id, leaf);
        }
        poll_at.unwrap_or(cx.now)
    }

    fn add_request(&mut self, cx: &mut Context, job_id: u64, leaf: IndexedLeaf) {
        let job = self.jobs.get_mut(&job_id).expect("the job is in progress");
        let request = leaf.leaf_request();
        if job.range.leaf.is_none() {
            let len = request.leaf_ref.location.len as usize;
            cx.reads.on_damage(&job.range.root, leaf.offset(), len);
        }

        if let Some(bytes) = cx.config.volume.damage().find_repaired(request) {
            job.range.bytes_of(request).expect("the leaf is in the range").copy_from_slice(&bytes);
            return;
        }

        if let Some(suppressed) = cx.throttle("damaged page") {
            let key = leaf.first_key().escape_ascii().take(200).map(char::from).collect::<String>();
            let message = "the page that begins with this key is damaged; requesting it from the \
                peers. Check the disk";
            tracing::error!(key, suppressed, "{message}");
        }

        self.last_request_id += 1;
        let request =
            Request { leaf, send_at: cx.now, denials: BTreeMap::new(), has_other_version: false };
        job.requests.insert(self.last_request_id, request);
    }

    fn send_requests(&mut self, cx: &mut Context, server: &mut RepairServer) {
        let mut pending_count = 0;
        for job in self.jobs.values_mut() {
            let mut limit = 1;
            if job.range.leaf.is_none() {
                limit = PENDING_REQUESTS_MAX.saturating_sub(pending_count);
                pending_count += job.requests.len();
            }

            // Back off, because each request may make a peer scan its checkpoints.
            let age =
                job.located_at.map_or(Nanos(0), |time| cx.now.since(time.max(self.progress_at)));
            let retry_at = cx.now.plus(RETRY_INTERVAL.max(Nanos(age.0 / 2)));

            for (&id, request) in job.requests.iter_mut().take(limit) {
                if request.send_at > cx.now {
                    continue;
                }

                request.send_at = retry_at;
                let bytes = request.leaf.repair_request();
                if !request.denials.contains_key(&None) {
                    server.on_request(None, id, &bytes);
                }
                cx.send_to_order(CheckpointOut::LeafRequest { id, request: bytes });
            }
        }
    }
}
