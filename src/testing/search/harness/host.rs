//! A node with what surrounds it on a real machine: a memory budget, restarts, backups, the targets
//! of health checks, and another client.

use std::cell::Cell;
use std::time::Duration;

use quorate_all_protocols::realms;
use quorate_api::{Machine, Realm};
use quorate_base::ports::File;
use quorate_base::{Block, BootCount, Index, Nanos};
use quorate_checkpoint::{BackgroundTask, Conversion};
use quorate_pipeline::message::{AdminRequest, FrozenState, ResultSlot};
use quorate_pipeline::node::{AdminChannels, Tuning};
use quorate_pipeline::stages::LastTurns;
use quorate_tables::snapshot::EncodeStep;
use quorate_wal::Params;
use quorate_wal::message::Base;

use crate::builder::NodeBuilder;
use crate::bystander::Bystander;
use crate::fixture::{self, CLUSTER, MEMORY_BYTES, NODE};
use crate::node::{BACKUP_JOB, PROBES_JOB, RESTORE_JOB, STARTUP_JOB};
use crate::ports::MemoryPorts;
use crate::{Event, Node, Setup, Turn, cpu_time, heap, probes};

/// The host checks this often whether the node has done what it waits for, in virtual time.
const POLL_INTERVAL: Nanos = Nanos(5_000_000);
/// The host waits at most this long, in virtual time.
const TIMEOUT: Nanos = Nanos(60_000_000_000);
/// The response of each health check's target. It is as long as the output that a check keeps.
const PROBE_RESPONSE: [u8; 4096] = [b'a'; 4096];

thread_local! {
    /// The task that a server would run on another thread. The host runs it between two rounds.
    static BACKGROUND_TASK: Cell<Option<BackgroundTask>> = const { Cell::new(None) };
}
/// The number of records that a backup encodes at once.
const BACKUP_RECORDS: usize = 4096;

/// Divides a memory budget, in bytes, among the parts of a node. The server's function is
/// `quorate_runtime::budget::apply`.
pub type ApplyBudget = fn(u64, &mut Tuning);

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// See `Node::play`. A run also lasts until the node has applied all committed writes.
    Event(Event),
    /// The node writes a checkpoint, so that all its leaves are unchanged.
    Checkpoint,
    /// The node is killed, and starts again.
    Restart,
    /// The node sends a backup, and a new node starts from that backup.
    Restore,
}

/// Amounts that only grow.
#[derive(Clone, Copy, Debug, Default)]
pub struct Totals {
    /// The bytes that the node has sent to clients.
    pub output_bytes: usize,
    /// The size of the leaves and the history that commands have changed, which checkpoints must
    /// write. A leaf counts once for each checkpoint.
    pub changed_bytes: usize,
    /// The number of the other client's writes that have failed.
    pub rejected_writes: usize,
    /// See `Node::completed_operations`.
    pub operations: usize,
    /// The last index of the log that the node has applied.
    pub applied: Index,
}

pub struct Host {
    pub node: Node,
    admin: AdminChannels,
    apply_budget: ApplyBudget,
    bystander: Bystander,
    /// The CPU time of all turns of the event loops.
    loop_time: Duration,
    changed_bytes: usize,
    /// The size of the changed leaves and of the history after the last round.
    unsaved_sizes: [u64; 2],
    /// Whether the caller has ended a run.
    has_ended: bool,
}

impl Host {
    pub fn new(has_auth: bool, apply_budget: ApplyBudget) -> Host {
        let mut ports = MemoryPorts::with_page_reader(Nanos::from_millis(1000));
        let builder = node_builder(apply_budget);
        builder.format(&mut ports, CLUSTER, &fixture::members(), NODE, BootCount(0));

        let (mut node, admin, _) = start(has_auth, &builder, ports);
        node.write_initial_state(Setup { has_auth, ..Setup::default() });
        Host {
            unsaved_sizes: unsaved_sizes(node.core.apply.machine()),
            node,
            admin,
            apply_budget,
            bystander: Bystander::default(),
            loop_time: Duration::ZERO,
            changed_bytes: 0,
            has_ended: false,
        }
    }

