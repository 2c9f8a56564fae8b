//! The epoll backend, for systems that forbid io_uring. Sockets are read and written when epoll
//! reports them as ready, and file I/O runs on the threads of `DiskWorkers`. Each receive and each
//! send costs one system call.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, IntoRawFd, OwnedFd, RawFd};
use std::slice;
use std::sync::Arc;

use quorate_base::Nanos;
use quorate_observe::LoopCounters;
use rustix::buffer::spare_capacity;
use rustix::event::Timespec;
use rustix::event::epoll::{self, EventData, EventFlags};
use rustix::io::{Errno, ioctl_fionbio};
use rustix::net::{RecvFlags, SendFlags, SocketFlags, accept_with, recv, send, sockopt};

use super::buffers::{BUFFER_BYTES, BufferPool};
use super::interface::{Completion, Kernel, Request, RequestKind, decode_tag, encode_tag};
use super::workers::{DiskWorkers, Job};
use crate::setup::LoopSetup;
use crate::socket::{self, RawAddr};

/// The maximum number of connections accepted from one listener in a row.
const ACCEPT_BATCH_MAX: usize = 8;

/// The requests in flight on one socket.
#[derive(Default)]
struct SocketState {
    fd: RawFd,
    is_receiving: bool,
    is_connecting: bool,
    pending_send: Option<PendingSend>,
    /// The events that epoll watches for.
    interest: EventFlags,
}

#[derive(Clone, Copy)]
enum SendSource {
    Slice { buf: *const u8, len: usize },
    Message(*const libc::msghdr),
}

impl SendSource {
    /// Sends as many bytes as the socket accepts now. The event loop resumes a partial send.
    ///
    /// # Safety
    /// The descriptor and the memory must be valid.
    unsafe fn send(self, fd: RawFd) -> Result<usize, Errno> {
        let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
        match self {
            // SAFETY: the caller keeps both valid.
            SendSource::Slice { buf, len } => unsafe {
                send(borrow_fd(fd), slice::from_raw_parts(buf, len), flags)
            },
            SendSource::Message(message) => {
                // SAFETY: the caller keeps both valid.
                let result = unsafe { libc::sendmsg(fd, message, flags.bits() as i32) };
                usize::try_from(result).map_err(|_| last_errno())
            }
        }
    }
}

struct PendingSend {
    source: SendSource,
    is_small: bool,
    /// Whether the send waits for space in the socket's buffer.
    is_blocked: bool,
}

pub struct Epoll {
    epoll: OwnedFd,
    /// The events of the last poll. The capacity is one event per receive buffer. With more events,
    /// no buffer would be left for the sockets at the end of the list.
    events: Vec<epoll::Event>,
    sockets: Vec<SocketState>,
    /// The listening sockets, indexed by listener number.
    listeners: Vec<RawFd>,
    /// Slots with a queued send that has not been attempted yet.
    queued_sends: Vec<u32>,
    jobs: Vec<Job>,
    workers: Option<DiskWorkers>,
    completions: Vec<Completion>,
    /// Whether `completions` contains anything other than completions of small sends (see
    /// `Request::Send`).
    has_urgent_completions: bool,
    /// Whether `epoll_pwait2` is available. Linux before 5.11 lacks it, and the seccomp filters of
    /// older container runtimes block it.
    has_pwait2: bool,
    counters: Arc<LoopCounters>,
}

/// # Safety
/// The descriptor must stay open until the borrow ends.
unsafe fn borrow_fd<'a>(fd: RawFd) -> BorrowedFd<'a> {
    // SAFETY: the caller keeps the descriptor open.
    unsafe { BorrowedFd::borrow_raw(fd) }
}

fn last_errno() -> Errno {
    Errno::from_io_error(&io::Error::last_os_error()).unwrap_or(Errno::IO)
}

fn event_data(kind: RequestKind, slot: u32) -> EventData {
    EventData::new_u64(encode_tag(kind, slot))
}

