//! The thread that drives the [`Pipe`] of an async client.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use futures_channel::oneshot;
use quorate_protocol::ops::History;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::calls::Request;
use crate::{Changes, Config, Error, Pipe, Ticket, WatchId};

/// The pause after an attempt to reconnect has failed.
const RETRY: Duration = Duration::from_millis(50);

type Reply<T> = oneshot::Sender<Result<T, Error>>;

pub(crate) enum Command {
    Request(Request, Reply<Vec<u8>>),
    Watch(History, Reply<WatchId>),
    Changes(WatchId, Reply<Changes>),
    Cancel(WatchId),
}

/// Sends commands to the thread. Dropping it ends the thread.
pub(crate) struct Handle {
    commands: mpsc::Sender<(Instant, Command)>,
    wake: UnixStream,
    /// A wake-up is pending, so further commands need no system call.
    woken: Arc<AtomicBool>,
}

impl Handle {
    pub fn send(&self, command: Command) {
        if self.commands.send((Instant::now(), command)).is_ok() && !self.woken.swap(true, Ordering::SeqCst) {
            let _ = (&self.wake).write_all(&[0]); // Fails only if the thread has ended, which the reply reports.
        }
    }

    pub fn submit<T>(
        &self,
        command: impl FnOnce(Reply<T>) -> Command,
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
    let failed = |why: io::Error| Error::Thread(why.to_string());
    let (wake, wakeups) = UnixStream::pair().map_err(failed)?;
    let (sender, commands) = mpsc::channel();
    let woken = Arc::new(AtomicBool::new(false));
    let handle = Handle { commands: sender, wake, woken: woken.clone() };
    let (reply, connected) = oneshot::channel();
    let timeout = config.timeout;
    let run = move || match Pipe::connect(config) {
        Err(error) => drop(reply.send(Err(error))),
        Ok(pipe) => {
            let _ = reply.send(Ok(()));
            let (queued, replies, deadlines, watchers) = Default::default();
            Worker { pipe, timeout, commands, wakeups, woken, queued, replies, deadlines, watchers }.run();
        }
    };
    std::thread::Builder::new().name("quorate-client".into()).spawn(run).map_err(failed)?;
    connected.await?.map(|()| handle)
}

struct Worker {
    pipe: Pipe,
    timeout: Duration,
    commands: mpsc::Receiver<(Instant, Command)>,
    wakeups: UnixStream,
    woken: Arc<AtomicBool>,
    /// Requests that wait for a connection or for room in the pipe, with their deadlines.
    queued: VecDeque<(Instant, Request, Reply<Vec<u8>>)>,
    replies: BTreeMap<Ticket, Reply<Vec<u8>>>,
    /// The deadlines of started requests, earliest first.
    deadlines: VecDeque<(Instant, Ticket)>,
    watchers: BTreeMap<WatchId, Reply<Changes>>,
}

impl Worker {
    fn run(mut self) {
        while self.take_commands() {
            let connected = self.pipe.ensure_link(Instant::now());
            self.start_queued(&connected);
            self.pipe.pump();
            self.deliver();
            self.wait();
        }
    }

    /// Returns false once the handle has been dropped.
    fn take_commands(&mut self) -> bool {
        self.woken.swap(false, Ordering::SeqCst);
        loop {
            match self.commands.try_recv() {
                Ok((at, Command::Request(request, reply))) => {
                    self.queued.push_back((at + self.timeout, request, reply))
                }
                Ok((_, Command::Watch(history, reply))) => {
                    if let Err(Ok(unwanted)) = reply.send(self.pipe.watch(history)) {
                        self.cancel(unwanted);
                    }
                }
                Ok((_, Command::Changes(watch, reply))) => drop(self.watchers.insert(watch, reply)),
                Ok((_, Command::Cancel(watch))) => self.cancel(watch),
                Err(why) => return why == mpsc::TryRecvError::Empty,
            }
        }
    }

    fn cancel(&mut self, watch: WatchId) {
        self.watchers.remove(&watch);
        // Without a connection the server has no watch to cancel.
        if self.pipe.stream().is_some() {
            let _ = self.pipe.cancel_watch(watch);
        }
        self.pipe.watches.forget(watch.0);
    }

    fn start_queued(&mut self, connected: &Result<(), Error>) {
        let now = Instant::now();
        while self.queued.front().is_some_and(|(deadline, ..)| *deadline <= now || self.pipe.has_room()) {
            let (deadline, request, reply) = self.queued.pop_front().expect("the queue has a front");
            let started = if deadline > now {
                request.start(&mut self.pipe)
            } else {
                self.pipe.leave_silent_server();
                Err(connected.clone().err().unwrap_or(Error::TimedOut(self.timeout)))
            };
            match started {
                Ok(ticket) => {
                    self.replies.insert(ticket, reply);
                    self.deadlines.push_back((deadline, ticket));
                }
                Err(error) => drop(reply.send(Err(error))),
            }
        }
    }

    /// Hands changes, results and timeouts to the tasks that wait for them.
    fn deliver(&mut self) {
        for (watch, reply) in std::mem::take(&mut self.watchers) {
            match self.pipe.next_changes(watch, Duration::ZERO).transpose() {
                Some(result) => drop(reply.send(result)),
                None => drop(self.watchers.insert(watch, reply)),
            }
        }
        while let Ok(Some((ticket, result))) = self.pipe.finish_any(Duration::ZERO) {
            if let Some(reply) = self.replies.remove(&ticket) {
                let _ = reply.send(result);
            }
        }
        let now = Instant::now();
        while let Some(&(deadline, ticket)) = self.deadlines.front()
            && (deadline <= now || !self.replies.contains_key(&ticket))
        {
            self.deadlines.pop_front();
            if let Some(reply) = self.replies.remove(&ticket) {
                let _ = reply.send(Err(self.pipe.abandon(ticket)));
            }
        }
    }

    /// Sleeps until the server sends something, a command arrives, or the next deadline passes.
    fn wait(&mut self) {
        let deadline =
            self.deadlines.front().map(|first| first.0).or(self.queued.front().map(|first| first.0));
        let pause = match self.pipe.stream() {
            None => Some(RETRY),
            Some(_) if self.pipe.has_output() || !self.queued.is_empty() && self.pipe.has_room() => {
                Some(Duration::ZERO)
            }
            Some(_) => deadline.map(|deadline| deadline.saturating_duration_since(Instant::now())),
        };
        let mut sources = vec![PollFd::new(&self.wakeups, PollFlags::IN)];
        sources.extend(self.pipe.stream().map(|stream| PollFd::new(stream, PollFlags::IN)));
        // After an interruption no source is ready, and the loop comes back here.
        let _ = poll(&mut sources, pause.and_then(|pause| Timespec::try_from(pause).ok()).as_ref());
        let [woken, readable] =
            [0, 1].map(|nth| sources.get(nth).is_some_and(|source| !source.revents().is_empty()));
        if woken {
            let _ = self.wakeups.read(&mut [0; 64]);
        }
        if readable {
            let _ = self.pipe.wait_for_news(Instant::now()); // Fails only without a connection.
        }
    }
}
