//! The background thread that runs the [`Pipe`] of an async client.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use futures_channel::oneshot;
use quorate_protocol::ops::HistoryQuery;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::calls::Request;
use crate::{Changes, Config, Error, Pipe, RequestId, WatchId};

/// The pause after an attempt to reconnect has failed.
const RETRY_DELAY: Duration = Duration::from_millis(50);

type ReplySender<T> = oneshot::Sender<Result<T, Error>>;

pub(crate) enum Command {
    Request(Request, ReplySender<Vec<u8>>),
    Watch(HistoryQuery, ReplySender<WatchId>),
    Changes(WatchId, ReplySender<Changes>),
    Cancel(WatchId),
}

/// Sends commands to the background thread. Dropping the handle ends the thread.
pub(crate) struct Handle {
    commands: mpsc::Sender<(Instant, Command)>,
    wake_writer: UnixStream,
    /// Whether a byte has been written to `wake_writer` that the thread has not yet acted on. While this is true, further
    /// commands need no system call.
    is_woken: Arc<AtomicBool>,
}

impl Handle {
    pub fn send(&self, command: Command) {
        if self.commands.send((Instant::now(), command)).is_ok() && !self.is_woken.swap(true, Ordering::SeqCst) {
            let _ = (&self.wake_writer).write_all(&[0]); // Fails only if the thread has exited, which cancels the reply channel.
        }
    }

    pub fn submit<T>(&self, command: impl FnOnce(ReplySender<T>) -> Command) -> oneshot::Receiver<Result<T, Error>> {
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
    let handle = Handle { commands: sender, wake_writer, is_woken: is_woken.clone() };
    let (reply, connect_result) = oneshot::channel();
    let timeout = config.timeout;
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
    /// The requests that cannot start yet because there is no connection or the pipe is full, each with its deadline.
    queued_requests: VecDeque<(Instant, Request, ReplySender<Vec<u8>>)>,
    reply_senders: BTreeMap<RequestId, ReplySender<Vec<u8>>>,
    /// The deadlines of started requests, earliest first.
    deadlines: VecDeque<(Instant, RequestId)>,
    change_senders: BTreeMap<WatchId, ReplySender<Changes>>,
}

impl Worker {
    fn run(mut self) {
        while self.process_commands() {
            let connect_result = self.pipe.ensure_connected(Instant::now());
            self.start_queued(&connect_result);
            self.pipe.flush_and_process();
            self.deliver();
            self.wait();
        }
    }

    /// Handles all queued commands. Returns false once the handle has been dropped.
    fn process_commands(&mut self) -> bool {
        // Clear the flag before draining the queue, so that a command sent after the drain triggers another wake-up.
        self.is_woken.swap(false, Ordering::SeqCst);
        loop {
            match self.commands.try_recv() {
                Ok((submitted_at, Command::Request(request, reply))) => {
                    self.queued_requests.push_back((submitted_at + self.timeout, request, reply))
                }
                Ok((_, Command::Watch(query, reply))) => {
                    if let Err(Ok(orphaned_watch)) = reply.send(self.pipe.watch(query)) {
                        self.cancel(orphaned_watch);
                    }
                }
                Ok((_, Command::Changes(watch, reply))) => drop(self.change_senders.insert(watch, reply)),
                Ok((_, Command::Cancel(watch))) => self.cancel(watch),
                Err(error) => return error == mpsc::TryRecvError::Empty,
            }
        }
    }

    fn cancel(&mut self, watch: WatchId) {
        self.change_senders.remove(&watch);
        // Without a connection the server has no watch to cancel.
        if self.pipe.stream().is_some() {
            let _ = self.pipe.cancel_watch(watch);
        }
        self.pipe.watches.remove(watch.0);
    }

    fn start_queued(&mut self, connect_result: &Result<(), Error>) {
        let now = Instant::now();
        while self.queued_requests.front().is_some_and(|(deadline, ..)| *deadline <= now || self.pipe.has_capacity()) {
            let (deadline, request, reply) = self.queued_requests.pop_front().expect("the queue has a front");
            let result = if deadline > now {
                request.start(&mut self.pipe)
            } else {
                self.pipe.disconnect_if_silent();
                Err(connect_result.clone().err().unwrap_or(Error::TimedOut(self.timeout)))
            };
            match result {
                Ok(request_id) => {
                    self.reply_senders.insert(request_id, reply);
                    self.deadlines.push_back((deadline, request_id));
                }
                Err(error) => drop(reply.send(Err(error))),
            }
        }
    }

    /// Hands changes, results and timeouts to the tasks that wait for them.
    fn deliver(&mut self) {
        for (watch, reply) in std::mem::take(&mut self.change_senders) {
            match self.pipe.next_changes(watch, Duration::ZERO).transpose() {
                Some(result) => drop(reply.send(result)),
                None => drop(self.change_senders.insert(watch, reply)),
            }
        }
        while let Ok(Some((request_id, result))) = self.pipe.finish_any(Duration::ZERO) {
            if let Some(reply) = self.reply_senders.remove(&request_id) {
                let _ = reply.send(result);
            }
        }
        let now = Instant::now();
        while let Some(&(deadline, request_id)) = self.deadlines.front()
            && (deadline <= now || !self.reply_senders.contains_key(&request_id))
        {
            self.deadlines.pop_front();
            if let Some(reply) = self.reply_senders.remove(&request_id) {
                let _ = reply.send(Err(self.pipe.abandon(request_id)));
            }
        }
    }

    /// Sleeps until the server sends something, a command arrives, or the next deadline passes.
    fn wait(&mut self) {
        let deadline =
            self.deadlines.front().map(|first| first.0).or(self.queued_requests.front().map(|first| first.0));
        let timeout = match self.pipe.stream() {
            None => Some(RETRY_DELAY),
            Some(_) if self.pipe.has_output() || !self.queued_requests.is_empty() && self.pipe.has_capacity() => {
                Some(Duration::ZERO)
            }
            Some(_) => deadline.map(|deadline| deadline.saturating_duration_since(Instant::now())),
        };
        let mut poll_fds = vec![PollFd::new(&self.wake_reader, PollFlags::IN)];
        poll_fds.extend(self.pipe.stream().map(|stream| PollFd::new(stream, PollFlags::IN)));
        let spin_time = self.pipe.config.busy_poll.min(timeout.unwrap_or(Duration::MAX));
        crate::connection::spin(&mut poll_fds, spin_time);
        let timeout = timeout.map(|timeout| timeout - spin_time);
        // If `poll` is interrupted, no descriptor is ready and the main loop calls `wait` again.
        let _ = poll(&mut poll_fds, timeout.and_then(|timeout| Timespec::try_from(timeout).ok()).as_ref());
        let [is_woken, is_readable] =
            [0, 1].map(|index| poll_fds.get(index).is_some_and(|source| !source.revents().is_empty()));
        if is_woken {
            let _ = self.wake_reader.read(&mut [0; 64]);
        }
        if is_readable {
            let _ = self.pipe.wait_for_events(Instant::now()); // Fails only without a connection.
        }
    }
}
