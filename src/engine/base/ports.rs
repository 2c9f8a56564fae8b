//! The I/O interfaces of the stages. Only the runtime and the simulator implement them.
//!
//! Requests do not block, and their completions arrive through the stage's `on_*` methods. The
//! exceptions are `PageReader` and `BlockingDisk`. Recovery and the tools use `BlockingDisk` before
//! an event loop runs.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use crate::{Block, ConnId, Identity, Index, Nanos, SendBuffer};

/// Identifies a listener by its door's position in the list of doors and by its `index` within that
/// door.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Listener {
    pub door: u32,
    pub index: u32,
}

impl Listener {
    /// The listener that accepts connections from the other nodes of the cluster.
    pub const PEERS: Listener = Listener { door: u32::MAX, index: 0 };

    const OUTBOUND_V4: u32 = u32::MAX - 1;
    const OUTBOUND_V6: u32 = u32::MAX;

    /// The socket from which `door` sends its own datagram requests to the address family of
    /// `remote`. The kernel assigns the socket's port when an event loop first uses it.
    pub fn outbound(door: u32, remote: IpAddr) -> Listener {
        Listener {
            door,
            index: if remote.is_ipv4() { Listener::OUTBOUND_V4 } else { Listener::OUTBOUND_V6 },
        }
    }

    pub fn is_outbound(self) -> bool {
        self.index >= Listener::OUTBOUND_V4
    }
}

/// The remote and local addresses of a datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Endpoints {
    pub remote: SocketAddr,
    /// The local address at which the datagram arrived, if this host has several addresses. The
    /// response must be sent from this address.
    pub local: Option<IpAddr>,
}

impl From<SocketAddr> for Endpoints {
    fn from(remote: SocketAddr) -> Endpoints {
        Endpoints { remote, local: None }
    }
}

/// A batch of datagrams, packed into one buffer.
#[derive(Clone, Debug, Default)]
pub struct Datagrams {
    bytes: Vec<u8>,
    /// Each datagram's addresses and end offset. A datagram starts where the previous one ends.
    entries: Vec<(Endpoints, usize)>,
}

impl Datagrams {
    /// Adds a datagram. The closure `write` appends the datagram's content to the buffer, and must
    /// not change earlier bytes.
    pub fn push(&mut self, endpoints: impl Into<Endpoints>, write: impl FnOnce(&mut Vec<u8>)) {
        write(&mut self.bytes);
        self.entries.push((endpoints.into(), self.bytes.len()));
    }

    pub fn iter(&self) -> impl Iterator<Item = (Endpoints, &[u8])> {
        let mut start = 0;
        self.entries.iter().map(move |(endpoints, end)| {
            (*endpoints, &self.bytes[std::mem::replace(&mut start, *end)..*end])
        })
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub fn clear(&mut self) {
        self.bytes.clear();
        self.entries.clear();
    }
}

/// Why a connection ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CloseReason {
    /// The other side closed the connection, or its process died. This includes the reset that a
    /// kernel sends if a process dies with unread bytes.
    Closed,
    /// The connection timed out, or the host is unreachable.
    Broken,
    /// The host is up, but no process listens on the port.
    Refused,
}

