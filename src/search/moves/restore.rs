//! The last fault of each world: the old cluster is restored from a backup while no mover can see it. It then takes other writes
//! until it has passed the revision of the copy. No switch may succeed before the data is loaded again.

use std::time::Duration;

use quorate_base::Nanos;
use quorate_mover::Order;
use quorate_realms::kv::source::Phase;
use quorate_wire::client::{Grpc, Heard};

use super::{Fault, NEW, OLD, PATIENCE, SWITCH, World, clients};
use crate::cluster::{Cluster, FOUNDERS, Port};

/// The reason why the mover misses the restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outage {
    LostLink,
    NewLeader,
    Restart,
    /// The mover is suspended after it has checked the conditions for a switch.
    WithinSwitch,
}

impl Outage {
    pub const ALL: [Outage; 4] = [Outage::LostLink, Outage::NewLeader, Outage::Restart, Outage::WithinSwitch];
}

impl World<'_> {
    /// Expects the phase `Following`, and no writes of clients. The two histories diverge here, so the oracle takes no part.
    pub(super) fn restore_old(&mut self, outage: Outage) -> Result<(), String> {
        self.note(format!("restores with the outage {outage:?}"), ());
        let backup = self.sides[OLD].back_up();
        self.put_on_old("before the restore")?;
        self.wait_for("the copy of a write", None, |world| world.has_key("before the restore"))?;

        let leader = self.sides[NEW].leader().ok_or("the new cluster has no leader")?;
        let kill = |node| Fault::Kill { side: NEW, node };
        let faults = match outage {
            Outage::LostLink => vec![Fault::Cut],
            Outage::NewLeader => vec![Fault::Cut, kill(leader)],
            Outage::Restart => (1..=FOUNDERS).map(kill).collect(),
            Outage::WithinSwitch => {
                let order =
                    Order::Switch { leaves_clients: true, is_port_closed: false, pause_max: PATIENCE };
                self.wait_for("the fence", Some(order), |world| world.source().phase == Phase::Fencing)?;
                self.movers.frozen = Some(leader);
                Vec::new()
            }
        };
        faults.iter().try_for_each(|fault| self.set(*fault, true))?;
        self.sides[OLD].restore(backup)?;
        let keys = ["after the restore", "beyond the copy"];
        keys.iter().try_for_each(|key| self.put_on_old(key))?;
        faults.iter().try_for_each(|fault| self.set(*fault, false))?;
        self.movers.frozen = None;

        let leads = |world: &World<'_>| world.source().phase == Phase::Leading;
        self.wait_for("a failed proof", Some(SWITCH), |world| {
            leads(world) || world.source().proof.as_ref().is_some_and(|proof| proof.failure.is_some())
        })?;
        if !leads(self) {
            let loads = self.source().loads;
            self.wait_for("a new load", Some(Order::Start { again: true }), |world| {
                world.source().loads > loads
            })?;
            self.wait_for("the switch", Some(SWITCH), leads)?;
        }
        match keys.iter().find(|key| !self.has_key(key)) {
            Some(key) => Err(format!(
                "the switch has lost the key `{key}`, which the restored cluster had acknowledged"
            )),
            None => Ok(()),
        }
    }

    fn has_key(&self, key: &str) -> bool {
        self.sides[NEW].newest().kv().picture().record(key.as_bytes()).is_some()
    }

    fn step_without_clients(&mut self) -> Result<(), String> {
        self.now = self.now.plus(Nanos::from_millis(1));
        self.sides.iter_mut().try_for_each(|side| side.wait(Duration::from_millis(1)))?;
        self.movers.step(self.now, &mut self.sides);
        Ok(())
    }

    /// Repeats the order, if there is one, until the goal is reached.
    fn wait_for(
        &mut self,
        goal: &str,
        order: Option<Order>,
        is_reached: impl Fn(&Self) -> bool,
    ) -> Result<(), String> {
        let end = self.now.plus(PATIENCE);
        while !is_reached(self) {
            if self.now > end {
                return Err(format!(
                    "the restore has timed out waiting for {goal}: {:#}",
                    self.movers.report()
                ));
            }
            if let Some(order) = order.filter(|_| self.now.as_millis().is_multiple_of(50)) {
                self.order(order);
            }
            self.step_without_clients()?;
        }
        Ok(())
    }

    /// Writes a key to the old cluster, exactly once: the copy would notice a second version of a key that it lacks.
    fn put_on_old(&mut self, key: &str) -> Result<(), String> {
        self.wait_for("a leader of the old cluster", None, |world| world.sides[OLD].leader().is_some())?;
        (0..200).try_for_each(|_| self.step_without_clients())?;
        let (conn, mut grpc) = (self.sides[OLD].connect(1, Port::Etcd), Grpc::default());
        let mut out = grpc.connect();
        let stream = grpc.begin(&mut out, "/etcdserverpb.KV/Put");
        grpc.say(&mut out, stream, &clients::put(key, b"value", 0), true);
        self.sides[OLD].send(conn, &out);
        for _ in 0..PATIENCE.as_millis() {
            self.step_without_clients()?;
            let heard = grpc.hear(&self.sides[OLD].receive(conn).unwrap_or_default(), &mut out)?;
            if heard.iter().any(|heard| matches!(heard, Heard::Ended(_, 0, _))) {
                self.sides[OLD].close(conn);
                return Ok(());
            }
        }
        Err(format!("the old cluster does not accept the key `{key}`"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::moves::Tally;

    #[test]
    fn a_switch_loses_no_write_of_a_restored_etcd() {
        let results = Outage::ALL.map(|outage| {
            let mut tally = Tally::new();
            let mut world = World::new(1, false, &mut tally)?;
            world.put_on_old("in the backup")?;
            world.wait_for("a proof", Some(Order::Start { again: false }), |world| {
                world.source().proof.is_some()
            })?;
            world.restore_old(outage)
        });
        assert!(results.iter().all(Result::is_ok), "{results:#?}");
    }
}
