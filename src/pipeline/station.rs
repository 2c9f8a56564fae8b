//! The interface between a loop and the stages of its thread.
//!
//! `drive` runs a station on a ring, `sim` on a heap of virtual events; neither knows which stages it contains. The calls always
//! come in this order: every event that has arrived, then `turn` until it asks for no more, then sleep.

use quorate_base::Nanos;
use quorate_base::ports::{Disk, DiskEvent, Net, NetEvent, Turn};

/// The services that a loop provides to its station.
pub trait Ports: Net + Disk {
    /// The wall clock: only for timestamps that people read, never compared. Everything else uses `now`.
    fn wall_ms(&self) -> u64;
}

/// The stages of one thread.
///
/// `now` is the monotonic clock, read once per round of the loop, so it may repeat but never goes back. Requests
/// made through `ports` are started after the call, and are answered through `on_net` and `on_disk`.
pub trait Station {
    fn on_net<P: Ports>(&mut self, now: Nanos, event: NetEvent<'_>, ports: &mut P);
    fn on_disk<P: Ports>(&mut self, now: Nanos, event: DiskEvent, ports: &mut P);

    /// Another thread has rung this loop's bell: a lane has a new parcel, or something has changed that no event reports. There
    /// is no default implementation: a wrapper that forgets to forward this call would leave such work until the next deadline.
    fn on_bell(&mut self);

    /// Does a bounded slice of work: takes parcels from its lanes, and sends what has accumulated. Called after the events of
    /// every round, after a doorbell, and when the deadline of the last `Turn` has come.
    fn turn<P: Ports>(&mut self, now: Nanos, ports: &mut P) -> Turn;

    /// Whether only heartbeats, of clients and members, have arrived since the last call. The drive may then let more of them
    /// accumulate before it polls again. There is no default implementation: a wrapper that forgets to forward this call would
    /// cost two rounds for every ping of an idle client.
    fn is_quiet(&mut self) -> bool;

    /// Whether output is waiting for a send in flight. If none is, the drive may delay `Sent` events until there is another
    /// event: a round for each of them alone would do nothing.
    fn awaits_sent(&self) -> bool;

    /// Describes what took most of this round's time, and what caused it. Logged when a round was slow.
    fn doing(&self) -> String {
        String::new()
    }

    /// Begins a graceful shutdown: the station hands over its duties and then finishes. Called once, before a `turn`.
    fn on_stop(&mut self, now: Nanos);

    /// True ends the loop, after the requests already made have been started.
    fn is_done(&self) -> bool;
}
