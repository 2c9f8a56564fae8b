//! Outsiders are non-members that connect to the peer ports and pose as members (`--outsiders`).
//! Some are former members, and some use a member's id with another incarnation. They send random
//! replica messages with arbitrary epochs. For outsiders that know the cluster secret, see
//! `impostors`.
//!
//! These worlds also partition a voter during several membership changes and then require its vote
//! for an election. The rules that reject outsiders must not lock out such a voter.

mod impostors;

use std::sync::Arc;

use impostors::Impostors;
pub use impostors::check_admin_commands;
use quorate_base::ports::Net;
use quorate_base::{
    BootCount, Chain, ConnId, Epoch, Incarnation, Index, Member, MemberId, Membership, Nanos,
    NodeId, Origin, Rng, Role,
};
use quorate_replica::{
    Append, Hello, LastEntry, LogPosition, LogReport, Msg, PeerState, SlotReport, Vote,
};
use quorate_wal::message::Base;

use crate::environment::Environment;
use crate::event::{Event, FaultAction};
use crate::host::CLUSTER;
use crate::inject::{FaultInjector, network};
use crate::net::{OwnedNetEvent, address, outsider_id};
use crate::oracles::FORGED_EPOCH_MIN;

const OUTSIDER_COUNT: usize = 3;

/// The state of all outsiders. They do nothing before `start`.
#[derive(Default)]
pub struct Outsiders {
    impostors: Impostors,
    dial_count: u64,
    /// The time until which node 1 is partitioned while the membership changes.
    isolated_until: Nanos,
}

/// Starts the outsiders' machines, and schedules their first steps.
pub fn start(env: &mut Environment) {
    for index in 0..OUTSIDER_COUNT {
        env.net.start(outsider_id(index));
        env.schedule(Nanos::from_millis(20), Event::Outsider(index));
    }
}

impl Outsiders {
    /// Connects an outsider to a random member.
    pub fn step(&mut self, env: &mut Environment, injector: &mut FaultInjector, index: usize) {
        self.isolate_during_changes(env, injector);

        let to = *env.fault_rng.pick(&env.cluster.members());
        self.dial_count += 1;
        let token = self.dial_count << 8 | u64::from(to.0);
        env.net.now = env.now();
        env.net.for_node(outsider_id(index)).dial(token, address(to));

        let max_pause_ms = if env.is_fault_phase() { 20 } else { 200 };
        let pause = Nanos::from_millis(env.fault_rng.between(1, max_pause_ms));
        env.schedule(pause, Event::Outsider(index));
    }

    pub fn on_event(&mut self, env: &mut Environment, index: usize, event: OwnedNetEvent) {
        match event {
            OwnedNetEvent::Dialled { token, conn } => self.on_connected(env, index, token, conn),
            event => self.impostors.on_event(env, index, event),
        }
    }

    /// Sends a handshake and some random messages, and disconnects a little later.
    fn on_connected(&mut self, env: &mut Environment, index: usize, token: u64, conn: ConnId) {
        let hello = random_hello(env, index, token);
        let Hello { from, to, peer_state, .. } = hello;

        let rng = &mut env.fault_rng;
        let mut messages = Vec::new();
        for _ in 0..rng.between(1, 8) {
            let message = random_message(rng, from, peer_state.promised, peer_state.last_index);
            message.encode(&mut messages);
        }

        let is_attack = env.fault_rng.chance(0.3)
            && self.impostors.start_attack(env, index, conn, hello, &messages);
        if !is_attack {
            env.log(|| format!("  a non-member connects to node {to} as node {from}"));
            let mut bytes = Vec::new();
            hello.encode(&mut bytes);
            env.net.for_node(outsider_id(index)).send(conn, [bytes, messages].concat());
        }

        let delay = Nanos::from_millis(env.fault_rng.between(1, 50));
        env.schedule(delay, Event::Disconnect(index, conn));
    }

