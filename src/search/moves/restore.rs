//! The last fault of each simulated world: the source cluster is restored from a backup while no mover is watching. The source
//! then accepts other writes until its revision exceeds the target's. A switch must not succeed until the target has loaded the
//! source's data again.

use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use quorate_base::Nanos;
use quorate_mover::MoveCommand;
use quorate_realms::kv::move_state::Phase;
use quorate_wire::client::{GrpcClient, GrpcEvent};
use quorate_wire::etcd::rpc;

use super::{Fault, SOURCE, SWITCH, TARGET, TIMEOUT, World, clients};
use crate::cluster::{Cluster, INITIAL_NODES, Port};

/// The fault that keeps the mover from seeing the source while it is restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outage {
    LostLink,
    NewLeader,
    Restart,
    /// The mover is suspended in the middle of a switch, after it has checked the conditions for switching.
    WithinSwitch,
}

impl Outage {
    pub const ALL: [Outage; 4] = [Outage::LostLink, Outage::NewLeader, Outage::Restart, Outage::WithinSwitch];
}

impl World<'_> {
    /// Restores the source from a backup during `outage`, and checks that a switch loses none of its later writes. The move must
    /// be in `Phase::Following`, and the clients must have stopped. The oracle is not used, because the two histories diverge
    /// here.
    pub(super) fn restore_source(&mut self, outage: Outage) -> Result<()> {
        self.record(format!("restores with the outage {outage:?}"), ());
        let backup = self.clusters[SOURCE].back_up();
        self.put_on_source("before the restore")?;
        self.wait_for("the copy of a write", None, |world| world.target_has_key("before the restore"))?;

        let leader = self.clusters[TARGET].leader().context("the target cluster has no leader")?;
        let kill_fault = |node| Fault::Kill { side: TARGET, node };
        let faults = match outage {
            Outage::LostLink => vec![Fault::Disconnect],
            Outage::NewLeader => vec![Fault::Disconnect, kill_fault(leader)],
            Outage::Restart => (1..=INITIAL_NODES).map(kill_fault).collect(),
            Outage::WithinSwitch => {
                let command = MoveCommand::Switch { ignore_clients: true, is_port_closed: false, pause_max: TIMEOUT };
                self.wait_for("the fence", Some(command), |world| world.move_state().phase == Phase::Fencing)?;
                self.movers.frozen_node = Some(leader);
                Vec::new()
            }
        };
        faults.iter().try_for_each(|fault| self.set_fault(*fault, true))?;
        self.clusters[SOURCE].restore(backup)?;
        let keys = ["after the restore", "beyond the copy"];
        keys.iter().try_for_each(|key| self.put_on_source(key))?;
        faults.iter().try_for_each(|fault| self.set_fault(*fault, false))?;
        self.movers.frozen_node = None;

        let is_leading = |world: &World<'_>| world.move_state().phase == Phase::Leading;
        self.wait_for("a failed verification", Some(SWITCH), |world| {
            is_leading(world)
                || world.move_state().verification.as_ref().is_some_and(|verification| verification.failure.is_some())
        })?;
        if !is_leading(self) {
            let loads_before = self.move_state().loads;
            self.wait_for("a new load", Some(MoveCommand::Start { restart: true }), |world| {
                world.move_state().loads > loads_before
            })?;
            self.wait_for("the switch", Some(SWITCH), is_leading)?;
        }
        for key in keys {
            ensure!(
                self.target_has_key(key),
                "the switch has lost the key `{key}`, which the restored cluster had acknowledged"
            );
        }
        Ok(())
    }

    fn target_has_key(&self, key: &str) -> bool {
        self.clusters[TARGET].newest_state().kv().read_view().record(key.as_bytes()).is_some()
    }

    fn step_without_clients(&mut self) -> Result<()> {
        self.now = self.now.plus(Nanos::from_millis(1));
        self.clusters.iter_mut().try_for_each(|cluster| cluster.wait(Duration::from_millis(1)))?;
        self.movers.step(self.now, &mut self.clusters);
        Ok(())
    }

    /// Runs the simulation without clients until `is_reached` returns true. Sends `command`, if given, every 50 ms. `goal` is
    /// used in the error message.
    fn wait_for(&mut self, goal: &str, command: Option<MoveCommand>, is_reached: impl Fn(&Self) -> bool) -> Result<()> {
        let deadline = self.now.plus(TIMEOUT);
        while !is_reached(self) {
            ensure!(self.now <= deadline, "the restore has timed out waiting for {goal}: {:#}", self.movers.report());
            if let Some(command) = command.filter(|_| self.now.as_millis().is_multiple_of(50)) {
                self.send_command(command);
            }
            self.step_without_clients()?;
        }
        Ok(())
    }

    /// Writes a key to the source, without retries. A retry could create a second version of a key that the target lacks, which
    /// would reveal the restore to the mover too easily.
    fn put_on_source(&mut self, key: &str) -> Result<()> {
        self.wait_for("a leader of the source cluster", None, |world| world.clusters[SOURCE].leader().is_some())?;
        (0..200).try_for_each(|_| self.step_without_clients())?;
        let (conn, mut grpc) = (self.clusters[SOURCE].connect(1, Port::Etcd), GrpcClient::default());
        let mut out = grpc.connect();
        let (path, request) = rpc::PUT.encode(&clients::put(key, b"value", 0));
        grpc.call(&mut out, path, &request);
        self.clusters[SOURCE].send(conn, &out);
        for _ in 0..TIMEOUT.as_millis() {
            self.step_without_clients()?;
            let events = grpc.receive(&self.clusters[SOURCE].receive(conn).unwrap_or_default(), &mut out)?;
            if events.iter().any(|event| matches!(event, GrpcEvent::Ended(_, 0, _))) {
                self.clusters[SOURCE].close(conn);
                return Ok(());
            }
        }
        Err(anyhow!("the source cluster does not accept the key `{key}`"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::moves::Stats;

    #[test]
    fn a_switch_loses_no_write_of_a_restored_etcd() {
        let results = Outage::ALL.map(|outage| {
            let mut stats = Stats::new();
            let mut world = World::new(1, false, &mut stats)?;
            world.put_on_source("in the backup")?;
            world.wait_for("a verification", Some(MoveCommand::Start { restart: false }), |world| {
                world.move_state().verification.is_some()
            })?;
            world.restore_source(outage)
        });
        assert!(results.iter().all(Result::is_ok), "{results:#?}");
    }
}
