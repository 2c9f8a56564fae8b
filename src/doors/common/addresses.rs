//! Counts the connections from each IP address, across all lanes of a node.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Mutex;

#[derive(Debug, Default)]
pub struct Addresses(Mutex<BTreeMap<IpAddr, u32>>);

impl Addresses {
    /// Counts a new connection and returns the address's total.
    pub fn come(&self, ip: IpAddr) -> u32 {
        let mut addresses = self.0.lock().expect("the lock is not poisoned");
        let count = addresses.entry(ip.to_canonical()).or_default();
        *count += 1;
        *count
    }

    pub fn go(&self, ip: IpAddr) {
        let mut addresses = self.0.lock().expect("the lock is not poisoned");
        if let Some(count) = addresses.get_mut(&ip.to_canonical()) {
            *count -= 1;
            if *count == 0 {
                addresses.remove(&ip.to_canonical());
            }
        }
    }
}