    pub fn disconnect(&mut self, env: &mut Environment, index: usize, conn: ConnId) {
        env.net.now = env.now();
        env.net.for_node(outsider_id(index)).close(conn);
        self.impostors.on_closed(index, conn);
    }

    /// Occasionally partitions node 1, changes the membership repeatedly in its absence, and kills
    /// the leader when node 1 returns.
    fn isolate_during_changes(&mut self, env: &mut Environment, injector: &mut FaultInjector) {
        if !env.is_fault_phase() || env.swarm.voter_count < 3 {
            return;
        }

        if env.now() < self.isolated_until {
            injector.plan_member_change(env);
        } else if !env.cluster.is_changing_members() && env.fault_rng.chance(0.01) {
            let duration =
                Nanos::from_millis(env.fault_rng.between(8, 20) * env.swarm.election_timeout_ms);
            env.log(|| "node 1 is partitioned during membership changes".into());
            network::isolate(env, &[NodeId(1)], duration);
            self.isolated_until = env.now().plus(duration);

            let fault_delay = duration.plus(Nanos::from_millis(5));
            env.schedule(fault_delay, Event::LeaderFault(FaultAction::PowerLoss));
        }
    }
}

/// Generates the handshake for the connection that was dialled with `token`. It claims the log
/// position of its target.
fn random_hello(env: &mut Environment, index: usize, token: u64) -> Hello {
    let to = NodeId(token as u8);
    let from = pick_identity(env, to);

    let target = env.cluster[to].replica();
    let rng = &mut env.fault_rng;
    let peer_state = PeerState {
        boot: BootCount(rng.next_u64() >> 16),
        promised: target.map_or(Epoch(0), |node| node.promised()),
        last_index: target.map_or(Index(0), |node| node.last_index()),
        max_level: 9,
    };

    let address = rng.chance(0.5).then(|| address(outsider_id(index)));
    let nonce = rng.chance(0.5).then_some([7; 32]);
    Hello {
        cluster: CLUSTER,
        from,
        to,
        peer_state,
        connection_seq: token,
        address,
        nonce,
        signature: None,
    }
}

/// Picks the identity that an outsider presents to node `to`. Avoids identities that the node
/// may still consider members and therefore cannot reject. That includes all former members
/// while the node lags, because it may yet replay their addition.
fn pick_identity(env: &mut Environment, to: NodeId) -> MemberId {
    let unknown_id = MemberId { id: NodeId(9), incarnation: Incarnation(env.fault_rng.next_u64()) };
    let wrong_incarnation = MemberId { id: NodeId(to.0 % env.swarm.voter_count + 1), ..unknown_id };
    let former_members = env.cluster.former_members();
    let member_id = match env.fault_rng.below(3) {
        0 if !former_members.is_empty() => *env.fault_rng.pick(former_members),
        1 => unknown_id,
        _ => wrong_incarnation,
    };

    let replica = env.cluster[to].replica();
    let newest_config = env.cluster.replicas().map(|node| node.log().config_index()).max();
    let could_be_member = replica.is_none_or(|node| {
        node.is_possible_member(member_id) || Some(node.log().config_index()) < newest_config
    });
    if could_be_member { unknown_id } else { member_id }
}

fn random_epoch(rng: &mut Rng, promised: Epoch) -> Epoch {
    match rng.below(4) {
        0 => promised,
        1 => Epoch(promised.0 + rng.between(1, 3)),
        2 => Epoch(FORGED_EPOCH_MIN + rng.below(FORGED_EPOCH_MIN)),
        _ => Epoch(u64::MAX - rng.below(1 << 62)),
    }
}

/// Generates a random replica message, with plausible or impossible indexes and epochs.
fn random_message(rng: &mut Rng, sender: MemberId, promised: Epoch, last_index: Index) -> Msg {
    let epoch = random_epoch(rng, promised);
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
            ..Append::default()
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
                has_clients: granted,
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
        11 => Msg::TimeoutNow { epoch, reason: Default::default() },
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
