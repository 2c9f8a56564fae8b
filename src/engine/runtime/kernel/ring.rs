//! The io_uring backend. One ring serves the sockets, the log writes and the waker of one thread. A
//! single system call submits all queued requests and waits for completions.

use std::io;
use std::os::fd::RawFd;
use std::sync::Arc;
use std::time::Duration;

use io_uring::types::{Fd, SubmitArgs, Timespec};
use io_uring::{IoUring, cqueue, opcode, squeue, types};
use quorate_base::Nanos;
use quorate_observe::LoopCounters;

use super::buffers::{BufferPool, GROUP_ID};
use super::interface::{Completion, Kernel, Request, RequestKind, decode_tag, encode_tag};
use crate::setup::LoopSetup;
use crate::waker::LoopWaker;

/// The length of the submission queue. A full queue costs an extra system call; this length
/// suffices for a turn that serves 200 connections.
const SQ_ENTRIES: u32 = 256;

/// The length of the completion queue. The queue is large because an event with thousands of
/// watchers causes thousands of sends, which complete during submission. On overflow the kernel
/// loses no completions, but allocates memory for each extra completion.
const CQ_ENTRIES: u32 = 2048;

/// The time, in microseconds, after which any completion ends the loop's sleep, even the completion
/// of a small send. This bounds the delay of other events when a send unexpectedly blocks. The
/// value exceeds the kernel's timer tick, because a shorter time would reprogram the hardware timer
/// before every sleep.
const MIN_WAIT_US: u32 = 5_000;

/// The size of the submission and completion queues: 64 bytes per request, 16 per completion, and
/// two pages of headers.
const QUEUE_BYTES: usize = SQ_ENTRIES as usize * 64 + CQ_ENTRIES as usize * 16 + 8192;

const SEND_FLAGS: i32 = libc::MSG_NOSIGNAL | libc::MSG_WAITALL;

/// Returns the bytes of memory that a loop with `count` receive buffers locks: the buffers and both
/// io_uring queues.
pub const fn footprint(count: u16) -> usize {
    BufferPool::footprint(count) + QUEUE_BYTES
}

/// Checks that this machine supports the io_uring features that `Ring` requires.
pub fn probe() -> io::Result<()> {
    let buffers = BufferPool::new(1);
    let ring = Ring::new(LoopWaker::new()?, Arc::default())?;
    buffers.register(&ring.ring)
}

/// Returns the optional kernel features that speed up an event loop. Each entry holds the feature's
/// name, the first Linux release that has it, and whether this machine has it.
pub fn optional_features() -> [(&'static str, &'static str, bool); 2] {
    let has_min_timeout = full_featured_builder()
        .build(SQ_ENTRIES)
        .map(|ring| ring.params().is_feature_min_timeout());
    [
        ("completions without interrupts", "6.1", has_min_timeout.is_ok()),
        ("waits for several completions", "6.12", has_min_timeout.unwrap_or(false)),
    ]
}

pub struct Ring {
    ring: IoUring,
    /// The number of requests whose final completion has not been reaped.
    pending_requests: usize,
    /// The number of sends with `is_small` set since the last `reap`. They are expected to complete
    /// during submission.
    small_send_count: usize,
    /// Whether the kernel supports `IORING_FEAT_MIN_TIMEOUT` (Linux 6.12). With that feature, a
    /// wait for several completions ends with the first completion once a minimum time has passed.
    has_min_timeout: bool,
    waker: Arc<LoopWaker>,
    /// The buffer into which the kernel reads the waker's eventfd counter.
    wake_count: Box<u64>,
    counters: Arc<LoopCounters>,
}

impl Ring {
    pub fn open(setup: &LoopSetup) -> io::Result<(BufferPool, Box<dyn Kernel>)> {
        let buffers = BufferPool::new(setup.buffer_count);
        let mut ring = Ring::new(setup.waker.clone(), setup.counters.clone())?;
        buffers.register(&ring.ring)?;
        ring.arm_waker();
        Ok((buffers, Box::new(ring)))
    }

    fn new(waker: Arc<LoopWaker>, counters: Arc<LoopCounters>) -> io::Result<Ring> {
        let mut coop_builder = builder();
        coop_builder.setup_coop_taskrun().setup_taskrun_flag();
        let ring = full_featured_builder()
            .build(SQ_ENTRIES)
            .or_else(|_| coop_builder.build(SQ_ENTRIES)) // Before Linux 6.1.
            .or_else(|_| builder().build(SQ_ENTRIES))?; // Before Linux 5.19.

        let has_min_timeout = ring.params().is_feature_min_timeout();
        Ok(Ring {
            ring,
            pending_requests: 0,
            small_send_count: 0,
            has_min_timeout,
            waker,
            wake_count: Box::new(0),
            counters,
        })
    }

