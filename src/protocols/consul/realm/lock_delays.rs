//! Lock delays. After a session has ended, its keys cannot be locked for a while.

use std::borrow::Cow;

use quorate_api::level::METER_LEVEL;
use quorate_base::meter::Rate;
use ring::digest::{SHA256, digest};

use super::dual_index;
use super::execution::Executor;
use super::tables::TableId;

/// From `METER_LEVEL` on, a delay holds only this many bytes of its key, and a hash of a longer
/// one. The end of a session cannot be refused, so it must not multiply the memory of its locks.
const KEY_BYTES_MAX: usize = 64;

/// From `METER_LEVEL` on, `EXPIRE_KEYS` is also proposed for the delays, once they have this size.
const SWEPT_BYTES_MIN: u64 = 64 << 10;

/// The number of delays that one `EXPIRE_KEYS` removes. Other writes run before the next one.
const SWEPT_DELAYS_MAX: usize = 1024;

impl Executor<'_> {
    pub(super) fn is_lock_delayed(&self, key: &[u8]) -> bool {
        let now = self.execution.now;
        let is_delayed = |name: &[u8]| {
            dual_index::get(self.state.table(TableId::LockDelays), name, self.meter)
                .is_some_and(|deadline| deadline > now.0)
        };

        // A delay from a lower level has the whole key.
        let name = self.delay_name(key);
        is_delayed(key) || *name != *key && is_delayed(&name)
    }

    pub(super) fn add_lock_delay(&mut self, key: &[u8], delay_ns: u64) {
        let deadline = self.execution.now.0.saturating_add(delay_ns);
        let name = self.delay_name(key);
        self.state.set_number(TableId::LockDelays, &name, deadline);

        // Remove up to two expired delays whenever a delay is added, so that expired delays do not
        // accumulate.
        for _ in 0..2 {
            if self.remove_expired_delay().is_none() {
                break;
            }
        }
    }

    /// When the leader must remove expired delays. No further session may end for a long time.
    pub(super) fn next_delay_sweep(&self) -> Option<u64> {
        let delays = self.state.table(TableId::LockDelays);
        if self.execution.level < METER_LEVEL || delays.size_bytes() < SWEPT_BYTES_MIN {
            return None;
        }
        dual_index::first(delays, self.meter).map(|(deadline, _)| deadline)
    }

    /// Removes the next expired delay for `EXPIRE_KEYS`. Returns `None` if the command must end.
    pub(super) fn sweep_next_delay(&mut self) -> Option<()> {
        if self.execution.level < METER_LEVEL || self.execution.swept_count == SWEPT_DELAYS_MAX {
            return None;
        }

        self.execution.swept_count += 1;
        self.remove_expired_delay()
    }

    /// Returns `None` if no delay has expired.
    fn remove_expired_delay(&mut self) -> Option<()> {
        let (_, name) = dual_index::first(self.state.table(TableId::LockDelays), self.meter)
            .filter(|(deadline, _)| *deadline <= self.execution.now.0)?;
        self.state.remove_number(TableId::LockDelays, &name);
        Some(())
    }

    /// The name under which the table `LockDelays` holds the delay of a key.
    fn delay_name<'k>(&self, key: &'k [u8]) -> Cow<'k, [u8]> {
        if key.len() <= KEY_BYTES_MAX || self.execution.level < METER_LEVEL {
            return key.into();
        }

        self.meter.charge_each(Rate::PARSE, key.len());
        [&key[..KEY_BYTES_MAX], digest(&SHA256, key).as_ref()].concat().into()
    }
}