    /// Calls `should_continue` after each turn. Once that returns false, the host does nothing
    /// more.
    pub fn play(&mut self, action: Action, should_continue: &mut dyn FnMut(Turn) -> bool) {
        match action {
            _ if self.has_ended => {}
            Action::Event(Event::Run { millis }) => {
                self.run(Nanos::from_millis(millis.into()), should_continue);
                self.run_until("apply its log", should_continue, |host| {
                    !host.node.has_backlog() && !host.bystander.is_waiting()
                });
            }
            Action::Event(event) => self.node.play(event, |_| true),
            Action::Checkpoint => self.write_checkpoint(should_continue),
            Action::Restart => self.restart(self.node.ports.with_same_disk(), should_continue),
            Action::Restore => self.restore(should_continue),
        }
    }

    /// Starts the other client, which writes a small key every few rounds. It uses slot 0.
    pub fn start_bystander(&mut self) {
        self.bystander.is_active = true;
    }

    pub fn totals(&self) -> Totals {
        Totals {
            output_bytes: self.node.ports.sent_bytes,
            changed_bytes: self.changed_bytes,
            rejected_writes: self.bystander.rejected_writes,
            operations: self.node.completed_operations(),
            applied: self.node.core.apply.applied(),
        }
    }

    /// The longest time for which a write of the other client has waited since the previous call.
    pub fn take_longest_wait(&mut self) -> Duration {
        self.bystander.take_longest_wait()
    }

    /// The number of records and of bytes in each table of the protocols' realms.
    pub fn table_sizes(&self) -> Vec<(u64, u64)> {
        let machine = self.node.core.apply.machine();
        let tables = [
            machine.realm::<quorate_kv::Kv>().tables(),
            machine.realm::<quorate_etcd::v2::V2>().tables(),
            machine.realm::<quorate_zookeeper::realm::Tree>().tables(),
            machine.realm::<quorate_consul::realm::Catalog>().tables(),
        ];
        tables.into_iter().flatten().map(|table| (table.len(), table.size_bytes())).collect()
    }

    /// Runs rounds until `duration` of virtual time has passed and all stages are idle.
    fn run(&mut self, duration: Nanos, should_continue: &mut dyn FnMut(Turn) -> bool) {
        let end = self.node.ports.now.plus(duration);
        let mut is_busy = true;
        while is_busy && !self.has_ended {
            let round_at = self.node.ports.now;
            is_busy = self.node.advance(end, &mut |turn| {
                if turn.is_on_loop() {
                    self.loop_time += turn.cpu_time;
                }
                self.has_ended = !should_continue(turn);
                !self.has_ended
            });

            self.count_changes();
            self.bystander.on_round(&mut self.node, round_at, self.loop_time);
            if probes::is_waiting() && !self.has_ended {
                self.has_ended = !should_continue(self.respond_to_probes());
                is_busy = true;
            }
            if let Some(task) = BACKGROUND_TASK.take().filter(|_| !self.has_ended) {
                self.has_ended = !should_continue(self.node.measure_job(STARTUP_JOB, |_| task()));
            }
        }
    }

    fn run_until(
        &mut self,
        goal: &str,
        should_continue: &mut dyn FnMut(Turn) -> bool,
        mut is_reached: impl FnMut(&Host) -> bool,
    ) {
        let deadline = self.node.ports.now.plus(TIMEOUT);
        while !self.has_ended && !is_reached(self) {
            let is_late = self.node.ports.now > deadline;
            assert!(!is_late, "the node does not {goal}: {}", self.node.core.describe_progress());
            self.run(POLL_INTERVAL, should_continue);
        }
    }

