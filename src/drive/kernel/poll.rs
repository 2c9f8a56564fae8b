//! The kernel through epoll, for where io_uring is forbidden. Sockets are used when they are ready, and `workers` use the files.
//! It costs a system call for each receive and each send.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, IntoRawFd, OwnedFd, RawFd};
use std::slice;
use std::sync::Arc;

use quorate_base::Nanos;
use quorate_observe::LoopCounters;
use rustix::event::Timespec;
use rustix::event::epoll::{self, EventData, EventFlags};
use rustix::io::{Errno, ioctl_fionbio};
use rustix::net::{RecvFlags, SendFlags, SocketFlags, accept_with, recv, send, sockopt};

use super::buffers::{BUFFER, Buffers};
use super::workers::{Job, Workers};
use super::{Done, Kernel, Kind, Request, tag, untag};
use crate::setup::Setup;
use crate::socket;

/// The maximum number of connections accepted from one listener in a row.
const ACCEPTS: usize = 8;

/// The requests under way on a socket, by the loop's slot.
#[derive(Default)]
struct Socket {
    fd: RawFd,
    receiving: bool,
    connecting: bool,
    sending: Option<Sending>,
    /// The events that epoll watches for.
    watched: EventFlags,
}

struct Sending {
    from: *const u8,
    len: usize,
    sent: usize,
    is_short: bool,
    /// The socket's buffer is full.
    waits: bool,
}

pub struct Poll {
    epoll: OwnedFd,
    /// At most one per buffer. With more events, the same sockets at the end would get no buffer again and again.
    events: Vec<epoll::Event>,
    sockets: Vec<Socket>,
    /// By the number of the listener.
    listeners: Vec<RawFd>,
    /// Slots with new sends.
    sends: Vec<u32>,
    jobs: Vec<Job>,
    workers: Option<Workers>,
    done: Vec<Done>,
    /// `done` has more than completions of short sends.
    has_news: bool,
    /// `epoll_pwait2` works. Linux before 5.11 lacks it, and the filters of older container runtimes refuse it.
    has_nanoseconds: bool,
    counters: Arc<LoopCounters>,
}

/// # Safety
/// The descriptor must stay open until the borrow ends.
unsafe fn borrow<'a>(fd: RawFd) -> BorrowedFd<'a> {
    // SAFETY: the caller guarantees it.
    unsafe { BorrowedFd::borrow_raw(fd) }
}

impl Poll {
    pub fn open(setup: &Setup) -> io::Result<(Buffers, Box<dyn Kernel>)> {
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        // SAFETY: the bell outlives this call. It is watched edge-triggered, so its count need not be read.
        let bell = unsafe { borrow(setup.bell.fd()) };
        let data = EventData::new_u64(tag(Kind::Bell, 0));
        epoll::add(&epoll, bell, data, EventFlags::IN | EventFlags::ET)?;
        let workers = match setup.dir {
            Some(_) => Some(Workers::start(setup.bell.clone())?),
            None => None,
        };
        let poll = Poll {
            epoll,
            events: Vec::with_capacity(setup.buffers.into()),
            sockets: Vec::new(),
            listeners: Vec::new(),
            sends: Vec::new(),
            jobs: Vec::new(),
            workers,
            done: Vec::new(),
            has_news: false,
            has_nanoseconds: true,
            counters: setup.counters.clone(),
        };
        Ok((Buffers::new(setup.buffers), Box::new(poll)))
    }

    fn socket(&mut self, slot: u32) -> &mut Socket {
        let slot = slot as usize;
        if slot >= self.sockets.len() {
            self.sockets.resize_with(slot + 1, Socket::default);
        }
        &mut self.sockets[slot]
    }

    fn tell(&mut self, kind: Kind, slot: u32, result: i32) {
        self.has_news = true;
        self.done.push(Done { kind, slot, result, more: false, buffer: None });
    }

