//! Sends the requests of some copies of a trace, each when it is due and its dependencies are met.
//!
//! A request is *finished* when its live response has arrived. It is *settled* when the player has
//! also read its recorded response. The player then compares the two, and forgets the request.

mod links;
mod requests;

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};
use std::sync::Arc;

use loadgen_trace::{Bindings, Class, Dependencies, Event, Record};
use requests::PendingRequest;

use super::feed::Feed;
use super::link::Link;
use crate::clock::{MILLI, SECOND};
use crate::drivers::poll::Poll;
use crate::load::error::RunError;
use crate::load::record::CODE_UNANSWERED;
use crate::load::recorder::Recorder;
use crate::load::worker::{RunContext, start_recording};
use crate::plan::replay::Replay;

/// The player stops reading while its unfinished requests take this much memory. Their latencies
/// still count from their schedule.
const BACKLOG_BYTES_MAX: u64 = 32 << 20;
const SETUP_BACKLOG_BYTES_MAX: u64 = 1 << 20;
/// The player reads at most this many records before it sends and receives.
const RECORDS_PER_TURN: usize = 256;
/// How often the player looks for timeouts, and dials again after a failure.
const SWEEP_INTERVAL: u64 = 20 * MILLI;

struct Copy {
    /// The index among the copies of all threads.
    number: usize,
    bindings: Bindings,
    dependencies: Dependencies,
    /// The link of each recorded connection.
    links: HashMap<u32, usize>,
    /// The tag of each request whose recorded response is still to be read, by its recorded id.
    tags: HashMap<u64, u64>,
}

/// Where a copy reads next. Cursors are ordered by time.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Cursor {
    due_at: u64,
    position: usize,
    copy: usize,
}

pub struct Player<'a> {
    run: RunContext<'a>,
    replay: &'a Replay,
    recorder: Recorder,
    poll: Poll,
    feed: Feed,
    copies: Vec<Copy>,
    cursors: BinaryHeap<Reverse<Cursor>>,
    /// The position after `Event::Start`, once a copy has read it.
    start_position: Option<usize>,
    /// The time of `Event::Start`. `None` while the starting state is built.
    started_at: Option<u64>,
    /// Later records are not replayed.
    end_at: u64,

    /// A link's index is its token for `poll`.
    links: Vec<Option<Link>>,
    free_links: Vec<usize>,
    /// The links that may be able to send.
    touched_links: Vec<usize>,
    next_sweep_at: u64,
    last_error: Option<String>,

    requests: HashMap<u64, PendingRequest>,
    last_tag: u64,
    backlog_bytes: u64,
    /// When the backlog has last stopped the reading.
    paused_at: u64,
    finished_at: u64,
    unfinished_write_count: usize,
    has_last_write_failed: bool,
    setup_error: Option<String>,
}

impl<'a> Player<'a> {
    pub fn new(
        run: RunContext<'a>,
        thread: usize,
        recorder: Recorder,
    ) -> Result<Player<'a>, RunError> {
        let replay = run.plan.replay().expect("the plan has a trace");
        let root = replay.root().expect("the run has claimed it");
        let numbers = (thread..replay.copies()).step_by(run.plan.clients().total_threads());
        let new_copy = |number| Copy {
            number,
            bindings: Bindings::new(root, number, replay.copies()).at_speed(replay.speed()),
            dependencies: Dependencies::default(),
            links: HashMap::new(),
            tags: HashMap::new(),
        };

