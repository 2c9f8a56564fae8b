//! The last fault of each simulated world: the source cluster is restored from a backup while no
//! mover is watching. The source then accepts other writes until its revision exceeds the target's.
//! A switch must not succeed until the target has loaded the source's data again.

use anyhow::{Context, Result, ensure};
use quorate_base::meter::Meter;
use quorate_etcd::mover::{MoveCommand, Overrides};
use quorate_kv::Kv;
use quorate_kv::move_state::Phase;

use super::{Fault, SOURCE, SWITCH, TARGET, TIMEOUT, World};
use crate::cluster::INITIAL_NODES;

/// The fault that keeps the mover from seeing the source while it is restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outage {
    LostLink,
    NewLeader,
    Restart,
    /// The mover is suspended in the middle of a switch, after it has checked the conditions for
    /// switching.
    WithinSwitch,
}

impl Outage {
    pub const ALL: [Outage; 4] =
        [Outage::LostLink, Outage::NewLeader, Outage::Restart, Outage::WithinSwitch];
}

impl World<'_> {
    /// Restores the source from a backup during `outage`, and checks that a switch loses none of
    /// its later writes. The move must be in `Phase::Following`, and the clients must have stopped.
    /// The oracle is not used, because the two histories diverge here.
    pub(super) fn restore_source(&mut self, outage: Outage) -> Result<()> {
        self.record(format!("restores with the outage {outage:?}"), ());
        let backup = self.clusters[SOURCE].back_up();
        self.put_on_source("before the restore")?;
        self.wait_for("the copy of a write", None, |world| {
            world.target_has_key("before the restore")
        })?;

        let leader = self.clusters[TARGET].leader().context("the target cluster has no leader")?;
        let kill_fault = |node| Fault::Kill { side: TARGET, node };
        let faults = match outage {
            Outage::LostLink => vec![Fault::Disconnect],
            Outage::NewLeader => vec![Fault::Disconnect, kill_fault(leader)],
            Outage::Restart => (1..=INITIAL_NODES).map(kill_fault).collect(),
            Outage::WithinSwitch => {
                let command = MoveCommand::Switch {
                    overrides: Overrides::IGNORE_CLIENTS,
                    pause_max: TIMEOUT,
                };
                self.wait_for("the fence", Some(command), |world| {
                    world.move_state().phase == Phase::Fencing
                })?;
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
                || world
                    .move_state()
                    .verification
                    .as_ref()
                    .is_some_and(|verification| verification.failure.is_some())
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

    /// Writes a key to the source, without retries. A retry could create a second version of a key
    /// that the target lacks, which would reveal the restore to the mover too easily.
    fn put_on_source(&mut self, key: &str) -> Result<()> {
        self.wait_for("a leader of the source cluster", None, |world| {
            world.clusters[SOURCE].leader().is_some()
        })?;
        self.idle(200)?;
        let result = self.put(SOURCE, key, "")?;
        // A write may time out and still take effect, for example if its node catches up by a
        // snapshot.
        let has_key = self.clusters[SOURCE]
            .newest_state()
            .realm::<Kv>()
            .read_view()
            .has_key(key.as_bytes(), &Meter::unlimited())?;
        ensure!(has_key, "the source cluster rejects the key `{key}`: {result:?}");
        Ok(())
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
            world.wait_for(
                "a verification",
                Some(MoveCommand::Start { restart: false }),
                |world| world.move_state().verification.is_some(),
            )?;
            world.restore_source(outage)
        });
        assert!(results.iter().all(Result::is_ok), "{results:#?}");
    }
}