    /// # Safety
    /// The memory that the request points to must stay in place until its last completion has been
    /// reaped.
    unsafe fn push(&mut self, entry: &squeue::Entry) {
        self.pending_requests += 1;
        // SAFETY: the caller keeps the request's memory valid.
        while unsafe { self.ring.submission().push(entry) }.is_err() {
            self.submit();
        }
    }

    fn arm_waker(&mut self) {
        let buffer = (&raw mut *self.wake_count).cast();
        let entry = opcode::Read::new(Fd(self.waker.fd()), buffer, 8).build();
        // SAFETY: nothing else accesses `wake_count`, and its box lives until the ring is drained.
        unsafe { self.push(&entry.user_data(encode_tag(RequestKind::Wake, 0))) };
    }

    fn wait(&mut self, count: usize, min_wait_us: u32, timeout: Nanos) {
        self.counters.syscalls.add(1);
        self.counters.sleeps.add(1);

        let timespec = Timespec::from(Duration::from_nanos(timeout.0));
        let args = SubmitArgs::new().min_wait_usec(min_wait_us);
        let submitter = self.ring.submitter();
        check_enter(match timeout {
            Nanos::MAX if min_wait_us == 0 => submitter.submit_and_wait(count),
            Nanos::MAX => submitter.submit_with_args(count, &args),
            _ => submitter.submit_with_args(count, &args.timespec(&timespec)),
        });
    }
}

impl Kernel for Ring {
    unsafe fn enqueue(&mut self, fd: RawFd, slot: u32, request: Request) {
        let fd = Fd(fd);
        let entry = match request {
            Request::Accept => opcode::AcceptMulti::new(fd).flags(libc::SOCK_CLOEXEC).build(),
            Request::Receive => opcode::RecvMulti::new(fd, GROUP_ID).build(),
            Request::Datagrams => {
                let events = libc::EPOLLIN | libc::EPOLLEXCLUSIVE;
                opcode::PollAdd::new(fd, events as u32).build()
            }
            Request::Send { buf, len, is_small } => {
                self.small_send_count += usize::from(is_small);
                opcode::Send::new(fd, buf, len as u32).flags(SEND_FLAGS).build()
            }
            Request::SendVectored { message } => {
                opcode::SendMsg::new(fd, message).flags(SEND_FLAGS as u32).build()
            }
            Request::Connect { address } => {
                // SAFETY: the caller keeps `address` valid.
                let address = unsafe { &*address };
                opcode::Connect::new(fd, address.as_ptr(), address.len()).build()
            }
            Request::Read { buf, len, offset } => {
                opcode::Read::new(fd, buf, len as u32).offset(offset).build()
            }
            Request::Write { buf, len, offset } => {
                opcode::Write::new(fd, buf, len as u32).offset(offset).build()
            }
            Request::WriteVectored { iovecs, count, offset } => {
                opcode::Writev::new(fd, iovecs, count as u32).offset(offset).build()
            }
        };

        let tag = encode_tag(request.kind(), slot);
        // SAFETY: the caller keeps the request's memory valid.
        unsafe { self.push(&entry.user_data(tag)) };
    }

    fn cancel(&mut self, kind: RequestKind, slot: u32) {
        let cancel = opcode::AsyncCancel::new(encode_tag(kind, slot)).build();
        // SAFETY: the request contains no pointers.
        unsafe { self.push(&cancel.user_data(encode_tag(RequestKind::Ignored, 0))) };
    }

    fn submit_queued(&mut self) {
        if !self.ring.submission().is_empty() {
            self.submit();
        }
    }

    fn submit(&mut self) {
        self.counters.syscalls.add(1);
        check_enter(self.ring.submit());
    }

