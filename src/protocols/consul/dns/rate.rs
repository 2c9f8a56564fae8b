//! Limits the UDP responses to each network, so that forged source addresses cannot be used to
//! flood a victim.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Mutex;

use quorate_base::Nanos;

/// The maximum number of networks that are tracked in one second. Further networks are not limited,
/// because an attack on so many networks sends little traffic to each of them.
const NETWORKS_MAX: usize = 65_536;

/// The response counts of a node. All edges share them.
#[derive(Debug, Default)]
pub struct RateLimiter(Mutex<Window>);

#[derive(Debug, Default)]
struct Window {
    /// The second of monotonic time to which `counts` applies.
    second: u64,
    /// The number of responses to each network in that second.
    counts: BTreeMap<[u8; 7], u32>,
}

impl RateLimiter {
    /// Counts a response. Returns false if the network has already received `limit` responses in
    /// this second.
    pub fn allow(&self, now: Nanos, address: IpAddr, limit: u32) -> bool {
        let second = now.0 / 1_000_000_000;
        let mut window = self.0.lock().expect("the lock is not poisoned");
        // Another edge may have started the next second already.
        if second > window.second {
            window.second = second;
            window.counts.clear();
        }
        let key = network_prefix(address);
        if window.counts.len() >= NETWORKS_MAX && !window.counts.contains_key(&key) {
            return true;
        }
        let count = window.counts.entry(key).or_default();
        *count = count.saturating_add(1);
        *count <= limit
    }
}

/// Returns the prefix that identifies the address's network: /24 for IPv4 and /56 for IPv6, the
/// sizes of a typical customer network.
fn network_prefix(address: IpAddr) -> [u8; 7] {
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
        let limiter = RateLimiter::default();
        let allow =
            |ms, address: &str| limiter.allow(Nanos::from_millis(ms), address.parse().unwrap(), 2);
        assert!(allow(0, "10.0.0.1") && allow(1, "10.0.0.2") && !allow(2, "10.0.0.3"));
        assert!(
            allow(3, "10.0.1.1")
                && allow(4, "fd00::1")
                && allow(5, "fd00::2")
                && !allow(6, "fd00:0:0:ff::")
        );
        assert!(
            allow(7, "fd00:0:0:100::") && !allow(999, "::ffff:10.0.0.1") && allow(1000, "10.0.0.1")
        );
    }
}
