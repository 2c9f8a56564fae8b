//! Health probes that a door sends to other hosts. A probe is a state machine without sockets or
//! clocks. A `ProbeService` performs its I/O outside the event loops and passes the results back as
//! events.

use std::fmt;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, Weak};

use quorate_api::door::Host;
pub use quorate_api::door::{CHECK_HEADER, HttpRequest};
use quorate_base::Nanos;

/// The maximum number of concurrent probes, excluding long-running probes.
pub const RUNNING_MAX: usize = 256;

/// Performs the I/O of probes. The doors find it in `Host::services`.
#[derive(Clone, Copy)]
pub struct ProbeService {
    pub start: fn(Probe),
    /// The number of forwarded requests that can run at once, if it is limited.
    pub forward_threads: Option<usize>,
    /// The same for health checks.
    pub check_threads: Option<usize>,
}

impl ProbeService {
    /// Returns the host's service. A host without one, such as a simulated node, drops all probes.
    pub(crate) fn of(host: &Host) -> ProbeService {
        let service = host.services.get().copied();
        service.unwrap_or(ProbeService { start: drop, forward_threads: None, check_threads: None })
    }
}

/// A request to run a probe.
pub struct Probe {
    pub protocol: Box<dyn ProbeProtocol>,
    /// The time limit for the whole probe.
    pub timeout: Nanos,
    pub policy: AddressPolicy,
    pub cancel: Option<CancelToken>,
    /// Called with the resulting health status and an explanation, unless the probe is cancelled.
    pub on_done: Box<dyn FnOnce(&'static str, String) + Send>,
}

/// Cancels a probe when it is dropped.
#[derive(Default)]
pub struct CancelGuard(Arc<Interrupt>);

/// The probe's side of a `CancelGuard`.
pub struct CancelToken(Weak<Interrupt>);

#[derive(Default)]
struct Interrupt(Mutex<Option<Box<dyn FnOnce() + Send>>>);

impl CancelGuard {
    pub fn token(&self) -> CancelToken {
        CancelToken(Arc::downgrade(&self.0))
    }
}

impl CancelToken {
    pub fn is_cancelled(&self) -> bool {
        self.0.strong_count() == 0
    }

