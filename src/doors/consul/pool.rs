//! A pool of slots, such as threads, of which no client can take all.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

/// Each slot is charged to two accounts, such as a token and an address. A request gets a slot while its accounts together hold
/// fewer than are free, so one account never holds more than half. The last eighth is for accounts that hold nothing.
#[derive(Clone, Debug, Default)]
pub struct Pool<const SLOTS: usize>(Arc<Mutex<Usage>>);

#[derive(Debug, Default)]
struct Usage {
    total: usize,
    held: [BTreeMap<u64, usize>; 2],
}

/// Dropping it frees the slot.
pub struct Slot {
    usage: Arc<Mutex<Usage>>,
    accounts: [u64; 2],
}

fn lock(usage: &Mutex<Usage>) -> MutexGuard<'_, Usage> {
    usage.lock().expect("no thread panics while holding the lock")
}

impl<const SLOTS: usize> Pool<SLOTS> {
    pub fn take(&self, accounts: [u64; 2]) -> Option<Slot> {
        let mut usage = lock(&self.0);
        let own: usize =
            usage.held.iter().zip(&accounts).filter_map(|(held, account)| held.get(account)).sum();
        let reserve = if own == 0 { 0 } else { SLOTS / 8 };
        if usage.total + own + reserve >= SLOTS {
            return None;
        }
        usage.total += 1;
        for (held, account) in usage.held.iter_mut().zip(accounts) {
            *held.entry(account).or_default() += 1;
        }
        Some(Slot { usage: self.0.clone(), accounts })
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut usage = lock(&self.usage);
        usage.total -= 1;
        for (held, account) in usage.held.iter_mut().zip(self.accounts) {
            if let Some(count @ 2..) = held.remove(&account) {
                held.insert(account, count - 1);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn greedy_clients_leave_a_slot_for_a_new_one() {
        let pool = &Pool::<256>::default();
        let take_all = |clients| {
            (0..clients).flat_map(|client| std::iter::from_fn(move || pool.take([client; 2]))).collect()
        };
        let held: Vec<Slot> = take_all(30);
        assert!(pool.take([30; 2]).is_some());
        drop(held);
        assert_eq!(take_all(1000).len(), 256);
        assert!(lock(&pool.0).held.iter().all(BTreeMap::is_empty));
    }
}
