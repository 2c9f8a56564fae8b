//! Runs the `LeaderTasks` of all realms. Only the leader calls these methods.

use quorate_base::Nanos;
use quorate_base::meter::Meter;
use quorate_tables::{Envelope, RealmId};

use super::Machine;
use crate::realm::Realm;
use crate::realm::leader::LeaderTasks;

impl Machine {
    fn leader_tasks(&mut self) -> impl Iterator<Item = &mut dyn LeaderTasks> {
        self.realms.iter_mut().filter_map(|(_, realm)| realm.leader_tasks())
    }

    /// See `LeaderTasks::on_become_leader`.
    pub fn on_become_leader(&mut self, now: Nanos) {
        self.leader_tasks().for_each(|tasks| tasks.on_become_leader(now, &Meter::unlimited()));
    }

    /// See `LeaderTasks::keep_alive`.
    pub fn keep_alive(&mut self, realm: RealmId, id: u64, now: Nanos) -> bool {
        let tasks = self.realms.get_mut(realm).and_then(Realm::leader_tasks);
        tasks.is_some_and(|tasks| tasks.keep_alive(id, now))
    }

    /// See `LeaderTasks::serve_lease_request`. The reply is empty if no realm serves such requests.
    pub fn serve_lease_request(&mut self, request: &[u8], now: Nanos, meter: &Meter) -> Vec<u8> {
        let serve = |tasks: &mut dyn LeaderTasks| tasks.serve_lease_request(request, now, meter);
        self.leader_tasks().find_map(serve).unwrap_or_default()
    }

    /// The earliest time at which `poll_due_commands` may return a command.
    pub fn next_deadline(&mut self) -> Nanos {
        self.leader_tasks().map(|tasks| tasks.next_deadline()).min().unwrap_or(Nanos::MAX)
    }

    /// Appends up to `limit` due commands with their envelopes. Returns their number.
    pub fn poll_due_commands(
        &mut self,
        now: Nanos,
        limit: usize,
        out: &mut Vec<u8>,
        meter: &Meter,
    ) -> usize {
        let level = self.core().level();
        let mut count = 0;
        let mut commands = Vec::new();

        for (id, realm) in self.realms.iter_mut() {
            let Some(tasks) = realm.leader_tasks() else { continue };
            tasks.set_level(level);
            tasks.poll_due_commands(now, limit - count, &mut commands, meter);
            count += commands.len();

            let principal = self.specs.get(id).map_or(0, |spec| spec.internal_user);
            for (kind, payload) in commands.drain(..) {
                Envelope { realm: id, kind, principal, ..Envelope::default() }.write(&payload, out);
            }
        }
        count
    }
}
