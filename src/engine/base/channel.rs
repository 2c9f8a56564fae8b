//! A bounded single-producer, single-consumer channel between two stages.
//!
//! A message carries the output of a whole turn, so there is one hand-off per turn instead of one
//! per command. The sender wakes the receiver only when its message is the only one in the channel.
//! Within one event loop, the waker is a no-op.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crossbeam::queue::ArrayQueue;

use crate::Nanos;

/// How soon a sender retries a full channel. The sender must poll, because it gets no notification
/// when a slot becomes free.
pub const RETRY_INTERVAL: Nanos = Nanos(200_000);

/// Wakes the receiver's thread.
pub trait ChannelWaker: Send + Sync {
    fn wake(&self);
}

/// The waker for a sender and a receiver in the same event loop. The loop polls its channels
/// anyway.
struct NoopWaker;

impl ChannelWaker for NoopWaker {
    fn wake(&self) {}
}

/// Returns the waker for a channel whose ends share an event loop.
pub fn noop_waker() -> Arc<dyn ChannelWaker> {
    Arc::new(NoopWaker)
}

/// A function that returns a channel's (length, capacity). Any thread may call it.
pub type DepthFn = Box<dyn Fn() -> (usize, usize) + Send>;

/// The byte accounting of a channel with a size limit.
struct ByteLimit<T> {
    queued_bytes: AtomicUsize,
    max_bytes: usize,
    size_fn: fn(&T) -> usize,
}

pub struct Tx<T> {
    queue: Arc<ArrayQueue<T>>,
    waker: Arc<dyn ChannelWaker>,
    /// Messages that `send_or_queue` accepted while the channel was full.
    overflow: VecDeque<T>,
    byte_limit: Option<Arc<ByteLimit<T>>>,
}

pub struct Rx<T> {
    queue: Arc<ArrayQueue<T>>,
    byte_limit: Option<Arc<ByteLimit<T>>>,
}

/// Creates a channel whose ends share an event loop.
pub fn channel<T>(capacity: usize) -> (Tx<T>, Rx<T>) {
    channel_with_waker(capacity, noop_waker())
}

/// Creates a channel to another thread. The sender uses `waker` to wake that thread.
pub fn channel_with_waker<T>(capacity: usize, waker: Arc<dyn ChannelWaker>) -> (Tx<T>, Rx<T>) {
    let queue = Arc::new(ArrayQueue::new(capacity));
    (
        Tx { queue: queue.clone(), waker, overflow: VecDeque::new(), byte_limit: None },
        Rx { queue, byte_limit: None },
    )
}

/// Makes a new channel report no free slots while it holds more than `max_bytes`. The limit is
/// soft, because the sender may still fill slots that were reported earlier.
pub fn limit_bytes<T>(
    (tx, rx): (Tx<T>, Rx<T>),
    max_bytes: usize,
    size_fn: fn(&T) -> usize,
) -> (Tx<T>, Rx<T>) {
    let byte_limit =
        Some(Arc::new(ByteLimit { queued_bytes: AtomicUsize::new(0), max_bytes, size_fn }));
    (Tx { byte_limit: byte_limit.clone(), ..tx }, Rx { byte_limit, ..rx })
}

impl<T> fmt::Debug for Tx<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Tx({} of {})", self.queue.len(), self.queue.capacity())
    }
}

impl<T> fmt::Debug for Rx<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Rx({} of {})", self.queue.len(), self.queue.capacity())
    }
}

impl<T> Tx<T> {
    /// The number of free slots. There is only one sender, so they stay free until it sends.
    pub fn free_slots(&self) -> usize {
        let free_count =
            if self.overflow.is_empty() { self.queue.capacity() - self.queue.len() } else { 0 };
        let Some(limit) = &self.byte_limit else { return free_count };

        match limit.queued_bytes.load(Ordering::Relaxed) {
            bytes if bytes > limit.max_bytes => 0,
            // Above half the byte limit, report at most two free slots. The apply stage reserves
            // the last slots for responses to reads, so this reserves the other half of the bytes
            // for those responses.
            bytes if bytes > limit.max_bytes / 2 => free_count.min(2),
            _ => free_count,
        }
    }

    pub fn depth_fn(&self) -> DepthFn
    where
        T: Send + 'static,
    {
        let queue = self.queue.clone();
        Box::new(move || (queue.len(), queue.capacity()))
    }

    /// Sends a message. Panics if the channel is full, so the caller must check `free_slots` first.
    pub fn send(&mut self, message: T) {
        if let Some(byte_limit) = &self.byte_limit {
            byte_limit.queued_bytes.fetch_add((byte_limit.size_fn)(&message), Ordering::Relaxed);
        }

        assert!(
            self.queue.push(message).is_ok(),
            "a channel overflowed: its sender did not check for free slots"
        );

        // Read the length after the push. Otherwise the receiver could drain the channel and go to
        // sleep in between, and the wakeup would be lost. A receiver that has yet to take an
        // earlier message will also find the new message.
        if self.queue.len() == 1 {
            self.waker.wake();
        }
    }
}

/// Overflow handling for a stage that must forward everything it receives, such as the order stage.
/// Messages that do not fit wait in a FIFO overflow queue until the stage's next turn. Their number
/// is bounded by the input of one turn.
impl<T> Tx<T> {
    pub fn send_or_queue(&mut self, message: T) {
        if self.free_slots() > 0 { self.send(message) } else { self.overflow.push_back(message) }
    }

    pub fn has_overflow(&self) -> bool {
        !self.overflow.is_empty()
    }

    /// The number of messages that the receiver has yet to take, including those in the overflow
    /// queue.
    pub fn pending_count(&self) -> usize {
        self.queue.len() + self.overflow.len()
    }