    fn count_changes(&mut self) {
        let sizes = unsaved_sizes(self.node.core.apply.machine());
        for (size, earlier_size) in sizes.into_iter().zip(self.unsaved_sizes) {
            self.changed_bytes += size.saturating_sub(earlier_size) as usize;
        }
        self.unsaved_sizes = sizes;
    }

    /// The targets are healthy and refuse connections in turn, for ten seconds each. A change of a
    /// check's status costs more than its confirmation.
    fn respond_to_probes(&mut self) -> Turn {
        let is_healthy = (self.node.ports.now.as_millis() / 10_000).is_multiple_of(2);
        let mode = if is_healthy { 0 } else { 3 };
        self.node.core.last_turns = LastTurns::default();
        self.node.measure_job(PROBES_JOB, |_| while probes::respond(mode, &PROBE_RESPONSE) {})
    }

    fn send_admin_request(&mut self, request: AdminRequest) {
        while self.admin.responses.try_recv().is_some() {}
        self.admin.requests.send((0, request));
    }

    fn write_checkpoint(&mut self, should_continue: &mut dyn FnMut(Turn) -> bool) {
        let volume = self.node.core.order.volume();
        let count_before = volume.checkpoints.completed.read();
        self.send_admin_request(AdminRequest::Snapshot);
        self.run_until("write a checkpoint", should_continue, |_| {
            volume.checkpoints.completed.read() > count_before
        });
    }

    /// Replaces the node by a new one on `ports`, and waits until that has replayed its log.
    fn restart(&mut self, ports: MemoryPorts, should_continue: &mut dyn FnMut(Turn) -> bool) {
        probes::clear();
        let (node, admin, turn) =
            start(self.node.has_auth, &node_builder(self.apply_budget), ports);
        self.node = node;
        self.admin = admin;
        self.has_ended = !should_continue(turn);

        let last_index = self.node.core.order.replica().last_index();
        self.bystander.forget_pending_write();
        let was_active = std::mem::take(&mut self.bystander.is_active);
        self.run_until("start", should_continue, |host| {
            host.node.core.apply.applied() > last_index
        });
        self.bystander.is_active = was_active;
    }

    fn restore(&mut self, should_continue: &mut dyn FnMut(Turn) -> bool) {
        let slot = ResultSlot::default();
        let mut state = None;
        self.send_admin_request(AdminRequest::Freeze(slot.clone()));
        self.run_until("freeze its state", should_continue, |_| {
            state = slot.take();
            state.is_some()
        });
        let Some(state) = state else { return };

        let base = state.base;
        let mut chunks = Vec::new();
        let backup_turn = self.node.measure_job(BACKUP_JOB, |_| chunks = encode(state));

        // `quorate snapshot restore` is a process of its own.
        let mut ports = self.node.ports.with_empty_disk();
        let boot = BootCount(self.node.core.order.replica().boot().0 + 1);
        let ((), restore_turn) =
            measure_process(RESTORE_JOB, || format_from_backup(&mut ports, &chunks, base, boot));
        drop(chunks);

        self.has_ended = !(should_continue(backup_turn) && should_continue(restore_turn));
        if !self.has_ended {
            self.restart(ports, should_continue);
        }
    }
}

fn unsaved_sizes(machine: &Machine) -> [u64; 2] {
    [machine.dirty_stats().bytes, machine.history().size_bytes()]
}

fn node_builder(apply_budget: ApplyBudget) -> NodeBuilder {
    let mut builder = NodeBuilder::new(Params::default());
    apply_budget(MEMORY_BYTES as u64, &mut builder.tuning);

    // Compact the history as early as a server with this budget does.
    let mut configs = quorate_all_protocols::protocols().default_configs();
    let kv = &mut configs.get_mut::<quorate_native::Native>().kv;
    kv.auto_compact_limit = Some(MEMORY_BYTES as u64 / 8);
    builder.realms = configs.realms();
    builder.tuning.checkpoints.memory_used = heap::in_use;
    builder.tuning.checkpoints.spawn = |task| BACKGROUND_TASK.set(Some(task));
    builder
}

