//! A lane: a bounded queue of parcels from one stage to another.
//!
//! A parcel is one turn's work, so the cost of the hand-over is paid per turn, not per command. The sender rings
//! the receiver's bell only when its parcel is the lane's only one; inside one loop the bell is silent.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crossbeam::queue::ArrayQueue;
use quorate_base::Nanos;

/// How soon a sender retries after a lane was full: the receiver may run on another thread, and does not notify the sender when
/// it takes a parcel.
pub const RETRY: Nanos = Nanos(200_000);

/// Wakes the thread on which the receiver lives.
pub trait Bell: Send + Sync {
    fn ring(&self);
}

/// For a sender and a receiver that share a loop: the loop checks its lanes anyway.
struct Silent;

impl Bell for Silent {
    fn ring(&self) {}
}

/// For a lane whose ends share a loop.
pub fn silent() -> Arc<dyn Bell> {
    Arc::new(Silent)
}

/// Returns how many parcels a lane holds and how many it can hold. Any thread may call it.
pub type Depth = Box<dyn Fn() -> (usize, usize) + Send>;

/// The bytes in a lane that limits them.
struct Load<T> {
    bytes: AtomicUsize,
    most: usize,
    weigh: fn(&T) -> usize,
}

pub struct Tx<T> {
    queue: Arc<ArrayQueue<T>>,
    bell: Arc<dyn Bell>,
    /// Parcels that were posted while the lane was full.
    waiting: VecDeque<T>,
    load: Option<Arc<Load<T>>>,
}

pub struct Rx<T> {
    queue: Arc<ArrayQueue<T>>,
    load: Option<Arc<Load<T>>>,
}

/// A lane within one loop.
pub fn lane<T>(capacity: usize) -> (Tx<T>, Rx<T>) {
    lane_with_bell(capacity, silent())
}

/// A lane to another thread, which `bell` wakes.
pub fn lane_with_bell<T>(capacity: usize, bell: Arc<dyn Bell>) -> (Tx<T>, Rx<T>) {
    let queue = Arc::new(ArrayQueue::new(capacity));
    (Tx { queue: queue.clone(), bell, waiting: VecDeque::new(), load: None }, Rx { queue, load: None })
}

/// Makes a new lane report no room while it holds more than `most` bytes. Slots that it has reported before can still be filled.
pub fn limit_bytes<T>((tx, rx): (Tx<T>, Rx<T>), most: usize, weigh: fn(&T) -> usize) -> (Tx<T>, Rx<T>) {
    let load = Some(Arc::new(Load { bytes: AtomicUsize::new(0), most, weigh }));
    (Tx { load: load.clone(), ..tx }, Rx { load, ..rx })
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
    /// Slots free now. Only this sender fills them, so they stay free until it sends.
    pub fn room(&self) -> usize {
        let free = if self.waiting.is_empty() { self.queue.capacity() - self.queue.len() } else { 0 };
        match self.load.as_ref().map(|load| (load.bytes.load(Ordering::Relaxed), load.most)) {
            Some((bytes, most)) if bytes > most => 0,
            // Apply keeps the last slots for reads. It must keep bytes for them, too.
            Some((bytes, most)) if bytes > most / 2 => free.min(2),
            _ => free,
        }
    }

    pub fn depth(&self) -> Depth
    where
        T: Send + 'static,
    {
        let queue = self.queue.clone();
        Box::new(move || (queue.len(), queue.capacity()))
    }

    /// Sends a parcel; the caller has checked `room`. A full lane here is a bug of the sender.
    pub fn send(&mut self, parcel: T) {
        if let Some(load) = &self.load {
            load.bytes.fetch_add((load.weigh)(&parcel), Ordering::Relaxed);
        }
        assert!(self.queue.push(parcel).is_ok(), "a lane was overfilled: its sender did not check its room");
        // The length is read after the push. If it were read before, the receiver could empty the lane in between and fall asleep
        // without ever being woken. A receiver that still has an earlier parcel to take also finds this one.
        if self.queue.len() == 1 {
            self.bell.ring();
        }
    }
}

/// For a stage that passes on everything it receives, as order does. Parcels that do not fit wait beside the lane, in order,
/// until the stage's next turn. Their number is bounded by the input of one turn.
impl<T> Tx<T> {
    pub fn post(&mut self, parcel: T) {
        if self.room() > 0 { self.send(parcel) } else { self.waiting.push_back(parcel) }
    }

    /// Whether parcels are waiting and the lane has room for one.
    pub fn may_settle(&self) -> bool {
        !self.waiting.is_empty() && self.queue.len() < self.queue.capacity()
    }

    /// Moves waiting parcels into the lane. Returns false if some still wait.
    pub fn settle(&mut self) -> bool {
        while !self.waiting.is_empty()
            && self.queue.len() < self.queue.capacity()
            && let Some(parcel) = self.waiting.pop_front()
        {
            self.send(parcel);
        }
        self.waiting.is_empty()
    }
}

