//! The replicated limits on the work of one command. Later commands wait for all of that work.

/// The payload of `core::SET_LIMITS`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WorkLimits {
    /// The number of records that one command may delete one by one, or 0 for no limit. An expiry
    /// is never rejected, so the limit applies when a key is added to its lease or session.
    pub atomic_records_max: u32,
    /// The deletion of more keys than this writes a range tombstone. Only tests change it.
    pub tombstone_keys: u32,
}

impl Default for WorkLimits {
    fn default() -> WorkLimits {
        WorkLimits { atomic_records_max: 0, tombstone_keys: 10_000 }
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

    pub fn encode(self) -> Vec<u8> {
        [self.atomic_records_max, self.tombstone_keys].map(u32::to_le_bytes).concat()
    }

    pub fn decode(bytes: &[u8]) -> Option<WorkLimits> {
        let (words, _) = bytes.as_chunks();
        let [atomic_records_max, tombstone_keys] = words.first_chunk()?.map(u32::from_le_bytes);
        Some(WorkLimits { atomic_records_max, tombstone_keys })
    }
}
