//! Passes the jobs of an edge's sessions to the workers, and delivers their results.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use quorate_api::WeakView;
use quorate_api::door::{INTERNAL_SLOT, ReadResult, RevokedViews};
use quorate_base::meter::{CancelFlag, Rate};

use super::clients::Clients;
use super::connections::Connections;
use crate::account::DEFAULT_LIMIT;
use crate::workers::{Caller, Workers};

pub struct Jobs {
    workers: Arc<Workers>,
    /// This edge's position among the edges that share `workers`.
    edge_index: usize,
    pending: BTreeMap<Caller, PendingJob>,
    /// The number of connections that had closed when the edge last looked for their jobs.
    closed_count: u64,
}

struct PendingJob {
    cancel: CancelFlag,
    view: Option<WeakView>,
}

impl Default for Jobs {
    fn default() -> Jobs {
        Jobs::new(Arc::new(Workers::new(DEFAULT_LIMIT, 1)), 0)
    }
}

impl Jobs {
    pub fn new(workers: Arc<Workers>, edge_index: usize) -> Jobs {
        Jobs { workers, edge_index, pending: BTreeMap::new(), closed_count: 0 }
    }

    pub fn workers(&self) -> &Arc<Workers> {
        &self.workers
    }

    /// Whether `deliver` has anything to do.
    #[inline]
    pub fn has_work(&self) -> bool {
        !self.pending.is_empty()
            && (self.workers.has_completions(self.edge_index) || !self.workers.is_attached())
    }

    /// Delivers results for the length of one slice.
    pub fn deliver(&mut self, clients: &mut Clients) {
        if !self.has_work() {
            return;
        }
        if !self.workers.is_attached() {
            self.workers.run_next();
        }

        let work_limit = clients.connections.work.new_limit();
        while !clients.connections.work.has_reached(work_limit)
            && let Some(completion) = self.workers.take_completion(self.edge_index)
        {
            self.pending.remove(&completion.caller);
            let result = completion.output.as_ref().map_or(ReadResult::Exhausted, ReadResult::Job);
            clients.complete_metered_read(completion.caller.tag, result, completion.cost);
        }
    }

    /// Submits the jobs that the sessions have issued, and cancels those of closed connections.
    pub fn submit(&mut self, connections: &mut Connections) {
        for (tag, job) in std::mem::take(&mut connections.pending.jobs) {
            let conn = connections.pending.reads.requester(tag).conn;
            let remote_ip = connections.table().get(conn).map(|connection| connection.remote_ip());
            let address = job.address().or(remote_ip).unwrap_or(Ipv4Addr::UNSPECIFIED.into());

            let caller = Caller { edge_index: self.edge_index, conn, tag };
            let cancel = job.cancel_flag().clone();
            self.pending.insert(caller, PendingJob { cancel, view: job.view().cloned() });
            self.workers.submit(address, caller, job);
        }

        if !self.pending.is_empty() {
            self.cancel_abandoned(connections);
        }
    }

    fn cancel_abandoned(&mut self, connections: &mut Connections) {
        let table = connections.table();
        let closed_count = connections.counters.accepted.read() - table.open_count() as u64;
        if std::mem::replace(&mut self.closed_count, closed_count) == closed_count {
            return;
        }

        self.cancel_if(|caller, _| {
            caller.conn.slot != INTERNAL_SLOT && table.get(caller.conn).is_none()
        });
        connections.work.add(Rate::ITEM.cost(self.pending.len()));
    }

    pub fn on_revoked(&self, revoked: &RevokedViews) {
        self.cancel_if(|_, job| job.view.as_ref().is_some_and(|view| revoked.contains_weak(view)));
    }

    fn cancel_if(&self, is_selected: impl Fn(&Caller, &PendingJob) -> bool) {
        let mut has_cancelled = false;
        for (caller, job) in &self.pending {
            // A job that its guard has cancelled may still be queued, and keep its view.
            if is_selected(caller, job) {
                job.cancel.cancel();
                has_cancelled = true;
            }
        }

        if has_cancelled {
            self.workers.remove_cancelled(self.edge_index);
        }
    }
}
