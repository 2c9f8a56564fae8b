//! The background thread that runs the [`Pipe`] of an async client.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use futures_channel::oneshot;
use quorate_frames::ops::HistoryQuery;
use quorate_frames::wire::REQUEST_MAX;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::calls::Request;
use crate::config::deadline_after;
use crate::{Changes, Config, Error, Pipe, RequestId, WatchId};

/// How often the thread looks at its commands and deadlines while it has no connection.
const RECONNECT_STEP: Duration = Duration::from_millis(20);

/// The handle numbers the watches from here on. The pipe's own request ids never get this far.
const FIRST_WATCH_ID: u64 = REQUEST_MAX / 4 * 3;

type ReplySender<T> = oneshot::Sender<Result<T, Error>>;

pub(crate) enum Command {
    Request(Request, ReplySender<Vec<u8>>),
    Watch(WatchId, HistoryQuery, ReplySender<Vec<u8>>),
    Changes(WatchId, ReplySender<Changes>),
    Cancel(WatchId),
}

/// Sends commands to the background thread. Dropping the handle ends the thread.
pub(crate) struct Handle {
    pub timeout: Duration,
    /// Each command with its deadline.
    commands: mpsc::Sender<(Instant, Command)>,
    next_watch_id: AtomicU64,
    wake_writer: UnixStream,
    /// Whether a byte has been written to `wake_writer` that the thread has not yet acted on. While
    /// this is true, further commands need no system call.
    is_woken: Arc<AtomicBool>,
}

impl Handle {
    pub fn new_watch_id(&self) -> WatchId {
        WatchId(self.next_watch_id.fetch_add(1, Ordering::Relaxed))
    }

    pub fn send(&self, command: Command) {
        if self.commands.send((deadline_after(self.timeout), command)).is_ok()
            && !self.is_woken.swap(true, Ordering::SeqCst)
        {
            // Fails only if the thread has exited, which cancels the reply channel.
            let _ = (&self.wake_writer).write_all(&[0]);
        }
    }

    pub fn submit<T>(
        &self,
        command: impl FnOnce(ReplySender<T>) -> Command,
    ) -> oneshot::Receiver<Result<T, Error>> {
        let (reply, result) = oneshot::channel();
        self.send(command(reply));
        result
    }
}

impl From<oneshot::Canceled> for Error {
    fn from(_: oneshot::Canceled) -> Error {
        Error::Thread("it has ended".into())
    }
}

/// Starts the thread and waits until it has connected.
pub(crate) async fn spawn(config: Config) -> Result<Handle, Error> {
    let thread_error = |error: io::Error| Error::Thread(error.to_string());
    let (wake_writer, wake_reader) = UnixStream::pair().map_err(thread_error)?;
    let (sender, commands) = mpsc::channel();
    let is_woken = Arc::new(AtomicBool::new(false));
    let timeout = config.timeout;
    let next_watch_id = AtomicU64::new(FIRST_WATCH_ID);
    let handle = Handle {
        timeout,
        commands: sender,
        next_watch_id,
        wake_writer,
        is_woken: is_woken.clone(),
    };

    let (reply, connect_result) = oneshot::channel();
    let run = move || match Pipe::connect(config) {
        Err(error) => drop(reply.send(Err(error))),
        Ok(pipe) => {
            let _ = reply.send(Ok(()));
            let (queued_requests, reply_senders, deadlines, change_senders) = Default::default();
            Worker {
                pipe,
                timeout,
                commands,
                wake_reader,
                is_woken,
                queued_requests,
                reply_senders,
                deadlines,
                change_senders,
            }
            .run();
        }
    };

    std::thread::Builder::new().name("quorate-client".into()).spawn(run).map_err(thread_error)?;
    connect_result.await?.map(|()| handle)
}

struct Worker {
    pipe: Pipe,
    timeout: Duration,
    commands: mpsc::Receiver<(Instant, Command)>,
    wake_reader: UnixStream,
    is_woken: Arc<AtomicBool>,
    /// The requests that cannot start yet because there is no connection or the pipe is full, each
    /// with its deadline.
    queued_requests: VecDeque<(Instant, Request, ReplySender<Vec<u8>>)>,
    reply_senders: BTreeMap<RequestId, ReplySender<Vec<u8>>>,
    /// The deadlines of started requests.
    deadlines: BinaryHeap<Reverse<(Instant, RequestId)>>,
    change_senders: BTreeMap<WatchId, ReplySender<Changes>>,
}

impl Worker {
    fn run(mut self) {
        while self.process_commands() {
            let connect_error = self.pipe.reconnect(Instant::now() + RECONNECT_STEP).err();
            self.start_queued(connect_error.as_ref());
            if self.pipe.next_health_check().is_some() {
                self.pipe.check_health();
            }
            self.pipe.flush_and_process();
            self.deliver();
            self.pipe.take_expired_leases(); // A failed renewal reports the same.
            self.wait();
        }
    }

