//! Writers under load that record what was acknowledged, with its value and revision.
//!
//! Every writer has its own keys and writes each of them once. So a key's value and revision are final as soon as it is
//! acknowledged, and a read of it has one right answer. Each writer also has one key that it writes again and again
//! within an exactly-once session: its version counts how often that was carried out.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use quorate_base::Rng;
use quorate_client::{Client, Config, Error, Kv, Range, Session};

use super::cluster::{Node, await_agreement};
use super::within;

/// The timeout for one request. After it a writer uses another server.
const PATIENCE: Duration = Duration::from_secs(1);

/// The timeout for reading everything back.
const READS: Duration = Duration::from_secs(120);

/// One writer's record of its writes.
#[derive(Default)]
pub struct Book {
    /// Acknowledged writes: value and revision.
    pub sure: BTreeMap<Vec<u8>, (Vec<u8>, u64)>,
    /// Writes with an unknown outcome: they may exist.
    pub unsure: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The counter's acknowledged writes, and those with an unknown outcome.
    pub counted: u64,
    pub doubtful: u64,
}

/// State that the writers and the test share.
struct Shared {
    over: AtomicBool,
    paused: AtomicBool,
    began: Instant,
    acks: AtomicU64,
    reads: AtomicU64,
    /// The first violation that a writer has found.
    wrong: Mutex<Option<String>>,
    books: Vec<Mutex<Book>>,
}

pub struct Crowd {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

impl Crowd {
    /// Starts `writers`, spread over the servers.
    pub fn start(servers: Vec<String>, writers: usize, seed: u64) -> Crowd {
        Crowd::paced(servers, writers, seed, Duration::ZERO)
    }

    /// Each writer pauses for this long after each request.
    pub fn paced(servers: Vec<String>, writers: usize, seed: u64, rest: Duration) -> Crowd {
        let shared = Arc::new(Shared {
            over: AtomicBool::new(false),
            paused: AtomicBool::new(false),
            began: Instant::now(),
            acks: AtomicU64::new(0),
            reads: AtomicU64::new(0),
            wrong: Mutex::new(None),
            books: (0..writers).map(|_| Mutex::new(Book::default())).collect(),
        });
        let mut seeds = Rng::new(seed);
        let spawn = |me: usize| {
            let (shared, rng, mut servers) = (shared.clone(), seeds.fork(), servers.clone());
            let count = servers.len();
            servers.rotate_left(me % count);
            std::thread::spawn(move || Writer { me, shared, rng, servers, next: 0, rest }.work())
        };
        let threads = (0..writers).map(spawn).collect();
        Crowd { shared, threads }
    }

    pub fn acks(&self) -> u64 {
        self.shared.acks.load(Ordering::SeqCst)
    }

    /// The time until a write is acknowledged that was sent after this call. One answer for each writer may have been on
    /// its way already, so that many are not counted.
    pub fn time_to_ack(&self, limit: Duration) -> Duration {
        let (before, begin) = (self.acks(), Instant::now());
        let seen = within(limit, || {
            (self.acks() > before + self.shared.books.len() as u64).then(|| begin.elapsed())
        });
        self.check();
        seen.unwrap_or_else(|| panic!("no write was acknowledged within {limit:?}"))
    }

    /// Does this while the writers send no new requests.
    pub fn while_paused(&self, work: impl FnOnce()) {
        self.shared.paused.store(true, Ordering::SeqCst);
        work();
        self.shared.paused.store(false, Ordering::SeqCst);
    }

    /// Fails if a writer has found a violation.
    pub fn check(&self) {
        if let Some(wrong) = self.shared.wrong.lock().unwrap().clone() {
            panic!("{wrong}");
        }
    }

