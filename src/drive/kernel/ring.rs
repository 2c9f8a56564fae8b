//! The kernel through io_uring: one ring serves the sockets, the log writes and the doorbell of one thread. One system call
//! submits all queued requests and waits for completions.

use std::io;
use std::os::fd::RawFd;
use std::sync::Arc;

use io_uring::types::{Fd, SubmitArgs, Timespec};
use io_uring::{IoUring, cqueue, opcode, squeue, types};
use quorate_base::Nanos;
use quorate_observe::LoopCounters;

use super::buffers::{Buffers, GROUP};
use super::{Done, Kernel, Kind, Request, tag, untag};
use crate::bell::Doorbell;
use crate::setup::Setup;

/// The length of the submission queue. A full queue costs an extra system call; a turn over 200 connections fits.
const SUBMISSIONS: u32 = 256;

/// The length of the completion queue. The kernel stores more completions without loss, but with an allocation for each. An event
/// for thousands of watchers causes as many sends, which complete as they are submitted.
const COMPLETIONS: u32 = 2048;

/// After this time any completion ends the sleep, also that of a send. So an event waits at most this long for a send that was
/// expected to complete at once and did not. It is longer than a timer tick: a shorter time would have to be programmed into the
/// hardware timer before every sleep.
const OVERDUE_US: u32 = 5_000;

/// The size of the two queues: 64 bytes per request, 16 per completion, and two pages of heads.
const QUEUES: usize = SUBMISSIONS as usize * 64 + COMPLETIONS as usize * 16 + 8192;

const SEND_FLAGS: i32 = libc::MSG_NOSIGNAL | libc::MSG_WAITALL;

/// The memory that a loop with `count` receive buffers registers or locks: buffers and both queues.
pub const fn footprint(count: u16) -> usize {
    Buffers::footprint(count) + QUEUES
}

/// Checks that this machine supports all that a ring needs.
pub fn probe() -> io::Result<()> {
    let buffers = Buffers::new(1);
    let ring = Ring::new(Doorbell::new()?, Arc::default())?;
    buffers.register(&ring.ring)
}

/// Features of newer kernels that make a loop cheaper: their names, the first release with them, and whether this kernel has
/// them.
pub fn extras() -> [(&'static str, &'static str, bool); 2] {
    let relents = newest().build(SUBMISSIONS).map(|ring| ring.params().is_feature_min_timeout());
    [
        ("completions without interrupts", "6.1", relents.is_ok()),
        ("waits for several completions", "6.12", relents.unwrap_or(false)),
    ]
}

pub struct Ring {
    ring: IoUring,
    /// Requests whose last completion has not come yet.
    pending: usize,
    /// Sends since the last `reap` that should complete as they are submitted.
    prompt: usize,
    /// The kernel can wait for several completions, and after a while for only one: since 6.12.
    can_relent: bool,
    bell: Arc<Doorbell>,
    /// The kernel writes the doorbell's count here.
    rung: Box<u64>,
    counters: Arc<LoopCounters>,
}

impl Ring {
    pub fn open(setup: &Setup) -> io::Result<(Buffers, Box<dyn Kernel>)> {
        let buffers = Buffers::new(setup.buffers);
        let mut ring = Ring::new(setup.bell.clone(), setup.counters.clone())?;
        buffers.register(&ring.ring)?;
        ring.listen_to_bell();
        Ok((buffers, Box::new(ring)))
    }

    fn new(bell: Arc<Doorbell>, counters: Arc<LoopCounters>) -> io::Result<Ring> {
        let mut newer = builder();
        newer.setup_coop_taskrun().setup_taskrun_flag();
        let ring = newest()
            .build(SUBMISSIONS)
            .or_else(|_| newer.build(SUBMISSIONS)) // Before 6.1.
            .or_else(|_| builder().build(SUBMISSIONS))?; // Before 5.19.
        let can_relent = ring.params().is_feature_min_timeout();
        Ok(Ring { ring, pending: 0, prompt: 0, can_relent, bell, rung: Box::new(0), counters })
    }