impl Epoll {
    pub fn open(setup: &LoopSetup) -> io::Result<(BufferPool, Box<dyn Kernel>)> {
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        // SAFETY: the waker outlives this call. It is registered edge-triggered, so its counter
        // need not be read.
        let waker = unsafe { borrow_fd(setup.waker.fd()) };
        let data = event_data(RequestKind::Wake, 0);
        epoll::add(&epoll, waker, data, EventFlags::IN | EventFlags::ET)?;

        let start_workers = || DiskWorkers::start(setup.waker.clone());
        let workers = setup.dir.is_some().then(start_workers).transpose()?;

        let kernel = Epoll {
            epoll,
            events: Vec::with_capacity(setup.buffer_count.into()),
            sockets: Vec::new(),
            listeners: Vec::new(),
            queued_sends: Vec::new(),
            jobs: Vec::new(),
            workers,
            completions: Vec::new(),
            has_urgent_completions: false,
            has_pwait2: true,
            counters: setup.counters.clone(),
        };
        Ok((BufferPool::new(setup.buffer_count), Box::new(kernel)))
    }

    fn socket(&mut self, slot: u32) -> &mut SocketState {
        let slot = slot as usize;
        if slot >= self.sockets.len() {
            self.sockets.resize_with(slot + 1, SocketState::default);
        }
        &mut self.sockets[slot]
    }

    fn complete(&mut self, kind: RequestKind, slot: u32, result: i32) {
        self.has_urgent_completions = true;
        self.completions.push(Completion::last(kind, slot, result));
    }

    /// Registers only the events that pending requests wait for. Otherwise epoll would report a
    /// closed connection repeatedly.
    fn update_interest(&mut self, slot: u32) {
        let socket = self.socket(slot);
        let is_send_blocked = socket.pending_send.as_ref().is_some_and(|send| send.is_blocked);
        let mut new_interest = EventFlags::empty();
        new_interest.set(EventFlags::IN, socket.is_receiving);
        new_interest.set(EventFlags::OUT, socket.is_connecting || is_send_blocked);

        let old_interest = std::mem::replace(&mut socket.interest, new_interest);
        if new_interest == old_interest {
            return;
        }

        // SAFETY: the descriptor stays open until the completions of its requests have been reaped.
        let fd = unsafe { borrow_fd(socket.fd) };
        let data = event_data(RequestKind::Receive, slot);
        let result = if new_interest.is_empty() {
            epoll::delete(&self.epoll, fd)
        } else if old_interest.is_empty() {
            epoll::add(&self.epoll, fd, data, new_interest)
        } else {
            epoll::modify(&self.epoll, fd, data, new_interest)
        };

        if let Err(error) = result {
            // The kernel is out of memory, or the user has too many epoll watches. Fail the pending
            // requests, which would otherwise wait forever.
            self.socket(slot).interest = EventFlags::empty();
            self.fail_pending(slot, -error.raw_os_error());
        }
    }

    fn fail_pending(&mut self, slot: u32, result: i32) {
        if std::mem::take(&mut self.socket(slot).is_receiving) {
            self.complete(RequestKind::Receive, slot, result);
        }
        if std::mem::take(&mut self.socket(slot).is_connecting) {
            self.complete(RequestKind::Connect, slot, result);
        }
        if self.socket(slot).pending_send.take_if(|send| send.is_blocked).is_some() {
            self.complete(RequestKind::Send, slot, result);
        }
    }

    fn start_accept(&mut self, listener: BorrowedFd<'_>, slot: u32) {
        let fd = listener.as_raw_fd();
        let index = slot as usize;
        self.listeners.resize(self.listeners.len().max(index + 1), fd);
        self.listeners[index] = fd;

        match ioctl_fionbio(listener, true) {
            Ok(()) => self.watch_shared(listener, RequestKind::Accept, slot),
            Err(error) => self.complete(RequestKind::Accept, slot, -error.raw_os_error()),
        }
    }

