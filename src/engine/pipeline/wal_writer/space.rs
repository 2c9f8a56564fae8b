//! Manages the log's disk space. Preallocates segments, and reserves the last free segments when no
//! more can be created.

use quorate_base::Nanos;
use quorate_base::ports::{Disk, DiskFault, File};
use quorate_wal::message::WalOut;

use super::{CREATE_RETRY_INTERVAL, Op, WalWriter};

#[derive(Debug, Default)]
pub(super) struct SpaceState {
    /// Whether a segment file is being created or removed.
    is_resizing: bool,
    /// Whether unused segment files should be removed.
    pub is_reclaiming: bool,
    /// When to retry, if the last attempt to create a segment failed.
    retry_at: Option<Nanos>,
    has_reported_log_full: bool,
    has_reported_disk_full: bool,
}

impl WalWriter {
    /// Creates the next segment before it is needed, and reports whether the log can take more
    /// writes.
    pub(super) fn ensure_spare_segment(&mut self, now: Nanos, disk: &mut impl Disk) {
        let (_, free_segments) = self.log.segment_counts();
        let file_count = self.log.next_file();
        let params = *self.log.params();
        let reserved_segments = params.reserved_segments as usize;
        let is_at_limit = file_count >= params.files_max();
        if is_at_limit && free_segments > 0 {
            self.space.retry_at = None; // No more segments are needed.
        }
        let can_retry = self.space.retry_at.is_none_or(|retry_at| now >= retry_at);
        // Create a segment as soon as only the reserved segments are free. After a failure, keep
        // retrying to detect when the disk has space again.
        let needs_segment = free_segments <= reserved_segments || self.space.retry_at.is_some();
        // Accepted batches must be written, so the file limit does not apply when no segment is
        // free. That can happen when several short epochs each append a batch before any of them
        // completes a snapshot.
        if needs_segment
            && !self.space.is_resizing
            && can_retry
            && (!is_at_limit || free_segments == 0)
        {
            self.space.is_resizing = true;
            self.ops.create(
                Op::CreateSegment,
                File::Segment(file_count),
                params.segment_bytes,
                disk,
            );
        }
        // If no further segment can be created, reserve the last free segments for the batches that
        // are needed to free space: the first batch of an epoch, and batches that request a
        // snapshot. The log stays full while a retry is in progress.
        let is_full =
            free_segments <= reserved_segments && (is_at_limit || self.space.retry_at.is_some());
        // Report each change, but keep the log marked as full until at least one segment is free.
        if is_full != self.space.has_reported_log_full && (is_full || free_segments > 0) {
            self.space.has_reported_log_full = is_full;
            self.outbox.push_back(WalOut::LogFull(is_full));
        }
        let is_disk_full = self.space.retry_at.is_some();
        if is_disk_full != self.space.has_reported_disk_full {
            self.space.has_reported_disk_full = is_disk_full;
            self.outbox.push_back(WalOut::DiskFull(is_disk_full));
        }
    }

    /// Whether the last attempt to create a segment failed.
    pub(super) fn is_growth_blocked(&self) -> bool {
        self.space.retry_at.is_some()
    }

    /// When to retry creating a segment. Returns `Nanos::MAX` if the last attempt succeeded or an
    /// attempt is in flight.
    pub(super) fn retry_at(&self) -> Nanos {
        self.space.retry_at.filter(|_| !self.space.is_resizing).unwrap_or(Nanos::MAX)
    }

    pub(super) fn on_created(
        &mut self,
        now: Nanos,
        result: Result<(), DiskFault>,
        disk: &mut impl Disk,
    ) {
        match result {
            // Record the file in the superblock before its first use, so that recovery would notice
            // its loss.
            Ok(()) => self.superblock.set_file_count(
                self.log.next_file() + 1,
                &self.log,
                &mut self.ops,
                disk,
            ),
            // The log continues in its existing segments; only the spare segment is missing.
            Err(fault) => {
                if self.space.retry_at.is_none() {
                    tracing::warn!(
                        "{fault}; the log continues in its existing segments; free some disk space"
                    );
                }
                self.space.is_resizing = false;
                self.space.retry_at = Some(now.plus(CREATE_RETRY_INTERVAL));
            }
        }
    }

    /// Starts removing the next unused segment file, if that was requested or the log has too many.
    pub(super) fn reclaim(&mut self, disk: &mut impl Disk) {
        // A checkpoint's pacer counts on the free segments.
        let is_requested = self.space.is_reclaiming && self.pacer.is_none();
        let has_surplus = self.log.next_file() > self.log.params().files_max();
        if (is_requested || has_surplus) && !self.space.is_resizing && self.superblock.is_idle() {
            // On a full file system, the log might not get a segment back.
            let has_shrunk = !self.is_growth_blocked() && !self.is_closing && self.log.shrink();
            self.space.is_reclaiming &= has_shrunk;
            if has_shrunk {
                self.space.is_resizing = true;
                self.superblock.set_file_count(
                    self.log.next_file(),
                    &self.log,
                    &mut self.ops,
                    disk,
                );
            }
        }
    }

    pub(super) fn on_removed(&mut self, fault: Option<DiskFault>) {
        self.space.is_resizing = false;
        if let Some(fault) = fault {
            tracing::error!(
                "{fault}; the log cannot grow while this unused file exists; remove it, or restart \
                 the node"
            );
            self.space.is_reclaiming = false;
        }
    }

    /// Uses the new segment file or removes the old one, now that the superblock has the new count.
    pub(super) fn on_file_count_saved(&mut self, disk: &mut impl Disk) {
        if self.log.superblock().file_count == self.log.next_file() {
            return self.ops.remove(Op::RemoveSegment, File::Segment(self.log.next_file()), disk);
        }
        self.log.add_file();
        self.space.is_resizing = false;
        self.space.retry_at = None;
    }
}
