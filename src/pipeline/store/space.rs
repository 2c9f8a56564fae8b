//! The log's space: segments are created ahead of need, and some are reserved when no more can be created.

use quorate_base::Nanos;
use quorate_base::ports::{Disk, DiskFault, File};
use quorate_journal::parcel::StoreOut;

use super::{Op, RETRY, Store};

#[derive(Debug, Default)]
pub(super) struct Space {
    making: bool,
    /// The last try failed: when to try again.
    blocked: Option<Nanos>,
    reported_full: bool,
    reported_crowded: bool,
}

impl Store {
    /// Creates the next segment before it is needed, and reports whether the log can take more writes.
    pub(super) fn keep_spare(&mut self, now: Nanos, disk: &mut impl Disk) {
        let (_, free) = self.log.space();
        let (files, params) = (self.log.next_file(), *self.log.params());
        let (kept, at_limit) = (params.kept as usize, files >= params.files_max());
        if at_limit && free > 0 {
            self.space.blocked = None; // No more segments are wanted.
        }
        let may_try = self.space.blocked.is_none_or(|at| now >= at);
        // A segment is created as soon as no more are free than the reserve. After a disk had no room, another attempt finds out
        // whether it has some now.
        let wanted = free <= kept || self.space.blocked.is_some();
        // Batches that are already here must be written, so without a free segment the limit does not apply: it only bounds what
        // is accepted. Short epochs, each with a batch of its own, may use up the last segment before any of them completes a
        // snapshot.
        if wanted && !self.space.making && may_try && (!at_limit || free == 0) {
            self.space.making = true;
            self.ops.create(Op::Create, File::Segment(files), params.segment_bytes, disk);
        }
        // If no further segment can be created, the last ones are reserved for batches that make room: an epoch's first batch, a
        // snapshot's batch. Another attempt in progress changes nothing.
        let full = free <= kept && (at_limit || self.space.blocked.is_some());
        // During the first attempt nothing is reported: there is no reason yet to refuse writes, or to accept them again.
        if full != self.space.reported_full && (full || free > 0) {
            self.space.reported_full = full;
            self.out.push_back(StoreOut::Full(full));
        }
        let crowded = self.space.blocked.is_some() || self.snapshots.is_crowded();
        if crowded != self.space.reported_crowded {
            self.space.reported_crowded = crowded;
            self.out.push_back(StoreOut::Crowded(crowded));
        }
    }

    /// The file system had no room for the next segment.
    pub(super) fn is_blocked(&self) -> bool {
        self.space.blocked.is_some()
    }

    /// When to try again on a full file system.
    pub(super) fn retry_at(&self) -> Nanos {
        self.space.blocked.filter(|_| !self.space.making).unwrap_or(Nanos::MAX)
    }

    pub(super) fn on_created(&mut self, now: Nanos, result: Result<(), DiskFault>, disk: &mut impl Disk) {
        match result {
            // The superblock counts the file before its first use, so that its loss would be noticed.
            Ok(()) => self.supers.count_files(self.log.next_file() + 1, &self.log, &mut self.ops, disk),
            // The log continues in its existing segments; only the spare one is missing.
            Err(fault) => {
                if self.space.blocked.is_none() {
                    tracing::warn!(
                        "{fault}; the log continues in its existing segments; free some disk space"
                    );
                }
                (self.space.making, self.space.blocked) = (false, Some(now.plus(RETRY)));
            }
        }
    }

    /// The superblock counts the new segment, so it can be used.
    pub(super) fn on_counted(&mut self) {
        self.log.add_file();
        (self.space.making, self.space.blocked) = (false, None);
    }
}
