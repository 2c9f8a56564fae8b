//! A slow world whose clients and faults are the reader of the page in `web`. All oracles and the
//! trace check stay on.

use quorate_api::level::FEATURE_LEVEL;
use quorate_api::register::{self, Registers, Reply};
use quorate_base::ports::File;
use quorate_base::{Index, Nanos, NodeId, Rng};
use quorate_checker::RegisterOp;
use quorate_checkpoint::CheckpointLimits;
use quorate_replica::Msg;
use quorate_wal::Params;
use serde_json::{Value, json};

use crate::clients::Request;
use crate::disk::DiskOptions;
use crate::faults::SwarmConfig;
use crate::host::Process;
use crate::net::NetOptions;
use crate::phases::Phase;
use crate::world::World;

const LINK_DELAY_MS: u64 = 40;
const KEY_COUNT: u32 = 3;
const SHOWN_BATCHES: u64 = 10;

pub struct Playground {
    world: World,
    write_count: u64,
}

impl Playground {
    pub fn new(seed: u64, voter_count: u8) -> Playground {
        let mut rng = Rng::new(seed);
        let swarm = SwarmConfig {
            voter_count,
            params: Params {
                segment_bytes: 128 << 10,
                header_slots: 16,
                segments_max: 64,
                ..Params::tiny()
            },
            disk_options: DiskOptions { latency_min_us: 10_000, ..DiskOptions::default() },
            net_options: NetOptions {
                delay_min_us: 1_000 * LINK_DELAY_MS,
                delay_mean_us: 2_000,
                ..NetOptions::default()
            },
            heartbeat_ms: 200,
            election_timeout_ms: 700,
            margin_ms: None,
            snapshot_bytes: 1 << 20,
            checkpoints: CheckpointLimits::default(),
            feature_level: FEATURE_LEVEL,
            has_upgrades: false,
            uses_lease: false,
            wipeable_node: None,
            ..SwarmConfig::random(&mut rng)
        };

        let mut world = World::new(seed, swarm, rng);
        world.env.enter_phase(Phase::Script);
        Playground { world, write_count: 0 }
    }

    pub fn advance_to(&mut self, ms: u64) {
        self.world.advance_to(Nanos::from_millis(ms));
    }

    /// Sends the next value of a key to a node. That node forwards it to the leader.
    pub fn write(&mut self, node: NodeId, key: u32) {
        let Some(process) = &mut self.world.env.cluster[node].process else { return };
        self.write_count += 1;
        let op = RegisterOp::Write(self.write_count);
        let register = key % KEY_COUNT;
        process.submit(&Request {
            client: 0,
            request_id: 0,
            node,
            register,
            op,
            is_local: false,
            sequence: 0,
        });
        self.world.env.wake(node, Nanos(0));
    }

    pub fn toggle_process(&mut self, node: NodeId) {
        match self.world.env.cluster[node].process {
            Some(_) => self.world.env.kill(node, false),
            None => self.world.start(node),
        }
    }

    pub fn toggle_link(&mut self, a: NodeId, b: NodeId) {
        let is_cut = !self.world.env.net.is_cut(a, b);
        self.world.env.net.set_cut(a, b, is_cut);
        self.world.env.net.set_cut(b, a, is_cut);
    }

    /// Flips a bit of the node's newest committed batch. Restarts the node, so that it has no copy
    /// in memory.
    pub fn damage(&mut self, node: NodeId) {
        let host = &mut self.world.env.cluster[node];
        let Some(process) = &host.process else { return };
        let index = process.replica().commit().min(process.replica().durable());
        let Some(location) = process.core.wal.log().location(index) else { return };

        host.disk.flip_bit(File::Segment(location.file), location.body_offset(), 0);
        self.world.env.kill(node, false);
        self.world.start(node);
    }