/// A socket event.
#[derive(Debug)]
pub enum NetEvent<'a> {
    /// A connection was accepted.
    Accepted {
        conn: ConnId,
        listener: Listener,
        from: SocketAddr,
        /// The identity in the client's certificate, if the client presented one.
        identity: Option<Arc<Identity>>,
    },
    /// The `Net::dial` with this token succeeded. `identity` comes from the remote certificate, and
    /// is `None` without TLS.
    Dialled { token: u64, conn: ConnId, identity: Option<Arc<Identity>> },
    /// The `Net::dial` with this token failed.
    DialFailed { token: u64, reason: CloseReason },
    /// Bytes were received. The slice is valid only during the call.
    Bytes { conn: ConnId, bytes: &'a [u8] },
    /// The buffer passed to `send` was sent completely. It is returned empty for reuse.
    Sent { conn: ConnId, buffer: Vec<u8> },
    /// The connection is closed, and no further event for it follows. A buffer that was still being
    /// sent is not returned.
    Closed { conn: ConnId, reason: CloseReason },
    /// Datagrams arrived at a listener. Datagrams may be lost or duplicated, and their source
    /// address may be spoofed.
    Datagrams { listener: Listener, datagrams: &'a Datagrams },
}

impl NetEvent<'_> {
    /// The established connection that the event belongs to. `None` for datagrams, new connections
    /// and failed dials.
    pub fn conn(&self) -> Option<ConnId> {
        match self {
            NetEvent::Bytes { conn, .. }
            | NetEvent::Sent { conn, .. }
            | NetEvent::Closed { conn, .. } => Some(*conn),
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
    /// Like `send`, for output that may refer to pages. The default implementation copies them.
    fn send_vectored(&mut self, conn: ConnId, buffer: SendBuffer) {
        self.send(conn, buffer.into_vec());
    }
    /// Pauses or resumes receiving on the connection, to apply back-pressure.
    fn pause(&mut self, conn: ConnId, is_paused: bool);
    /// Like `pause`, but bytes that were already received may still be delivered, so that the
    /// caller can account for them.
    fn throttle(&mut self, conn: ConnId, is_paused: bool) {
        self.pause(conn, is_paused);
    }
    /// Closes the connection after all data has been sent. No `NetEvent::Closed` follows.
    fn close(&mut self, conn: ConnId);
    /// Like `close`, but cancels a send in flight and frees its buffer immediately.
    fn abort(&mut self, conn: ConnId) {
        self.close(conn);
    }
    /// Records that the client has presented valid credentials. When the connection table is full,
    /// unauthenticated clients are evicted first.
    fn mark_authenticated(&mut self, _conn: ConnId) {}
    /// Returns the bytes of memory that the connection's TLS session uses, excluding a send in
    /// flight, or 0 without TLS. An empty `NetEvent::Bytes` signals that this amount has grown.
    fn tls_bytes(&self, _conn: ConnId) -> usize {
        0
    }
    /// Opens a connection. Completes with `Dialled` or `DialFailed`.
    fn dial(&mut self, token: u64, address: SocketAddr);
    /// Sends the datagrams from the listener's address. Datagrams that cannot be sent immediately
    /// are dropped.
    fn send_datagrams(&mut self, listener: Listener, datagrams: &Datagrams);
    /// Submits the queued disk and network requests now instead of at the end of the turn. Call
    /// this before a long computation.
    fn submit(&mut self) {}
}

/// Resolves host names.
pub trait NameResolver: fmt::Debug + Send {
    /// Resolves `host:port` without blocking. Returns `None` if the address is not known yet. The
    /// caller should then retry later.
    fn resolve(&self, host: &str) -> Option<SocketAddr>;
}

/// A file of the data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum File {
    /// The file that holds all copies of the superblock.
    Superblock,
    /// A log segment, by its number.
    Segment(u32),
    /// A page file, by its number. Page files hold the extents of checkpoints.
    Pages(u32),
    /// The snapshot or the checkpoint root for a log index.
    Snapshot(Index),
    /// A second snapshot file for the same index, so that a damaged snapshot can be kept until its
    /// replacement is loaded.
    AltSnapshot(Index),
}

impl File {
    /// The log index of a snapshot file.
    pub fn snapshot_index(self) -> Option<Index> {
        match self {
            File::Snapshot(index) | File::AltSnapshot(index) => Some(index),
            File::Superblock | File::Segment(_) | File::Pages(_) => None,
        }
    }

    /// Whether writes may extend the file.
    pub fn can_grow(self) -> bool {
        !matches!(self, File::Superblock | File::Segment(_))
    }
}

impl fmt::Display for File {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            File::Superblock => write!(f, "super"),
            File::Segment(number) => write!(f, "segment-{number:05}"),
            File::Pages(number) => write!(f, "pages-{number:05}"),
            File::Snapshot(index) => write!(f, "snapshot-{:020}", index.0),
            File::AltSnapshot(index) => write!(f, "twin-{:020}", index.0),
        }
    }
}

