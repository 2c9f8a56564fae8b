//! `Net` of a loop.

use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};

use quorate_base::ports::{Datagrams, Ended, Listener, Net, NetEvent};
use quorate_base::{ConnId, Nanos};
use quorate_pipeline::station::Station;

use crate::event_loop::sockets::{Party, Phase};
use crate::event_loop::{EventLoop, Ready};
use crate::kernel::{Buffers, Done, Kind, Request};
use crate::{clock, socket};

/// The time limit for a closed connection to send its last bytes and to be closed by the peer.
const LINGER: Nanos = Nanos(2_000_000_000);

/// The pause of a listener after an error that takes time to pass, such as too many open files.
const ACCEPT_REST: Nanos = Nanos(100_000_000);

/// A socket's buffer takes this much at once, unless its receiver has not read for long.
const SHORT: usize = 16 << 10;

impl Net for EventLoop {
    fn send(&mut self, conn: ConnId, buffer: Vec<u8>) {
        let Some(slot) = self.sockets.find(conn) else { return };
        let socket = self.sockets.at(slot);
        assert!(!socket.sending, "a second send before the first came back");
        if buffer.is_empty() {
            self.ready.push_back(Ready::Sent(conn, buffer));
            return;
        }
        let is_short = buffer.len() <= SHORT;
        (socket.out, socket.sent, socket.sending) = (buffer, 0, true);
        self.start_send(slot, is_short);
    }

    fn pause(&mut self, conn: ConnId, paused: bool) {
        let Some(slot) = self.sockets.find(conn) else { return };
        let socket = self.sockets.at(slot);
        if socket.paused == paused {
            return;
        }
        socket.paused = paused;
        if paused {
            self.cancel_receive(slot);
        } else if !socket.held.is_empty() || socket.ended.is_some() {
            self.ready.push_back(Ready::Resumed(conn));
        } else if !socket.receiving {
            self.start_receive(slot);
        }
    }

    fn throttle(&mut self, conn: ConnId, paused: bool) {
        let Some(slot) = self.sockets.find(conn) else { return };
        self.sockets.at(slot).takes_late_bytes = true;
        self.pause(conn, paused);
    }

    fn mark_authenticated(&mut self, conn: ConnId) {
        self.sockets.clients.mark_authenticated(conn);
    }

    fn abort(&mut self, conn: ConnId) {
        if let Some(slot) = self.sockets.find(conn) {
            self.finish(slot);
        }
    }

    fn close(&mut self, conn: ConnId) {
        let Some(slot) = self.sockets.find(conn) else { return };
        let socket = self.sockets.at(slot);
        if socket.ended.is_some() {
            return self.finish(slot);
        }
        (socket.phase, socket.paused) = (Phase::Closing, false);
        socket.held = Vec::new();
        if socket.sending {
            self.parting = true;
        } else {
            socket::shutdown(socket.borrowed(), libc::SHUT_WR);
        }
        if !socket.receiving {
            self.start_receive(slot);
        }
        self.lingering.push_back((clock::now().plus(LINGER), conn));
    }

    fn start(&mut self) {
        self.start_writes();
        self.kernel.start();
    }

    fn dial(&mut self, token: u64, to: SocketAddr) {
        let slot = match socket::tcp(to) {
            Ok(fd) => self.sockets.insert(fd, Party::Peer, Phase::Dialling(token)),
            Err(_) => None,
        };
        let Some(slot) = slot else {
            self.ready.push_back(Ready::DialFailed(token));
            return;
        };
        let socket = self.sockets.at(slot);
        socket::no_delay(socket.borrowed());
        let address = socket.address.insert(Box::new(socket::RawAddr::of(to)));
        let request = Request::Connect { to: &raw const **address };
        socket.pending += 1;
        // SAFETY: the address stays in its box until the slot is released, after the last completion.
        unsafe { self.kernel.ask(socket.fd(), slot, request) };
        self.dialling.push_back((clock::now().plus(self.dial_limit), self.sockets.name(slot)));
    }

