//! A thread with timers, which runs the tasks that renew and revoke leases.
//!
//! It does no I/O, so no server can delay the report of a lost lease. The client cannot use the
//! application's executor for this, because it must work with any executor, and with one that is
//! busy.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex};
use std::task::{Context, Wake, Waker};
use std::time::{Duration, Instant};

use futures_channel::oneshot;
use futures_lite::future;

use crate::Error;

/// A handle to the thread, which ends when it has neither handles nor tasks.
#[derive(Clone)]
pub(crate) struct Background(Arc<Shared>);

struct Shared {
    messages: mpsc::Sender<Message>,
    /// Numbers the tasks and the timers.
    next_id: AtomicU64,
    /// One receiver for each task of `spawn_cleanup`. The task drops the sender when it ends.
    cleanups: Mutex<Vec<oneshot::Receiver<()>>>,
}

enum Message {
    Spawn(u64, Task),
    Wake(u64),
    SetTimer(TimerKey, oneshot::Sender<()>),
    CancelTimer(TimerKey),
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct TimerKey {
    deadline: Instant,
    id: u64,
}

/// Cancels its timer when it is dropped.
struct TimerGuard<'a> {
    background: &'a Background,
    key: TimerKey,
}

struct Task {
    future: Pin<Box<dyn Future<Output = ()> + Send>>,
    waker: Waker,
}

struct TaskWaker {
    id: u64,
    messages: mpsc::Sender<Message>,
}

impl Background {
    pub fn start() -> Result<Background, Error> {
        let (messages, receiver) = mpsc::channel();
        let thread = std::thread::Builder::new().name("quorate-leases".into());
        thread.spawn(move || run(&receiver)).map_err(|error| Error::Thread(error.to_string()))?;
        Ok(Background(Arc::new(Shared {
            messages,
            next_id: AtomicU64::new(0),
            cleanups: Mutex::default(),
        })))
    }

    /// Starts a task. It runs up to its first wait on the calling thread, so its first request
    /// precedes the caller's next one.
    pub fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) {
        let id = self.new_id();
        let waker = Waker::from(Arc::new(TaskWaker { id, messages: self.0.messages.clone() }));
        let mut task = Task { future: Box::pin(future), waker };
        if !task.poll() {
            self.send(Message::Spawn(id, task));
        }
    }

    /// Starts a task for which `await_cleanups` waits.
    pub fn spawn_cleanup(&self, future: impl Future<Output = ()> + Send + 'static) {
        let (sender, receiver) = oneshot::channel();
        self.spawn(async move {
            future.await;
            drop(sender);
        });

        let mut cleanups = self.0.cleanups.lock().expect("no holder of this lock can panic");
        cleanups.retain_mut(|cleanup| cleanup.try_recv().is_ok());
        cleanups.push(receiver);
    }

    pub async fn await_cleanups(&self) {
        let cleanups =
            std::mem::take(&mut *self.0.cleanups.lock().expect("no holder of this lock can panic"));
        for cleanup in cleanups {
            let _ = cleanup.await;
        }
    }

    pub async fn sleep_until(&self, deadline: Instant) {
        let guard = TimerGuard { background: self, key: TimerKey { deadline, id: self.new_id() } };
        let (sender, receiver) = oneshot::channel();
        self.send(Message::SetTimer(guard.key, sender));
        let _ = receiver.await;
    }

    /// Returns the result of `work`, or drops it and returns `None` at the deadline.
    pub async fn until<T>(&self, deadline: Instant, work: impl Future<Output = T>) -> Option<T> {
        let timeout = async {
            self.sleep_until(deadline).await;
            None
        };
        future::or(async { Some(work.await) }, timeout).await
    }

    fn new_id(&self) -> u64 {
        self.0.next_id.fetch_add(1, Ordering::Relaxed)
    }

    fn send(&self, message: Message) {
        let _ = self.0.messages.send(message); // Fails only if the thread has panicked.
    }
}

impl Drop for TimerGuard<'_> {
    fn drop(&mut self) {
        self.background.send(Message::CancelTimer(self.key));
    }
}

impl Task {
    /// Returns whether the task has finished.
    fn poll(&mut self) -> bool {
        self.future.as_mut().poll(&mut Context::from_waker(&self.waker)).is_ready()
    }
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        let _ = self.messages.send(Message::Wake(self.id));
    }
}

fn run(messages: &mpsc::Receiver<Message>) {
    let mut tasks = BTreeMap::new();
    let mut timers: BTreeMap<TimerKey, oneshot::Sender<()>> = BTreeMap::new();
    loop {
        let now = Instant::now();
        while let Some(timer) = timers.first_entry().filter(|timer| timer.key().deadline <= now) {
            let _ = timer.remove().send(());
        }

        let timeout = timers.first_key_value().map_or(Duration::MAX, |(key, _)| key.deadline - now);
        let woken_task = match messages.recv_timeout(timeout) {
            Ok(Message::Spawn(id, task)) => Some((id, task)),
            Ok(Message::Wake(id)) => tasks.remove_entry(&id),
            Ok(Message::SetTimer(key, sender)) => {
                timers.insert(key, sender);
                None
            }
            Ok(Message::CancelTimer(key)) => {
                timers.remove(&key);
                None
            }
            Err(RecvTimeoutError::Timeout) => None,
            Err(RecvTimeoutError::Disconnected) => return,
        };
        if let Some((id, mut task)) = woken_task
            && !task.poll()
        {
            tasks.insert(id, task);
        }
    }
}
