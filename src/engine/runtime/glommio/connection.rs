//! One connection, which its reader task, its writer task and the main task share.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::Duration;

use ::glommio::net::TcpStream;
use ::glommio::{spawn_local, timer};
use futures_lite::{AsyncRead, AsyncWrite};
use quorate_base::ConnId;

use crate::balancer::Reservation;
use crate::socket;

const LINGER: Duration = Duration::from_nanos(socket::LINGER.0);

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    Open,
    /// The stage group has closed the connection. Queued output is still sent.
    Closing,
    Dead,
}

/// The other side of a connection.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Remote {
    Client,
    /// Another node.
    Peer,
}

/// A connection has one receive buffer. The reader task reads only while it has that buffer, so
/// holding the buffer back pauses the connection.
pub struct Connection {
    id: ConnId,
    stream: RefCell<TcpStream>,
    remote: Remote,
    reservation: Cell<Option<Reservation>>,
    phase: Cell<Phase>,
    is_paused: Cell<bool>,
    is_sending: Cell<bool>,
    /// Input that arrived during a pause. The reader task is blocked until this buffer is returned.
    held_input: RefCell<Option<Vec<u8>>>,
    /// The receive buffer on its way back to the reader task, after the stage group has consumed
    /// it.
    returned_buffer: RefCell<Option<Vec<u8>>>,
    reader_waker: RefCell<Option<Waker>>,
}

impl Connection {
    pub fn new(id: ConnId, stream: TcpStream, remote: Remote) -> Connection {
        Connection {
            id,
            stream: RefCell::new(stream),
            remote,
            reservation: Cell::new(None),
            phase: Cell::new(Phase::Open),
            is_paused: Cell::new(false),
            is_sending: Cell::new(false),
            held_input: RefCell::default(),
            returned_buffer: RefCell::default(),
            reader_waker: RefCell::default(),
        }
    }

    pub fn id(&self) -> ConnId {
        self.id
    }

    pub fn remote(&self) -> Remote {
        self.remote
    }

    pub fn phase(&self) -> Phase {
        self.phase.get()
    }

    pub fn fd(&self) -> BorrowedFd<'_> {
        // SAFETY: the stream owns the descriptor, is never replaced, and outlives this borrow.
        unsafe { BorrowedFd::borrow_raw(self.stream.borrow().as_raw_fd()) }
    }

    /// Counts the connection towards the limit of clients, or with `None` stops counting it.
    pub fn set_reservation(&self, reservation: Option<Reservation>) {
        self.reservation.set(reservation);
    }

    pub async fn read(&self, buffer: &mut [u8]) -> io::Result<usize> {
        poll_fn(|cx| Pin::new(&mut *self.stream.borrow_mut()).poll_read(cx, buffer)).await
    }

    /// Waits for the next `return_buffer`.
    pub async fn wait_for_buffer(&self) -> Vec<u8> {
        poll_fn(|cx| {
            *self.reader_waker.borrow_mut() = Some(cx.waker().clone());
            self.returned_buffer.take().map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    /// Returns the receive buffer to the reader task.
    pub fn return_buffer(&self, buffer: Vec<u8>) {
        *self.returned_buffer.borrow_mut() = Some(buffer);
        if let Some(waker) = self.reader_waker.take() {
            waker.wake();
        }
    }

    pub fn is_paused(&self) -> bool {
        self.is_paused.get()
    }

    pub fn set_paused(&self, is_paused: bool) {
        self.is_paused.set(is_paused);
    }

    pub fn hold_input(&self, buffer: Vec<u8>) {
        *self.held_input.borrow_mut() = Some(buffer);
    }

    pub fn has_held_input(&self) -> bool {
        self.held_input.borrow().is_some()
    }

    pub fn take_held_input(&self) -> Option<Vec<u8>> {
        self.held_input.take()
    }

    /// Lets the reader task continue, so that it notices the end of the connection.
    pub fn discard_held_input(&self) {
        if let Some(buffer) = self.take_held_input() {
            self.return_buffer(buffer);
        }
    }

    pub fn is_sending(&self) -> bool {
        self.is_sending.get()
    }

    pub fn begin_send(&self) {
        assert!(!self.is_sending.replace(true), "a send is already in flight");
    }

    pub fn end_send(&self) {
        self.is_sending.set(false);
    }

    pub async fn write_all(&self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let write =
                poll_fn(|cx| Pin::new(&mut *self.stream.borrow_mut()).poll_write(cx, bytes));
            match write.await? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                sent_bytes => bytes = &bytes[sent_bytes..],
            }
        }
        Ok(())
    }

    pub fn shutdown(&self, how: libc::c_int) {
        socket::shutdown(self.fd(), how);
    }

    /// Discards all further input, and closes the connection unless a send is in flight.
    pub fn begin_close(self: &Rc<Self>) {
        self.phase.set(Phase::Closing);
        self.discard_held_input();
        if !self.is_sending() {
            self.close_gracefully();
        }
    }

    /// Shuts down the write side now, and aborts the connection after `LINGER`. Call this method
    /// once all output is sent.
    pub fn close_gracefully(self: &Rc<Self>) {
        self.shutdown(libc::SHUT_WR);

        let connection = self.clone();
        spawn_local(async move {
            timer::sleep(LINGER).await;
            connection.mark_dead();
        })
        .detach();
    }

    /// Stops all events for this connection, and shuts down both directions. Returns whether the
    /// connection was open.
    pub fn mark_dead(&self) -> bool {
        let old_phase = self.phase.replace(Phase::Dead);
        self.shutdown(libc::SHUT_RDWR);
        old_phase == Phase::Open
    }
}