impl<T> Rx<T> {
    pub fn take(&mut self) -> Option<T> {
        // Most lanes are empty most of the time, and `pop` needs a full barrier to find that out.
        let parcel = if self.queue.is_empty() { None } else { self.queue.pop() }?;
        if let Some(load) = &self.load {
            load.bytes.fetch_sub((load.weigh)(&parcel), Ordering::Relaxed);
        }
        Some(parcel)
    }

    /// The bytes in the lane, if it limits them.
    pub fn bytes(&self) -> usize {
        self.load.as_ref().map_or(0, |load| load.bytes.load(Ordering::Relaxed))
    }

    pub fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// The number of parcels in the lane.
    pub fn len(&self) -> usize {
        self.queue.len()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::thread::Thread;
    use std::time::{Duration, Instant};

    use super::*;

    struct Count(AtomicU32);

    impl Bell for Count {
        fn ring(&self) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn a_lane_has_no_room_while_it_holds_too_many_bytes() {
        let (mut tx, mut rx) = limit_bytes(lane(8), 100, |bytes: &usize| *bytes);
        tx.send(60);
        tx.send(70);
        assert_eq!((tx.room(), rx.bytes()), (0, 130));
        rx.take();
        assert_eq!((tx.room(), rx.bytes()), (2, 70));
        rx.take();
        assert_eq!(tx.room(), 8);
    }

    #[test]
    fn parcels_posted_to_a_full_lane_keep_their_order() {
        let (mut tx, mut rx) = lane(2);
        (1..=5).for_each(|n| tx.post(n));
        assert_eq!((tx.room(), rx.take()), (0, Some(1)));
        assert!(!tx.settle());
        tx.post(6);
        let mut rest = Vec::new();
        loop {
            while let Some(n) = rx.take() {
                rest.push(n);
            }
            if tx.settle() && rx.is_empty() {
                break;
            }
        }
        assert_eq!(rest, [2, 3, 4, 5, 6]);
    }

    /// A receiver that sleeps as a loop does: only if the bell has not rung since it began to check its lanes.
    struct Sleeper(AtomicU32, Thread);

    const AWAKE: u32 = 0;
    const ASLEEP: u32 = 1;
    const RUNG: u32 = 2;

    impl Bell for Sleeper {
        fn ring(&self) {
            if self.0.swap(RUNG, Ordering::SeqCst) == ASLEEP {
                self.1.unpark();
            }
        }
    }

    /// Regression: the receiver once emptied the lane and fell asleep between the sender's check and its push. The bell did not
    /// ring then, nor later, since the lane was never empty again. On a busy machine, hand-overs between two loops took seconds,
    /// or never happened.
    #[test]
    fn no_parcel_comes_while_its_receiver_sleeps() {
        const COUNT: u32 = 300_000;
        let (ends, theirs) = std::sync::mpsc::channel();
        let receiver = std::thread::spawn(move || {
            let (bell, mut rx): (Arc<Sleeper>, Rx<u32>) = theirs.recv().unwrap();
            let mut taken = 0;
            while taken < COUNT {
                bell.0.store(AWAKE, Ordering::SeqCst);
                while let Some(n) = rx.take() {
                    assert_eq!(n, taken);
                    taken += 1;
                }
                if bell.0.compare_exchange(AWAKE, ASLEEP, Ordering::SeqCst, Ordering::SeqCst).is_err() {
                    continue;
                }
                let begin = Instant::now();
                while taken < COUNT && bell.0.load(Ordering::SeqCst) == ASLEEP {
                    std::thread::park_timeout(Duration::from_secs(1));
                    // A slow sender may still be about to ring; one that has sent more parcels since will never ring.
                    let lost = rx.len() > 1 || begin.elapsed() > Duration::from_secs(60);
                    assert!(!lost || bell.0.load(Ordering::SeqCst) != ASLEEP, "parcel {taken} rang no bell");
                }
            }
        });
        let bell = Arc::new(Sleeper(AtomicU32::new(AWAKE), receiver.thread().clone()));
        let (mut tx, rx) = lane_with_bell(64, bell.clone());
        ends.send((bell, rx)).unwrap();
        for n in 0..COUNT {
            while tx.room() == 0 && !receiver.is_finished() {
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
    fn the_bell_rings_only_for_the_first_parcel() {
        let bell = Arc::new(Count(AtomicU32::new(0)));
        let (mut tx, mut rx) = lane_with_bell(4, bell.clone());
        (0..3).for_each(|n| tx.send(n));
        assert_eq!(bell.0.load(Ordering::Relaxed), 1);
        assert_eq!(tx.depth()(), (3, 4));
        assert_eq!((rx.take(), tx.room()), (Some(0), 2));
    }
}