    /// Ends the load and returns the writers' records.
    pub fn finish(mut self) -> Vec<Book> {
        self.shared.over.store(true, Ordering::SeqCst);
        self.threads.drain(..).for_each(|thread| thread.join().expect("writers report, they do not panic"));
        self.check();
        let (acks, reads) = (self.acks(), self.shared.reads.load(Ordering::SeqCst));
        assert!(
            acks > 0 && reads > 0,
            "nothing was tested: {acks} writes acknowledged, {reads} reads checked"
        );
        self.shared.books.iter().map(|book| std::mem::take(&mut *book.lock().unwrap())).collect()
    }
}

impl Drop for Crowd {
    fn drop(&mut self) {
        self.shared.over.store(true, Ordering::SeqCst);
        self.threads.drain(..).for_each(|thread| drop(thread.join()));
    }
}

struct Writer {
    me: usize,
    shared: Arc<Shared>,
    rng: Rng,
    servers: Vec<String>,
    next: u64,
    rest: Duration,
}

impl Writer {
    fn work(mut self) {
        let (mut plain, mut exact) = (None, None);
        while !self.shared.over.load(Ordering::SeqCst) {
            if self.shared.paused.load(Ordering::SeqCst) {
                std::thread::sleep(Duration::from_millis(10));
                continue;
            }
            let done = match self.rng.below(8) {
                0 => self.with(&mut exact, true, Writer::count),
                1 | 2 => self.with(&mut plain, false, Writer::read),
                _ => self.with(&mut plain, false, Writer::write),
            };
            if let Err(wrong) = done {
                let wrong = format!("writer {} (seconds {:.1}): {wrong}", self.me, self.seconds());
                self.shared.wrong.lock().unwrap().get_or_insert(wrong);
                return;
            }
            std::thread::sleep(self.rest);
        }
    }

    fn seconds(&self) -> f64 {
        self.shared.began.elapsed().as_secs_f64()
    }

    /// Calls `step` with a client, and connects it if necessary. After an error the next server is used.
    fn with(
        &mut self,
        client: &mut Option<Client>,
        exact: bool,
        step: impl Fn(&mut Writer, &mut Client) -> Result<Result<(), Error>, String>,
    ) -> Result<(), String> {
        if client.is_none() {
            let mut config = Config::new(self.servers.clone()).timeout(PATIENCE);
            config.connect_timeout = PATIENCE / 2;
            if exact {
                config = config.exactly_once(Session { window: 4, ttl: Duration::from_secs(60) });
            }
            *client = Client::connect(config).ok();
        }
        let failed = match client {
            Some(client) => step(self, client)?.is_err(),
            None => true,
        };
        if failed {
            *client = None;
            self.servers.rotate_left(1);
            std::thread::sleep(Duration::from_millis(2));
        }
        Ok(())
    }

    fn write(&mut self, client: &mut Client) -> Result<Result<(), Error>, String> {
        let key = format!("w{:02}/{:08}", self.me, self.next).into_bytes();
        let length = self.rng.between(16, 300) as usize;
        let mut value = format!("{:016x}", self.rng.next_u64()).into_bytes();
        value.resize(length, b'a' + (self.next % 26) as u8);
        self.next += 1;
        let result = client.put(&key, &value);
        let mut book = self.shared.books[self.me].lock().unwrap();
        match result {
            Ok(revision) => {
                let earlier = book.sure.last_key_value().map_or(0, |(_, (_, earlier))| *earlier);
                if revision <= earlier {
                    return Err(format!("a write got revision {revision}, an earlier one {earlier}"));
                }
                book.sure.insert(key, (value, revision));
                drop(book);
                self.shared.acks.fetch_add(1, Ordering::SeqCst);
                Ok(Ok(()))
            }
            Err(error) => {
                book.unsure.insert(key, value);
                Ok(Err(error))
            }
        }
    }

