//! Writer threads that put a cluster under load, and record the value and revision of each
//! acknowledged write.
//!
//! Every writer has its own keys and writes each key once. A key's value and revision are therefore
//! final once acknowledged, so a read has only one correct result. Each writer also rewrites one
//! counter key in an exactly-once session. The version of that key counts how many of these writes
//! were applied.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use quorate_base::Rng;
use quorate_client::{Client, Config, Kv, Range, Session};

use crate::node::await_agreement;
use crate::{Node, wait_for, wait_until};

/// The timeout for one request. After a timeout, the writer switches to another server.
const TIMEOUT: Duration = Duration::from_secs(1);

/// One writer's record of its writes.
#[derive(Default)]
pub struct WriteHistory {
    /// The value and revision of each acknowledged write, by key.
    pub acked_writes: BTreeMap<Vec<u8>, (Vec<u8>, u64)>,
    /// Writes with an unknown outcome, which may or may not have been applied.
    pub unknown_writes: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The number of acknowledged writes to the counter key. `unknown_counter_writes` counts those
    /// with an unknown outcome.
    pub acked_counter_writes: u64,
    pub unknown_counter_writes: u64,
}

/// State that the writers and the test share.
#[derive(Default)]
struct Shared {
    is_stopping: AtomicBool,
    is_paused: AtomicBool,
    ack_count: AtomicU64,
    read_count: AtomicU64,
    /// The first incorrect response that any writer has received.
    violation: OnceLock<anyhow::Error>,
    histories: Vec<Mutex<WriteHistory>>,
}

pub struct WriterPool {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

impl WriterPool {
    /// Starts `writers` threads, which are spread over the nodes.
    pub fn start(nodes: &[Node], writers: usize, seed: u64) -> WriterPool {
        WriterPool::paced(nodes, writers, seed, Duration::ZERO)
    }

    /// Like `start`, but each writer sleeps for `pause` after each request.
    pub fn paced(nodes: &[Node], writers: usize, seed: u64, pause: Duration) -> WriterPool {
        let histories = (0..writers).map(|_| Mutex::default()).collect();
        let shared = Arc::new(Shared { histories, ..Shared::default() });
        let servers: Vec<String> =
            nodes.iter().map(|node| node.address("native").to_string()).collect();
        let mut seed_rng = Rng::new(seed);
        let spawn = |id: usize| {
            let shared = shared.clone();
            let rng = seed_rng.fork();
            let mut servers = servers.clone();
            let server_count = servers.len();
            servers.rotate_left(id % server_count);
            std::thread::spawn(move || {
                Writer { id, shared, rng, servers, next_key: 0, pause }.run()
            })
        };
        let threads = (0..writers).map(spawn).collect();
        WriterPool { shared, threads }
    }

    pub fn acks(&self) -> u64 {
        self.shared.ack_count.load(Ordering::SeqCst)
    }

    /// Waits until a write that was sent after this call is acknowledged, and returns how long that
    /// took. Each writer may already have one write in flight, so this waits for more
    /// acknowledgements than there are writers.
    pub fn time_to_ack(&self) -> Duration {
        let acks_before = self.acks();
        let started_at = Instant::now();
        wait_until("a write is acknowledged", || {
            self.check();
            self.acks() > acks_before + self.shared.histories.len() as u64
        });
        started_at.elapsed()
    }

    /// Runs `work` while the writers send no new requests.
    pub fn while_paused(&self, work: impl FnOnce()) {
        self.shared.is_paused.store(true, Ordering::SeqCst);
        work();
        self.shared.is_paused.store(false, Ordering::SeqCst);
    }

    /// Panics if a writer has received an incorrect response.
    pub fn check(&self) {
        if let Some(violation) = self.shared.violation.get() {
            panic!("{violation:#}");
        }
    }