    fn send_datagrams(&mut self, by: Listener, all: &Datagrams) {
        // Without a socket nothing is sent, and the sender's request times out.
        if let Ok(Some(made)) = self.datagrams.send(by, all) {
            self.await_datagrams(made);
        }
    }
}

impl EventLoop {
    pub(super) fn start_accept(&mut self, listener: usize) {
        // SAFETY: listeners stay open for as long as the loop runs.
        unsafe {
            self.kernel.ask(self.listeners[listener].1.as_raw_fd(), listener as u32, Request::Accept);
        }
    }

    pub(super) fn await_datagrams(&mut self, socket: usize) {
        // SAFETY: these sockets stay open for as long as the loop runs.
        unsafe { self.kernel.ask(self.datagrams.fd(socket), socket as u32, Request::Datagrams) };
    }

    pub(super) fn on_datagrams<S: Station>(&mut self, now: Nanos, done: Done, station: &mut S) {
        let (socket, mut come) = (done.slot as usize, std::mem::take(&mut self.come));
        self.datagrams.receive(socket, &mut come);
        if !done.more {
            self.await_datagrams(socket);
        }
        if !come.is_empty() {
            let at = self.datagrams.name(socket);
            station.on_net(now, NetEvent::Datagrams { at, all: &come }, self);
        }
        come.clear();
        self.come = come;
    }

    pub(super) fn on_accept<S: Station>(&mut self, now: Nanos, done: Done, station: &mut S) {
        let listener = done.slot as usize;
        if done.result < 0 {
            self.counters.accept_faults.add(1);
            let passing = [libc::ECONNABORTED, libc::EINTR, libc::EAGAIN, libc::ENOBUFS];
            if !done.more {
                let rest = if passing.contains(&-done.result) { Nanos(0) } else { ACCEPT_REST };
                self.resting.push((now.plus(rest), listener));
            }
            return;
        }
        // SAFETY: the kernel has just returned this descriptor, which has no other owner.
        let fd = unsafe { OwnedFd::from_raw_fd(done.result) };
        if !done.more {
            self.start_accept(listener);
        }
        socket::no_delay(fd.as_fd());
        let Ok(from) = socket::peer(fd.as_fd()) else { return }; // The client has disconnected already.
        let at = self.listeners[listener].0;
        let party = if at == Listener::PEERS { Party::Peer } else { Party::Client };
        if party == Party::Client {
            socket::hold_little(fd.as_fd());
            if let Some(evicted) = self.sockets.evict() {
                self.counters.accepts_refused.add(1);
                self.sockets.at(evicted).held = Vec::new();
                self.end(now, evicted, Ended::Broken, station);
            }
        }
        if party == Party::Peer && self.sockets.is_full(party) {
            self.end_a_farewell();
        }
        let Some(slot) = self.sockets.insert(fd, party, Phase::Open) else {
            self.counters.accepts_refused.add(1);
            return;
        };
        self.counters.accepted.add(1);
        let conn = self.sockets.name(slot);
        if at == Listener::PEERS {
            self.link_watch.watch(conn, self.sockets.at(slot).borrowed());
        } else {
            self.sockets.clients.insert(conn, from.ip());
        }
        self.start_receive(slot);
        station.on_net(now, NetEvent::Accepted { conn, at, from, by: None }, self);
    }

    pub(super) fn on_connect<S: Station>(&mut self, now: Nanos, done: Done, station: &mut S) {
        let socket = self.sockets.at(done.slot);
        socket.pending -= 1;
        let Phase::Dialling(token) = socket.phase else { unreachable!("only a dial connects") };
        if done.result == 0 {
            socket.phase = Phase::Open;
            let conn = self.sockets.name(done.slot);
            self.link_watch.watch(conn, self.sockets.at(done.slot).borrowed());
            self.start_receive(done.slot);
            station.on_net(now, NetEvent::Dialled { token, conn, by: None }, self);
        } else {
            self.sockets.release(done.slot);
            let why = if -done.result == libc::ECONNREFUSED { Ended::Refused } else { Ended::Broken };
            station.on_net(now, NetEvent::DialFailed { token, why }, self);
        }
    }