    /// Watches a socket for input. The kernel wakes only one of the loops that share the socket.
    fn watch_shared(&mut self, fd: BorrowedFd<'_>, kind: RequestKind, slot: u32) {
        let flags = EventFlags::IN | EventFlags::EXCLUSIVE;
        if let Err(error) = epoll::add(&self.epoll, fd, event_data(kind, slot), flags) {
            self.complete(kind, slot, -error.raw_os_error());
        }
    }

    fn start_receive(&mut self, fd: RawFd, slot: u32) {
        let socket = self.socket(slot);
        socket.fd = fd;
        socket.is_receiving = true;
        self.update_interest(slot);
    }

    fn start_connect(&mut self, fd: BorrowedFd<'_>, slot: u32, address: &RawAddr) {
        if let Err(error) = socket::start_connect(fd, address) {
            let errno = error.raw_os_error().unwrap_or(libc::EIO);
            return self.complete(RequestKind::Connect, slot, -errno);
        }

        let socket = self.socket(slot);
        socket.fd = fd.as_raw_fd();
        socket.is_connecting = true;
        self.update_interest(slot);
    }

    fn finish_connect(&mut self, slot: u32) {
        // SAFETY: the descriptor stays open while a connect is in flight.
        let fd = unsafe { borrow_fd(self.socket(slot).fd) };
        let result = match sockopt::socket_error(fd) {
            Ok(Ok(())) => 0,
            Ok(Err(error)) | Err(error) => -error.raw_os_error(),
        };

        self.complete(RequestKind::Connect, slot, result);
        self.update_interest(slot);
    }

    /// Continues the requests of a connection for which epoll has reported `flags`.
    fn on_ready(
        &mut self,
        slot: u32,
        flags: EventFlags,
        buffers: &mut BufferPool,
        max_buffers: usize,
    ) {
        // Any other flag reports an error or a hang-up, which concerns both directions.
        let can_write = flags != EventFlags::IN;
        let can_read = flags != EventFlags::OUT;

        if can_write && std::mem::take(&mut self.socket(slot).is_connecting) {
            return self.finish_connect(slot);
        }
        if can_write {
            self.try_send(slot);
        }
        if can_read && self.socket(slot).is_receiving {
            self.try_receive(slot, buffers, max_buffers);
        }
    }

    fn queue_send(&mut self, fd: RawFd, slot: u32, source: SendSource, is_small: bool) {
        let socket = self.socket(slot);
        socket.fd = fd;
        socket.pending_send = Some(PendingSend { source, is_small, is_blocked: false });
        self.queued_sends.push(slot);
    }

    fn try_send(&mut self, slot: u32) {
        let socket = self.socket(slot);
        let Some(pending_send) = &mut socket.pending_send else { return };
        let was_blocked = pending_send.is_blocked;

        let result = loop {
            // SAFETY: the descriptor and the memory stay valid until the send completes.
            match unsafe { pending_send.source.send(socket.fd) } {
                Ok(sent_bytes) => break sent_bytes as i32,
                Err(Errno::INTR) => {}
                Err(Errno::AGAIN) => {
                    pending_send.is_blocked = true;
                    return self.update_interest(slot);
                }
                Err(error) => break -error.raw_os_error(),
            }
        };

        let is_complete =
            matches!(pending_send.source, SendSource::Slice { len, .. } if len as i32 == result);
        let is_immediate = pending_send.is_small && is_complete && !was_blocked;
        socket.pending_send = None;

        self.completions.push(Completion::last(RequestKind::Send, slot, result));
        self.has_urgent_completions |= !is_immediate;
        if was_blocked {
            self.update_interest(slot);
        }
    }