    /// Stops the writers and returns their histories.
    pub fn finish(mut self) -> Vec<WriteHistory> {
        self.shared.is_stopping.store(true, Ordering::SeqCst);
        self.threads.drain(..).for_each(|thread| thread.join().expect("a writer has panicked"));
        self.check();
        let acks = self.acks();
        let reads = self.shared.read_count.load(Ordering::SeqCst);
        assert!(
            acks > 0 && reads > 0,
            "nothing was tested: {acks} writes acknowledged, {reads} reads checked"
        );
        self.shared
            .histories
            .iter()
            .map(|history| std::mem::take(&mut *history.lock().unwrap()))
            .collect()
    }
}

impl Drop for WriterPool {
    fn drop(&mut self) {
        self.shared.is_stopping.store(true, Ordering::SeqCst);
        self.threads.drain(..).for_each(|thread| drop(thread.join()));
    }
}

/// Sends one request, and returns whether it got a response. An error means that the response was
/// incorrect.
type Request = fn(&mut Writer, &mut Client) -> Result<bool>;

struct Writer {
    id: usize,
    shared: Arc<Shared>,
    rng: Rng,
    servers: Vec<String>,
    next_key: u64,
    pause: Duration,
}

impl Writer {
    fn run(mut self) {
        let started_at = Instant::now();
        let mut plain_client = None;
        let mut session_client = None;
        while !self.shared.is_stopping.load(Ordering::SeqCst) {
            if self.shared.is_paused.load(Ordering::SeqCst) {
                std::thread::sleep(Duration::from_millis(10));
                continue;
            }
            let result = match self.rng.below(8) {
                0 => self.with_client(&mut session_client, true, Writer::increment),
                1 | 2 => self.with_client(&mut plain_client, false, Writer::read),
                _ => self.with_client(&mut plain_client, false, Writer::write),
            };
            if let Err(violation) = result {
                let context = format!("writer {} after {:.1?}", self.id, started_at.elapsed());
                self.shared.violation.get_or_init(|| violation.context(context));
                return;
            }
            std::thread::sleep(self.pause);
        }
    }

    /// Calls `request` with `client`, after connecting it if necessary. If connecting or the
    /// request fails, the next call uses the next server.
    fn with_client(
        &mut self,
        client: &mut Option<Client>,
        exactly_once: bool,
        request: Request,
    ) -> Result<()> {
        if client.is_none() {
            let mut config = Config::new(self.servers.clone()).timeout(TIMEOUT);
            config.connect_timeout = TIMEOUT / 2;
            if exactly_once {
                config = config.exactly_once(Session { window: 4, ttl: Duration::from_secs(60) });
            }
            *client = Client::connect(config).ok();
        }
        if !client.as_mut().map_or(Ok(false), |client| request(self, client))? {
            *client = None;
            self.servers.rotate_left(1);
            std::thread::sleep(Duration::from_millis(2));
        }
        Ok(())
    }

    fn write(&mut self, client: &mut Client) -> Result<bool> {
        let key = format!("w{:02}/{:08}", self.id, self.next_key).into_bytes();
        let length = self.rng.between(16, 300) as usize;
        let mut value = format!("{:016x}", self.rng.next_u64()).into_bytes();
        value.resize(length, b'a' + (self.next_key % 26) as u8);
        self.next_key += 1;
        let result = client.put(&key, &value);
        let mut history = self.shared.histories[self.id].lock().unwrap();
        let Ok(revision) = result else {
            history.unknown_writes.insert(key, value);
            return Ok(false);
        };
        let previous_revision =
            history.acked_writes.last_key_value().map_or(0, |(_, (_, revision))| *revision);
        ensure!(
            revision > previous_revision,
            "a write got revision {revision}, an earlier one {previous_revision}"
        );
        history.acked_writes.insert(key, (value, revision));
        self.shared.ack_count.fetch_add(1, Ordering::SeqCst);
        Ok(true)
    }

    /// Reads back an acknowledged write of a random writer, and checks its value and revision.
    fn read(&mut self, client: &mut Client) -> Result<bool> {
        let writer = self.rng.below(self.shared.histories.len() as u64) as usize;
        let acked_write = {
            let history = self.shared.histories[writer].lock().unwrap();
            // Prefer a recent write, because the latest writes are the most likely to be lost.
            let skip_count = self.rng.below(4) as usize * self.rng.below(20) as usize;
            history
                .acked_writes
                .iter()
                .rev()
                .nth(skip_count)
                .map(|(key, write)| (key.clone(), write.clone()))
        };
        let Some((key, (value, revision))) = acked_write else { return Ok(true) };
        let Ok(actual_kv) = client.get(&key) else { return Ok(false) };
        self.shared.read_count.fetch_add(1, Ordering::SeqCst);
        check_record(&key, &value, revision, actual_kv.as_ref())?;
        Ok(true)
    }