    /// Handles all queued commands. Returns false once the handle has been dropped.
    fn process_commands(&mut self) -> bool {
        // Clear the flag before draining the queue, so that a command sent after the drain triggers
        // another wake-up.
        self.is_woken.swap(false, Ordering::SeqCst);
        loop {
            match self.commands.try_recv() {
                Ok((deadline, command)) => self.on_command(deadline, command),
                Err(error) => return error == mpsc::TryRecvError::Empty,
            }
        }
    }

    fn on_command(&mut self, deadline: Instant, command: Command) {
        match command {
            // A renewal passes the queue, so that the application's own load cannot cost it a
            // lease.
            Command::Request(Request::KeepAlive(lease), reply) => {
                let request_id = self.pipe.enqueue_keep_alive(lease);
                self.track(Ok(request_id), deadline, reply);
            }
            Command::Request(request, reply) => {
                self.queued_requests.push_back((deadline, request, reply))
            }
            Command::Watch(watch, query, reply) => {
                let result = self.pipe.enqueue_watch(watch, query);
                self.track(result, deadline, reply);
            }
            Command::Changes(watch, reply) => {
                self.change_senders.insert(watch, reply);
                self.deliver_changes(watch);
            }
            Command::Cancel(watch) => {
                self.change_senders.remove(&watch);
                self.reply_senders.remove(&RequestId(watch.0));
                self.pipe.enqueue_cancellation(watch);
            }
        }
    }

    /// Remembers who waits for a request, or reports that it could not start.
    fn track(
        &mut self,
        result: Result<RequestId, Error>,
        deadline: Instant,
        reply: ReplySender<Vec<u8>>,
    ) {
        match result {
            Ok(request_id) => {
                self.reply_senders.insert(request_id, reply);
                self.deadlines.push(Reverse((deadline, request_id)));
            }
            Err(error) => drop(reply.send(Err(error))),
        }
    }

    fn start_queued(&mut self, connect_error: Option<&Error>) {
        let now = Instant::now();
        while self
            .queued_requests
            .front()
            .is_some_and(|(deadline, ..)| *deadline <= now || self.pipe.has_capacity())
        {
            let (deadline, request, reply) =
                self.queued_requests.pop_front().expect("the queue has a front");
            let result = if deadline > now {
                request.start(&mut self.pipe)
            } else {
                self.pipe.disconnect_if_silent();
                Err(connect_error.cloned().unwrap_or(Error::TimedOut(self.timeout)))
            };
            self.track(result, deadline, reply);
        }
    }

    /// Hands changes, results and timeouts to the tasks that wait for them.
    fn deliver(&mut self) {
        for watch in self.pipe.watches.take_updated() {
            self.deliver_changes(watch);
        }
        while let Ok(Some((request_id, result))) = self.pipe.finish_any(Duration::ZERO) {
            if let Some(reply) = self.reply_senders.remove(&request_id) {
                let _ = reply.send(result);
            }
        }
        let now = Instant::now();
        while let Some(&Reverse((deadline, request_id))) = self.deadlines.peek()
            && (deadline <= now || !self.reply_senders.contains_key(&request_id))
        {
            self.deadlines.pop();
            if let Some(reply) = self.reply_senders.remove(&request_id) {
                let _ = reply.send(Err(self.pipe.abandon(request_id)));
            }
        }
    }

    fn deliver_changes(&mut self, watch: WatchId) {
        if self.change_senders.contains_key(&watch)
            && let Some(result) = self.pipe.take_changes(watch)
            && let Some(reply) = self.change_senders.remove(&watch)
        {
            let _ = reply.send(result);
        }
    }

    /// Sleeps until the server sends something, a command arrives, or the next deadline passes.
    fn wait(&mut self) {
        let deadlines = [
            self.deadlines.peek().map(|Reverse((deadline, _))| *deadline),
            self.queued_requests.front().map(|(deadline, ..)| *deadline),
            self.pipe.next_health_check(),
        ];
        let deadline = deadlines.into_iter().flatten().min();

        let can_start = !self.queued_requests.is_empty() && self.pipe.has_capacity();
        let timeout = match self.pipe.stream().is_none() || self.pipe.has_output() || can_start {
            true => Some(Duration::ZERO),
            false => deadline.map(|deadline| deadline.saturating_duration_since(Instant::now())),
        };

        let mut poll_fds = vec![PollFd::new(&self.wake_reader, PollFlags::IN)];
        poll_fds.extend(self.pipe.stream().map(|stream| PollFd::new(stream, PollFlags::IN)));
        let spin_time = self.pipe.config.busy_poll.min(timeout.unwrap_or(Duration::MAX));
        crate::connection::spin(&mut poll_fds, spin_time);
        let timeout = timeout.map(|timeout| timeout - spin_time);

        // If `poll` is interrupted, no descriptor is ready and the main loop calls `wait` again.
        let _ = poll(
            &mut poll_fds,
            timeout.and_then(|timeout| Timespec::try_from(timeout).ok()).as_ref(),
        );

        let [is_woken, is_readable] = [0, 1]
            .map(|index| poll_fds.get(index).is_some_and(|source| !source.revents().is_empty()));
        if is_woken {
            let _ = self.wake_reader.read(&mut [0; 64]);
        }
        if is_readable {
            let _ = self.pipe.wait_for_events(Instant::now()); // Fails only without a connection.
        }
    }
}
