//! Runs an `IndexScan` of any checkpoint on this disk.

use std::sync::Arc;

use quorate_base::Nanos;
use quorate_tables::checkpoint::{IndexScan, IndexedLeaf};
use quorate_wal::pages::Root;

use crate::reads::ReadScheduler;
use crate::stage::Context;

pub struct Scan {
    /// `None` if the index is unreadable.
    task: Option<IndexScan>,
    reads: ReadScheduler,
}

impl Scan {
    pub fn new(root: Arc<Root>) -> Scan {
        Scan { task: IndexScan::new(&root.manifest).ok(), reads: ReadScheduler::new(root) }
    }

    pub fn on_read(&mut self, cx: &mut Context, read_id: u64, bytes: &[u8]) {
        self.task.take_if(|task| self.reads.on_read(task, &mut cx.reads, read_id, bytes).is_err());
    }

    pub fn has_failed(&self) -> bool {
        self.task.is_none()
    }

    /// Visits the next entries. Returns the time of the next poll, or `None` if the scan has ended
    /// or failed.
    pub fn poll(
        &mut self,
        cx: &mut Context,
        visit: impl FnMut(&IndexedLeaf, &[u8]),
    ) -> Option<Nanos> {
        let task = self.task.as_mut()?;
        if task.step(visit) != Ok(false) {
            return None;
        }

        self.reads.start_reads(task, &mut cx.reads);
        Some(if task.has_work() { cx.now } else { Nanos::MAX })
    }
}
