//! Outsiders are non-members that connect to the peer ports and pose as members (`--outsiders`).
//! Some are former members, and some use a member's id with another incarnation. They send random
//! replica messages with arbitrary epochs. For outsiders that know the cluster secret, see
//! `impostors`.
//!
//! These worlds also partition a voter during several membership changes and then require its vote
//! for an election. The rules that reject outsiders must not lock out such a voter.

use std::sync::Arc;

use quorate_base::ports::Net;
use quorate_base::{
    BootCount, Chain, ConnId, Epoch, Incarnation, Index, Member, MemberId, Membership, Nanos,
    NodeId, Origin, Rng, Role,
};
use quorate_replica::{
    Append, Hello, LastEntry, LogPosition, LogReport, Msg, PeerState, SlotReport, Vote,
};
use quorate_wal::message::Base;

use crate::faults::{Fault, SwarmConfig};
use crate::impostors::Exchanges;
use crate::machine::CLUSTER;
use crate::net::{OwnedNetEvent, address, outsider_id};
use crate::phases::Phase;
use crate::targeted_faults::FaultAction;
use crate::world::{Event, World};

const OUTSIDER_COUNT: usize = 3;
/// The lowest of the very high epochs that outsiders send. Real elections never reach it, so a node
/// that promises such an epoch has accepted an outsider's message.
pub const FORGED_EPOCH_MIN: u64 = 1 << 31;

#[derive(Default)]
pub struct Outsiders {
    /// The ids of members that were removed or whose disks were replaced.
    pub(super) former_members: Vec<MemberId>,
    pub(super) exchanges: Exchanges,
    dial_count: u64,
    /// The time until which node 1 is partitioned while the membership changes.
    isolated_until: Nanos,
}

impl World {
    /// Creates a world with outsiders and membership changes. It has a cluster secret with
    /// probability 0.3.
    pub fn with_outsiders(seed: u64) -> World {
        let mut rng = Rng::new(seed ^ 0x5712 << 32);
        let mut swarm = SwarmConfig::random_replicated(&mut rng);
        swarm.has_outsiders = true;
        swarm.has_secret = rng.chance(0.3);
        if !swarm.enabled_faults.contains(&Fault::ChangeMembers) {
            swarm.enabled_faults.push(Fault::ChangeMembers);
        }
        let mut world = World::from_swarm(seed, swarm, rng);
        for index in 0..OUTSIDER_COUNT {
            world.net.start(outsider_id(index));
            world.schedule(Nanos::from_millis(20), Event::Outsider(index));
        }
        world.outsiders = Some(Outsiders::default());
        world
    }

    /// Records that the disk with this member id no longer belongs to a member, so that outsiders
    /// may pose as it.
    pub(super) fn record_former_member(&mut self, member_id: MemberId) {
        if let Some(outsiders) =
            self.outsiders.as_mut().filter(|_| member_id.incarnation != Incarnation::UNKNOWN)
        {
            outsiders.former_members.push(member_id);
        }
    }

    pub(super) fn step_outsider(&mut self, index: usize) {
        self.isolate_during_changes();
        let to = *self.fault_rng.pick(&self.machines.members());
        let sender = outsider_id(index);
        let Some(outsiders) = &mut self.outsiders else { return };
        outsiders.dial_count += 1;
        let token = outsiders.dial_count;
        self.net.now = self.now;
        self.net.for_node(sender).dial(token << 8 | u64::from(to.0), address(to));
        let max_pause_ms = if self.phase == Phase::Faults { 20 } else { 200 };
        let pause = Nanos::from_millis(self.fault_rng.between(1, max_pause_ms));
        self.schedule(pause, Event::Outsider(index));
    }

    pub(super) fn on_outsider_event(&mut self, index: usize, event: OwnedNetEvent) {
        let OwnedNetEvent::Dialled { token, conn } = event else {
            return self.on_impostor_event(index, event);
        };
        let to = NodeId(token as u8);
        let from = self.pick_identity(to);
        let promised = self.machines[to].replica().map_or(Epoch(0), |node| node.promised());
        let target_last_index =
            self.machines[to].replica().map_or(Index(0), |node| node.last_index());
        let rng = &mut self.fault_rng;
        let peer_state = PeerState {
            boot: BootCount(rng.next_u64() >> 16),
            promised,
            last_index: target_last_index,
            max_level: 9,
        };
        let address = rng.chance(0.5).then(|| address(outsider_id(index)));
        let nonce = rng.chance(0.5).then_some([7; 32]);
        let hello = Hello {
            cluster: CLUSTER,
            from,
            to,
            peer_state,
            connection_seq: token,
            address,
            nonce,
            signature: None,
        };
        let mut messages = Vec::new();
        for _ in 0..rng.between(1, 8) {
            random_message(rng, from, promised, target_last_index).encode(&mut messages);
        }
        if !(self.fault_rng.chance(0.3) && self.start_attack(index, conn, hello, &messages)) {
            self.log(|| format!("  a non-member connects to node {to} as node {from}"));
            let mut bytes = Vec::new();
            hello.encode(&mut bytes);
            self.net.for_node(outsider_id(index)).send(conn, [bytes, messages].concat());
        }
        let delay = Nanos::from_millis(self.fault_rng.between(1, 50));
        self.schedule(delay, Event::Disconnect(index, conn));
    }

    pub(super) fn disconnect_outsider(&mut self, index: usize, conn: ConnId) {
        self.net.now = self.now;
        self.net.for_node(outsider_id(index)).close(conn);
        self.outsiders
            .iter_mut()
            .for_each(|outsiders| drop(outsiders.exchanges.remove(&(index, conn))));
    }