    fn increment(&mut self, client: &mut Client) -> Result<bool> {
        let is_acked = client.put(counter_key(self.id).as_bytes(), b"counted").is_ok();
        let mut history = self.shared.histories[self.id].lock().unwrap();
        if is_acked {
            history.acked_counter_writes += 1;
            self.shared.ack_count.fetch_add(1, Ordering::SeqCst);
        } else {
            history.unknown_counter_writes += 1;
        }
        Ok(is_acked)
    }
}

fn counter_key(writer: usize) -> String {
    format!("counter/{writer:02}")
}

fn check_record(key: &[u8], value: &[u8], revision: u64, actual: Option<&Kv>) -> Result<()> {
    let name = key.escape_ascii();
    let actual = actual
        .with_context(|| format!("{name}, acknowledged at revision {revision}, is missing"))?;
    ensure!(actual.value == value, "{name} has another value than was acknowledged");
    ensure!(
        actual.modified == revision,
        "{name} was acknowledged at revision {revision}, it has {}",
        actual.modified
    );
    Ok(())
}

/// Reads all keys through each node, and asserts that they match the writers' histories and the
/// other nodes' keys.
pub fn audit(nodes: &[Node], histories: &[WriteHistory]) {
    await_agreement(nodes);
    let mut first_node_kvs: Option<Vec<Kv>> = None;
    for node in nodes {
        let mut client = node.client();
        let all_keys = Range { key: b"\0".to_vec(), end: b"\0".to_vec(), ..Range::default() };
        // Retry, because a stalled machine causes elections, during which reads fail.
        let linearizable_range =
            wait_for("a linearizable read", || client.range(all_keys.clone()).ok());
        client.local_reads(true);
        let local_range = wait_for("a local read", || client.range(all_keys.clone()).ok());
        assert!(
            linearizable_range.kvs == local_range.kvs,
            "the local state of node {} differs from a linearizable read",
            node.id
        );
        audit_node(&local_range.kvs, histories);
        assert!(
            *first_node_kvs.get_or_insert(local_range.kvs.clone()) == local_range.kvs,
            "node {} holds another state",
            node.id
        );
    }
}

fn audit_node(stored_kvs: &[Kv], histories: &[WriteHistory]) {
    let mut stored_kvs: BTreeMap<&[u8], &Kv> =
        stored_kvs.iter().map(|kv| (&kv.key[..], kv)).collect();
    for (writer, history) in histories.iter().enumerate() {
        for (key, (value, revision)) in &history.acked_writes {
            check_record(key, value, *revision, stored_kvs.remove(&key[..])).unwrap();
        }
        for (key, value) in &history.unknown_writes {
            if let Some(kv) = stored_kvs.remove(&key[..]) {
                assert!(
                    kv.value == *value,
                    "{} has a value that was never written",
                    String::from_utf8_lossy(key)
                );
            }
        }
        let write_count =
            stored_kvs.remove(counter_key(writer).as_bytes()).map_or(0, |kv| kv.version);
        let expected_counts = history.acked_counter_writes
            ..=history.acked_counter_writes + history.unknown_counter_writes;
        assert!(
            expected_counts.contains(&write_count),
            "an exactly-once key has {write_count} writes, not {expected_counts:?}"
        );
    }
    // Keys with the prefix "mark/" are written and checked by the tests themselves.
    let unexpected_keys = stored_kvs.keys().filter(|key| !key.starts_with(b"mark/"));
    let unexpected_keys: Vec<_> = unexpected_keys.map(|key| String::from_utf8_lossy(key)).collect();
    assert!(unexpected_keys.is_empty(), "keys that were never written: {unexpected_keys:?}");
}
