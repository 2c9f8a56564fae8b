//! Worlds that check latencies beside heavy clients (`--overload`). Work takes virtual time in them
//! (see `cores::timed`), connections have a limited rate, and the nodes have their production
//! settings. There are no faults.
//!
//! Light clients of all doors send requests on a fixed schedule. A script first measures them
//! alone, and then runs one of three experiments beside them.

mod client;
mod load;
mod neighbour;
pub mod slow;
mod wire;

use std::ops::Range;

use anyhow::{Result, bail, ensure};
use client::{Client, ClientConfig, Pace};
pub use load::Load;
use neighbour::{KEY_COUNT, Kind, Neighbour};
use quorate_api::Meter;
use quorate_api::level::FEATURE_LEVEL;
use quorate_base::{Epoch, Nanos, NodeId, Rng};
use quorate_checkpoint::CheckpointLimits;
use quorate_frames::reply::Reply;
use quorate_kv::Kv;
use quorate_kv::ops::{self, Query, RangeResult};
use quorate_pipeline::order::OrderLimits;
use quorate_wal::Params;
use wire::{Door, HEAVY_KEY, LIGHT_KEY, Request, TTL};

use crate::cores::timed::work_time;
use crate::disk::DiskOptions;
use crate::faults::SwarmConfig;
use crate::net::{NetOptions, address};
use crate::phases::Phase;
use crate::scenario::Scenario;
use crate::setup::make_calm;
use crate::world::World;

/// The interval between the requests of a light client.
const LIGHT_INTERVAL: Nanos = Nanos(5_000_000);
/// How long the light clients are measured alone.
const QUIET_TIME: Nanos = Nanos(300_000_000);
/// How long the nodes may take to adapt to a heavy client.
const ADAPTATION_TIME: Nanos = Nanos(500_000_000);
/// How long a heavy client is measured. With `ADAPTATION_TIME`, it outlasts sessions and leases.
const MEASURED_TIME: Nanos = Nanos(800_000_000);
/// How long two clients with slow requests are measured. The requests of 100 connections complete in
/// bursts, so this time must cover many of these.
const SHARING_TIME: Nanos = Nanos(5_000_000_000);
/// The wait that invariant 53 allows besides two commands.
const WAIT_MAX: Nanos = Nanos(15_000_000);
/// The writes of a light connection that opens beside a heavy client.
const LATE_WRITE_COUNT: usize = 2;
/// With this weight, each of 100 connections waits for seconds beside another heavy client.
const LOWEST_WEIGHT: f64 = 0.01;
/// The connections of a client that opens a new session for each request. With more, a session could
/// wait for so long that the node rejects it.
const SHORT_CONNECTION_COUNT: usize = 25;

/// A surge offers this multiple of the capacity for `SURGE_TIME`. Its requests time out after
/// `SURGE_TIMEOUT`, and the cluster has `RECOVERY_TIME` afterwards.
const SURGE_FACTOR: u64 = 10;
const SURGE_TIME: Nanos = Nanos(3_000_000_000);
const SURGE_TIMEOUT: Nanos = Nanos(1_500_000_000);
const RECOVERY_TIME: Nanos = Nanos(2_000_000_000);

/// The time limit for each step of the script.
const STEP_TIMEOUT: Nanos = Nanos(20_000_000_000);

pub fn new_world(seed: u64) -> World {
    // Only the links between members limit the bytes that the virtual disks must store.
    timed_world(seed, 3, Rng::new(seed ^ 0x10ad << 32))
}

fn timed_world(seed: u64, voter_count: u8, mut rng: Rng) -> World {
    let mut swarm = SwarmConfig::random(&mut rng);
    make_calm(&mut swarm);

    let swarm = SwarmConfig {
        is_timed: true,
        voter_count,
        cores: *rng.pick(&[1, 1, 2, 4, 8]),
        params: Params {
            segment_bytes: 8 << 20,
            header_slots: 514,
            segments_max: 64,
            ..Params::default()
        },
        disk_options: DiskOptions {
            latency_min_us: *rng.pick(&[100, 300, 1_000]),
            ..DiskOptions::default()
        },
        net_options: NetOptions { bytes_per_us: Some(125), ..NetOptions::default() },
        checkpoints: CheckpointLimits::default(),
        page_sizes: Default::default(),
        proposal_timeout: OrderLimits::default().proposal_timeout,
        client_count: Some(1),
        ops_min: 5,
        edge_count: 1,
        wipeable_node: None,
        restores_old_disk: false,
        loses_all_copies: false,
        has_signing_keys: false,
        ..swarm
    };

    let mut world = World::new(seed, swarm, rng);
    world.door_clients.add_load(&mut world.env);
    world
}

