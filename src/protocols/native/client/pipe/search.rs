//! Looks for a usable server. Each attempt has its own thread, so a server that does not respond
//! delays neither the other attempts nor the caller.

use std::io;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use quorate_frames::wire::Hello;

use crate::connection::Connection;
use crate::{Config, Error};

/// The initial delay between two attempts at one server. It doubles each time, up to `BACKOFF_MAX`.
const BACKOFF_MIN: Duration = Duration::from_millis(5);
const BACKOFF_MAX: Duration = Duration::from_millis(500);

/// What makes a server usable.
#[derive(Clone, Copy)]
pub(super) enum Goal {
    /// It accepts this handshake.
    Handshake(Hello),
    /// It serves a linearizable read.
    Quorum,
}

pub(super) struct Found {
    /// The server's position in `Config::servers`.
    pub server_index: usize,
    pub conn: Connection,
}

#[derive(Clone, Copy)]
struct Candidate {
    server_index: usize,
    due_at: Instant,
    /// The delay after the last failure, or zero before the first.
    backoff: Duration,
}

struct Attempt {
    candidate: Candidate,
    result: io::Result<Connection>,
}

pub(super) struct Search {
    goal: Goal,
    /// The servers without a running attempt, ordered by `due_at`.
    candidates: Vec<Candidate>,
    /// The number of servers at which no attempt has failed yet.
    untried_count: usize,
    /// How long the next attempt waits after the start of another one, and when it may start.
    pub head_start: Duration,
    next_start_at: Instant,
    started_at: Instant,
    last_error: String,
    sender: mpsc::Sender<Attempt>,
    finished_attempts: mpsc::Receiver<Attempt>,
}

impl Search {
    /// Prepares to try `count` servers of the list in turn, beginning at `first_index`.
    pub fn new(goal: Goal, config: &Config, first_index: usize, count: usize) -> Search {
        let now = Instant::now();
        let (sender, finished_attempts) = mpsc::channel();
        let candidate = |index| Candidate {
            server_index: index % config.servers.len(),
            due_at: now,
            backoff: Duration::ZERO,
        };
        Search {
            goal,
            candidates: (first_index..first_index + count).map(candidate).collect(),
            untried_count: count,
            head_start: config.failover_part(5),
            next_start_at: now,
            started_at: now,
            last_error: "the list of servers is empty".into(),
            sender,
            finished_attempts,
        }
    }

    /// Continues the search until it succeeds or `deadline` passes.
    pub fn run(&mut self, config: &Config, deadline: Instant) -> Option<Found> {
        loop {
            let start_at =
                self.candidates.first().map(|candidate| candidate.due_at.max(self.next_start_at));
            let wake_at = start_at.map_or(deadline, |start_at| start_at.min(deadline));

            match self
                .finished_attempts
                .recv_timeout(wake_at.saturating_duration_since(Instant::now()))
            {
                Ok(Attempt { candidate, result: Ok(conn) }) => {
                    return Some(Found { server_index: candidate.server_index, conn });
                }
                Ok(Attempt { candidate, result: Err(error) }) => self.on_failure(candidate, &error),
                Err(_) if start_at.is_some_and(|start_at| start_at <= Instant::now()) => {
                    self.start_attempt(config)
                }
                Err(_) => return None,
            }
        }
    }

    /// Returns the error to report, once an attempt has failed at every server.
    pub fn failure(&self, config: &Config) -> Option<Error> {
        (self.untried_count == 0).then(|| Error::Unreachable {
            servers: config.servers.clone(),
            waited: self.started_at.elapsed(),
            last_error: self.last_error.clone(),
        })
    }

    fn start_attempt(&mut self, config: &Config) {
        let candidate = self.candidates.remove(0);
        self.next_start_at = Instant::now() + self.head_start;

        let goal = self.goal;
        let config = config.clone();
        let sender = self.sender.clone();
        let attempt = move || {
            let result = try_server(&config, candidate.server_index, goal);
            let _ = sender.send(Attempt { candidate, result }); // The search may have ended.
        };
        if let Err(error) =
            std::thread::Builder::new().name("quorate-connect".into()).spawn(attempt)
        {
            self.on_failure(candidate, &error);
        }
    }

    fn on_failure(&mut self, mut candidate: Candidate, error: &io::Error) {
        self.untried_count -= usize::from(candidate.backoff.is_zero());
        self.last_error = error.to_string();
        self.next_start_at = Instant::now();

        candidate.backoff = (candidate.backoff * 2).clamp(BACKOFF_MIN, BACKOFF_MAX);
        candidate.due_at = Instant::now() + candidate.backoff;
        let position = self.candidates.partition_point(|other| other.due_at <= candidate.due_at);
        self.candidates.insert(position, candidate);
    }
}

fn try_server(config: &Config, server_index: usize, goal: Goal) -> io::Result<Connection> {
    let tls = config.tls.as_ref().map(|tls| &tls.0);
    let connect = |hello| {
        Connection::connect(&config.servers[server_index], tls, hello, config.connect_timeout)
    };
    match goal {
        Goal::Handshake(hello) => connect(hello),
        Goal::Quorum => {
            let mut conn = connect(Hello::default())?;
            conn.confirm_quorum(config.connect_timeout)?;
            Ok(conn)
        }
    }
}