    fn start_receive(&mut self, slot: u32) {
        let socket = self.sockets.at(slot);
        assert!(!socket.receiving);
        socket.receiving = true;
        socket.pending += 1;
        // SAFETY: the descriptor stays open until the slot is released, after the last completion.
        unsafe { self.kernel.ask(socket.fd(), slot, Request::Receive) };
    }

    fn cancel_receive(&mut self, slot: u32) {
        let socket = self.sockets.at(slot);
        if socket.receiving && !socket.cancelling {
            socket.cancelling = true;
            self.kernel.cancel(Kind::Receive, slot);
        }
    }

    pub(super) fn on_receive<S: Station>(
        &mut self,
        now: Nanos,
        done: Done,
        buffers: &mut Buffers,
        station: &mut S,
    ) {
        let slot = done.slot;
        let socket = self.sockets.at(slot);
        if !done.more {
            (socket.receiving, socket.cancelling) = (false, false);
            socket.pending -= 1;
        }
        if let Some(id) = done.buffer {
            let bytes = buffers.bytes(id, done.result.max(0) as usize);
            self.counters.bytes_in.add(bytes.len() as u64);
            if socket.phase == Phase::Open && !bytes.is_empty() {
                if socket.paused && !socket.takes_late_bytes || !socket.held.is_empty() {
                    socket.held.extend_from_slice(bytes);
                } else {
                    let conn = self.sockets.name(slot);
                    station.on_net(now, NetEvent::Bytes { conn, bytes }, self);
                }
            }
            buffers.give_back(id);
        }
        match -done.result {
            0 => self.end(now, slot, Ended::Closed, station),
            ..0 | libc::ECANCELED => {}
            libc::ENOBUFS => self.counters.buffers_out.add(1),
            code => self.end(now, slot, reason(code), station),
        }
        let socket = self.sockets.at(slot);
        let wanted = match socket.phase {
            Phase::Open => !socket.paused && socket.ended.is_none(),
            Phase::Closing => true,
            _ => false,
        };
        if wanted && !socket.receiving {
            self.start_receive(slot);
        } else {
            self.release_if_done(slot);
        }
    }

    /// After a pause: delivers the bytes that were held, then the end if it came meanwhile.
    pub(super) fn on_resumed<S: Station>(&mut self, now: Nanos, conn: ConnId, station: &mut S) {
        let Some(slot) = self.sockets.find(conn) else { return };
        let socket = self.sockets.at(slot);
        if socket.paused {
            return; // Paused again meanwhile; the next resumption leads here again.
        }
        let held = std::mem::take(&mut socket.held);
        if !held.is_empty() {
            station.on_net(now, NetEvent::Bytes { conn, bytes: &held }, self);
        }
        let Some(slot) = self.sockets.find(conn) else { return };
        let socket = self.sockets.at(slot);
        match socket.ended {
            Some(why) if !socket.paused => {
                self.finish(slot);
                station.on_net(now, NetEvent::Ended { conn, why }, self);
            }
            None if !socket.paused && !socket.receiving => self.start_receive(slot),
            _ => {}
        }
    }

    fn start_send(&mut self, slot: u32, is_short: bool) {
        let socket = self.sockets.at(slot);
        socket.pending += 1;
        let rest = &socket.out[socket.sent..];
        let request = Request::Send { from: rest.as_ptr(), len: rest.len(), is_short };
        // SAFETY: `out` is neither changed nor dropped before the completion: `sending` guards it.
        unsafe { self.kernel.ask(socket.fd(), slot, request) };
    }

