//! Starts and kills the simulated processes.

use quorate_base::{Incarnation, Member, Nanos, NodeId};
use quorate_wal::OpenError;

use crate::clients::InFlight;
use crate::phases::Phase;
use crate::world::{Event, World};

impl World {
    /// Sets `trusted-peers` on the members that need an operator's help. Such a member either knows
    /// none of the other current members, or has lost a batch while the cluster has no leader.
    pub(super) fn configure_trusted_peers(&mut self) {
        let latest_replica = self.machines.replicas().max_by_key(|node| node.commit());
        let Some(current_config) = latest_replica.map(|node| node.config().clone()) else { return };
        let has_leader = self.leader().is_some();
        let incarnations = Vec::from_iter(self.machines.iter().map(|machine| machine.incarnation));
        for machine in &mut self.machines.0 {
            let Some(process) = &mut machine.process else { continue };
            let node = process.replica();
            let other_members =
                || current_config.members().iter().filter(|member| member.id != node.node_id());
            // A member whose disk was replaced can confirm nothing.
            let is_wiped = |member: &Member| {
                member.incarnation != Incarnation::UNKNOWN
                    && !incarnations.contains(&member.incarnation)
            };
            let is_known =
                |member: &Member| node.config().contains(member.member_id()) && !is_wiped(member);
            if !has_leader && node.log().first_unknown().is_some() {
                process.core.peers.set_trusted_peers(machine.peer_addresses.clone());
            } else if !node.is_joining() && !other_members().any(is_known) {
                let addresses = other_members().map(|member| member.address.clone()).collect();
                process.core.peers.set_trusted_peers(addresses);
            }
        }
    }

    pub fn start_after(&mut self, node: NodeId, delay: Nanos) {
        let boot = self.machines[node].boot;
        self.schedule(delay, Event::Start { node, boot });
    }

    pub(super) fn start(&mut self, node: NodeId) {
        let now = self.now;
        let swarm = self.swarm.clone();
        let seed = self.fault_rng.next_u64();
        let has_doors =
            self.session_clients.is_some() || self.callers.is_some() || swarm.datacenter.is_some();
        let max_level = self.pick_build_level(node);
        let addresses = self
            .machines
            .iter()
            .map(|machine| crate::net::address(machine.id).to_string())
            .collect();
        let machine = &mut self.machines[node];
        machine.max_level = max_level;
        machine.peer_addresses = addresses;
        machine.boot += 1;
        let misdirected_before = machine.disk.fault_stats.misdirected_ops;
        let result = machine.open(now, &swarm, seed, has_doors);
        self.log(|| format!("node {node} starts: {result:?}"));
        match result {
            Ok(report) => {
                self.stats.add_recovery(&report);
                self.oracles.on_restart(node);
                self.check_trace(node, true);
                let machine = &self.machines[node];
                let process = machine.process.as_ref().expect("the node has just started");
                // Skip the check if an I/O operation was misdirected during startup, because it may
                // have hit a frame that recovery repaired.
                if machine.disk.fault_stats.misdirected_ops == misdirected_before
                    && let Err(error) = self.oracles.check_recovery(
                        node,
                        process.core.store.log(),
                        report.watermark,
                        &machine.disk,
                    )
                {
                    return self.fail(error);
                }
                self.net.start(node);
                self.update_model(node); // Start recording applied batches.
                self.send_clients_to(node);
                self.wake(node, Nanos(0));
            }
            Err(error) => self.on_open_error(node, error),
        }
    }

    /// Picks the feature level of the build with which a node starts. A node may switch between the
    /// old and the new build until the cluster raises its feature level. Until then, both builds
    /// must behave alike. Afterwards some starts still use the old build, which must halt.
    fn pick_build_level(&mut self, node: NodeId) -> u16 {
        let old_level = self.swarm.feature_level;
        let new_level = self.swarm.feature_level + 1;
        let previous_level = self.machines[node].max_level.clamp(old_level, new_level);
        let is_late_downgrade =
            previous_level == new_level && self.machines[node].boot.is_multiple_of(3);
        match self.swarm.has_upgrades {
            false => old_level,
            true if self.feature_level > old_level => new_level - u16::from(is_late_downgrade),
            true if self.fault_rng.chance(0.5) => old_level + new_level - previous_level,
            true => previous_level,
        }
    }

    /// Restarts the node later if an injected fault explains the error. An unexpected error fails
    /// the run.
    fn on_open_error(&mut self, node: NodeId, error: OpenError) {
        let is_disk_dead = self.machines[node].disk.options.is_dead;
        let retry_delay = Nanos::from_millis(self.fault_rng.between(20, 200));
        if self.machines[node].disk.has_crashed {
            self.stats.crashes_in_recovery += 1;
            self.machines[node].disk.crash(true);
        } else if self.phase == Phase::DataLoss && matches!(error, OpenError::BatchLost { .. }) {
            self.epilogue.loss_report = Some(error.to_string());
            return;
        } else if !is_disk_dead && !matches!(error, OpenError::Disk(_)) {
            return self.fail(format!("node {node} failed to start: {error}"));
        }
        self.machines[node].boot += 1;
        self.start_after(node, retry_delay);
    }

    /// Kills the node's process. With `is_power_loss`, the machine also loses power.
    pub fn kill(&mut self, node: NodeId, is_power_loss: bool) {
        let member_nodes = self.machines.members();
        let machine = &mut self.machines[node];
        machine.boot += 1;
        machine.backlog.clear();
        machine.wake_at = Nanos::MAX;
        machine.paused_until = Nanos(0);
        let Some(process) = machine.process.take() else { return };
        machine.disk.now = self.now;
        machine.disk.crash(is_power_loss);
        self.stats.add_process(&process.core);
        let mut lost_requests: Vec<_> =
            process.in_flight.iter().flat_map(InFlight::pending_requests).collect();
        lost_requests.retain(|&request| self.clients.on_unknown_outcome(request, &member_nodes));
        self.net.now = self.now;
        self.net.stop(node, is_power_loss);
        let now = self.now;
        self.catalog_oracle()
            .filter(|_| is_power_loss)
            .into_iter()
            .for_each(|oracle| oracle.power_lost_at = now);
        for request in lost_requests {
            self.schedule(Nanos::from_millis(1), Event::Client(request.client));
        }
        self.log(|| {
            format!("node {node} is killed{}", if is_power_loss { ", and loses power" } else { "" })
        });
    }
}