    fn try_receive(&mut self, slot: u32, buffers: &mut BufferPool, max_buffers: usize) {
        // SAFETY: the descriptor stays open while a receive is in flight.
        let fd = unsafe { borrow_fd(self.socket(slot).fd) };

        for _ in 0..max_buffers {
            let Some(id) = buffers.take() else { return };
            let result = recv(fd, buffers.buffer_mut(id), RecvFlags::DONTWAIT);
            let Ok((len @ 1.., _)) = result else {
                buffers.release(id);
                return self.on_nothing_received(slot, result.err());
            };

            let completion = Completion::more(RequestKind::Receive, slot, len as i32);
            self.completions.push(Completion { buffer_id: Some(id), ..completion });
            if len < BUFFER_BYTES {
                return;
            }
        }
    }

    /// Ends the receive request, unless `error` is temporary. `None` means the end of the stream.
    fn on_nothing_received(&mut self, slot: u32, error: Option<Errno>) {
        let result = match error {
            Some(Errno::AGAIN | Errno::INTR) => return,
            Some(error) => -error.raw_os_error(),
            None => 0,
        };

        self.socket(slot).is_receiving = false;
        self.complete(RequestKind::Receive, slot, result);
        self.update_interest(slot);
    }

    fn try_accept(&mut self, listener: u32) {
        // SAFETY: listeners are open as long as their loop runs.
        let fd = unsafe { borrow_fd(self.listeners[listener as usize]) };

        for _ in 0..ACCEPT_BATCH_MAX {
            match accept_with(fd, SocketFlags::CLOEXEC) {
                Ok(socket) => {
                    let result = socket.into_raw_fd();
                    self.completions.push(Completion::more(RequestKind::Accept, listener, result));
                }
                // The backlog is empty, possibly because another loop has accepted the connection.
                Err(Errno::AGAIN) => return,
                Err(error) => {
                    let _ = epoll::delete(&self.epoll, fd);
                    return self.complete(RequestKind::Accept, listener, -error.raw_os_error());
                }
            }
        }
    }

    fn poll_events(&mut self, timeout: Nanos) {
        self.counters.syscalls.add(1);
        let timespec = Timespec {
            tv_sec: (timeout.0 / 1_000_000_000) as i64,
            tv_nsec: (timeout.0 % 1_000_000_000) as _,
        };
        let timespec = (timeout != Nanos::MAX).then_some(&timespec);

        let mut result = Err(Errno::NOSYS);
        if self.has_pwait2 {
            result = epoll::wait(&self.epoll, spare_capacity(&mut self.events), timespec);
        }
        if matches!(result, Err(Errno::NOSYS | Errno::PERM)) {
            self.has_pwait2 = false;
            result = self.poll_events_ms(timeout);
        }

        assert!(matches!(result, Ok(_) | Err(Errno::INTR)), "epoll_wait failed: {result:?}");
    }

    /// Polls with `epoll_wait`, which has only millisecond resolution. This is the fallback if
    /// `epoll_pwait2` is unavailable. It calls libc, because any one build of the crate `rustix`
    /// offers only one of the two system calls.
    fn poll_events_ms(&mut self, timeout: Nanos) -> Result<usize, Errno> {
        const { assert!(size_of::<epoll::Event>() == size_of::<libc::epoll_event>()) };
        let timeout_ms = i32::try_from(timeout.0.div_ceil(1_000_000)).unwrap_or(i32::MAX);
        let fd = self.epoll.as_raw_fd();

        let free_slots = self.events.spare_capacity_mut();
        let capacity = free_slots.len() as i32;
        let events = free_slots.as_mut_ptr().cast();
        // SAFETY: `Event` has the layout of `epoll_event`, and the kernel writes at most `capacity`
        // entries.
        let result = unsafe { libc::epoll_wait(fd, events, capacity, timeout_ms) };
        let count = usize::try_from(result).map_err(|_| last_errno())?;

        // SAFETY: the kernel has initialised `count` more entries.
        unsafe { self.events.set_len(self.events.len() + count) };
        Ok(count)
    }
}

