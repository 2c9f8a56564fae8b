//! Manages the log's disk space. Preallocates segments, and reserves the last free segments when no
//! more can be created.

use quorate_base::Nanos;
use quorate_base::ports::{Disk, DiskFault, File};
use quorate_wal::Log;
use quorate_wal::message::WalOut;

use super::channels::Channels;
use super::ops::{DiskOps, Op};

/// How long to wait for the next attempt after a segment could not be created.
const CREATE_RETRY_INTERVAL: Nanos = Nanos(1_000_000_000);

/// Creates and removes the log's segment files, one at a time. The superblock counts a file before
/// the log uses it, and stops counting it before it is removed.
#[derive(Debug, Default)]
pub struct SegmentFiles {
    /// Whether a segment file is being created or removed.
    is_resizing: bool,
    /// Whether unused segment files should be removed.
    is_reclaiming: bool,
    /// When to retry, if the last attempt to create a segment failed.
    retry_at: Option<Nanos>,
    has_reported_log_full: bool,
    has_reported_disk_full: bool,
}

impl SegmentFiles {
    /// Creates the next segment before it is needed, and reports whether the log can take more
    /// writes.
    pub fn ensure_spare(
        &mut self,
        now: Nanos,
        log: &Log,
        ops: &mut DiskOps,
        channels: &mut Channels,
        disk: &mut impl Disk,
    ) {
        let supply = Supply::of(log);
        if supply.is_at_file_limit && supply.has_free_segment {
            self.retry_at = None; // No more segments are needed.
        }

        if self.should_create(now, supply) {
            self.is_resizing = true;
            let file = File::Segment(log.next_file());
            ops.create(Op::CreateSegment, file, log.params().segment_bytes, disk);
        }

        self.report_changes(supply, channels);
    }

    fn should_create(&self, now: Nanos, supply: Supply) -> bool {
        // Create a segment as soon as only the reserved segments are free. After a failure, keep
        // retrying to detect when the disk has space again.
        let is_due = match self.retry_at {
            Some(retry_at) => now >= retry_at,
            None => supply.has_only_reserve,
        };

        // Accepted batches must be written, so the file limit does not apply when no segment is
        // free. That can happen when several short epochs each append a batch before any of them
        // completes a snapshot.
        let is_allowed = !supply.is_at_file_limit || !supply.has_free_segment;
        is_due && is_allowed && !self.is_resizing
    }

    fn report_changes(&mut self, supply: Supply, channels: &mut Channels) {
        // If no further segment can be created, reserve the last free segments for the batches that
        // are needed to free space: the first batch of an epoch, and batches that request a
        // snapshot. The log stays full while a retry is in progress.
        let is_disk_full = !self.can_grow();
        let is_log_full = supply.has_only_reserve && (supply.is_at_file_limit || is_disk_full);

        // Keep the log marked as full until at least one segment is free.
        if is_log_full != self.has_reported_log_full && (is_log_full || supply.has_free_segment) {
            self.has_reported_log_full = is_log_full;
            channels.respond(WalOut::LogFull(is_log_full));
        }
        if is_disk_full != self.has_reported_disk_full {
            self.has_reported_disk_full = is_disk_full;
            channels.respond(WalOut::DiskFull(is_disk_full));
        }
    }

    /// Returns false if the last attempt to create a segment failed.
    pub fn can_grow(&self) -> bool {
        self.retry_at.is_none()
    }

    /// When to retry creating a segment. Returns `Nanos::MAX` if the last attempt succeeded or an
    /// attempt is in flight.
    pub fn retry_at(&self) -> Nanos {
        self.retry_at.filter(|_| !self.is_resizing).unwrap_or(Nanos::MAX)
    }

    /// Schedules another attempt. Only the spare segment is missing, so the failure is not fatal.
    pub fn on_create_failed(&mut self, now: Nanos, fault: DiskFault) {
        if self.retry_at.is_none() {
            tracing::warn!(
                "{fault}; the log continues in its existing segments; free some disk space"
            );
        }

        self.is_resizing = false;
        self.retry_at = Some(now.plus(CREATE_RETRY_INTERVAL));
    }

    /// Makes `shrink` give up segment files until none is unused.
    pub fn request_reclaim(&mut self) {
        self.is_reclaiming = true;
    }

    /// Takes an unused segment file out of the log, if that was requested or the log has too many.
    /// If this returns true, the caller must save the new file count in the superblock.
    pub fn shrink(&mut self, log: &mut Log, is_pacing: bool, is_closing: bool) -> bool {
        // A checkpoint's pacer counts on the free segments.
        let is_requested = self.is_reclaiming && !is_pacing;
        let has_surplus = log.next_file() > log.params().files_max();
        if self.is_resizing || !(is_requested || has_surplus) {
            return false;
        }

        // On a full file system, the log might not get a segment back.
        let has_shrunk = self.can_grow() && !is_closing && log.shrink();
        self.is_reclaiming &= has_shrunk;
        self.is_resizing = has_shrunk;
        has_shrunk
    }

    /// Uses the new segment file or removes the old one, now that the superblock has the new count.
    pub fn on_file_count_saved(&mut self, log: &mut Log, ops: &mut DiskOps, disk: &mut impl Disk) {
        if log.superblock().file_count == log.next_file() {
            ops.remove(Op::RemoveSegment, File::Segment(log.next_file()), disk);
            return;
        }

        log.add_file();
        self.is_resizing = false;
        self.retry_at = None;
    }

    pub fn on_removed(&mut self, fault: Option<DiskFault>) {
        self.is_resizing = false;
        if let Some(fault) = fault {
            tracing::error!(
                "{fault}; the log cannot grow while this unused file exists; remove it, or restart \
                 the node"
            );
            self.is_reclaiming = false;
        }
    }
}

/// How close the log is to running out of segments.
#[derive(Clone, Copy)]
struct Supply {
    has_free_segment: bool,
    /// Whether all free segments are reserved.
    has_only_reserve: bool,
    is_at_file_limit: bool,
}

impl Supply {
    fn of(log: &Log) -> Supply {
        let (_, free_segments) = log.segment_counts();
        Supply {
            has_free_segment: free_segments > 0,
            has_only_reserve: free_segments <= log.params().reserved_segments as usize,
            is_at_file_limit: log.next_file() >= log.params().files_max(),
        }
    }
}