    /// # Safety
    /// The memory that the request points to must stay in place until its last completion has been reaped.
    unsafe fn push(&mut self, entry: &squeue::Entry) {
        self.pending += 1;
        // SAFETY: the caller guarantees it.
        while unsafe { self.ring.submission().push(entry) }.is_err() {
            self.submit();
        }
    }

    fn listen_to_bell(&mut self) {
        let read = opcode::Read::new(Fd(self.bell.fd()), (&raw mut *self.rung).cast(), 8).build();
        // SAFETY: `rung` has no other user, and stays in its box until the ring is drained.
        unsafe { self.push(&read.user_data(tag(Kind::Bell, 0))) };
    }

    fn wait(&mut self, count: usize, relent_us: u32, wait: Nanos) {
        self.counters.enters.add(1);
        self.counters.parks.add(1);
        let span = Timespec::new().sec(wait.0 / 1_000_000_000).nsec((wait.0 % 1_000_000_000) as u32);
        let args = SubmitArgs::new().min_wait_usec(relent_us);
        let submitter = self.ring.submitter();
        check(match wait {
            Nanos::MAX if relent_us == 0 => submitter.submit_and_wait(count),
            Nanos::MAX => submitter.submit_with_args(count, &args),
            _ => submitter.submit_with_args(count, &args.timespec(&span)),
        });
    }
}

impl Kernel for Ring {
    unsafe fn ask(&mut self, fd: RawFd, slot: u32, request: Request) {
        let fd = Fd(fd);
        let (kind, entry) = match request {
            Request::Accept => (Kind::Accept, opcode::AcceptMulti::new(fd).flags(libc::SOCK_CLOEXEC).build()),
            Request::Receive => (Kind::Receive, opcode::RecvMulti::new(fd, GROUP).build()),
            Request::Datagrams => {
                let events = libc::EPOLLIN | libc::EPOLLEXCLUSIVE;
                (Kind::Datagrams, opcode::PollAdd::new(fd, events as u32).build())
            }
            Request::Send { from, len, is_short } => {
                self.prompt += usize::from(is_short);
                (Kind::Send, opcode::Send::new(fd, from, len as u32).flags(SEND_FLAGS).build())
            }
            Request::Connect { to } => {
                // SAFETY: the caller keeps it in place.
                let to = unsafe { &*to };
                (Kind::Connect, opcode::Connect::new(fd, to.as_ptr(), to.len()).build())
            }
            Request::Read { into, len, at } => {
                (Kind::Disk, opcode::Read::new(fd, into, len as u32).offset(at).build())
            }
            Request::Write { from, len, at } => {
                (Kind::Disk, opcode::Write::new(fd, from, len as u32).offset(at).build())
            }
            Request::WriteAll { from, count, at } => {
                (Kind::Disk, opcode::Writev::new(fd, from, count as u32).offset(at).build())
            }
        };
        // SAFETY: the caller guarantees it.
        unsafe { self.push(&entry.user_data(tag(kind, slot))) };
    }

    fn cancel(&mut self, kind: Kind, slot: u32) {
        let cancel = opcode::AsyncCancel::new(tag(kind, slot)).build();
        // SAFETY: no pointers.
        unsafe { self.push(&cancel.user_data(tag(Kind::Ignored, 0))) };
    }

    fn start(&mut self) {
        if !self.ring.submission().is_empty() {
            self.submit();
        }
    }

    fn submit(&mut self) {
        self.counters.enters.add(1);
        check(self.ring.submit());
    }

    fn park(&mut self, wait: Nanos) {
        self.wait(1, 0, wait);
    }

