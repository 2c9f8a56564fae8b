//! The interface between the stages and the outside world. Only `drive` and `sim` implement it.
//!
//! Requests never block: the answer comes later through the stage's `on_*`. The one exception is `Media`, which recovery
//! and the tools use before an event loop runs.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::sync::Arc;

use crate::{Block, ConnId, Identity, Index, Nanos};

/// The listener that accepted a connection: the `nth` of a door, which is identified by its number in the list of doors.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Listener {
    pub door: u32,
    pub nth: u32,
}

impl Listener {
    /// The listener for the other nodes.
    pub const PEERS: Listener = Listener { door: u32::MAX, nth: 0 };

    const ASKS_V4: u32 = u32::MAX - 1;
    const ASKS_V6: u32 = u32::MAX;

    /// The socket from which a door sends requests as datagrams. The kernel assigns its port when an event loop first uses
    /// it.
    pub fn to_ask(door: u32, whom: IpAddr) -> Listener {
        Listener { door, nth: if whom.is_ipv4() { Listener::ASKS_V4 } else { Listener::ASKS_V6 } }
    }

    pub fn is_to_ask(self) -> bool {
        self.nth >= Listener::ASKS_V4
    }
}

/// The two ends of a datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ends {
    pub remote: SocketAddr,
    /// The local address to which it was sent, if this host has several: the sender expects the answer from there.
    pub local: Option<IpAddr>,
}

impl From<SocketAddr> for Ends {
    fn from(remote: SocketAddr) -> Ends {
        Ends { remote, local: None }
    }
}

/// Datagrams in one buffer.
#[derive(Clone, Debug, Default)]
pub struct Datagrams {
    bytes: Vec<u8>,
    /// Each datagram's addresses and end offset. A datagram starts where the previous one ends.
    items: Vec<(Ends, usize)>,
}

impl Datagrams {
    /// `write` must only append bytes.
    pub fn push(&mut self, ends: impl Into<Ends>, write: impl FnOnce(&mut Vec<u8>)) {
        write(&mut self.bytes);
        self.items.push((ends.into(), self.bytes.len()));
    }

    pub fn iter(&self) -> impl Iterator<Item = (Ends, &[u8])> {
        let mut begin = 0;
        self.items
            .iter()
            .map(move |(ends, end)| (*ends, &self.bytes[std::mem::replace(&mut begin, *end)..*end]))
    }

    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    pub fn clear(&mut self) {
        self.bytes.clear();
        self.items.clear();
    }
}

/// Why a connection ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ended {
    /// The other side closed, or its process died. A kernel sends a reset if the process dies with unread bytes.
    Closed,
    /// The network failed: timeout, unreachable.
    Broken,
    /// No process listens there, but the machine is up.
    Refused,
}

/// Events of sockets.
#[derive(Debug)]
pub enum NetEvent<'a> {
    /// The listener `at` accepted a connection. `by`: the identity in its certificate, if it has shown one.
    Accepted { conn: ConnId, at: Listener, from: SocketAddr, by: Option<Arc<Identity>> },
    /// The `Net::dial` with this token succeeded. `by`: the identity in the other side's certificate; `None` without TLS.
    Dialled { token: u64, conn: ConnId, by: Option<Arc<Identity>> },
    /// The `Net::dial` with this token failed.
    DialFailed { token: u64, why: Ended },
    /// Bytes in the order in which they were sent. The slice is only valid during the call.
    Bytes { conn: ConnId, bytes: &'a [u8] },
    /// The buffer given to `send` was sent completely, and is returned, emptied, for reuse.
    Sent { conn: ConnId, buffer: Vec<u8> },
    /// The connection is closed; no further event for it follows. A buffer in flight is lost.
    Ended { conn: ConnId, why: Ended },
    /// Datagrams that arrived at a listener. Datagrams may be lost, duplicated, or sent under a false address.
    Datagrams { at: Listener, all: &'a Datagrams },
}

impl NetEvent<'_> {
    /// The connection of the event, if it is one that the stage knows already.
    pub fn conn(&self) -> Option<ConnId> {
        match self {
            NetEvent::Bytes { conn, .. } | NetEvent::Sent { conn, .. } | NetEvent::Ended { conn, .. } => {
                Some(*conn)
            }
            NetEvent::Accepted { .. }
            | NetEvent::Dialled { .. }
            | NetEvent::DialFailed { .. }
            | NetEvent::Datagrams { .. } => None,
        }
    }
}