/// Runs the script in place of the fault phase. Returns the figures of its experiment.
pub fn run_script(world: &mut World, scenario: Scenario) -> String {
    world.env.enter_phase(Phase::Script);

    let rng = world.env.fault_rng.fork();
    let nodes = world.env.swarm.founders().collect();
    let mut script = Script {
        world,
        rng,
        nodes,
        light_clients: 0..0,
        quiet_latency: Nanos(0),
        figures: String::new(),
    };
    let result = if scenario == Scenario::Slow { script.run_slow_member() } else { script.run() };

    script.world.env.fail_on_error(result);
    script.world.env.enter_phase(Phase::Healing);
    script.figures
}

struct Script<'a> {
    world: &'a mut World,
    rng: Rng,
    nodes: Vec<NodeId>,
    /// The indexes of the light clients.
    light_clients: Range<usize>,
    /// Their longest latency without heavy clients.
    quiet_latency: Nanos,
    figures: String,
}

/// The experiments.
impl Script<'_> {
    fn run(&mut self) -> Result<()> {
        self.await_feature_level()?;
        let first_epoch = self.highest_epoch();

        match self.world.env.seed % 10 {
            0 => self.check_surge()?,
            1 | 2 => self.check_shares()?,
            number => self.check_neighbour(Kind::ALL[number as usize - 3])?,
        }

        // An expiry shows only in the response to the next renewal.
        self.stop_clients()?;
        self.sleep(Nanos(TTL.0 / 2))?;
        ensure!(self.highest_epoch() == first_epoch, "55: overload has caused an election");
        Ok(())
    }

    /// Invariant 53: a heavy client delays a light one by at most two commands and `WAIT_MAX`.
    fn check_neighbour(&mut self, kind: Kind) -> Result<()> {
        let mut neighbour = Neighbour::random(kind, &mut self.rng, &self.nodes);
        if kind == Kind::Transactions && self.world.env.seed / 10 % 10 == 7 {
            neighbour = Neighbour::batch_job(&mut self.rng, &self.nodes);
        }
        if self.has_short_connections() && kind != Kind::Reconnects {
            let count = &mut neighbour.config.connection_count;
            *count = SHORT_CONNECTION_COUNT.min(*count);
            neighbour.pace = Pace::Reconnect;
        }
        self.prepare(&neighbour)?;
        let lone_latency = self.lone_latency(&neighbour)?;
        let heavy = self.connect(neighbour.config.clone())?;

        self.set_pace(heavy, neighbour.pace);
        self.sleep(ADAPTATION_TIME)?;
        let period = self.sleep(MEASURED_TIME)?;

        let command_time = self.longest_command_time().max(lone_latency);
        let latency_max = self.quiet_latency.plus(Nanos(2 * command_time.0)).plus(WAIT_MAX);
        self.sleep(latency_max)?;
        let latency = self.light_latency(&period)?;

        let completed_count = self.client(heavy).completed_in(&period);
        let figures = format!(
            "beside {completed_count} requests of {kind:?} at {:?}, a light request takes {}; it \
             takes {} alone, and the longest command takes {}",
            neighbour.config.door,
            millis(latency),
            millis(self.quiet_latency),
            millis(command_time)
        );
        self.report(&figures);
        ensure!(latency <= latency_max, "53: {figures}");
        ensure!(completed_count > 0, "54: the heavy client starves");
        if let Some(error) = &self.client(heavy).first_error {
            bail!("54: a request of the heavy client fails: {error}");
        }
        self.world.env.stats.heavy_neighbours += 1;

        // The node cannot tell a new connection's cheap writes from expensive ones of the same size.
        let looks_different = matches!(kind, Kind::Transactions | Kind::LargeValues | Kind::Lists);
        if looks_different { self.check_late_client(&neighbour, latency_max) } else { Ok(()) }
    }

    /// Invariant 53 also holds for a connection that the heavy client opens in the middle of its load.
    fn check_late_client(&mut self, neighbour: &Neighbour, latency_max: Nanos) -> Result<()> {
        let requests = vec![Request::Put { key: LIGHT_KEY, value_bytes: 64 }; LATE_WRITE_COUNT];
        let start = self.world.env.now();
        let index = self.connect(ClientConfig {
            connection_count: 1,
            requests,
            ..neighbour.config.clone()
        })?;
        self.set_pace(index, Pace::Once);
        self.await_settled(index)?;

        // The session or the lease takes one more write.
        let time = self.world.env.now().since(start);
        ensure!(
            time.0 <= (LATE_WRITE_COUNT as u64 + 1) * latency_max.0,
            "53: a new light connection takes {} for {LATE_WRITE_COUNT} writes; one may take {}",
            millis(time),
            millis(latency_max)
        );
        Ok(())
    }

    /// Invariant 54: two heavy clients of one node get work by their weights, with 1 and with 100
    /// connections.
    fn check_shares(&mut self) -> Result<()> {
        let kind = *self.rng.pick(&[Kind::Scans, Kind::Transactions]);
        let mut neighbour = Neighbour::random(kind, &mut self.rng, &self.nodes);
        neighbour.config.nodes.truncate(1);
        // A connection of Consul has one request at a time, and cannot use half of a node.
        if neighbour.config.door == Door::Consul {
            neighbour.config.door = Door::Etcd;
        }
        if kind == Kind::Transactions {
            neighbour.config.requests = vec![Request::Update(0..128)];
        }
        self.prepare(&neighbour)?;

        let narrow = ClientConfig { connection_count: 1, ..neighbour.config.clone() };
        let reconnects = self.has_short_connections();
        let connection_count = if reconnects { SHORT_CONNECTION_COUNT } else { 100 };
        let wide = ClientConfig { connection_count, machine: 2, ..neighbour.config };
        let weight = *self.rng.pick(&[1, 1, 3]);
        self.set_weight(&wide, weight as f64);

        let clients = [self.connect(narrow)?, self.connect(wide.clone())?];
        self.set_pace(clients[0], Pace::Closed { depth: 100 });
        self.set_pace(
            clients[1],
            if reconnects { Pace::Reconnect } else { Pace::Closed { depth: 4 } },
        );

        self.sleep(ADAPTATION_TIME)?;
        let period = self.sleep(if kind == Kind::Scans { SHARING_TIME } else { MEASURED_TIME })?;
        let counts = clients.map(|index| self.client(index).completed_in(&period));

        let figures = format!(
            "1 connection completes {} {kind:?}, and {connection_count} of weight {weight} complete {}",
            counts[0], counts[1]
        );
        self.report(&figures);
        let shares = [weight * counts[0], counts[1]];
        let is_equal = 5 * shares[0].abs_diff(shares[1]) < shares[0].max(shares[1]);
        let pays_for_reconnects = reconnects && (shares[0] / 5..shares[0]).contains(&shares[1]);
        ensure!(is_equal || pays_for_reconnects, "54: {figures}");
        self.world.env.stats.shared_nodes += 1;

        // A node may reject the new sessions of a client that waits so long.
        if reconnects { Ok(()) } else { self.check_long_waits(&wide) }
    }

    /// Invariant 55: connections keep their sessions and leases while they wait for longer than the
    /// timeout. The clients check that themselves.
    fn check_long_waits(&mut self, client: &ClientConfig) -> Result<()> {
        self.set_weight(client, LOWEST_WEIGHT);
        self.sleep(Nanos(2 * TTL.0))?;
        Ok(())
    }

    /// Invariant 56: the cluster keeps its throughput beyond its capacity, and recovers afterwards.
    fn check_surge(&mut self) -> Result<()> {
        let mut neighbour = Neighbour::random(Kind::Scans, &mut self.rng, &self.nodes);
        neighbour.config.connection_count = 60;
        self.prepare(&neighbour)?;
        let heavy = self.connect(neighbour.config)?;

        self.set_pace(heavy, Pace::Closed { depth: 1 });
        self.sleep(ADAPTATION_TIME)?;
        let period = self.sleep(MEASURED_TIME)?;
        let capacity = self.client(heavy).completed_in(&period).max(1) as u64;

        let interval = Nanos(MEASURED_TIME.0 / capacity / SURGE_FACTOR);
        self.set_pace(heavy, Pace::Open { interval, timeout: SURGE_TIMEOUT });
        self.sleep(SURGE_TIME.since(MEASURED_TIME))?;
        let period = self.sleep(MEASURED_TIME)?;
        let completed_count = self.client(heavy).completed_in(&period) as u64;

        let figures =
            format!("a surge completes {completed_count} of {capacity} possible requests");
        self.report(&figures);
        ensure!(10 * completed_count >= 9 * capacity, "56: {figures}");

        self.set_pace(heavy, Pace::Idle);
        self.sleep(RECOVERY_TIME)?;
        let period = self.sleep(QUIET_TIME)?;
        let latency = self.light_latency(&period)?;
        ensure!(
            latency.0 < 2 * self.quiet_latency.0,
            "56: after a surge, a light request takes {} instead of {}",
            millis(latency),
            millis(self.quiet_latency)
        );
        self.check_rejections(heavy)?;
        self.world.env.stats.surges += 1;
        Ok(())
    }

    /// Invariant 55: a rejected request has no effect. Each request of the client writes its key.
    fn check_rejections(&mut self, index: usize) -> Result<()> {
        let possible_count = self.client(index).unrejected_count();
        let query =
            Query::Range(ops::Range { key: HEAVY_KEY.into(), ..Default::default() }).encode();

        for (_, process) in self.world.env.cluster.processes() {
            let mut reply = Vec::new();
            process.core.apply.machine().realm::<Kv>().read(
                &query,
                &mut reply,
                &Meter::unlimited(),
            )?;
            let result = Reply::parse(&reply).and_then(|reply| RangeResult::parse(reply.body));
            let record = result.and_then(|result| result.first()).expect("the key exists");

            // `Request::Prepare` has written the key once through each door of the realm.
            let applied_count = record.version - 2;
            ensure!(
                applied_count <= possible_count,
                "55: {applied_count} writes have taken effect, but only {possible_count} were not \
                 rejected"
            );
        }
        Ok(())
    }
}