/// A failed disk operation. A failed flush is never retried.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{operation} of {file} at offset {offset} failed: {reason}")]
pub struct DiskFault {
    pub operation: &'static str,
    pub file: File,
    pub offset: u64,
    pub reason: String,
}

impl DiskFault {
    /// Whether the file system is full or a quota was exceeded. Matches the error messages of the
    /// operating system and the simulator.
    pub fn is_out_of_space(&self) -> bool {
        let reason = self.reason.to_ascii_lowercase();
        reason.contains("no space left") || reason.contains("quota exceeded")
    }
}

/// The completion of a disk request, identified by the request's token.
#[derive(Debug)]
pub enum DiskEvent {
    /// A write completed. On success, the data is durable.
    Written {
        token: u64,
        result: Result<(), DiskFault>,
    },
    /// A read completed. On success, the block has the requested length.
    Read {
        token: u64,
        result: Result<Block, DiskFault>,
    },
    /// A file was created and zero-filled. On success, the file and its directory entry are
    /// durable.
    Created {
        token: u64,
        result: Result<(), DiskFault>,
    },
    Removed {
        token: u64,
        result: Result<(), DiskFault>,
    },
}

impl DiskEvent {
    pub fn token(&self) -> u64 {
        match self {
            DiskEvent::Written { token, .. }
            | DiskEvent::Read { token, .. }
            | DiskEvent::Created { token, .. }
            | DiskEvent::Removed { token, .. } => *token,
        }
    }

    /// The result of the operation. Only a read has a block.
    pub fn into_result(self) -> Result<Option<Block>, DiskFault> {
        match self {
            DiskEvent::Written { result, .. }
            | DiskEvent::Created { result, .. }
            | DiskEvent::Removed { result, .. } => result.map(|()| None),
            DiskEvent::Read { result, .. } => result.map(Some),
        }
    }
}

/// The disk of an event loop. Offsets and lengths are whole pages. Requests in flight together may
/// complete in any order.
pub trait Disk {
    /// Writes the pages of `block` at `offset`, and completes when they are durable. Only snapshot
    /// and page files may be extended.
    fn write(&mut self, token: u64, file: File, offset: u64, block: Block);
    fn read(&mut self, token: u64, file: File, offset: u64, len: usize);
    /// Creates a file of exactly `len` bytes and writes zeros to it, so that later writes change no
    /// metadata. A failure leaves no file.
    ///
    /// A new snapshot file, which has `len` 0, may reuse the space of a removed one, because
    /// overwriting allocates no disk blocks. The caller must then cut off any leftover bytes with
    /// `truncate`.
    fn create(&mut self, token: u64, file: File, len: u64);
    /// Truncates a snapshot file to `len`. Completes with `Written`.
    fn truncate(&mut self, token: u64, file: File, len: u64);
    /// Returns a range of a page file to the file system. Its bytes are lost. Completes with
    /// `Written`.
    fn discard(&mut self, token: u64, file: File, offset: u64, len: u64);
    /// Removes a file. No write to it may be in flight.
    fn remove(&mut self, token: u64, file: File);
}

