//! Health probes that a door sends to other hosts. A probe is a state machine without sockets or clocks. `drive` performs its I/O
//! outside the event loops and feeds the results back as events.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex, Weak};

use quorate_base::Nanos;

/// This header marks the request of an HTTP check. The client that registered the check chose its content, so its source address
/// means nothing.
pub const CHECK: &str = "X-Quorate-Check";

/// The maximum number of probes that run at once, apart from long talks.
pub const RUNNING_MAX: usize = 256;

/// A request to run a probe.
pub struct Probe {
    pub talk: Box<dyn Talk>,
    /// The time limit for the whole probe.
    pub timeout: Nanos,
    pub reach: Reach,
    pub cancel: Option<Cancel>,
    /// Called with the resulting status and an explanation, unless the probe is cancelled.
    pub done: Box<dyn FnOnce(&'static str, String) + Send>,
}

/// Dropping it cancels a probe.
#[derive(Default)]
pub struct CancelGuard(Arc<Interrupt>);

/// The probe's side of a `CancelGuard`.
pub struct Cancel(Weak<Interrupt>);

#[derive(Default)]
struct Interrupt(Mutex<Option<Box<dyn FnOnce() + Send>>>);

impl CancelGuard {
    pub fn cancel(&self) -> Cancel {
        Cancel(Arc::downgrade(&self.0))
    }
}

impl Cancel {
    pub fn is_cancelled(&self) -> bool {
        self.0.strong_count() == 0
    }

    /// Sets the function that ends the probe's current wait. It must not block.
    pub fn on_cancel(&self, interrupt: impl FnOnce() + Send + 'static) {
        match self.0.upgrade() {
            Some(shared) => *shared.0.lock().expect("the lock is not poisoned") = Some(Box::new(interrupt)),
            None => interrupt(),
        }
    }
}

impl Drop for Interrupt {
    fn drop(&mut self) {
        if let Ok(Some(interrupt)) = self.0.get_mut().map(Option::take) {
            interrupt();
        }
    }
}

pub trait Talk: Send {
    fn go_on(&mut self, event: Event<'_>) -> Step;

    /// A long talk does not share threads with others, and the time limit applies to each of its steps. It must end by itself.
    fn is_long(&self) -> bool {
        false
    }
}

#[derive(Debug)]
pub enum Event<'a> {
    Begins,
    Connected,
    Heard(&'a [u8]),
    /// The remote side has closed the connection.
    Ended,
    /// The timeout passed without input.
    Silence,
    /// An I/O error. `answers` is set if the host responded, for example by refusing the connection.
    Failed {
        why: String,
        answers: bool,
    },
    /// A program has ended. Holds its exit code, unless it was killed, and its output.
    Exited(Option<i32>, &'a [u8]),
}

#[derive(Debug)]
pub enum Step {
    /// Opens a connection, closing the current one first.
    Connect(Place),
    Say(Vec<u8>),
    Listen,
    Run(Vec<String>),
    Done(&'static str, String),
}

/// Where to connect.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Place {
    pub host: String,
    pub port: u16,
    /// Use UDP instead of TCP.
    pub is_udp: bool,
    pub tls: Option<Tls>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tls {
    /// The name that the certificate must have. If empty, the host name is used.
    pub name: String,
    /// Skip certificate verification.
    pub trusts_all: bool,
    /// Negotiate HTTP/2.
    pub is_http2: bool,
}

/// The addresses that a probe may connect to. Also applies after name resolution and redirects.
#[derive(Clone, Debug, Default)]
pub struct Reach {
    /// Allows every address, including the server's own loopback.
    pub is_local: bool,
    /// If not empty, allows only these networks.
    pub nets: Arc<[Net]>,
}

impl Reach {
    pub fn allows(&self, to: IpAddr) -> bool {
        let to = to.to_canonical();
        let is_near = match to {
            IpAddr::V4(to) => {
                to.is_loopback() || to.is_link_local() || to.is_broadcast() || to.octets()[0] == 0
            }
            IpAddr::V6(to) => to.is_loopback() || to.is_unspecified() || to.is_unicast_link_local(),
        };
        self.is_local
            || !is_near
                && !to.is_multicast()
                && (self.nets.is_empty() || self.nets.iter().any(|net| net.has(to)))
    }
}

/// A network in CIDR notation, such as `10.0.0.0/8`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Net {
    start: IpAddr,
    bits: u32,
}

impl Net {
    fn has(&self, address: IpAddr) -> bool {
        let number = |address: IpAddr| match address {
            IpAddr::V4(address) => u128::from(address.to_bits()) << 96,
            IpAddr::V6(address) => Ipv6Addr::to_bits(address),
        };
        let apart = number(self.start) ^ number(address);
        self.start.is_ipv4() == address.is_ipv4() && apart.leading_zeros() >= self.bits
    }
}

impl std::str::FromStr for Net {
    type Err = String;

    fn from_str(text: &str) -> Result<Net, String> {
        let bad = || format!("{text:?} is not a network; write ADDRESS/BITS, such as 10.0.0.0/8");
        let (start, bits) = text.split_once('/').unwrap_or((text, ""));
        let start: IpAddr = start.parse().map_err(|_| bad())?;
        let most = if start.is_ipv4() { 32 } else { 128 };
        let bits = if bits.is_empty() { most } else { bits.parse().map_err(|_| bad())? };
        if bits > most { Err(bad()) } else { Ok(Net { start, bits }) }
    }
}

impl fmt::Debug for Probe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a probe of at most {} ms", self.timeout.0 / 1_000_000)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remotely_registered_probes_cannot_reach_local_addresses() {
        let nets: Arc<[Net]> = ["10.0.0.0/8", "fd00::/8"].map(|net| net.parse().unwrap()).into();
        let [far, narrow] = [Arc::default(), nets.clone()].map(|nets| Reach { is_local: false, nets });
        for (address, anywhere, in_nets) in [
            ("10.1.2.3", true, true),
            ("11.1.2.3", true, false),
            ("fd00::1", true, true),
            ("127.0.0.1", false, false),
            ("127.8.8.8", false, false),
            ("0.0.0.0", false, false),
            ("::1", false, false),
            ("::ffff:127.0.0.1", false, false),
            ("169.254.169.254", false, false),
            ("fe80::1", false, false),
            ("224.0.0.1", false, false),
        ] {
            let to = address.parse().unwrap();
            assert_eq!((far.allows(to), narrow.allows(to)), (anywhere, in_nets), "{address}");
            assert!(Reach { is_local: true, nets: nets.clone() }.allows(to));
        }
        assert!("10.0.0.0/33".parse::<Net>().is_err() && "x".parse::<Net>().is_err());
    }
}