    /// Makes epoll report only what the loop waits for. It would otherwise report an ended connection again and again.
    fn watch(&mut self, slot: u32) {
        let socket = self.socket(slot);
        let mut wanted = EventFlags::empty();
        wanted.set(EventFlags::IN, socket.receiving);
        wanted.set(EventFlags::OUT, socket.connecting || socket.sending.as_ref().is_some_and(|s| s.waits));
        let watched = std::mem::replace(&mut socket.watched, wanted);
        if wanted == watched {
            return;
        }
        // SAFETY: the descriptor is open while a request is under way, and just after.
        let (fd, data) = (unsafe { borrow(socket.fd) }, EventData::new_u64(tag(Kind::Receive, slot)));
        let told = if wanted.is_empty() {
            epoll::delete(&self.epoll, fd)
        } else if watched.is_empty() {
            epoll::add(&self.epoll, fd, data, wanted)
        } else {
            epoll::modify(&self.epoll, fd, data, wanted)
        };
        if let Err(why) = told {
            // Out of memory, or too many watches for this user. Requests that wait for an event would wait forever.
            self.socket(slot).watched = EventFlags::empty();
            self.give_up(slot, -why.raw_os_error());
        }
    }

    fn give_up(&mut self, slot: u32, result: i32) {
        let socket = self.socket(slot);
        let (receiving, connecting) =
            (std::mem::take(&mut socket.receiving), std::mem::take(&mut socket.connecting));
        let sending = socket.sending.take_if(|sending| sending.waits).is_some();
        let ended = [(receiving, Kind::Receive), (connecting, Kind::Connect), (sending, Kind::Send)];
        ended.iter().filter(|(was, _)| *was).for_each(|(_, kind)| self.tell(*kind, slot, result));
    }

    fn try_send(&mut self, slot: u32) {
        let socket = self.socket(slot);
        let Some(sending) = &mut socket.sending else { return };
        let waited = sending.waits;
        let result = loop {
            // SAFETY: descriptor and bytes stay in place until the completion.
            let (fd, rest) = unsafe {
                let rest = slice::from_raw_parts(sending.from.add(sending.sent), sending.len - sending.sent);
                (borrow(socket.fd), rest)
            };
            match send(fd, rest, SendFlags::DONTWAIT | SendFlags::NOSIGNAL) {
                Ok(sent) if sent == rest.len() => break sending.len as i32,
                Ok(sent) => sending.sent += sent,
                Err(Errno::INTR) => {}
                Err(Errno::AGAIN) => {
                    sending.waits = true;
                    return self.watch(slot);
                }
                Err(why) => break -why.raw_os_error(),
            }
        };
        let is_prompt = sending.is_short && result > 0 && !waited;
        socket.sending = None;
        let had_news = self.has_news;
        self.tell(Kind::Send, slot, result);
        self.has_news = had_news || !is_prompt;
        if waited {
            self.watch(slot);
        }
    }

    fn try_receive(&mut self, slot: u32, buffers: &mut Buffers, share: usize) {
        // SAFETY: the descriptor is open while a receive is under way.
        let fd = unsafe { borrow(self.socket(slot).fd) };
        for _ in 0..share {
            let Some(id) = buffers.take() else { return };
            let received = recv(fd, buffers.room(id), RecvFlags::DONTWAIT);
            if let Ok((len @ 1.., _)) = received {
                let (kind, result, buffer) = (Kind::Receive, len as i32, Some(id));
                self.done.push(Done { kind, slot, result, more: true, buffer });
                if len < BUFFER {
                    return;
                }
                continue;
            }
            buffers.give_back(id);
            let result = match received {
                Err(Errno::AGAIN | Errno::INTR) => return,
                Err(why) => -why.raw_os_error(),
                Ok(_) => 0,
            };
            self.socket(slot).receiving = false;
            self.tell(Kind::Receive, slot, result);
            return self.watch(slot);
        }
    }

