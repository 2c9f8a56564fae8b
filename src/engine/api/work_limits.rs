//! The replicated limits on the work of one command. Later commands wait for all of that work.

use quorate_base::meter::Footprint;

use crate::level::METER_LEVEL;

/// The defaults are part of the rules of `METER_LEVEL`, so only a new level may change them.
const PHASE_RECORDS_DEFAULT: u32 = 1_000_000;
const PHASE_BYTES_DEFAULT: u32 = 256 << 20;

/// The payload of `core::SET_LIMITS`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WorkLimits {
    /// The number of records that one command may delete one by one, or 0 for no limit. An expiry
    /// is never rejected, so the limit applies when a key is added to its lease or session.
    pub atomic_records_max: u32,
    /// The deletion of more keys than this writes a range tombstone. Only tests change it.
    pub tombstone_keys: u32,
    /// The number of records that one `Phase` may read and change, and their total size.
    pub phase_records_max: u32,
    pub phase_bytes_max: u32,
}

impl Default for WorkLimits {
    fn default() -> WorkLimits {
        WorkLimits {
            atomic_records_max: 0,
            tombstone_keys: 10_000,
            phase_records_max: PHASE_RECORDS_DEFAULT,
            phase_bytes_max: PHASE_BYTES_DEFAULT,
        }
    }
}

impl WorkLimits {
    /// Calls `record_count` only if there is a limit.
    #[inline]
    pub fn is_exceeded_by(self, record_count: impl FnOnce() -> u64) -> bool {
        self.atomic_records_max > 0 && record_count() > self.atomic_records_max.into()
    }

    /// Lowers `record_count` to the limit.
    pub fn cap(self, record_count: u32) -> u32 {
        if self.is_exceeded_by(|| record_count.into()) {
            self.atomic_records_max
        } else {
            record_count
        }
    }

    /// A deletion of more keys than this writes a range tombstone.
    pub fn tombstone_threshold(self) -> u64 {
        self.cap(self.tombstone_keys).into()
    }

    /// Omits the limits of phases while they have their defaults, as older releases do.
    pub fn encode(self) -> Vec<u8> {
        let phase_words = [self.phase_records_max, self.phase_bytes_max];
        let mut words = vec![self.atomic_records_max, self.tombstone_keys];
        if phase_words != [PHASE_RECORDS_DEFAULT, PHASE_BYTES_DEFAULT] {
            words.extend(phase_words);
        }
        words.into_iter().flat_map(u32::to_le_bytes).collect()
    }

    pub fn decode(bytes: &[u8]) -> Option<WorkLimits> {
        let (words, _) = bytes.as_chunks::<4>();
        let word = |index: usize| words.get(index).copied().map(u32::from_le_bytes);
        Some(WorkLimits {
            atomic_records_max: word(0)?,
            tombstone_keys: word(1)?,
            phase_records_max: word(2).unwrap_or(PHASE_RECORDS_DEFAULT),
            phase_bytes_max: word(3).unwrap_or(PHASE_BYTES_DEFAULT),
        })
    }
}

/// The footprint of a part of a command that every member executes alike. It is the only measure of
/// cost that may decide an outcome. `ApplyContext::begin_phase` creates one.
///
/// A phase may span several turns. Members yield at different points, so each added step must lie
/// between two such points. It must not include the seek with which a scan resumes.
#[derive(Clone, Copy, Debug)]
pub struct Phase {
    footprint: Footprint,
    records_max: u64,
    bytes_max: u64,
}

impl Phase {
    #[inline]
    pub(crate) fn new(level: u16, limits: WorkLimits) -> Phase {
        let limit = |max: u32| if level >= METER_LEVEL { u64::from(max) } else { u64::MAX };
        Phase {
            footprint: Footprint::default(),
            records_max: limit(limits.phase_records_max),
            bytes_max: limit(limits.phase_bytes_max),
        }
    }

    /// Adds records by their logical sizes, such as those that the command is about to change.
    #[inline]
    pub fn add(&mut self, records: u64, bytes: u64) {
        self.footprint +=
            Footprint { records_read: records, bytes_read: bytes, ..Footprint::default() };
    }

    /// Always false below `METER_LEVEL`.
    #[inline]
    pub fn is_exceeded(&self) -> bool {
        self.footprint.records() > self.records_max || self.footprint.bytes() > self.bytes_max
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_limits_of_phases_keep_the_old_encoding() {
        let limits = WorkLimits { atomic_records_max: 5, ..WorkLimits::default() };
        assert_eq!(limits.encode(), [5, 0, 0, 0, 0x10, 0x27, 0, 0]);

        for limits in [limits, WorkLimits { phase_bytes_max: 9, ..limits }] {
            assert_eq!(WorkLimits::decode(&limits.encode()), Some(limits));
        }
    }

    #[test]
    fn a_phase_has_a_limit_only_from_its_level_on() {
        let limits = WorkLimits { phase_bytes_max: 10, ..WorkLimits::default() };
        for level in [METER_LEVEL - 1, METER_LEVEL] {
            let mut phase = Phase::new(level, limits);
            phase.add(1, 10);
            assert!(!phase.is_exceeded());

            phase.add(1, 1);
            assert_eq!(phase.is_exceeded(), level == METER_LEVEL);
        }
    }
}