/// The sockets of an event loop.
pub trait Net {
    /// Sends all of `buffer`. Only one send per connection may be in flight: wait for `Sent`.
    fn send(&mut self, conn: ConnId, buffer: Vec<u8>);
    /// Stops (or resumes) receiving from the connection: back-pressure.
    fn pause(&mut self, conn: ConnId, paused: bool);
    /// Like `pause`, but bytes that were already received may still be delivered, so that the caller can account for them.
    fn throttle(&mut self, conn: ConnId, paused: bool) {
        self.pause(conn, paused);
    }
    /// Closes after everything has been sent. No `Ended` follows.
    fn close(&mut self, conn: ConnId);
    /// Like `close`, but gives up a send in flight, so that its buffer is freed at once.
    fn abort(&mut self, conn: ConnId) {
        self.close(conn);
    }
    /// Notes that the client has shown valid credentials. A full connection table evicts other clients first.
    fn mark_authenticated(&mut self, _conn: ConnId) {}
    /// The memory of the connection's TLS session, without a send in flight, or 0. An empty `Bytes` event reports that it has grown.
    fn tls_bytes(&self, _conn: ConnId) -> usize {
        0
    }
    /// Connects; the answer is `Dialled` or `DialFailed`.
    fn dial(&mut self, token: u64, to: SocketAddr);
    /// Sends all of them at once, from the address of this listener. Datagrams for which the network has no room are lost.
    fn send_datagrams(&mut self, by: Listener, all: &Datagrams);
    /// Starts the disk and network requests made so far, because a long computation follows. Otherwise they start at the
    /// end of the turn.
    fn start(&mut self) {}
}

/// Resolves host names.
pub trait Names: fmt::Debug + Send {
    /// `host` includes the port. `None`: not known yet, or no longer; ask again. Never blocks.
    fn find(&self, host: &str) -> Option<SocketAddr>;
}

/// A file of the data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum File {
    /// The superblock's copies.
    Super,
    /// A log segment, by its number.
    Segment(u32),
    /// Strips of checkpoints, by the file's number.
    Pages(u32),
    /// The snapshot at an index, or the root of the checkpoint there.
    Snapshot(Index),
    /// A second file for the same index: a damaged snapshot is kept until its replacement is loaded.
    Twin(Index),
}

impl File {
    /// The index, if it is a snapshot.
    pub fn snapshot(self) -> Option<Index> {
        match self {
            File::Snapshot(index) | File::Twin(index) => Some(index),
            File::Super | File::Segment(_) | File::Pages(_) => None,
        }
    }

    /// Whether writes may extend the file.
    pub fn grows(self) -> bool {
        !matches!(self, File::Super | File::Segment(_))
    }
}

impl fmt::Display for File {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            File::Super => write!(f, "super"),
            File::Segment(n) => write!(f, "segment-{n:05}"),
            File::Pages(n) => write!(f, "pages-{n:05}"),
            File::Snapshot(index) => write!(f, "snapshot-{:020}", index.0),
            File::Twin(index) => write!(f, "twin-{:020}", index.0),
        }
    }
}

/// The failure of a disk operation. Final for the data directory: a failed flush is never retried.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{operation} of {file} at offset {offset} failed: {reason}")]
pub struct DiskFault {
    pub operation: &'static str,
    pub file: File,
    pub offset: u64,
    pub reason: String,
}

impl DiskFault {
    /// The file system is full, or a quota was exceeded. Recognised by the messages of the operating system and of the
    /// simulated disks.
    pub fn is_no_room(&self) -> bool {
        let said = self.reason.to_ascii_lowercase();
        said.contains("no space left") || said.contains("quota exceeded")
    }
}