/// Synchronous access to the data directory, for recovery and tools. A write returns when it is
/// durable. Tools open the files read-only, so their writes fail.
pub trait BlockingDisk {
    /// Waits until no write of an earlier process is still in flight. Must be called before any
    /// read.
    fn wait_for_prior_writes(&mut self) -> Result<(), DiskFault> {
        Ok(())
    }
    /// Lists the files and their lengths in bytes.
    fn files(&mut self) -> Result<Vec<(File, u64)>, DiskFault>;
    /// Fills `buf`, whose length must be a multiple of the page size. Fails if the file is too
    /// short.
    fn read(&mut self, file: File, offset: u64, buf: &mut [u8]) -> Result<(), DiskFault>;
    fn write(&mut self, file: File, offset: u64, block: &Block) -> Result<(), DiskFault>;
    fn create(&mut self, file: File, len: u64) -> Result<(), DiskFault>;
    fn remove(&mut self, file: File) -> Result<(), DiskFault>;
    /// Returns a reader for page files. Without a reader, the node keeps its whole state in memory.
    fn page_reader(&mut self) -> Option<Arc<dyn PageReader>> {
        None
    }
}

/// Reads page files with blocking calls, from any thread. It serves long-running queries, and the
/// rare table page that is needed but was not prefetched.
pub trait PageReader: Send + Sync {
    /// Fills `buf`, whose length must be a multiple of the page size.
    fn read(&self, file: File, offset: u64, buf: &mut [u8]) -> Result<(), DiskFault>;
    /// Whether this process must verify its whole checkpoint before it serves requests, as it must
    /// after `restart`.
    fn needs_full_check(&self) -> bool;
    /// Restarts the node after a damaged page was found in a state that is already in use. The new
    /// process verifies the whole checkpoint first, and can fall back to an older checkpoint or to
    /// a peer. If this call returns, the caller must stop the node.
    fn restart(&self, reason: &str, command: Option<CommandPosition>);
    /// The command that needed the damaged page, if the previous process has passed one to
    /// `restart`.
    fn interrupted_command(&self) -> Option<CommandPosition>;
    /// Creates a file that disappears when it is dropped or the process ends.
    fn create_temp_file(&self) -> Option<Arc<dyn TempFile>>;
}

/// The place of a command in the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct CommandPosition {
    pub index: Index,
    /// The offset in the batch's body.
    pub offset: u64,
}

/// Holds data that does not fit into memory and need not be durable. The calls block.
pub trait TempFile: Send + Sync {
    /// Returns the offset of the bytes, or `None` if the write has failed.
    fn append(&self, bytes: &[u8]) -> Option<u64>;
    fn read(&self, offset: u64, len: usize) -> Option<Vec<u8>>;
    /// Frees the bytes of one `append`. Returns false if the file system cannot do that.
    fn discard(&self, offset: u64, len: usize) -> bool;
}

/// A file in memory, for tests and simulations.
impl TempFile for std::sync::Mutex<Vec<u8>> {
    fn append(&self, bytes: &[u8]) -> Option<u64> {
        let mut content = self.lock().ok()?;
        content.extend_from_slice(bytes);
        Some((content.len() - bytes.len()) as u64)
    }

    fn read(&self, offset: u64, len: usize) -> Option<Vec<u8>> {
        Some(self.lock().ok()?.get(offset as usize..)?.get(..len)?.to_vec())
    }

    fn discard(&self, offset: u64, len: usize) -> bool {
        self.lock().map(|mut content| content[offset as usize..][..len].fill(0)).is_ok()
    }
}

/// The result of a turn of a stage, or of all stages of an event loop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Turn {
    /// Work remains, so the event loop must not sleep.
    pub has_more_work: bool,
    /// The latest time at which the next turn must run.
    pub deadline: Nanos,
}

impl Turn {
    pub const IDLE: Turn = Turn { has_more_work: false, deadline: Nanos::MAX };

    /// Whether the next turn should run now.
    pub fn is_due(self, now: Nanos) -> bool {
        self.has_more_work || self.deadline <= now
    }

    /// Combines the results of two stages.
    pub fn merge(self, other: Turn) -> Turn {
        Turn {
            has_more_work: self.has_more_work || other.has_more_work,
            deadline: self.deadline.min(other.deadline),
        }
    }
}