    /// Sets the function that interrupts the probe's current wait on cancellation. `interrupt` must
    /// not block. It runs at once if the probe is already cancelled.
    pub fn on_cancel(&self, interrupt: impl FnOnce() + Send + 'static) {
        match self.0.upgrade() {
            Some(slot) => {
                *slot.0.lock().expect("the lock is not poisoned") = Some(Box::new(interrupt))
            }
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

/// The state machine of one kind of probe. It answers each I/O event with the next step to perform.
pub trait ProbeProtocol: Send {
    fn on_event(&mut self, event: Event<'_>) -> Step;

    /// Whether the probe is long-running. Such a probe gets its own thread, and the timeout applies
    /// to each step separately, so the probe must terminate by itself.
    fn is_long_running(&self) -> bool {
        false
    }
}

#[derive(Debug)]
pub enum Event<'a> {
    Started,
    Connected,
    Received(&'a [u8]),
    /// The response to `Step::Http`.
    Response(HttpResponse<'a>),
    /// The remote side has closed the connection.
    Closed,
    /// No input arrived before the timeout.
    TimedOut,
    /// An I/O error. `is_reachable` is set if the host responded, for example by refusing the
    /// connection.
    Failed {
        reason: String,
        is_reachable: bool,
    },
    /// A program has ended, with this exit code and output. The code is `None` if the program was
    /// killed.
    Exited(Option<i32>, &'a [u8]),
}

#[derive(Debug)]
pub enum Step {
    /// Closes the current connection, if any, and opens a new connection.
    Connect(Endpoint),
    Send(Vec<u8>),
    Receive,
    /// Sends an HTTP request over the current connection, reads the response, and closes the
    /// connection.
    Http(HttpRequest),
    /// Runs a program. The first element is the program, and the others are its arguments.
    Exec(Vec<String>),
    /// Ends the probe with a health status and an explanation.
    Done(&'static str, String),
}

#[derive(Clone, Copy, Debug, Default)]
pub struct HttpResponse<'a> {
    pub status: u16,
    /// The standard reason phrase of the status.
    pub reason: &'a str,
    pub location: Option<&'a str>,
    /// The body, which is cut short if it is very long or malformed.
    pub body: &'a [u8],
}

/// The host and port to which a probe connects, and the transport that it uses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Endpoint {
    pub host: String,
    pub port: u16,
    /// Whether to use UDP instead of TCP.
    pub is_udp: bool,
    pub tls: Option<TlsOptions>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsOptions {
    /// The name that the certificate must have. If empty, the host name is used.
    pub server_name: String,
    /// Whether to skip the verification of the server's certificate.
    pub skip_verify: bool,
    /// Whether to negotiate HTTP/2.
    pub is_http2: bool,
}

/// The addresses that a probe may connect to. The policy also applies to resolved names and to
/// redirect targets.
#[derive(Clone, Debug, Default)]
pub struct AddressPolicy {
    /// Whether every address is allowed, including the server's own loopback addresses.
    pub allows_all: bool,
    /// If this list is not empty, only addresses in these networks are allowed. `allows_all`
    /// overrides the list.
    pub nets: Arc<[Cidr]>,
}

impl AddressPolicy {
    pub fn allows(&self, ip: IpAddr) -> bool {
        let ip = ip.to_canonical();
        let is_local = match ip {
            IpAddr::V4(ip) => {
                ip.is_loopback() || ip.is_link_local() || ip.is_broadcast() || ip.octets()[0] == 0
            }
            IpAddr::V6(ip) => ip.is_loopback() || ip.is_unspecified() || ip.is_unicast_link_local(),
        };
        self.allows_all
            || !is_local
                && !ip.is_multicast()
                && (self.nets.is_empty() || self.nets.iter().any(|net| net.contains(ip)))
    }
}

/// A network in CIDR notation, such as `10.0.0.0/8`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cidr {
    network: IpAddr,
    prefix_len: u32,
}

impl Cidr {
    fn contains(&self, address: IpAddr) -> bool {
        let to_bits = |address: IpAddr| match address {
            IpAddr::V4(address) => u128::from(address.to_bits()) << 96,
            IpAddr::V6(address) => address.to_bits(),
        };
        let differing_bits = to_bits(self.network) ^ to_bits(address);
        self.network.is_ipv4() == address.is_ipv4()
            && differing_bits.leading_zeros() >= self.prefix_len
    }
}

impl std::str::FromStr for Cidr {
    type Err = String;

    fn from_str(text: &str) -> Result<Cidr, String> {
        let syntax_error =
            || format!("{text:?} is not a network; write ADDRESS/BITS, such as 10.0.0.0/8");
        let (network, prefix_len) = text.split_once('/').unwrap_or((text, ""));
        let network: IpAddr = network.parse().map_err(|_| syntax_error())?;
        let address_bits = if network.is_ipv4() { 32 } else { 128 };
        let prefix_len = if prefix_len.is_empty() {
            address_bits
        } else {
            prefix_len.parse().map_err(|_| syntax_error())?
        };
        if prefix_len > address_bits {
            Err(syntax_error())
        } else {
            Ok(Cidr { network, prefix_len })
        }
    }
}

impl fmt::Debug for Probe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Probe").field("timeout", &self.timeout).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remotely_registered_probes_cannot_reach_local_addresses() {
        let nets: Arc<[Cidr]> = ["10.0.0.0/8", "fd00::/8"].map(|net| net.parse().unwrap()).into();
        let [default_policy, restricted_policy] =
            [Arc::default(), nets.clone()].map(|nets| AddressPolicy { allows_all: false, nets });
        for (address, is_remote, is_in_nets) in [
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
            let ip = address.parse().unwrap();
            assert_eq!(
                (default_policy.allows(ip), restricted_policy.allows(ip)),
                (is_remote, is_in_nets),
                "{address}"
            );
            assert!(AddressPolicy { allows_all: true, nets: nets.clone() }.allows(ip));
        }
        assert!("10.0.0.0/33".parse::<Cidr>().is_err() && "x".parse::<Cidr>().is_err());
    }
}