impl Kernel for Epoll {
    unsafe fn enqueue(&mut self, fd: RawFd, slot: u32, request: Request) {
        // SAFETY: the caller keeps the descriptor open.
        let socket = unsafe { borrow_fd(fd) };

        match request {
            Request::Accept => self.start_accept(socket, slot),
            Request::Datagrams => self.watch_shared(socket, RequestKind::Datagrams, slot),
            Request::Receive => self.start_receive(fd, slot),
            Request::Send { buf, len, is_small } => {
                self.queue_send(fd, slot, SendSource::Slice { buf, len }, is_small)
            }
            Request::SendVectored { message } => {
                self.queue_send(fd, slot, SendSource::Message(message), false)
            }
            // SAFETY: the caller keeps `address` valid.
            Request::Connect { address } => self.start_connect(socket, slot, unsafe { &*address }),
            Request::Read { .. } | Request::Write { .. } | Request::WriteVectored { .. } => {
                self.jobs.push(Job { fd, slot, request })
            }
        }
    }

    fn cancel(&mut self, kind: RequestKind, slot: u32) {
        let socket = self.socket(slot);
        let is_active = if kind == RequestKind::Connect {
            &mut socket.is_connecting
        } else {
            &mut socket.is_receiving
        };

        if std::mem::take(is_active) {
            self.complete(kind, slot, -libc::ECANCELED);
            self.update_interest(slot);
        }
    }

    /// Submits disk jobs first, so that the workers run in parallel with the sends.
    fn submit_queued(&mut self) {
        if let Some(workers) = self.workers.as_ref().filter(|_| !self.jobs.is_empty()) {
            workers.submit(&mut self.jobs);
        }

        let mut queued_sends = std::mem::take(&mut self.queued_sends);
        queued_sends.drain(..).for_each(|slot| self.try_send(slot));
        self.queued_sends = queued_sends;
    }

    fn submit(&mut self) {
        self.submit_queued();
        self.poll_events(Nanos(0));
    }

    fn park(&mut self, timeout: Nanos) {
        self.submit_queued();
        self.counters.sleeps.add(1);
        self.poll_events(if self.completions.is_empty() { timeout } else { Nanos(0) });
    }

    fn park_ignoring_small_sends(&mut self, timeout: Nanos) {
        self.submit_queued();
        self.counters.sleeps.add(1);
        self.poll_events(if self.has_urgent_completions { Nanos(0) } else { timeout });
    }

    /// Sleeps for the whole timeout before polling, because epoll would return at the first event.
    fn park_for_count(&mut self, _: usize, timeout: Nanos) {
        self.submit_queued();
        self.counters.sleeps.add(1);
        std::thread::sleep(std::time::Duration::from_nanos(timeout.0));
        self.poll_events(Nanos(0));
    }

    fn reap(&mut self, buffers: &mut BufferPool, completions: &mut Vec<Completion>) {
        let mut events = std::mem::take(&mut self.events);
        // Divide the receive buffers evenly among the ready sockets. The capacity of `events` is
        // the number of buffers.
        let max_buffers = events.capacity() / events.len().max(1);

        for event in events.drain(..) {
            let (kind, slot) = decode_tag(event.data.u64());
            match kind {
                RequestKind::Accept => self.try_accept(slot),
                RequestKind::Receive => self.on_ready(slot, event.flags, buffers, max_buffers),
                RequestKind::Datagrams => self.completions.push(Completion::more(kind, slot, 0)),
                _ => {} // A waker event needs no handling.
            }
        }
        self.events = events;

        if let Some(workers) = &self.workers {
            workers.reap(&mut self.completions);
        }
        self.has_urgent_completions = false;
        completions.append(&mut self.completions);
    }

    fn drain(&mut self) {
        self.submit_queued();
        self.workers = None;
    }
}