        Ok(Player {
            run,
            replay,
            recorder,
            poll: Poll::open().map_err(RunError::epoll)?,
            feed: Feed::open(replay.path()).map_err(RunError::local)?,
            copies: numbers.map(new_copy).collect(),
            cursors: BinaryHeap::new(),
            start_position: None,
            started_at: None,
            end_at: u64::MAX,
            links: Vec::new(),
            free_links: Vec::new(),
            touched_links: Vec::new(),
            next_sweep_at: 0,
            last_error: None,
            requests: HashMap::new(),
            last_tag: 0,
            backlog_bytes: 0,
            paused_at: 0,
            finished_at: run.clock.now(),
            unfinished_write_count: 0,
            has_last_write_failed: false,
            setup_error: None,
        })
    }

    /// Replays the records before `Event::Start` as fast as the servers allow.
    pub fn build_starting_state(mut self) -> Result<Player<'a>, RunError> {
        (0..self.copies.len()).try_for_each(|copy| self.schedule(copy, 0))?;

        while !self.is_done() {
            self.turn()?;

            let timeout = self.run.plan.clients().timeout_ns() + SECOND;
            let has_stalled = self.run.clock.now() > self.finished_at + timeout;
            let reason = match self.setup_error.take() {
                _ if self.run.shared.is_stopped() => "interrupted".into(),
                Some(error) => error,
                None if has_stalled => self.last_error.take().unwrap_or("no response".into()),
                None => continue,
            };
            return Err(RunError::Prepare(format!("cannot build the starting state: {reason}")));
        }

        self.copies.iter_mut().for_each(|copy| copy.bindings.end_starting_state());
        Ok(self)
    }

    pub fn play(&mut self) -> Result<(), RunError> {
        let RunContext { plan, clock, shared, .. } = self.run;
        let started_at = shared.warmup_start();
        let window = plan.schedule().window(started_at);
        start_recording(plan, shared, &mut self.recorder);
        self.started_at = Some(started_at);
        self.end_at = window.end;

        let position = self.start_position.unwrap_or(0);
        (0..self.copies.len()).try_for_each(|copy| self.schedule(copy, position))?;

        let give_up_at = window.end + plan.clients().timeout_ns();
        let has_work =
            |player: &Player<'_>, now| now < window.end || !player.is_done() && now < give_up_at;
        while has_work(self, clock.now()) && !shared.is_stopped() {
            self.turn()?;
        }

        let now = clock.now();
        for tag in Vec::from_iter(self.requests.keys().copied()) {
            self.finish(tag, Err(CODE_UNANSWERED), now);
        }
        self.recorder.end();
        if let Some(error) = self.last_error.take() {
            shared.incidents().on_connection_error(error);
        }
        Ok(())
    }

    fn is_done(&self) -> bool {
        self.cursors.is_empty() && self.backlog_bytes == 0
    }

    fn turn(&mut self) -> Result<(), RunError> {
        let clock = self.run.clock;
        let now = clock.now();
        if now >= self.recorder.next_tick() {
            self.recorder.tick(now);
        }
        if now >= self.next_sweep_at {
            self.next_sweep_at = now + SWEEP_INTERVAL;
            self.sweep_links(now);
        }

        if self.unfinished_write_count == 0
            && !self.has_last_write_failed
            && !self.copies.is_empty()
        {
            self.recorder.on_idle(now);
        }

        let read_at = self.read_due_records(now)?;
        self.serve_touched_links();

        let tick = (1_000 * self.run.plan.schedule().tick_us()).max(1);
        let wake_at = read_at.min(self.next_sweep_at).min(self.recorder.next_tick());
        let timeout = if read_at <= now {
            0
        } else {
            wake_at.next_multiple_of(tick).saturating_sub(clock.now())
        };

        let mut events = Vec::new();
        self.poll.wait(Some(timeout), &mut events).map_err(RunError::epoll)?;
        events.into_iter().for_each(|event| self.on_ready(event));
        Ok(())
    }

    /// Returns when the player can read the next record.
    fn read_due_records(&mut self, now: u64) -> Result<u64, RunError> {
        let backlog_max =
            if self.started_at.is_some() { BACKLOG_BYTES_MAX } else { SETUP_BACKLOG_BYTES_MAX };

        for _ in 0..RECORDS_PER_TURN {
            let Some(Reverse(Cursor { due_at, position, copy })) = self.cursors.peek().cloned()
            else {
                return Ok(u64::MAX);
            };
            if due_at > now {
                return Ok(due_at);
            }
            if self.backlog_bytes > backlog_max {
                self.paused_at = now;
                return Ok(u64::MAX);
            }

            self.cursors.pop();
            let record = self.feed.get(position).map_err(RunError::local)?.clone();
            if record.event == Event::Start {
                self.start_position = Some(position + 1);
                continue;
            }
            self.on_record(copy, record, due_at, now);
            self.schedule(copy, position + 1)?;

            // The last copy is behind all others.
            if copy + 1 == self.copies.len() {
                self.feed.discard_before(position);
            }
        }
        Ok(now)
    }

    /// Lets a copy read the record at `position` when that is due, or ends the copy.
    fn schedule(&mut self, copy: usize, position: usize) -> Result<(), RunError> {
        let Record { time_us, event } = &**self.feed.get(position).map_err(RunError::local)?;
        let delay = self.replay.time_of(self.copies[copy].number, *time_us);
        let due_at = self.started_at.map_or(0, |started_at| started_at.saturating_add(delay));

        if *event == Event::End || *time_us >= self.replay.end_us() || due_at >= self.end_at {
            self.forgo_recorded_responses(copy);
        } else {
            self.cursors.push(Reverse(Cursor { due_at, position, copy }));
        }
        Ok(())
    }

    fn on_record(&mut self, copy: usize, record: Arc<Record>, due_at: u64, now: u64) {
        match &record.event {
            Event::Open { conn, server } => {
                self.close_link(copy, *conn);
                self.open_link(copy, *conn, usize::from(*server), now);
            }
            Event::Close { conn } => self.close_link(copy, *conn),
            Event::Request { request, .. } => {
                let may_be_global = self.replay.owns_servers() && self.copies[copy].number == 0;
                if request.class() != Class::Skipped && (may_be_global || !request.is_global()) {
                    self.admit(copy, record, due_at, now);
                }
            }
            Event::Response { id, .. } => {
                if let Some(tag) = self.copies[copy].tags.remove(id) {
                    self.on_recorded_response(tag, Some(record), now);
                }
            }
            Event::Dropped { .. } => self.forgo_recorded_responses(copy),
            _ => {}
        }
    }

    /// Stops waiting for the recorded responses of a copy's requests.
    fn forgo_recorded_responses(&mut self, copy: usize) {
        let now = self.run.clock.now();
        for tag in std::mem::take(&mut self.copies[copy].tags).into_values() {
            self.on_recorded_response(tag, None, now);
        }
    }
}
