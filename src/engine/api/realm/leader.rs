//! The work that a realm does only on the leader.

use quorate_base::Nanos;
use quorate_base::meter::Meter;

/// The timers of a realm, such as those of sessions and leases.
///
/// Timers are not replicated. When one expires, the leader proposes a command, and only that
/// command changes the state. All times are cluster times.
#[allow(unused_variables, reason = "the default methods ignore their arguments")]
pub trait LeaderTasks {
    /// Called when this node becomes the leader. Restarts every timer with its full duration.
    fn on_become_leader(&mut self, now: Nanos, meter: &Meter);

    /// The earliest time at which `poll_due_commands` may return a command.
    fn next_deadline(&self) -> Nanos;

    /// Appends up to `limit` due commands, such as expiries, as (kind, payload). Each command is
    /// returned once. A later keep-alive does not cancel it.
    fn poll_due_commands(
        &mut self,
        now: Nanos,
        limit: usize,
        out: &mut Vec<(u8, Vec<u8>)>,
        meter: &Meter,
    );

    /// Called before `poll_due_commands`, because the cluster's feature level may have risen since
    /// the realm's last command.
    fn set_level(&mut self, level: u16) {}

    /// Answers `Cx::keep_alive`: restarts the timer of a session or lease. Returns false if the
    /// session or lease is unknown or expiring.
    fn keep_alive(&mut self, id: u64, now: Nanos) -> bool {
        false
    }

    /// Answers `Cx::request_lease`. `now` is the time at
    /// which the request has arrived. Such a request names no realm, so the first reply counts.
    fn serve_lease_request(
        &mut self,
        request: &[u8],
        now: Nanos,
        meter: &Meter,
    ) -> Option<Vec<u8>> {
        None
    }
}
