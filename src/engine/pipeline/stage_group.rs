//! The interface between a loop and the stages of its thread.
//!
//! The runtime runs a stage group on real I/O, and the simulator runs it on simulated events.
//! Neither knows which stages the group contains. The loop always delivers all pending events, then
//! calls `turn` until no work is left, and then sleeps.

use quorate_base::Nanos;
use quorate_base::ports::{Disk, DiskEvent, Net, NetEvent, Turn};

/// The services that an event loop provides to its stage group.
pub trait Ports: Net + Disk {
    /// The wall clock, for human-readable timestamps only. All comparisons use the monotonic `now`.
    fn wall_ms(&self) -> u64;
}

/// The stages of one thread.
///
/// `now` is the monotonic clock. It is read once per round, so it may repeat but never decreases.
/// Requests made through `ports` start after the call returns, and complete through `on_net` and
/// `on_disk`.
pub trait StageGroup {
    fn on_net<P: Ports>(&mut self, now: Nanos, event: NetEvent<'_>, ports: &mut P);
    fn on_disk<P: Ports>(&mut self, now: Nanos, event: DiskEvent, ports: &mut P);

    /// Called when another thread has woken this loop, for a new message or for a change that no
    /// event reports. There is no default implementation, because a wrapper that failed to forward
    /// this call would delay such work until the next deadline.
    fn on_wake(&mut self);

    /// Does a bounded amount of work, receiving messages from channels and sending accumulated
    /// output. Called after the events of every round, after a wakeup, and at the deadline of the
    /// last `Turn`.
    fn turn<P: Ports>(&mut self, now: Nanos, ports: &mut P) -> Turn;

    /// Whether nothing but heartbeats from clients and peers has arrived since the last call. The
    /// runtime may then poll less often, to handle heartbeats in batches. There is no default
    /// implementation, because a wrapper that failed to forward this call would cost two rounds per
    /// ping of an idle client.
    fn is_quiet(&mut self) -> bool;

    /// Whether a connection has output that must wait until an earlier send completes. If not, the
    /// runtime may delay `Sent` events until another event arrives, which avoids empty rounds.
    fn is_blocked_on_send(&self) -> bool;

    /// Describes what took most of this round's time, and what caused it. The loop logs this text
    /// after a slow round.
    fn describe_work(&self) -> String {
        String::new()
    }

    /// Begins a graceful shutdown, in which the stages hand off their work and then finish. The
    /// loop calls this method once, before a `turn`.
    fn on_stop(&mut self, now: Nanos);

    /// Once this returns true, the loop submits the outstanding requests and exits.
    fn is_done(&self) -> bool;
}