    /// Sleeping past the completion of a short send saves one system call and one round per message. If a send does not complete
    /// because its receiver's buffers are full, it delays the next event by at most `OVERDUE_US`.
    fn park_past_prompt(&mut self, wait: Nanos) {
        match self.prompt {
            0 => self.park(wait),
            // If that many sends did not complete, as many events could wait behind them.
            prompt if !self.can_relent || prompt > SUBMISSIONS as usize => self.park(wait),
            prompt => self.wait(1 + prompt, OVERDUE_US, wait),
        }
    }

    fn gather(&mut self, count: usize, wait: Nanos) {
        self.wait(count, 0, wait);
    }

    fn reap(&mut self, _: &mut Buffers, into: &mut Vec<Done>) {
        self.prompt = 0;
        let mut rung = false;
        for entry in self.ring.completion() {
            let (kind, slot) = untag(entry.user_data());
            let (flags, result) = (entry.flags(), entry.result());
            let more = cqueue::more(flags);
            self.pending -= usize::from(!more);
            rung |= kind == Kind::Bell && result != -libc::ECANCELED;
            into.push(Done { kind, slot, result, more, buffer: cqueue::buffer_select(flags) });
        }
        if rung {
            self.listen_to_bell();
        }
    }

    fn drain(&mut self) {
        let (mut rest, mut none) = (Vec::new(), Buffers::new(1));
        while self.pending > 0 {
            // Repeated: a request that starts while a cancellation runs needs another one.
            let cancel = opcode::AsyncCancel2::new(types::CancelBuilder::any()).build();
            // SAFETY: no pointers.
            unsafe { self.push(&cancel.user_data(tag(Kind::Ignored, 0))) };
            self.park(Nanos::from_millis(10));
            rest.clear();
            self.reap(&mut none, &mut rest);
        }
    }
}

fn builder() -> io_uring::Builder {
    let mut builder = IoUring::builder();
    builder.setup_cqsize(COMPLETIONS).dontfork();
    builder
}

/// With all features that make a loop cheaper: since 6.1.
fn newest() -> io_uring::Builder {
    let mut newest = builder();
    newest.setup_single_issuer().setup_defer_taskrun().setup_taskrun_flag().setup_coop_taskrun();
    newest
}

/// A call that was interrupted, timed out or found the kernel busy is harmless: requests that it did not take are still queued.
/// Any other error is a bug in this program.
fn check(result: io::Result<usize>) {
    let Err(e) = result else { return };
    let harmless = [libc::EINTR, libc::ETIME, libc::EBUSY, libc::EAGAIN];
    assert!(e.raw_os_error().is_some_and(|code| harmless.contains(&code)), "io_uring_enter failed: {e}");
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::fd::AsRawFd;
    use std::os::unix::net::UnixStream;
    use std::time::{Duration, Instant};

    use quorate_pipeline::lane::Bell;

    use super::*;

    #[test]
    fn a_blocked_send_barely_delays_later_operations() {
        let bell = Doorbell::new().unwrap();
        let mut ring = Ring::new(bell.clone(), Arc::default()).unwrap();
        ring.listen_to_bell();
        let (mut full, _unread) = UnixStream::pair().unwrap();
        full.set_nonblocking(true).unwrap();
        while full.write(&[0; 4096]).is_ok() {}
        full.set_nonblocking(false).unwrap();
        let byte = [1];
        // SAFETY: socket and byte outlive `drain`.
        unsafe {
            ring.ask(full.as_raw_fd(), 0, Request::Send { from: byte.as_ptr(), len: 1, is_short: true });
        }
        assert!(bell.sleep());
        bell.ring();
        let started = Instant::now();
        ring.park_past_prompt(Nanos::from_millis(3_000));
        let waited = started.elapsed();
        let mut done = Vec::new();
        ring.reap(&mut Buffers::new(1), &mut done);
        ring.drain();
        assert_eq!(done.iter().map(|done| done.kind).collect::<Vec<_>>(), [Kind::Bell]);
        assert!(waited < Duration::from_secs(1), "{waited:?}");
    }
}
