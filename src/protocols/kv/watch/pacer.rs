//! Keeps the events of all watches on an edge from delaying other clients.
//!
//! Responses wait for the events before them. So the live watches share an allowance, and a watch
//! that finds it used up reads the history later. Such reads are scans, which the edge admits in
//! fair order. Events that make their sessions read a range have a second allowance.

use quorate_base::Nanos;

/// The bytes of events that may be sent without a pause. Their work stands for about 60 ms.
const BURST_BYTES: u64 = 128 << 20;

/// While the cluster is contended, no revision may begin once this much of the allowance is used. A
/// revision that has begun may use all of it, because suspending a watch costs more than one event.
const CONTENDED_BURST_BYTES: u64 = 8 << 20;

/// While the cluster is contended, each byte counts this many times. Small events otherwise take
/// almost as long as the allowance needs to refill, which prolongs a burst.
const CONTENDED_FACTOR: u64 = 2;

/// The allowance refills by one byte in this time, which is 500 MB a second.
const NANOS_PER_BYTE: u64 = 2;

/// The bytes that a message takes from the allowance besides its events.
const MESSAGE_BYTES: u64 = 256;

/// How many events may cause a read without a pause, and the time in which one grows back.
const BURST_READS: u64 = 128;
const NANOS_PER_READ: u64 = 20_000;

#[derive(Debug, Default)]
pub(super) struct Pacer {
    /// The time at which the allowance is full again, in nanoseconds.
    refilled_at: u64,
    /// The same for the events that cause a read.
    reads_refilled_at: u64,
    /// The revision whose events are being sent, and `refilled_at` before them.
    revision: u64,
    refilled_before_revision_at: u64,
}

/// Takes `duration` from an allowance that holds `burst`. Returns false if too little is left.
#[inline]
fn try_take(refilled_at: &mut u64, now: Nanos, duration: u64, burst: u64) -> bool {
    let later = (*refilled_at).max(now.0).saturating_add(duration);
    if later - now.0 > burst {
        return false;
    }

    *refilled_at = later;
    true
}

impl Pacer {
    pub fn set_revision(&mut self, revision: u64) {
        if std::mem::replace(&mut self.revision, revision) != revision {
            self.refilled_before_revision_at = self.refilled_at;
        }
    }

    /// Takes a message from the allowance. Returns false if too little is left.
    pub fn try_send(&mut self, now: Nanos, event_bytes: usize, is_contended: bool) -> bool {
        let earlier_burst = self.refilled_before_revision_at.saturating_sub(now.0);
        if is_contended && earlier_burst > CONTENDED_BURST_BYTES * NANOS_PER_BYTE {
            return false;
        }

        let factor = if is_contended { CONTENDED_FACTOR } else { 1 };
        let duration = (MESSAGE_BYTES + event_bytes as u64) * factor * NANOS_PER_BYTE;
        try_take(&mut self.refilled_at, now, duration, BURST_BYTES * NANOS_PER_BYTE)
    }

    /// Like `try_send`, for the read that an event causes.
    pub fn try_cause_read(&mut self, now: Nanos) -> bool {
        try_take(&mut self.reads_refilled_at, now, NANOS_PER_READ, BURST_READS * NANOS_PER_READ)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sent_megabytes(pacer: &mut Pacer, now: Nanos, is_contended: bool) -> usize {
        (0..900).filter(|_| pacer.try_send(now, 1 << 20, is_contended)).count()
    }

    #[test]
    fn the_allowance_ends_a_burst_and_grows_back() {
        let mut pacer = Pacer::default();
        assert_eq!(sent_megabytes(&mut pacer, Nanos(0), false), 127);

        assert!(pacer.try_send(Nanos(0), 100, false));
        assert!(pacer.try_send(Nanos::from_millis(3), 1 << 20, false));
    }

    #[test]
    fn under_contention_a_long_burst_ends_with_its_revision() {
        let mut pacer = Pacer::default();
        assert_eq!(sent_megabytes(&mut pacer, Nanos(0), true), 63);

        pacer.set_revision(2);
        assert_eq!(sent_megabytes(&mut pacer, Nanos::from_millis(100), true), 0);
        assert!(sent_megabytes(&mut pacer, Nanos::from_millis(100), false) > 0);
    }
}