    /// Whether the overflow queue has messages and the channel has a free slot.
    pub fn can_flush(&self) -> bool {
        !self.overflow.is_empty() && self.queue.len() < self.queue.capacity()
    }

    /// Moves messages from the overflow queue into the channel. Returns false if some remain.
    pub fn flush(&mut self) -> bool {
        while self.can_flush()
            && let Some(message) = self.overflow.pop_front()
        {
            self.send(message);
        }
        self.overflow.is_empty()
    }
}

impl<T> Rx<T> {
    pub fn try_recv(&mut self) -> Option<T> {
        // Check `is_empty` first. Channels are usually empty, and `pop` needs a full memory barrier
        // to detect that.
        let message = if self.queue.is_empty() { None } else { self.queue.pop() }?;
        if let Some(byte_limit) = &self.byte_limit {
            byte_limit.queued_bytes.fetch_sub((byte_limit.size_fn)(&message), Ordering::Relaxed);
        }
        Some(message)
    }

    /// The bytes in the channel, or 0 if it has no byte limit.
    pub fn size_bytes(&self) -> usize {
        self.byte_limit
            .as_ref()
            .map_or(0, |byte_limit| byte_limit.queued_bytes.load(Ordering::Relaxed))
    }

    pub fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// The number of messages in the channel.
    pub fn len(&self) -> usize {
        self.queue.len()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU32;
    use std::thread::Thread;
    use std::time::{Duration, Instant};

    use super::*;

    struct CountingWaker(AtomicU32);

    impl ChannelWaker for CountingWaker {
        fn wake(&self) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn channel_is_full_above_its_byte_limit() {
        let (mut tx, mut rx) = limit_bytes(channel(8), 100, |bytes: &usize| *bytes);
        tx.send(60);
        tx.send(70);
        assert_eq!((tx.free_slots(), rx.size_bytes()), (0, 130));
        rx.try_recv();
        assert_eq!((tx.free_slots(), rx.size_bytes()), (2, 70));
        rx.try_recv();
        assert_eq!(tx.free_slots(), 8);
    }

    #[test]
    fn overflow_messages_keep_their_order() {
        let (mut tx, mut rx) = channel(2);
        (1..=5).for_each(|n| tx.send_or_queue(n));
        assert_eq!((tx.free_slots(), rx.try_recv()), (0, Some(1)));
        assert!(!tx.flush());
        tx.send_or_queue(6);
        let mut received = Vec::new();
        while !(tx.flush() && rx.is_empty()) {
            received.extend(std::iter::from_fn(|| rx.try_recv()));
        }
        assert_eq!(received, [2, 3, 4, 5, 6]);
    }

    /// Mimics an event loop, which sleeps only if it has not been woken since it began to poll its
    /// channels.
    struct ThreadWaker(AtomicU32, Thread);

    const AWAKE: u32 = 0;
    const ASLEEP: u32 = 1;
    const NOTIFIED: u32 = 2;

    impl ChannelWaker for ThreadWaker {
        fn wake(&self) {
            if self.0.swap(NOTIFIED, Ordering::SeqCst) == ASLEEP {
                self.1.unpark();
            }
        }
    }

    /// Checks that no wakeup is lost when the receiver drains the channel and goes to sleep during
    /// a send. Such a loss would be permanent, because later sends find the channel non-empty and
    /// do not wake the receiver.
    #[test]
    fn wakeups_are_never_lost() {
        const MESSAGE_COUNT: u32 = 300_000;
        let (setup_tx, setup_rx) = std::sync::mpsc::channel();
        let receiver = std::thread::spawn(move || {
            let (waker, mut rx): (Arc<ThreadWaker>, Rx<u32>) = setup_rx.recv().unwrap();
            let mut received = 0;
            while received < MESSAGE_COUNT {
                waker.0.store(AWAKE, Ordering::SeqCst);
                while let Some(n) = rx.try_recv() {
                    assert_eq!(n, received);
                    received += 1;
                }
                if waker
                    .0
                    .compare_exchange(AWAKE, ASLEEP, Ordering::SeqCst, Ordering::SeqCst)
                    .is_err()
                {
                    continue;
                }
                let started_at = Instant::now();
                while received < MESSAGE_COUNT && waker.0.load(Ordering::SeqCst) == ASLEEP {
                    std::thread::park_timeout(Duration::from_secs(1));
                    // A slow sender may still be about to call the waker. Once it has sent a second
                    // message, the wakeup is lost.
                    let is_wakeup_lost =
                        rx.len() > 1 || started_at.elapsed() > Duration::from_secs(60);
                    assert!(
                        !is_wakeup_lost || waker.0.load(Ordering::SeqCst) != ASLEEP,
                        "wakeup {received} was lost"
                    );
                }
            }
        });
        let waker = Arc::new(ThreadWaker(AtomicU32::new(AWAKE), receiver.thread().clone()));
        let (mut tx, rx) = channel_with_waker(64, waker.clone());
        setup_tx.send((waker, rx)).unwrap();
        for n in 0..MESSAGE_COUNT {
            while tx.free_slots() == 0 && !receiver.is_finished() {
                std::thread::yield_now();
            }
            if receiver.is_finished() {
                break;
            }
            tx.send(n);
        }
        receiver.join().unwrap();
    }

    #[test]
    fn only_the_first_message_wakes_the_receiver() {
        let waker = Arc::new(CountingWaker(AtomicU32::new(0)));
        let (mut tx, mut rx) = channel_with_waker(4, waker.clone());
        (0..3).for_each(|n| tx.send(n));
        assert_eq!(waker.0.load(Ordering::Relaxed), 1);
        assert_eq!(tx.depth_fn()(), (3, 4));
        assert_eq!((rx.try_recv(), tx.free_slots()), (Some(0), 2));
    }
}
