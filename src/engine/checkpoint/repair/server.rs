//! Answers requests for the records of damaged leaves.
//!
//! The newest checkpoint is tried first, because that needs no help from the apply stage. The
//! current state is tried next, and then the other checkpoints on this disk. A node therefore also
//! helps while it loads its state, or after that load has failed.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_base::{Nanos, NodeId};
use quorate_tables::checkpoint::{RepairRequest, RepairResponder, RepairSource};
use quorate_wal::pages::Root;

use super::denial::Denial;
use super::scan::Scan;
use crate::checkpointer::Checkpointer;
use crate::message::{CheckpointOut, StateRequest};
use crate::reads::ReadScheduler;
use crate::stage::Context;

/// Further requests of a member are dropped while this many are unanswered. The member repeats
/// them.
const JOBS_PER_MEMBER_MAX: usize = 64;
/// Only the oldest requests are worked on. This bounds the memory, because each may read two of the
/// largest leaves.
const RUNNING_JOBS_MAX: usize = 4;

#[derive(Default)]
pub struct RepairServer {
    jobs: BTreeMap<u64, Job>,
    last_job_id: u64,
    scan: Option<Scan>,
    /// The responses to this node's own requests. The `Fetcher` drains this list.
    pub local_responses: Vec<(u64, Vec<u8>)>,
}

struct Job {
    /// `None` for a request of this node.
    peer: Option<NodeId>,
    request_id: u64,
    request: RepairRequest,
    has_asked_apply: bool,
    /// Whether this node's newest version of the records is damaged. `None` until a version is
    /// found.
    is_damaged: Option<bool>,
    damaged_copy: Vec<u8>,
    /// Whether a scan has found a readable index.
    has_index: bool,
    /// The checkpoints that remain to be scanned. The last one is next.
    roots: Vec<Arc<Root>>,
    phase: Phase,
}

enum Phase {
    New,
    AwaitingApply,
    AwaitingScan,
    Scanning(RepairSource),
    /// There is no scheduler if the node has no checkpoint. No leaf is evicted then.
    Reading(Box<RepairResponder>, Option<ReadScheduler>),
    /// The records, or a `Denial`.
    Done(Vec<u8>),
}

impl Job {
    fn read(&mut self, source: RepairSource, root: Option<Arc<Root>>) {
        let responder = Box::new(RepairResponder::new(&self.request, source));
        self.phase = Phase::Reading(responder, root.map(ReadScheduler::new));
    }

    /// Tries the newest checkpoint, and notes the other checkpoints for later attempts.
    fn begin(&mut self, cx: &Context, checkpointer: &Checkpointer) {
        // The index in memory equals the one on disk, unless it is being built or updated.
        let is_current = !checkpointer.index.is_merging() && checkpointer.active_index().is_none();
        let indexed_root = checkpointer.root.as_ref().filter(|_| is_current);
        let needs_scan =
            |root: &Arc<Root>| indexed_root.is_none_or(|other| !Arc::ptr_eq(root, other));
        self.roots = cx.pages.roots().filter(needs_scan).collect();

        let source = self.request.find_in_checkpoint(&checkpointer.index);
        self.read(source, checkpointer.root.clone());
    }

    /// Returns true if an attempt has ended.
    fn poll(&mut self, id: u64, cx: &mut Context, checkpointer: &Checkpointer) -> bool {
        if let Phase::New = self.phase {
            self.begin(cx, checkpointer);
        }

        let Phase::Reading(responder, reads) = &mut self.phase else { return false };
        if let Some(reads) = reads.as_mut().filter(|_| !responder.is_ready()) {
            reads.start_reads(&mut **responder, &mut cx.reads);
            return false;
        }

        if self.has_asked_apply && responder.has_source() {
            self.is_damaged.get_or_insert(!responder.damaged_locations.is_empty());
        }
        if let Some(reads) = reads.as_ref().filter(|_| self.peer.is_some()) {
            for location in &responder.damaged_locations {
                cx.reads.on_damage(&reads.root, location.offset, location.len as usize);
            }
        }
        if let Some(bytes) = responder.damaged_copy.take() {
            self.damaged_copy = bytes;
        }

        self.phase = match responder.response(&self.request) {
            Some(bytes) => Phase::Done(bytes),
            None => self.next_attempt(id, cx, checkpointer),
        };
        true
    }

    /// Chooses where to look after a failed attempt, or denies the request.
    fn next_attempt(&mut self, id: u64, cx: &mut Context, checkpointer: &Checkpointer) -> Phase {
        if !self.has_asked_apply {
            self.has_asked_apply = true;
            cx.send_to_apply(StateRequest::Find(id, self.request.clone()));
            return Phase::AwaitingApply;
        }
        if !self.roots.is_empty() {
            return Phase::AwaitingScan;
        }
        if self.is_damaged == Some(true) {
            return Phase::Done(Denial::Damaged(&self.damaged_copy).encode());
        }

        let volume = &cx.config.volume;
        let can_load = self.has_index || checkpointer.root.is_some() || volume.log_base.read() == 0;
        let reachable_index = if can_load { volume.reachable_index.read() } else { 0 };
        Phase::Done(Denial::OtherVersion(reachable_index).encode())
    }
}