    /// Reads a write of any writer that was acknowledged before, and checks it.
    fn read(&mut self, client: &mut Client) -> Result<Result<(), Error>, String> {
        let whose = self.rng.below(self.shared.books.len() as u64) as usize;
        let known = {
            let book = self.shared.books[whose].lock().unwrap();
            // The latest writes are the most likely to be lost.
            let back = self.rng.below(4) as usize * self.rng.below(20) as usize;
            book.sure.iter().rev().nth(back).map(|(key, sure)| (key.clone(), sure.clone()))
        };
        let Some((key, (value, revision))) = known else { return Ok(Ok(())) };
        match client.get(&key) {
            Ok(found) => {
                self.shared.reads.fetch_add(1, Ordering::SeqCst);
                judge(&key, &value, revision, found.as_ref()).map(Ok)
            }
            Err(error) => Ok(Err(error)),
        }
    }

    fn count(&mut self, client: &mut Client) -> Result<Result<(), Error>, String> {
        let result = client.put(counter(self.me).as_bytes(), b"counted");
        let mut book = self.shared.books[self.me].lock().unwrap();
        match result {
            Ok(_) => {
                book.counted += 1;
                drop(book);
                self.shared.acks.fetch_add(1, Ordering::SeqCst);
                Ok(Ok(()))
            }
            Err(error) => {
                book.doubtful += 1;
                Ok(Err(error))
            }
        }
    }
}

fn counter(writer: usize) -> String {
    format!("counter/{writer:02}")
}

fn judge(key: &[u8], value: &[u8], revision: u64, found: Option<&Kv>) -> Result<(), String> {
    let name = String::from_utf8_lossy(key);
    match found {
        None => Err(format!("{name}, acknowledged at revision {revision}, is not there")),
        Some(found) if found.value != value => Err(format!("{name} has another value than was acknowledged")),
        Some(found) if found.modified != revision => {
            Err(format!("{name} was acknowledged at revision {revision}, it has {}", found.modified))
        }
        Some(_) => Ok(()),
    }
}

/// Reads everything back through each node, and compares it with the writers' records and with the other nodes.
pub fn audit(nodes: &[Node], books: &[Book]) {
    await_agreement(nodes);
    let mut first: Option<Vec<Kv>> = None;
    for node in nodes {
        let mut client = within(READS, || Client::connect(Config::new([node.native.clone()])).ok())
            .expect("a node that is ready");
        let all = Range { key: b"\0".to_vec(), end: b"\0".to_vec(), ..Range::default() };
        // If the machine stalls for seconds there are elections, and reads fail.
        let linearizable = within(READS, || client.range(all.clone()).ok()).expect("a quorum");
        client.local_reads(true);
        let own = within(READS, || client.range(all.clone()).ok()).expect("its own state");
        assert!(linearizable.kvs == own.kvs, "node {}'s own state is not what the cluster says", node.id);
        audit_one(&own.kvs, books);
        assert!(*first.get_or_insert(own.kvs.clone()) == own.kvs, "node {} holds another state", node.id);
    }
}

fn audit_one(found: &[Kv], books: &[Book]) {
    let mut found: BTreeMap<&[u8], &Kv> = found.iter().map(|kv| (&kv.key[..], kv)).collect();
    for (writer, book) in books.iter().enumerate() {
        for (key, (value, revision)) in &book.sure {
            let kv = found.remove(&key[..]);
            judge(key, value, *revision, kv).unwrap_or_else(|wrong| panic!("{wrong}"));
        }
        for (key, value) in &book.unsure {
            if let Some(kv) = found.remove(&key[..]) {
                assert!(
                    kv.value == *value,
                    "{} has a value that was never written",
                    String::from_utf8_lossy(key)
                );
            }
        }
        let times = found.remove(counter(writer).as_bytes()).map_or(0, |kv| kv.version);
        assert!(
            (book.counted..=book.counted + book.doubtful).contains(&times),
            "an exactly-once key was written {times} times; {} were acknowledged, {} are in doubt",
            book.counted,
            book.doubtful
        );
    }
    // A test checks the keys that it has written directly.
    let strangers = found.keys().filter(|key| !key.starts_with(b"mark/"));
    let strangers: Vec<_> = strangers.map(|key| String::from_utf8_lossy(key)).collect();
    assert!(strangers.is_empty(), "keys that were never written: {strangers:?}");
}