    pub fn view(&self) -> Value {
        let env = &self.world.env;
        let ids = env.cluster.members();
        let end = env.cluster.replicas().map(|replica| replica.last_index().0).max().unwrap_or(0);
        let first_index = end.saturating_sub(SHOWN_BATCHES) + 1;
        let nodes = ids.iter().map(|id| {
            env.cluster[*id].process.as_ref().map(|process| node_view(process, first_index))
        });

        let links = ids.iter().flat_map(|a| ids.iter().map(move |b| (*a, *b)));
        let cuts =
            links.filter(|(a, b)| a < b && env.net.is_cut(*a, *b)).map(|(a, b)| format!("{a}{b}"));

        let buffers = env.net.in_flight().filter(|(from, to, ..)| !env.net.is_cut(*from, *to));
        let messages = buffers.map(|(from, to, due_at, bytes)| {
            let remaining_ms = due_at.since(env.now()).as_millis().min(LINK_DELAY_MS);
            let progress = 1.0 - remaining_ms as f64 / LINK_DELAY_MS as f64;
            json!({"from": from.0, "to": to.0, "progress": progress, "kind": message_kind(bytes)})
        });

        json!({
            "nodes": Value::from_iter(nodes),
            "cuts": Value::from_iter(cuts),
            "messages": Value::from_iter(messages),
            "checkedSteps": env.stats.checked_steps,
            "failure": env.failure(),
        })
    }
}

fn node_view(process: &Process, first_index: u64) -> Value {
    let replica = process.replica();
    let log = process.replica().log();
    let batches = (first_index..=log.last_index().0).map(Index).map(|index| {
        let states = [
            (index <= log.base().index, "checkpoint"),
            (log.is_unknown(index), "damaged"),
            (index > replica.durable(), "unwritten"),
            (index > replica.commit(), "durable"),
        ];
        let state =
            states.iter().find(|(applies, _)| *applies).map_or("committed", |(_, name)| name);
        json!({"index": index.0, "epoch": log.epoch(index).map(|epoch| epoch.0), "state": state})
    });

    let values = (0..KEY_COUNT)
        .filter(|_| !replica.is_loading_state() && !replica.is_stateless())
        .map(|key| {
            let mut reply = Vec::new();
            process.core.apply.machine().read(
                Registers::ID,
                &register::encode_query(key),
                &mut reply,
            );
            if let Some(Reply::Done { previous, .. }) = Reply::decode(&reply) {
                previous
            } else {
                0
            }
        });

    let role = match replica.is_leader() {
        true => "leader",
        false if replica.is_campaigning() => "candidate",
        false => "follower",
    };
    json!({
        "role": role, "epoch": replica.promised().0, "commit": replica.commit().0,
        "end": log.last_index().0,
        "log": Value::from_iter(batches), "values": Value::from_iter(values),
    })
}

/// Names the last message in a buffer. Acknowledgements and heartbeats count only if the buffer
/// has nothing else.
fn message_kind(mut bytes: &[u8]) -> String {
    let kinds = std::iter::from_fn(|| Msg::decode(&mut bytes).ok()?).map(|msg| match msg {
        Msg::Append(append) if append.batches.is_empty() => "Heartbeat".to_owned(),
        Msg::AppendResponse { .. } => "Ack".to_owned(),
        msg => format!("{msg:?}").chars().take_while(char::is_ascii_alphabetic).collect(),
    });
    let priority = |kind: &String| (kind != "Heartbeat", kind != "Ack");
    kinds.max_by_key(priority).unwrap_or_else(|| "Handshake".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The page advances in steps that depend on the frame rate, but its address must replay the
    /// same run.
    #[test]
    fn a_run_does_not_depend_on_the_size_of_its_steps() {
        let [fine, coarse] = [10, 4_000].map(|step_ms| {
            let mut playground = Playground::new(1, 3);
            for ms in (0..=16_000).step_by(step_ms) {
                playground.advance_to(ms);
                match ms {
                    4_000 => playground.write(NodeId(1), 1),
                    8_000 => playground.damage(NodeId(2)),
                    12_000 => playground.toggle_process(NodeId(3)),
                    _ => _ = playground.view(),
                }
            }
            playground.view()
        });
        assert_eq!(fine, coarse);
        assert_eq!(
            (&fine["failure"], &fine["nodes"][1]["values"]),
            (&Value::Null, &json!([0, 1, 0]))
        );
    }
}
