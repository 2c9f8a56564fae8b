//! The events that the I/O tasks pass to the task that runs the stage group.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io;
use std::rc::Rc;
use std::task::Waker;

use ::glommio::net::TcpStream;
use quorate_base::ports::{CloseReason, DiskEvent, Listener};

use super::connection::Connection;

pub enum Event {
    Accepted(Listener, TcpStream),
    Dialled(u64, io::Result<TcpStream>),
    Bytes(Rc<Connection>, Vec<u8>),
    Resumed(Rc<Connection>),
    Sent(Rc<Connection>, Vec<u8>, io::Result<()>),
    Closed(Rc<Connection>, CloseReason),
    Disk(DiskEvent),
    /// Datagrams have arrived on the socket with this index.
    Datagrams(usize),
}

#[derive(Default)]
pub struct EventQueue {
    events: RefCell<VecDeque<Event>>,
    waker: RefCell<Option<Waker>>,
}

impl EventQueue {
    pub fn push(&self, event: Event) {
        self.events.borrow_mut().push_back(event);
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    pub fn pop(&self) -> Option<Event> {
        self.events.borrow_mut().pop_front()
    }

    pub fn len(&self) -> usize {
        self.events.borrow().len()
    }

    pub fn is_empty(&self) -> bool {
        self.events.borrow().is_empty()
    }

    /// Registers the task that the next `push` wakes.
    pub fn set_waker(&self, waker: Waker) {
        *self.waker.borrow_mut() = Some(waker);
    }
}
