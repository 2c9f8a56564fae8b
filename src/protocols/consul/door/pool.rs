//! A pool of slots that no single client can exhaust. A slot stands for a scarce resource, such as
//! a thread.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

/// A fair pool that charges each slot to two accounts, such as a token and an address. A request
/// succeeds only if its two accounts together hold fewer slots than remain free, so no account can
/// hold more than half of the pool. The last eighth of the pool is reserved for requests whose
/// accounts hold no slot.
#[derive(Clone, Debug, Default)]
pub struct SlotPool<const SLOTS: usize> {
    usage: Arc<Mutex<Usage>>,
    /// Reduces the size below `SLOTS`, if the process may have only few threads or files.
    pub limit: Option<usize>,
}

#[derive(Debug, Default)]
struct Usage {
    /// The number of slots in use.
    total: usize,
    /// For each of the two kinds of account, the number of slots that each account holds.
    counts: [BTreeMap<u64, usize>; 2],
}

/// An acquired slot, released on drop.
pub struct Slot {
    usage: Arc<Mutex<Usage>>,
    accounts: [u64; 2],
}

fn lock(usage: &Mutex<Usage>) -> MutexGuard<'_, Usage> {
    usage.lock().expect("no thread panics while holding the lock")
}

impl<const SLOTS: usize> SlotPool<SLOTS> {
    pub fn try_acquire(&self, accounts: [u64; 2]) -> Option<Slot> {
        let mut usage = lock(&self.usage);
        let size = self.limit.unwrap_or(SLOTS).min(SLOTS);
        let held_slot_count: usize = usage
            .counts
            .iter()
            .zip(&accounts)
            .filter_map(|(counts, account)| counts.get(account))
            .sum();
        let reserve = if held_slot_count == 0 { 0 } else { size / 8 };
        if usage.total + held_slot_count + reserve >= size {
            return None;
        }
        usage.total += 1;
        for (counts, account) in usage.counts.iter_mut().zip(accounts) {
            *counts.entry(account).or_default() += 1;
        }
        Some(Slot { usage: self.usage.clone(), accounts })
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut usage = lock(&self.usage);
        usage.total -= 1;
        for (counts, account) in usage.counts.iter_mut().zip(self.accounts) {
            if let Some(count @ 2..) = counts.remove(&account) {
                counts.insert(account, count - 1);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn greedy_clients_leave_a_slot_for_a_new_one() {
        let pool = &SlotPool::<256>::default();
        let take_all = |client_count| {
            (0..client_count)
                .flat_map(|client| std::iter::from_fn(move || pool.try_acquire([client; 2])))
                .collect()
        };
        let slots: Vec<Slot> = take_all(30);
        assert!(pool.try_acquire([30; 2]).is_some());
        drop(slots);
        assert_eq!(take_all(1000).len(), 256);
        assert!(lock(&pool.usage).counts.iter().all(BTreeMap::is_empty));
    }
}