impl RepairServer {
    pub fn on_request(&mut self, peer: Option<NodeId>, request_id: u64, request: &[u8]) {
        let mut jobs = self.jobs.values().filter(|job| job.peer == peer);
        let is_accepted = jobs.clone().count() < JOBS_PER_MEMBER_MAX
            && jobs.all(|job| job.request_id != request_id);

        if let Some(request) = RepairRequest::decode(request).filter(|_| is_accepted) {
            self.last_job_id += 1;
            let job = Job {
                peer,
                request_id,
                request,
                has_asked_apply: false,
                is_damaged: None,
                damaged_copy: Vec::new(),
                has_index: false,
                roots: Vec::new(),
                phase: Phase::New,
            };
            self.jobs.insert(self.last_job_id, job);
        }
    }

    /// Handles the apply stage's response. Its leaves are verified, so they may belong to a state
    /// that has since been replaced.
    pub fn on_found(&mut self, job_id: u64, source: RepairSource, checkpointer: &Checkpointer) {
        self.jobs
            .get_mut(&job_id)
            .expect("a job waits for the apply stage")
            .read(source, checkpointer.root.clone());
    }

    pub fn on_read(&mut self, cx: &mut Context, read_id: u64, bytes: &[u8]) {
        if let Some(scan) = &mut self.scan {
            scan.on_read(cx, read_id, bytes);
        }

        for job in self.jobs.values_mut() {
            if let Phase::Reading(responder, Some(reads)) = &mut job.phase {
                reads
                    .on_read(&mut **responder, &mut cx.reads, read_id, bytes)
                    .expect("a responder skips damaged leaves");
            }
        }
    }

    /// Returns the time of the next poll.
    pub fn poll(&mut self, cx: &mut Context, checkpointer: &Checkpointer) -> Nanos {
        let running_jobs = self
            .jobs
            .iter_mut()
            .filter(|(_, job)| !matches!(job.phase, Phase::AwaitingScan | Phase::Scanning(_)));
        let mut has_progress = false;
        for (id, job) in running_jobs.take(RUNNING_JOBS_MAX) {
            has_progress |= job.poll(*id, cx, checkpointer);
        }

        self.send_responses(cx);
        let scan_at = self.poll_scan(cx);
        if has_progress { cx.now } else { scan_at }
    }

    /// Answers and removes the jobs that are done.
    fn send_responses(&mut self, cx: &mut Context) {
        self.jobs.retain(|_, job| {
            let Phase::Done(bytes) = &mut job.phase else { return true };

            let id = job.request_id;
            let bytes = std::mem::take(bytes);
            match job.peer {
                Some(to) => cx.send_to_order(CheckpointOut::LeafResponse { to, id, bytes }),
                None => self.local_responses.push((id, bytes)),
            }
            false
        });
    }

    /// Scans one checkpoint for all jobs that need it.
    fn poll_scan(&mut self, cx: &mut Context) -> Nanos {
        if self.scan.is_none() {
            self.scan = self.begin_scan();
        }
        let Some(scan) = &mut self.scan else { return Nanos::MAX };

        let poll_at = scan.poll(cx, |leaf, _| {
            for job in self.jobs.values_mut() {
                if let Phase::Scanning(source) = &mut job.phase {
                    job.request.find_in_scan(leaf, source);
                }
            }
        });

        poll_at.unwrap_or_else(|| {
            self.end_scan();
            cx.now
        })
    }

    /// Starts on the checkpoint that the oldest waiting job needs next.
    fn begin_scan(&mut self) -> Option<Scan> {
        let is_waiting = |job: &&mut Job| matches!(job.phase, Phase::AwaitingScan);
        let mut waiting_jobs = self.jobs.values_mut().filter(is_waiting).peekable();
        let root = waiting_jobs.peek()?.roots.last()?.clone();

        for job in waiting_jobs {
            if job.roots.last().is_some_and(|other| Arc::ptr_eq(&root, other)) {
                job.phase = Phase::Scanning(RepairSource::default());
            }
        }
        Some(Scan::new(root))
    }

    /// Lets the scan's jobs read the leaves that it has found.
    fn end_scan(&mut self) {
        let has_index = self.scan.take().is_some_and(|scan| !scan.has_failed());

        for job in self.jobs.values_mut() {
            if let Phase::Scanning(source) = &mut job.phase {
                let source = std::mem::take(source);
                let root = job.roots.pop();
                job.has_index |= has_index;
                job.read(source, root);
            }
        }
    }
}