    pub(super) fn on_send<S: Station>(&mut self, now: Nanos, done: Done, station: &mut S) {
        let slot = done.slot;
        let socket = self.sockets.at(slot);
        socket.pending -= 1;
        if done.result <= 0 {
            socket.sending = false;
            self.end(now, slot, reason(-done.result), station);
            return self.release_if_done(slot);
        }
        self.counters.bytes_out.add(done.result as u64);
        socket.sent += done.result as usize;
        if socket.sent < socket.out.len() && socket.phase != Phase::Dead {
            return self.start_send(slot, false);
        }
        socket.sending = false;
        match socket.phase {
            Phase::Open => {
                let mut buffer = std::mem::take(&mut socket.out);
                buffer.clear();
                let conn = self.sockets.name(slot);
                station.on_net(now, NetEvent::Sent { conn, buffer }, self);
            }
            Phase::Closing => socket::shutdown(socket.borrowed(), libc::SHUT_WR),
            _ => self.release_if_done(slot),
        }
    }

    /// The connection has ended. Tells the station, unless the station has closed it or must get held bytes first.
    fn end<S: Station>(&mut self, now: Nanos, slot: u32, why: Ended, station: &mut S) {
        let socket = self.sockets.at(slot);
        match socket.phase {
            Phase::Open if !socket.held.is_empty() => {
                socket.ended.get_or_insert(why);
            }
            Phase::Open => {
                let conn = self.sockets.name(slot);
                self.finish(slot);
                station.on_net(now, NetEvent::Ended { conn, why }, self);
            }
            Phase::Closing => self.finish(slot),
            _ => {}
        }
    }

    /// Reports no more events of this connection. Shuts both directions, so that its requests complete at once.
    fn finish(&mut self, slot: u32) {
        let socket = self.sockets.at(slot);
        socket.phase = Phase::Dead;
        if socket.pending > 0 {
            socket::shutdown(socket.borrowed(), libc::SHUT_RDWR);
        } else {
            self.ready.push_back(Ready::Release(slot));
        }
    }

    pub(super) fn release_if_done(&mut self, slot: u32) {
        let socket = self.sockets.at(slot);
        if socket.phase == Phase::Dead && socket.pending == 0 {
            self.sockets.release(slot);
        }
    }

    /// Ends the oldest closing connection at the peer port, to make room for a new one. Otherwise strangers could occupy its
    /// places by never closing their side.
    fn end_a_farewell(&mut self) {
        let oldest = self.lingering.iter().map(|(_, conn)| *conn).find(|conn| {
            let socket = self.sockets.at(conn.slot);
            let is_closing = socket.generation == conn.generation && socket.phase == Phase::Closing;
            is_closing && socket.party == Party::Peer
        });
        if let Some(conn) = oldest {
            self.finish(conn.slot);
        }
    }

    /// Cuts connections that lingered too long and dead links, cancels overdue dials, and restarts listeners after their pause.
    pub(super) fn on_time(&mut self, now: Nanos) {
        self.link_watch.look(now, |conn| self.sockets.open(conn));
        while let Some(&(due, conn)) = self.lingering.front()
            && due <= now
        {
            self.lingering.pop_front();
            let socket = self.sockets.at(conn.slot);
            if socket.generation == conn.generation && socket.phase == Phase::Closing {
                self.finish(conn.slot);
            }
        }
        while let Some(&(due, conn)) = self.dialling.front()
            && due <= now
        {
            self.dialling.pop_front();
            let socket = self.sockets.at(conn.slot);
            if socket.generation == conn.generation && matches!(socket.phase, Phase::Dialling(_)) {
                self.kernel.cancel(Kind::Connect, conn.slot);
            }
        }
        while let Some(at) = self.resting.iter().position(|&(due, _)| due <= now) {
            let (_, listener) = self.resting.swap_remove(at);
            self.start_accept(listener);
        }
    }

    /// When `on_time` must be called next.
    pub(super) fn next_time(&self) -> Nanos {
        let first = [&self.lingering, &self.dialling].into_iter().filter_map(|queue| Some(queue.front()?.0));
        self.resting.iter().map(|r| r.0).chain(first).fold(self.link_watch.due(), Nanos::min)
    }
}

/// A reset or a broken pipe comes from the peer's kernel: the process is gone.
fn reason(code: i32) -> Ended {
    match code {
        libc::ECONNRESET | libc::EPIPE => Ended::Closed,
        libc::ECONNREFUSED => Ended::Refused,
        _ => Ended::Broken,
    }
}
