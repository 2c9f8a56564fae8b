//! A test of replacing a disk when the nodes are far apart: with a round-trip time of 10 ms, a
//! gigabyte of state, and a high load.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use quorate_client::{Config, Pipe};
use testkit::delay_proxy::spawn_delay_proxy;
use testkit::node::{incarnation_in, leader_of, readmit};
use testkit::{Node, Server, env_or, poll_until, put_op, run_ok, temp_dir, wait_for};

const TIMEOUT: Duration = Duration::from_secs(300);
const VALUE_BYTES: usize = 1000;
const WRITERS: u64 = 8;

/// One pair per write: when it was scheduled, relative to the start of the load, and its latency in
/// microseconds.
type LatencySamples = Vec<(Duration, u64)>;

/// Writes 100-byte values at `rate` writes per second. Latencies are measured from each write's
/// scheduled time.
fn generate_load(
    config: Config,
    keys: u64,
    rate: u64,
    is_stopping: &AtomicBool,
    samples: &Mutex<LatencySamples>,
) {
    let started_at = Instant::now();
    std::thread::scope(|scope| {
        for writer in 0..WRITERS {
            let config = config.clone();
            scope.spawn(move || {
                let mut pipe = Pipe::connect(config).unwrap();
                let mut sent_count = 0;
                let mut writer_samples = LatencySamples::new();
                while !is_stopping.load(Ordering::Relaxed) {
                    let due_count = started_at.elapsed().as_millis() as u64 * rate / 1000 / WRITERS;
                    let mut request_ids = Vec::new();
                    while sent_count < due_count && request_ids.len() < 1024 {
                        let key = (sent_count * WRITERS + writer) * 7_919 % keys;
                        request_ids.push((
                            sent_count,
                            pipe.start_write(&[put_op(key.to_be_bytes(), [1; 100])]).unwrap(),
                        ));
                        sent_count += 1;
                    }
                    for (index, request_id) in request_ids {
                        pipe.finish(request_id).expect("a majority is there");
                        let scheduled_at =
                            Duration::from_micros(index * 1_000_000 * WRITERS / rate);
                        let latency = started_at.elapsed().saturating_sub(scheduled_at);
                        writer_samples.push((scheduled_at, latency.as_micros() as u64));
                    }
                    std::thread::sleep(Duration::from_millis(1));
                }
                samples.lock().unwrap().extend(writer_samples);
            });
        }
    });
}

fn write_initial_keys(config: Config, keys: u64) {
    let mut pipe = Pipe::connect(config).unwrap();
    let mut in_flight = std::collections::VecDeque::new();
    for first_key in (0..keys).step_by(200) {
        let put = |key: u64| put_op(key.to_be_bytes(), [7; VALUE_BYTES]);
        let ops: Vec<_> = (first_key..keys.min(first_key + 200)).map(put).collect();
        in_flight.push_back(pipe.start_write(&ops).unwrap());
        if in_flight.len() >= 32 {
            pipe.finish(in_flight.pop_front().unwrap()).unwrap();
        }
    }
    in_flight.into_iter().for_each(|request_id| drop(pipe.finish(request_id).unwrap()));
}

fn p99_us(samples: &LatencySamples, window: std::ops::Range<Duration>) -> u64 {
    let mut latencies: Vec<u64> = samples
        .iter()
        .filter(|(time, _)| window.contains(time))
        .map(|(_, elapsed)| *elapsed)
        .collect();
    latencies.sort_unstable();
    latencies[latencies.len() * 99 / 100]
}

/// Checks that a node with a replaced disk is a voter again within 3 minutes. Meanwhile, the other
/// nodes must serve 30,000 writes per second, and their p99 latency may at most double.
#[test]
#[ignore = "manual: scripts/soak latency"]
fn a_disk_is_replaced_under_load_with_high_network_latency() {
    let rate = env_or("QUORATE_RATE", 30_000);
    let megabytes = env_or("QUORATE_MEGABYTES", 1024);
    let delay = Duration::from_millis(env_or("QUORATE_ROUND_TRIP_MS", 10)) / 2;
    let root = temp_dir();
    let mut servers = Server::cluster(root.path(), 3);
    Server::set_members(&mut servers, |server| spawn_delay_proxy(server.address("peer"), delay));
    servers.iter_mut().for_each(Server::spawn);
    servers.iter_mut().for_each(Server::await_ready);
    let nodes: Vec<Node> = servers.iter().map(Server::node).collect();
    let leader = wait_for("a leader", || leader_of(nodes.clone()));
    let key_count = megabytes * (1 << 20) / VALUE_BYTES as u64;
    let started_at = Instant::now();
    write_initial_keys(leader.client_config(), key_count);
    println!("{key_count} keys of {VALUE_BYTES} bytes in {:?}", started_at.elapsed());

    let victim = &mut servers[leader.id as usize % 3];
    let other_nodes = nodes.iter().filter(|node| node.id != victim.id);
    let client_config = Config::new(other_nodes.map(|node| node.address("native").to_string()));
    let is_stopping = AtomicBool::new(false);
    let samples = Mutex::new(LatencySamples::new());
    let (baseline_duration, replace_time) = std::thread::scope(|scope| {
        scope.spawn(|| generate_load(client_config, key_count, rate, &is_stopping, &samples));
        let baseline_duration = Duration::from_secs(env_or("QUORATE_SECONDS", 20));
        std::thread::sleep(baseline_duration);
        let started_at = Instant::now();
        victim.kill();
        std::fs::remove_dir_all(&victim.data).unwrap();
        let incarnation = incarnation_in(&run_ok(&mut victim.command(&["format", "--join"])));
        victim.spawn();
        let rejoin_time = poll_until(TIMEOUT, || readmit(&nodes, victim.id, &incarnation))
            .map(|()| started_at.elapsed());
        is_stopping.store(true, Ordering::Relaxed);
        (baseline_duration, rejoin_time)
    });
    let samples = samples.into_inner().unwrap();
    let end =
        replace_time.map_or(baseline_duration + TIMEOUT, |elapsed| baseline_duration + elapsed);
    // Skip the first quarter as warm-up.
    let p99_before = p99_us(&samples, baseline_duration / 4..baseline_duration);
    let p99_during = p99_us(&samples, baseline_duration..end);
    println!(
        "round trips of {:?}, {rate} writes/s, {megabytes} MiB: a voter again after \
         {replace_time:?}; p99 {p99_before} us before, {p99_during} us meanwhile; {} writes",
        delay * 2,
        samples.len()
    );
    assert!(
        replace_time.is_some_and(|elapsed| elapsed < Duration::from_secs(180)),
        "{replace_time:?}"
    );
    assert!(p99_during <= 2 * p99_before, "clients of the others wait more than twice as long");
}