    fn try_accept(&mut self, listener: u32) {
        // SAFETY: listeners are open as long as their loop runs.
        let fd = unsafe { borrow(self.listeners[listener as usize]) };
        for _ in 0..ACCEPTS {
            match accept_with(fd, SocketFlags::CLOEXEC) {
                Ok(taken) => {
                    let (kind, result) = (Kind::Accept, taken.into_raw_fd());
                    self.done.push(Done { kind, slot: listener, result, more: true, buffer: None });
                }
                Err(Errno::AGAIN) => return, // Another loop has taken the connection.
                Err(why) => {
                    let _ = epoll::delete(&self.epoll, fd);
                    return self.tell(Kind::Accept, listener, -why.raw_os_error());
                }
            }
        }
    }

    fn look(&mut self, wait: Nanos) {
        self.counters.enters.add(1);
        let span =
            Timespec { tv_sec: (wait.0 / 1_000_000_000) as i64, tv_nsec: (wait.0 % 1_000_000_000) as _ };
        let span = (wait != Nanos::MAX).then_some(&span);
        let mut looked = Err(Errno::NOSYS);
        if self.has_nanoseconds {
            looked = epoll::wait(&self.epoll, rustix::buffer::spare_capacity(&mut self.events), span);
        }
        if matches!(looked, Err(Errno::NOSYS | Errno::PERM)) {
            self.has_nanoseconds = false;
            looked = self.look_in_milliseconds(wait);
        }
        assert!(matches!(looked, Ok(_) | Err(Errno::INTR)), "epoll_wait failed: {looked:?}");
    }

    /// rustix offers only one of the two system calls in a build.
    fn look_in_milliseconds(&mut self, wait: Nanos) -> Result<usize, Errno> {
        const { assert!(size_of::<epoll::Event>() == size_of::<libc::epoll_event>()) };
        let millis = i32::try_from(wait.0.div_ceil(1_000_000)).unwrap_or(i32::MAX);
        let room = self.events.spare_capacity_mut();
        // SAFETY: an `Event` has the layout of the kernel's, and the kernel writes at most `room.len()` of them.
        let count = unsafe {
            libc::epoll_wait(self.epoll.as_raw_fd(), room.as_mut_ptr().cast(), room.len() as i32, millis)
        };
        let failure = |_| Errno::from_io_error(&io::Error::last_os_error()).unwrap_or(Errno::IO);
        let count = usize::try_from(count).map_err(failure)?;
        // SAFETY: the kernel has initialised this many more.
        unsafe { self.events.set_len(self.events.len() + count) };
        Ok(count)
    }
}

impl Kernel for Poll {
    unsafe fn ask(&mut self, fd: RawFd, slot: u32, request: Request) {
        match request {
            Request::Accept => {
                // SAFETY: the caller guarantees it.
                let listener = unsafe { borrow(fd) };
                let number = slot as usize;
                self.listeners.resize(self.listeners.len().max(number + 1), fd);
                self.listeners[number] = fd;
                // The kernel wakes only one of the loops that share a listener.
                let (data, flags) = (tag(Kind::Accept, slot), EventFlags::IN | EventFlags::EXCLUSIVE);
                let added = ioctl_fionbio(listener, true)
                    .and_then(|()| epoll::add(&self.epoll, listener, EventData::new_u64(data), flags));
                if let Err(why) = added {
                    self.tell(Kind::Accept, slot, -why.raw_os_error());
                }
            }
            Request::Datagrams => {
                let data = EventData::new_u64(tag(Kind::Datagrams, slot));
                // SAFETY: the caller guarantees it.
                let added = epoll::add(
                    &self.epoll,
                    unsafe { borrow(fd) },
                    data,
                    EventFlags::IN | EventFlags::EXCLUSIVE,
                );
                if let Err(why) = added {
                    self.tell(Kind::Datagrams, slot, -why.raw_os_error());
                }
            }
            Request::Receive => {
                let socket = self.socket(slot);
                (socket.fd, socket.receiving) = (fd, true);
                self.watch(slot);
            }
            Request::Send { from, len, is_short } => {
                let socket = self.socket(slot);
                socket.fd = fd;
                socket.sending = Some(Sending { from, len, sent: 0, is_short, waits: false });
                self.sends.push(slot);
            }
            Request::Connect { to } => {
                // SAFETY: the caller guarantees it.
                let begun = unsafe { socket::begin_to_connect(borrow(fd), &*to) };
                if let Err(why) = begun {
                    return self.tell(Kind::Connect, slot, -why.raw_os_error().unwrap_or(libc::EIO));
                }
                let socket = self.socket(slot);
                (socket.fd, socket.connecting) = (fd, true);
                self.watch(slot);
            }
            Request::Read { .. } | Request::Write { .. } | Request::WriteAll { .. } => {
                self.jobs.push(Job { fd, slot, request })
            }
        }
    }

