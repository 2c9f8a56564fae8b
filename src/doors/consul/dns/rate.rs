//! How many datagrams one network is answered. Their senders' addresses may be false: then the answers hit somebody who never
//! asked.

use std::collections::BTreeMap;
use std::net::IpAddr;

use quorate_base::Nanos;

/// Networks that are counted. Whoever sends from more of them hits none of them hard.
const NETWORKS_MAX: usize = 65_536;

#[derive(Default)]
pub struct Rate {
    second: u64,
    answered: BTreeMap<[u8; 7], u32>,
}

impl Rate {
    /// Counts one more. False: there were `most` in this second.
    pub fn admits(&mut self, now: Nanos, from: IpAddr, most: u32) -> bool {
        let second = now.0 / 1_000_000_000;
        if std::mem::replace(&mut self.second, second) != second {
            self.answered.clear();
        }
        let is_full = self.answered.len() >= NETWORKS_MAX;
        match self.answered.get_mut(&network(from)) {
            Some(count) if *count >= most => false,
            Some(count) => {
                *count += 1;
                true
            }
            None => {
                if !is_full {
                    self.answered.insert(network(from), 1);
                }
                true
            }
        }
    }
}

/// What one customer has: 24 bits of IPv4, 56 of IPv6.
fn network(address: IpAddr) -> [u8; 7] {
    match address.to_canonical() {
        IpAddr::V4(ip) => {
            let [a, b, c, _] = ip.octets();
            [0, 0, 0, 0, a, b, c] // No address of IPv6 that is in use begins so.
        }
        IpAddr::V6(ip) => *ip.octets().first_chunk().expect("it has 16"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_network_has_its_share_of_each_second() {
        let mut rate = Rate::default();
        let mut admits = |ms, from: &str| rate.admits(Nanos::from_millis(ms), from.parse().unwrap(), 2);
        assert!(admits(0, "10.0.0.1") && admits(1, "10.0.0.2") && !admits(2, "10.0.0.3"));
        assert!(
            admits(3, "10.0.1.1")
                && admits(4, "fd00::1")
                && admits(5, "fd00::2")
                && !admits(6, "fd00:0:0:ff::")
        );
        assert!(admits(7, "fd00:0:0:100::") && !admits(999, "::ffff:10.0.0.1") && admits(1000, "10.0.0.1"));
    }
}