/// The steps that the experiments share.
impl Script<'_> {
    fn await_feature_level(&mut self) -> Result<()> {
        self.wait("the feature level is raised", |world| {
            let mut processes = world.env.cluster.processes().peekable();
            processes.peek().is_some()
                && processes.all(|(_, process)| process.core.order.level() == FEATURE_LEVEL)
        })
    }

    /// Whether the heavy client connects anew for each request.
    fn has_short_connections(&self) -> bool {
        self.world.env.seed / 10 % 10 >= 8
    }

    /// Writes the keys, starts the light clients, and measures them alone.
    fn prepare(&mut self, neighbour: &Neighbour) -> Result<()> {
        self.world.env.log(|| format!("{neighbour:?}"));
        let nodes = self.nodes.clone();
        for door in Door::ALL {
            self.send_once(door, &nodes, 1, vec![Request::Prepare])?;
        }

        let door = neighbour.config.door;
        if neighbour.kind.needs_numbered_keys() {
            // Short transactions keep the longest command short.
            let groups =
                (0..KEY_COUNT).step_by(125).map(|first| Request::Create(first..first + 125));
            self.send_once(door, &nodes, 1, groups.collect())?;
        }
        if neighbour.kind == Kind::Watchers {
            let watch_count = *self.rng.pick(&[10, 100, 1_000]);
            self.send_once(door, &nodes, 100, vec![Request::Watch(watch_count)])?;
        }

        self.start_light_clients(door)?;
        let period = self.sleep(QUIET_TIME)?;
        self.quiet_latency = self.light_latency(&period)?;
        Ok(())
    }

    /// The latency of a single command of the neighbour, if its bytes or its events take longer than
    /// applying it. It is 0 for the other kinds.
    fn lone_latency(&mut self, neighbour: &Neighbour) -> Result<Nanos> {
        if !matches!(neighbour.kind, Kind::LargeValues | Kind::Watchers) {
            return Ok(Nanos(0));
        }

        let index =
            self.connect(ClientConfig { connection_count: 1, ..neighbour.config.clone() })?;
        self.set_pace(index, Pace::Once);
        self.await_settled(index)?;

        let now = self.world.env.now();
        Ok(self.client(index).longest_latency(now, &(Nanos(0)..now)))
    }

    /// Sends the requests on each of `connection_count` connections, which then stay open.
    fn send_once(
        &mut self,
        door: Door,
        nodes: &[NodeId],
        connection_count: usize,
        requests: Vec<Request>,
    ) -> Result<()> {
        let nodes = nodes.to_vec();
        let config = ClientConfig { door, machine: 3, nodes, connection_count, requests };
        let index = self.connect(config)?;

        self.set_pace(index, Pace::Once);
        self.await_settled(index)?;
        if let Some(error) = &self.client(index).first_error {
            bail!("a request of the script fails at {door:?}: {error}");
        }
        Ok(())
    }

    /// Starts a client of each door, and another one at the address of the heavy client.
    fn start_light_clients(&mut self, heavy_door: Door) -> Result<()> {
        let machines = Door::ALL.map(|door| (door, 1)).into_iter().chain([(heavy_door, 0)]);

        // The heavy client's node may have to learn of them from another node.
        let mut nodes = self.nodes.clone();
        if self.rng.chance(0.3) {
            nodes = vec![*self.rng.pick(&nodes)];
        }

        self.connect_light_clients(machines, &nodes)
    }

    /// Starts a light client for each pair of a door and a machine.
    fn connect_light_clients(
        &mut self,
        machines: impl Iterator<Item = (Door, usize)>,
        nodes: &[NodeId],
    ) -> Result<()> {
        let first_index = self.load().clients.len();
        for (door, machine) in machines {
            let put = Request::Put { key: LIGHT_KEY, value_bytes: 64 };
            let requests = vec![put, Request::Get { key: LIGHT_KEY }];
            let nodes = nodes.to_vec();
            // A connection of Consul serves one request at a time.
            let connection_count = if door == Door::Consul { 12 } else { 3 };

            let index =
                self.connect(ClientConfig { door, machine, nodes, connection_count, requests })?;
            self.set_pace(index, Pace::Open { interval: LIGHT_INTERVAL, timeout: Nanos::MAX });
        }

        self.light_clients = first_index..self.load().clients.len();
        Ok(())
    }

    fn stop_clients(&mut self) -> Result<()> {
        let indexes = 0..self.load().clients.len();
        indexes.clone().for_each(|index| self.set_pace(index, Pace::Idle));
        indexes.into_iter().try_for_each(|index| self.await_settled(index))
    }

    /// The longest latency of the light requests that were planned within `period`.
    fn light_latency(&mut self, period: &Range<Nanos>) -> Result<Nanos> {
        let now = self.world.env.now();
        let mut longest = Nanos(0);
        for index in self.light_clients.clone() {
            let client = self.client(index);
            if let Some(error) = &client.first_error {
                bail!("53: a light request fails at {:?}: {error}", client.config.door);
            }

            let latency = client.longest_latency(now, period);
            let door = client.config.door;
            self.world.env.log(|| format!("client {index} of {door:?} waits {}", millis(latency)));
            longest = longest.max(latency);
        }
        Ok(longest)
    }

    /// Adds the result of the experiment to the trace and to the run's summary.
    fn report(&mut self, figures: &str) {
        self.world.env.log(|| figures.into());
        self.figures = figures.into();
    }

    fn longest_command_time(&self) -> Nanos {
        let processes = self.world.env.cluster.processes();
        let work = processes.map(|(_, process)| process.core.apply.longest_command_work()).max();
        work_time(work.unwrap_or(0))
    }

    fn highest_epoch(&self) -> Option<Epoch> {
        self.world.env.cluster.replicas().map(|replica| replica.promised()).max()
    }
}

