//! Gives the checkpoint stage what it needs to repair damaged leaves.

use std::sync::atomic::Ordering;

use quorate_base::Index;
use quorate_checkpoint::message::CheckpointIn;
use quorate_checkpoint::volume::VolumeStats;
use quorate_replica::Replica;

use super::channels::Channels;

/// Tells the checkpoint stage about leaves that other threads have found damaged during blocking
/// reads. Those threads cannot wake that stage, so the order stage, which runs at least once per
/// heartbeat, polls for their reports.
pub fn forward_damage_reports(volume: &VolumeStats, channels: &mut Channels) {
    if volume.has_damage_reports.load(Ordering::Relaxed)
        && volume.has_damage_reports.swap(false, Ordering::Acquire)
    {
        let leaves = std::mem::take(&mut volume.damage().reported);
        channels.send_to_checkpoint(CheckpointIn::LeavesDamaged(leaves));
    }
}

/// Tells the checkpoint stage what can help with a repair: the log, and the peers.
pub fn publish_sources(volume: &VolumeStats, replica: &Replica) {
    let awaits_transfer = replica.is_stateless() && !replica.is_loading_state();
    let reachable_index = if awaits_transfer { Index(0) } else { replica.last_index() };
    volume.log_base.set(replica.log().base().index.0);
    volume.reachable_index.set(reachable_index.0);

    let members = replica.config().members();
    let peer_count = members.iter().filter(|member| member.id != replica.node_id()).count();
    volume.peer_count.set(peer_count as u64);
    volume.connected_peer_count.set(replica.peers_up() as u64);
}