/// Events of the disk, with the token of the request.
#[derive(Debug)]
pub enum DiskEvent {
    /// Written and on stable media.
    Written {
        token: u64,
        result: Result<(), DiskFault>,
    },
    /// Read, with the requested number of bytes.
    Read {
        token: u64,
        result: Result<Block, DiskFault>,
    },
    /// Created and filled with zeros; file and directory entry are on stable media.
    Created {
        token: u64,
        result: Result<(), DiskFault>,
    },
    Removed {
        token: u64,
        result: Result<(), DiskFault>,
    },
}

/// The disk of an event loop. Offsets and lengths are whole pages. Requests in flight together may complete in any order.
pub trait Disk {
    /// Writes the pages of `block` at `offset`; the answer comes when they are on stable media. Only snapshot and page
    /// files are written at their end, and grow by it.
    fn write(&mut self, token: u64, file: File, offset: u64, block: Block);
    fn read(&mut self, token: u64, file: File, offset: u64, len: usize);
    /// Creates a file of exactly `len` bytes of written zeros, so that later writes change no metadata. If it fails, no
    /// file is left.
    ///
    /// A new snapshot file, which has length 0, may start with the bytes of a removed one: to overwrite them costs the
    /// file system nothing. `end` cuts off what is left of them.
    fn create(&mut self, token: u64, file: File, len: u64);
    /// Truncates this snapshot file to `len`. `Written` confirms it.
    fn end(&mut self, token: u64, file: File, len: u64);
    /// Returns the space of these ranges of a page file to the file system. Their bytes are lost, and the file keeps its length.
    /// No write to them may be in flight. `Written` confirms it.
    fn release(&mut self, token: u64, file: File, ranges: Vec<Range<u64>>);
    /// Removes a file. No write to it may be in flight.
    fn remove(&mut self, token: u64, file: File);
}

/// The same files before an event loop runs: recovery and tools wait for each call. A write returns when it is on stable
/// media. Tools open the files read-only, and get a fault for any write.
pub trait Media {
    /// Waits until no write that an earlier process has begun can still change the disk. Must be called before any read.
    fn settle(&mut self) -> Result<(), DiskFault> {
        Ok(())
    }
    /// The files present, with their lengths in bytes.
    fn files(&mut self) -> Result<Vec<(File, u64)>, DiskFault>;
    /// Fills `into`, which must be whole pages; fails if the file ends before.
    fn read(&mut self, file: File, offset: u64, into: &mut [u8]) -> Result<(), DiskFault>;
    fn write(&mut self, file: File, offset: u64, block: &Block) -> Result<(), DiskFault>;
    fn create(&mut self, file: File, len: u64) -> Result<(), DiskFault>;
    fn remove(&mut self, file: File) -> Result<(), DiskFault>;
    /// With a reader, a node may leave parts of its state on disk.
    fn page_reader(&mut self) -> Option<Arc<dyn PageReader>> {
        None
    }
}

/// Blocking reads of page files, for long reads and for the rare leaf that was not requested in time. Any thread may call it.
pub trait PageReader: Send + Sync {
    /// Fills `into`, which must be whole pages.
    fn read(&self, file: File, offset: u64, into: &mut [u8]) -> Result<(), DiskFault>;
    /// Whether this process has to check its whole checkpoint before it serves.
    fn is_suspect(&self) -> bool;
    /// A page is damaged, but the state is in use already. Starts the node again, as a suspect: it then reads the whole
    /// checkpoint first, and can fall back to an older one or to a peer. If this call returns, the caller must stop the node.
    fn start_over(&self, why: &str);
}

/// The result of a turn of a stage, or of all stages of an event loop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Turn {
    /// There is more work: do not sleep.
    pub again: bool,
    /// Otherwise run it again at this time at the latest.
    pub deadline: Nanos,
}

impl Turn {
    pub const IDLE: Turn = Turn { again: false, deadline: Nanos::MAX };

    /// Whether it should run now.
    pub fn is_due(self, now: Nanos) -> bool {
        self.again || self.deadline <= now
    }

    /// Combines the results of two stages.
    pub fn and(self, other: Turn) -> Turn {
        Turn { again: self.again || other.again, deadline: self.deadline.min(other.deadline) }
    }
}