    fn cancel(&mut self, kind: Kind, slot: u32) {
        let socket = self.socket(slot);
        let wanted = if kind == Kind::Connect { &mut socket.connecting } else { &mut socket.receiving };
        if std::mem::take(wanted) {
            self.tell(kind, slot, -libc::ECANCELED);
            self.watch(slot);
        }
    }

    /// Starts with the disk: the workers are busy while bytes are sent.
    fn start(&mut self) {
        if let Some(workers) = self.workers.as_ref().filter(|_| !self.jobs.is_empty()) {
            workers.take(&mut self.jobs);
        }
        let mut sends = std::mem::take(&mut self.sends);
        sends.drain(..).for_each(|slot| self.try_send(slot));
        self.sends = sends;
    }

    fn submit(&mut self) {
        self.start();
        self.look(Nanos(0));
    }

    fn park(&mut self, wait: Nanos) {
        self.start();
        self.counters.parks.add(1);
        self.look(if self.done.is_empty() { wait } else { Nanos(0) });
    }

    fn park_past_prompt(&mut self, wait: Nanos) {
        self.start();
        self.counters.parks.add(1);
        self.look(if self.has_news { Nanos(0) } else { wait });
    }

    /// Epoll would wake for the first event, so this sleeps first.
    fn gather(&mut self, _: usize, wait: Nanos) {
        self.start();
        self.counters.parks.add(1);
        std::thread::sleep(std::time::Duration::from_nanos(wait.0));
        self.look(Nanos(0));
    }

    fn reap(&mut self, buffers: &mut Buffers, into: &mut Vec<Done>) {
        let mut events = std::mem::take(&mut self.events);
        let share = events.capacity() / events.len().max(1);
        for event in events.drain(..) {
            let ((kind, slot), flags) = (untag(event.data.u64()), event.flags);
            match kind {
                Kind::Accept => self.try_accept(slot),
                Kind::Receive => {
                    let socket = self.socket(slot);
                    if flags != EventFlags::IN && std::mem::take(&mut socket.connecting) {
                        // SAFETY: the descriptor is open while a dial is under way.
                        let fate = sockopt::socket_error(unsafe { borrow(socket.fd) }).and_then(|fate| fate);
                        self.tell(Kind::Connect, slot, fate.map_or_else(|why| -why.raw_os_error(), |()| 0));
                        self.watch(slot);
                        continue;
                    }
                    if flags != EventFlags::IN {
                        self.try_send(slot);
                    }
                    if flags != EventFlags::OUT && self.socket(slot).receiving {
                        self.try_receive(slot, buffers, share);
                    }
                }
                Kind::Datagrams => {
                    self.done.push(Done { kind, slot, result: 0, more: true, buffer: None });
                }
                _ => {} // The bell has woken the loop, which is all it should do.
            }
        }
        self.events = events;
        if let Some(workers) = &self.workers {
            workers.reap(&mut self.done);
        }
        self.has_news = false;
        into.append(&mut self.done);
    }

    fn drain(&mut self) {
        self.start();
        self.workers = None;
    }
}