    /// Picks the identity that an outsider presents to node `to`. Avoids identities that the node
    /// may still consider members and therefore cannot reject. That includes all former members
    /// while the node lags, because it may yet replay their addition.
    fn pick_identity(&mut self, to: NodeId) -> MemberId {
        let unknown_id =
            MemberId { id: NodeId(9), incarnation: Incarnation(self.fault_rng.next_u64()) };
        let wrong_incarnation =
            MemberId { id: NodeId(to.0 % self.swarm.voter_count + 1), ..unknown_id };
        let former_members =
            self.outsiders.as_ref().map_or(&[][..], |outsiders| &outsiders.former_members);
        let member_id = match self.fault_rng.below(3) {
            0 if !former_members.is_empty() => *self.fault_rng.pick(former_members),
            1 => unknown_id,
            _ => wrong_incarnation,
        };
        let replica = self.machines[to].replica();
        let newest_config = self.machines.replicas().map(|node| node.log().config_index()).max();
        let could_be_member = replica.is_none_or(|node| {
            node.is_possible_member(member_id) || Some(node.log().config_index()) < newest_config
        });
        if could_be_member { unknown_id } else { member_id }
    }

    /// Occasionally partitions node 1, changes the membership repeatedly in its absence, and kills
    /// the leader when node 1 returns.
    fn isolate_during_changes(&mut self) {
        let Some(outsiders) = &self.outsiders else { return };
        if self.phase != Phase::Faults || self.swarm.voter_count < 3 {
            return;
        }
        if self.now < outsiders.isolated_until {
            self.plan_member_change();
        } else if self.pending_changes.is_empty() && self.fault_rng.chance(0.01) {
            let duration =
                Nanos::from_millis(self.fault_rng.between(8, 20) * self.swarm.election_timeout_ms);
            self.log(|| "node 1 is partitioned during membership changes".into());
            self.isolate(&[NodeId(1)], duration);
            self.schedule(
                duration.plus(Nanos::from_millis(5)),
                Event::LeaderFault(FaultAction::PowerLoss),
            );
            let heals_at = self.now.plus(duration);
            self.outsiders.iter_mut().for_each(|outsiders| outsiders.isolated_until = heals_at);
        }
    }
}

/// Generates a random replica message, with plausible or impossible indexes and epochs.
fn random_message(rng: &mut Rng, sender: MemberId, promised: Epoch, last_index: Index) -> Msg {
    let epoch = match rng.below(4) {
        0 => promised,
        1 => Epoch(promised.0 + rng.between(1, 3)),
        2 => Epoch(FORGED_EPOCH_MIN + rng.below(FORGED_EPOCH_MIN)),
        _ => Epoch(u64::MAX - rng.below(1 << 62)),
    };
    let index = Index(last_index.0.saturating_sub(3) + rng.below(6));
    let last_entry = LastEntry { epoch, index: Index(last_index.0 + 1_000) };
    let read_round = rng.below(1_000);
    let granted = rng.chance(0.9);
    let ids: Vec<(u8, u64)> = (0..5).map(|_| (rng.below(3) as u8, rng.below(100))).collect();
    match rng.below(18) {
        0 => Msg::PreVote { epoch, last_entry },
        1 => Msg::PreVoteResponse { epoch, granted },
        2 | 3 => {
            let is_resolve_only = !granted;
            let is_transfer = rng.chance(0.5);
            Msg::Vote(Vote {
                epoch,
                last_entry,
                is_resolve_only,
                is_transfer,
                lost_index: Some(index),
            })
        }
        4 => Msg::VoteResponse {
            epoch,
            granted,
            report: LogReport {
                last_entry,
                slot: Some((index, SlotReport::Absent)),
                ..LogReport::default()
            },
        },
        5 | 6 => Msg::Append(Append {
            epoch,
            read_round,
            commit: index,
            prev: LogPosition { index, epoch, chain: Chain(rng.next_u64().into()) },
            recyclable: index,
            min_match: index,
            needs_response: granted,
            batches: vec![],
        }),
        7 => {
            let received = last_index;
            let durable = last_index;
            let snapshot = last_index;
            Msg::AppendResponse {
                epoch,
                read_round,
                received,
                durable,
                snapshot,
                lease_ms: 900,
                capacity: 0,
            }
        }
        8 => Msg::AppendRejected { epoch, read_round, hint: index, hint_epoch: promised },
        9 => Msg::SnapshotOffer {
            epoch,
            is_leader: granted,
            base: Base { index: Index(last_index.0 + 1_000), epoch, ..Base::default() },
            length: quorate_replica::DELTA_LENGTH,
            config: Membership::with_voters(1),
            config_index: Index(1),
        },
        10 => Msg::BatchRequest { index },
        11 => Msg::TimeoutNow { epoch },
        12 => Msg::SnapshotRequest { epoch, newer_than: Index(0) },
        13 => Msg::Expired { ids },
        14 => Msg::KeepAlives { ids },
        15 => Msg::Digest { index, digest: rng.next_u64().into() },
        16 => Msg::Forward {
            epoch,
            origin: Origin::new(NodeId(1), 0, BootCount(1)),
            first_sequence: 1,
            count: 1,
            commands: Arc::new(vec![0; 48]),
        },
        // Claim membership as a removed member would, with an old configuration that includes the
        // sender.
        _ => {
            let config =
                Membership::new(vec![Member::new(sender.id, sender.incarnation, Role::Voter, "")]);
            Msg::Membership { epoch: Epoch(0), index: Index(0), config }
        }
    }
}