    fn poll(&mut self) {
        let has_work = |queue: io_uring::SubmissionQueue<'_>| {
            !queue.is_empty() || queue.taskrun() || queue.cq_overflow()
        };
        if has_work(self.ring.submission()) {
            self.submit();
        }
    }

    fn park(&mut self, timeout: Nanos) {
        self.wait(1, 0, timeout);
    }

    /// Waits for `small_send_count + 1` completions, so that small sends alone do not wake the
    /// loop. This saves one system call and one loop iteration per message. If such a send blocks
    /// because the receiver's buffers are full, the next event is delayed by at most `MIN_WAIT_US`.
    fn park_ignoring_small_sends(&mut self, timeout: Nanos) {
        // Each send that blocks can delay one event. Park normally if there are very many sends, or
        // if the kernel cannot bound that delay.
        if self.has_min_timeout && (1..=SQ_ENTRIES as usize).contains(&self.small_send_count) {
            self.wait(1 + self.small_send_count, MIN_WAIT_US, timeout);
        } else {
            self.park(timeout);
        }
    }

    fn park_for_count(&mut self, count: usize, timeout: Nanos) {
        self.wait(count, 0, timeout);
    }

    fn reap(&mut self, _: &mut BufferPool, completions: &mut Vec<Completion>) {
        self.small_send_count = 0;

        let mut was_woken = false;
        for entry in self.ring.completion() {
            let (kind, slot) = decode_tag(entry.user_data());
            let result = entry.result();
            let has_more = cqueue::more(entry.flags());
            let buffer_id = cqueue::buffer_select(entry.flags());

            self.pending_requests -= usize::from(!has_more);
            was_woken |= kind == RequestKind::Wake && result != -libc::ECANCELED;
            completions.push(Completion { kind, slot, result, has_more, buffer_id });
        }

        if was_woken {
            self.arm_waker();
        }
    }

    fn drain(&mut self) {
        let mut completions = Vec::new();
        let mut unused_buffers = BufferPool::new(1);
        while self.pending_requests > 0 {
            // Cancel in every iteration, because a cancellation misses requests that start while it
            // runs.
            let cancel = opcode::AsyncCancel2::new(types::CancelBuilder::any()).build();
            // SAFETY: the request contains no pointers.
            unsafe { self.push(&cancel.user_data(encode_tag(RequestKind::Ignored, 0))) };

            self.park(Nanos::from_millis(10));
            completions.clear();
            self.reap(&mut unused_buffers, &mut completions);
        }
    }
}

fn builder() -> io_uring::Builder {
    let mut builder = IoUring::builder();
    builder.setup_cqsize(CQ_ENTRIES).dontfork();
    builder
}

/// Enables all setup flags that speed up an event loop. Requires Linux 6.1.
fn full_featured_builder() -> io_uring::Builder {
    let mut options = builder();
    options.setup_single_issuer().setup_defer_taskrun().setup_taskrun_flag().setup_coop_taskrun();
    options
}

/// Checks the result of `io_uring_enter`. An interrupt, a timeout or a busy kernel is harmless,
/// because unsubmitted requests stay queued. Any other error is a bug in this program.
fn check_enter(result: io::Result<usize>) {
    let Err(e) = result else { return };
    let harmless_errors = [libc::EINTR, libc::ETIME, libc::EBUSY, libc::EAGAIN];
    assert!(
        e.raw_os_error().is_some_and(|code| harmless_errors.contains(&code)),
        "io_uring_enter failed: {e}"
    );
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::fd::AsRawFd;
    use std::os::unix::net::UnixStream;
    use std::time::Instant;

    use quorate_base::channel::ChannelWaker;

    use super::*;

    #[test]
    fn a_blocked_send_barely_delays_later_operations() {
        let waker = LoopWaker::new().unwrap();
        let mut ring = Ring::new(waker.clone(), Arc::default()).unwrap();
        ring.arm_waker();
        let (mut full_socket, _idle_reader) = UnixStream::pair().unwrap();
        full_socket.set_nonblocking(true).unwrap();
        while full_socket.write(&[0; 4096]).is_ok() {}
        full_socket.set_nonblocking(false).unwrap();
        let byte = [1];
        // SAFETY: `full_socket` and `byte` outlive the call to `drain`, which ends the request.
        unsafe {
            ring.enqueue(
                full_socket.as_raw_fd(),
                0,
                Request::Send { buf: byte.as_ptr(), len: 1, is_small: true },
            );
        }
        assert!(waker.try_sleep());
        waker.wake();
        let started_at = Instant::now();
        ring.park_ignoring_small_sends(Nanos::from_millis(3_000));
        let elapsed = started_at.elapsed();
        let mut completions = Vec::new();
        ring.reap(&mut BufferPool::new(1), &mut completions);
        ring.drain();
        assert_eq!(
            completions.iter().map(|completion| completion.kind).collect::<Vec<_>>(),
            [RequestKind::Wake]
        );
        assert!(elapsed < Duration::from_secs(1), "{elapsed:?}");
    }
}