/// Measures the first work of a new process, which holds no memory yet.
fn measure_process<T>(name: &'static str, f: impl FnOnce() -> T) -> (T, Turn) {
    heap::set_base(0);
    let start_time = cpu_time(libc::CLOCK_THREAD_CPUTIME_ID);
    let (result, growth) = heap::measure(f);
    heap::set_base(growth.net_bytes);

    let turn = Turn {
        stage: name,
        cpu_time: cpu_time(libc::CLOCK_THREAD_CPUTIME_ID) - start_time,
        peak_bytes: growth.peak_bytes as usize,
        allocated_bytes: growth.total_bytes,
        ..Turn::default()
    };
    (result, turn)
}

/// Recovers the log, and builds the stages.
fn start(
    has_auth: bool,
    builder: &NodeBuilder,
    mut ports: MemoryPorts,
) -> (Node, AdminChannels, Turn) {
    let setup = Setup { has_auth, ..Setup::default() };
    let ((mut node, admin), turn) = measure_process(STARTUP_JOB, || {
        let (core, channels, admin) = builder.open(ports.now, &mut ports).expect("an intact disk");
        let node = Node::from_stages(setup, ports, core, channels, |_, origin, channels| {
            fixture::build_edge(origin, has_auth, probes::start, channels)
        });
        (node, admin)
    });
    node.allocated_bytes = heap::in_use() as isize;
    (node, admin, turn)
}

/// Encodes a backup. Its chunks do not count as the node's memory, because a node sends them at
/// once.
fn encode(mut state: FrozenState) -> Vec<Block> {
    let mut chunks = Vec::new();
    loop {
        match state.encoder.advance(BACKUP_RECORDS) {
            EncodeStep::More => {}
            EncodeStep::Chunk(chunk) => heap::exclude(|| chunks.push(Block::from_slice(&chunk))),
            EncodeStep::End => return chunks,
        }
    }
}

fn format_from_backup(disk: &mut MemoryPorts, chunks: &[Block], base: Base, boot: BootCount) {
    const MESSAGE: &str = "a backup can be restored";
    let params = Params::default();

    let mut conversion = Conversion::new(&realms(), base.index, params.extent_bytes());
    chunks.iter().for_each(|chunk| conversion.feed(disk, chunk).expect(MESSAGE));
    conversion.finish(disk, CLUSTER, File::Snapshot(base.index), base).expect(MESSAGE);

    let members = fixture::members();
    let member_id = members.member(NODE).expect("the node is a member").member_id();
    quorate_wal::format_at_base(disk, (CLUSTER, member_id), members, boot, base, &params)
        .expect(MESSAGE);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Protocol;

    fn send(host: &mut Host, slot: u32, request: Vec<u8>) -> String {
        let events = [
            Event::Connect { slot, protocol: Protocol::Consul, is_anonymous: false },
            Event::Bytes { slot, bytes: request },
            Event::Run { millis: 0 },
        ];
        events.into_iter().for_each(|event| host.play(Action::Event(event), &mut |_| true));
        String::from_utf8_lossy(&host.node.output[&slot]).into_owned()
    }

    #[test]
    fn a_value_survives_a_checkpoint_a_restart_and_a_restore() {
        let mut host = Host::new(false, |_, _| ());
        host.start_bystander();
        let value = "v".repeat(5000);
        send(&mut host, 1, fixture::consul_put("kv/a", &value));
        assert!(host.totals().changed_bytes >= value.len());

        for (slot, action) in (2..).zip([Action::Checkpoint, Action::Restart, Action::Restore]) {
            host.play(action, &mut |_| true);
            let request = b"GET /v1/kv/a?raw HTTP/1.1\r\nHost: localhost\r\n\r\n";
            assert!(send(&mut host, slot, request.into()).ends_with(&value));
        }
        assert_eq!(host.totals().rejected_writes, 0);
    }
}
