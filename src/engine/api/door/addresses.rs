//! Counts the connections from each IP address, across all edges of a node.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Mutex;

#[derive(Debug, Default)]
pub struct ConnectionCounts(Mutex<BTreeMap<IpAddr, u32>>);

impl ConnectionCounts {
    /// Counts a new connection, and returns how many connections this address now has.
    pub fn increment(&self, ip: IpAddr) -> u32 {
        let mut counts = self.0.lock().expect("the lock is not poisoned");
        let count = counts.entry(ip.to_canonical()).or_default();
        *count += 1;
        *count
    }

    pub fn decrement(&self, ip: IpAddr) {
        let mut counts = self.0.lock().expect("the lock is not poisoned");
        if let Some(count) = counts.get_mut(&ip.to_canonical()) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&ip.to_canonical());
            }
        }
    }
}
