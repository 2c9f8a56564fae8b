//! Takes and releases locks until it is killed, and prints each step. The lock test in
//! `tests/interop/locks` runs it.
//!
//! Usage: `contender ENDPOINTS TTL_SECONDS HOLD_MS LOCK...`. Each LOCK starts one thread with a
//! client of its own.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use quorate_client::{Client, Config, Error};

const USAGE: &str = "usage: contender ENDPOINTS TTL_SECONDS HOLD_MS LOCK...";
const RETRY_DELAY: Duration = Duration::from_millis(100);

struct Contender<'a> {
    number: usize,
    config: Config,
    name: &'a str,
    ttl: Duration,
    hold_time: Duration,
}

impl Contender<'_> {
    fn run(&self) {
        let mut client = loop {
            match Client::connect(self.config.clone()) {
                Ok(client) => break client,
                Err(error) => self.back_off(&error),
            }
        };
        loop {
            if let Err(error) = self.take_turn(&mut client) {
                self.back_off(&error);
            }
        }
    }

    fn take_turn(&self, client: &mut Client) -> Result<(), Error> {
        let lease = client.keep_lease(self.ttl)?;
        self.report(&format!("wait {:x} any", lease.id()));
        let lock = lease.into_lock(self.name.as_bytes()).inspect_err(|_| self.report("idle"))?;
        self.report(&format!("acquired {}", lock.token()));

        std::thread::sleep(self.hold_time);

        // The clock is read first, so the lock was held at least until this time.
        let now = now_us();
        let held_until = if lock.check().is_ok() { now } else { 0 };
        self.report(&format!("release {held_until}"));
        lock.release()
    }

    fn report(&self, event: &str) {
        println!("{} {} {event}", now_us(), self.number);
    }

    fn back_off(&self, error: &Error) {
        eprintln!("{} {} {error}", now_us(), self.number);
        std::thread::sleep(RETRY_DELAY);
    }
}

fn now_us() -> u128 {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("the clock is set").as_micros()
}

fn main() {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [endpoints, ttl_s, hold_ms, names @ ..] = &args[..] else { panic!("{USAGE}") };
    let ttl = Duration::from_secs(ttl_s.parse().expect(USAGE));
    let hold_time = Duration::from_millis(hold_ms.parse().expect(USAGE));

    std::thread::scope(|threads| {
        for (number, name) in names.iter().enumerate() {
            let mut config = Config::new(endpoints.split(','));
            let first_server = number % config.servers.len();
            config.servers.rotate_left(first_server);
            threads.spawn(move || Contender { number, config, name, ttl, hold_time }.run());
        }
    });
}
