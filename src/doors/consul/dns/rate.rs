//! Limits the UDP responses to each network, so that forged source addresses cannot be used to flood a victim.

use std::collections::BTreeMap;
use std::net::IpAddr;

use quorate_base::Nanos;

/// The maximum number of tracked networks. An attack that is spread over more sends little to each.
const NETWORKS_MAX: usize = 65_536;

#[derive(Default)]
pub struct Rate {
    second: u64,
    answered: BTreeMap<[u8; 7], u32>,
}

impl Rate {
    /// Counts a response. Returns false if the network has already received `most` in this second.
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

/// The prefix of a typical customer network: /24 for IPv4 and /56 for IPv6.
fn network(address: IpAddr) -> [u8; 7] {
    match address.to_canonical() {
        IpAddr::V4(ip) => {
            let [a, b, c, _] = ip.octets();
            [0, 0, 0, 0, a, b, c] // No routable IPv6 address has this prefix.
        }
        IpAddr::V6(ip) => *ip.octets().first_chunk().expect("an IPv6 address has 16 bytes"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_network_has_a_rate_limit_per_second() {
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
