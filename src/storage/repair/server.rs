//! Answers the peers' requests for leaves that are damaged on their disks.
//!
//! The newest checkpoint is tried first, because that needs no help from the apply stage. The current state is tried next.

use std::collections::BTreeMap;

use quorate_base::{Nanos, NodeId};
use quorate_state::checkpoint::{FoundLeaves, RepairRequest, RepairResponder};

use crate::checkpointer::Checkpointer;
use crate::message::{StateRequest, StorageOut};
use crate::reads::ReadScheduler;
use crate::stage::Context;

/// Further requests are dropped while this many are unanswered. The peer repeats them.
const JOBS_MAX: usize = 128;
/// Only the oldest requests are worked on. This bounds the memory, because each may read two of the largest leaves.
const RUNNING_JOBS_MAX: usize = 4;

#[derive(Default)]
pub struct RepairServer {
    jobs: BTreeMap<u64, Job>,
    last_job_id: u64,
}

struct Job {
    peer: NodeId,
    offset: u64,
    request: RepairRequest,
    /// Whether the checkpoint had other records, so that the apply stage was asked.
    has_asked_apply: bool,
    attempt: Option<Attempt>,
}

struct Attempt {
    responder: RepairResponder,
    /// `None` if the node has no checkpoint. No leaf is evicted then.
    reads: Option<ReadScheduler>,
}

impl Job {
    fn start_attempt(&mut self, found: FoundLeaves, checkpointer: &Checkpointer) {
        let (responder, reads) =
            (RepairResponder::new(&self.request, found), checkpointer.root.clone().map(ReadScheduler::new));
        self.attempt = (responder.is_ready() || reads.is_some()).then_some(Attempt { responder, reads });
    }

    /// Returns true if the job has ended.
    fn poll(&mut self, id: u64, cx: &mut Context, checkpointer: &Checkpointer) -> bool {
        if self.attempt.is_none() && !self.has_asked_apply {
            self.start_attempt(self.request.find_in_checkpoint(&checkpointer.index), checkpointer);
        }
        if let Some(Attempt { responder, reads }) = &mut self.attempt {
            reads.iter_mut().for_each(|reads| reads.start_reads(responder, &mut cx.reads));
            if !responder.is_ready() {
                return false;
            }
            match responder.response(&self.request) {
                Some(bytes) => cx.send_to_order(StorageOut::LeafResponse { to: self.peer, offset: self.offset, bytes }),
                None if self.has_asked_apply => {}
                None => self.attempt = None,
            }
        }
        if self.attempt.is_none() && !std::mem::replace(&mut self.has_asked_apply, true) {
            cx.send_to_apply(StateRequest::Find(id, self.request.clone()));
        }
        self.attempt.is_some()
    }
}

impl RepairServer {
    pub fn on_request(&mut self, peer: NodeId, offset: u64, request: &[u8]) {
        let is_new = !self.jobs.values().any(|job| (job.peer, job.offset) == (peer, offset));
        if let Some(request) = RepairRequest::decode(request).filter(|_| is_new && self.jobs.len() < JOBS_MAX) {
            self.last_job_id += 1;
            self.jobs.insert(self.last_job_id, Job { peer, offset, request, has_asked_apply: false, attempt: None });
        }
    }

    pub fn on_found(&mut self, job_id: u64, found: FoundLeaves, checkpointer: &Checkpointer) {
        if let Some(job) = self.jobs.get_mut(&job_id) {
            job.start_attempt(found, checkpointer);
        }
    }

    pub fn on_read(&mut self, read_id: u64, bytes: &[u8]) {
        for job in self.jobs.values_mut() {
            if let Some(Attempt { responder, reads: Some(reads) }) = &mut job.attempt {
                reads.on_read(responder, read_id, bytes).expect("a responder skips damaged leaves");
            }
        }
    }

    /// Returns the time of the next poll.
    pub fn poll(&mut self, cx: &mut Context, checkpointer: &Checkpointer) -> Nanos {
        let end = self.jobs.keys().nth(RUNNING_JOBS_MAX).copied().unwrap_or(u64::MAX);
        let ended_count = self.jobs.extract_if(..end, |id, job| job.poll(*id, cx, checkpointer)).count();
        if ended_count > 0 { cx.now } else { Nanos::MAX }
    }
}
