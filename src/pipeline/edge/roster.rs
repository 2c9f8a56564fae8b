//! Requests of operators to a lane: to list the connections that cost most, and to end one. Connects the admin door's thread with
//! the lane's loop.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use quorate_base::ConnId;
use quorate_doors::{Client, Write};

/// How connections are compared.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Cost {
    /// Requests a second since the last list was made.
    #[default]
    Requests,
    Watches,
    /// Bytes that the client has not read yet.
    Unread,
}

#[derive(Clone, Debug)]
pub struct Row {
    pub conn: ConnId,
    /// The name of its door.
    pub door: &'static str,
    pub from: (IpAddr, u16),
    pub client: Client,
    /// Per second.
    pub requests: u64,
    pub unread: usize,
}

/// The connections that cost most, and the number of connections of each door.
#[derive(Clone, Debug, Default)]
pub struct Listed {
    pub rows: Vec<Row>,
    pub doors: BTreeMap<&'static str, usize>,
}

#[derive(Debug)]
pub enum Errand {
    HangUp(ConnId),
    /// A command whose outcome no client waits for.
    Write(Write, Vec<u8>),
}

#[derive(Debug, Default)]
pub struct Roster {
    /// How many lists were requested.
    asked: AtomicU64,
    by: Mutex<Cost>,
    made: Mutex<(u64, Listed)>,
    has_errands: AtomicBool,
    errands: Mutex<Vec<Errand>>,
}

const SOUND: &str = "the lock is not poisoned";

impl Roster {
    /// Requests a list, which the lane's loop makes in its next turns. The caller has to wake the loop, and only one caller may
    /// ask at a time.
    pub fn ask(&self, by: Cost) -> u64 {
        *self.by.lock().expect(SOUND) = by;
        self.asked.fetch_add(1, Ordering::AcqRel) + 1
    }

    /// Returns `None` if the list is not made yet.
    pub fn take(&self, asked: u64) -> Option<Listed> {
        let mut made = self.made.lock().expect(SOUND);
        (made.0 >= asked).then(|| std::mem::take(&mut made.1))
    }

    /// Sends a task to the lane's loop, which the caller has to wake.
    pub fn send(&self, errand: Errand) {
        let mut errands = self.errands.lock().expect(SOUND);
        errands.push(errand);
        self.has_errands.store(true, Ordering::Relaxed);
    }

    /// For the lane: the number of the last request.
    pub(super) fn wanted(&self) -> u64 {
        self.asked.load(Ordering::Acquire)
    }

    pub(super) fn by(&self) -> Cost {
        *self.by.lock().expect(SOUND)
    }

    pub(super) fn fill(&self, asked: u64, listed: Listed) {
        *self.made.lock().expect(SOUND) = (asked, listed);
    }

    pub(super) fn errands(&self) -> Vec<Errand> {
        if !self.has_errands.load(Ordering::Relaxed) {
            return Vec::new();
        }
        let mut errands = self.errands.lock().expect(SOUND);
        self.has_errands.store(false, Ordering::Relaxed);
        std::mem::take(&mut *errands)
    }
}