/// Access to the clients and to the clock.
impl Script<'_> {
    fn load(&mut self) -> &mut Load {
        self.world.door_clients.load.as_mut().expect("the world has a load")
    }

    fn client(&mut self, index: usize) -> &mut Client {
        &mut self.load().clients[index]
    }

    /// Adds a client, and waits until its connections are ready. Returns its index.
    fn connect(&mut self, config: ClientConfig) -> Result<usize> {
        let World { env, door_clients, .. } = &mut *self.world;
        let index = door_clients.load.as_mut().expect("the world has a load").add(env, config);
        self.await_settled(index)?;
        Ok(index)
    }

    fn set_weight(&mut self, client: &ClientConfig, weight: f64) {
        let name = address(client.address()).ip().to_string();
        let weight = weight.to_string().parse().expect("the weight is in range");

        for (_, process) in self.world.env.cluster.processes() {
            let result = process.real_edges[0].admission().set_weight(&name, weight);
            result.expect("there is room for one weight");
        }
    }

    fn set_pace(&mut self, index: usize, pace: Pace) {
        let now = self.world.env.now();
        self.client(index).set_pace(now, pace);
    }

    fn await_settled(&mut self, index: usize) -> Result<()> {
        self.wait(&format!("client {index} has its responses"), |world| {
            world.door_clients.load.iter().all(|load| load.clients[index].is_settled())
        })
    }

    /// Returns the period that has passed.
    fn sleep(&mut self, duration: Nanos) -> Result<Range<Nanos>> {
        let period = self.world.env.now()..self.world.env.now().plus(duration);
        self.wait("the pause ends", |world| world.env.now() >= period.end)?;
        Ok(period)
    }

    fn wait(&mut self, goal: &str, condition: impl Fn(&World) -> bool) -> Result<()> {
        self.world.run_until(goal, STEP_TIMEOUT, condition)
    }
}

fn millis(time: Nanos) -> String {
    format!("{:.1} ms", time.0 as f64 / 1e6)
}
