//! The writes of one edge that wait for their outcomes.

use std::collections::VecDeque;

use quorate_base::{ConnId, Nanos, Origin};
use quorate_tables::{Command, Envelope, RealmId};

use crate::accounts::{LOGGED_BYTE_COST, Ticket};
use crate::core::RESULT_MAX;
use crate::reject;

/// The envelope fields that a door supplies. The edge adds the origin and the sequence number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteHeader {
    pub realm: RealmId,
    pub kind: u8,
    /// The feature level that the command needs.
    pub feature: u16,
    /// The id of the user who issues the command, or 0.
    pub principal: u32,
    /// The protocol's session id, or 0.
    pub session: u64,
    /// The request's number within its session, or 0 if requests are not numbered.
    pub request: u64,
}

impl WriteHeader {
    /// The header of a command that needs no feature level, and has neither a principal nor a
    /// session.
    pub const fn new(realm: RealmId, kind: u8) -> WriteHeader {
        WriteHeader { realm, kind, feature: 0, principal: 0, session: 0, request: 0 }
    }

    /// The envelope of the command, without its origin and its sequence number.
    #[inline]
    pub(crate) fn envelope(&self) -> Envelope {
        let WriteHeader { realm, kind, feature, principal, session, request } = *self;
        Envelope { realm, kind, feature, principal, session, request, ..Envelope::default() }
    }
}

/// The connection that waits for a write, with the write's token and start time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PendingWrite {
    pub conn: ConnId,
    pub token: u64,
    pub started_at: Nanos,
    pub ticket: Ticket,
    size_bytes: u32,
    /// See `Cx::reserve_for_result`.
    result_bytes: u16,
}

impl PendingWrite {
    /// The work of logging and replicating the command.
    #[inline]
    pub fn log_work(&self) -> usize {
        self.size_bytes as usize * LOGGED_BYTE_COST
    }
}

/// Encoded commands with consecutive sequence numbers.
#[derive(Debug)]
pub struct CommandBatch {
    pub first_sequence: u64,
    pub count: u32,
    pub commands: Vec<u8>,
}

/// Writes have consecutive sequence numbers and complete in order, so a queue tracks them. The
/// newest of them are still unsent. They are encoded directly into the buffer for the order stage,
/// without an allocation for each.
#[derive(Debug)]
pub struct PendingWrites {
    origin: Origin,
    next_sequence: u64,
    queue: VecDeque<PendingWrite>,
    /// The total size of the writes in `queue`, with the room for their results.
    size_bytes: usize,
    unsent_commands: Vec<u8>,
    unsent_count: u32,
    barrier: u64,
}

impl PendingWrites {
    pub(super) fn new(origin: Origin) -> PendingWrites {
        PendingWrites {
            origin,
            next_sequence: 1,
            queue: VecDeque::new(),
            size_bytes: 0,
            unsent_commands: Vec::new(),
            unsent_count: 0,
            barrier: 0,
        }
    }

    pub fn origin(&self) -> Origin {
        self.origin
    }

    #[inline]
    pub fn count(&self) -> usize {
        self.queue.len()
    }

    #[inline]
    pub fn size_bytes(&self) -> usize {
        self.size_bytes
    }

    /// The number of writes issued so far.
    #[inline]
    pub(super) fn issued_count(&self) -> u64 {
        self.next_sequence - 1
    }

    /// The sequence number of the oldest pending write, or of the next write if none is pending.
    #[inline]
    pub fn oldest_sequence(&self) -> u64 {
        self.next_sequence - self.queue.len() as u64
    }

    /// Queues a write, and returns its sequence number.
    pub(crate) fn push(
        &mut self,
        now: Nanos,
        header: &WriteHeader,
        conn: ConnId,
        token: u64,
        ticket: Ticket,
        payload: impl FnOnce(&mut Vec<u8>),
    ) -> u64 {
        let sequence = self.next_sequence;
        let envelope = Envelope { origin: self.origin, sequence, ..header.envelope() };
        let start = self.unsent_commands.len();
        if Command::encode(envelope, &mut self.unsent_commands, payload).is_err() {
            reject::write_too_large(envelope, &mut self.unsent_commands);
        }

        let size_bytes = (self.unsent_commands.len() - start) as u32;
        self.queue.push_back(PendingWrite {
            conn,
            token,
            started_at: now,
            ticket,
            size_bytes,
            result_bytes: 0,
        });
        self.size_bytes += size_bytes as usize;
        self.next_sequence += 1;
        self.unsent_count += 1;
        sequence
    }

    /// Counts the largest stored result towards the size of the write that was just queued.
    pub(crate) fn reserve_for_result(&mut self) {
        let write = self.queue.back_mut().expect("a write was just queued");
        self.size_bytes += RESULT_MAX - usize::from(write.result_bytes);
        write.result_bytes = RESULT_MAX as u16;
    }

    /// Replaces the command that was just queued, if `replace` returns another entry for it.
    #[cold]
    pub(super) fn replace_last(&mut self, replace: impl FnOnce(&Command<'_>) -> Option<Vec<u8>>) {
        let write = self.queue.back_mut().expect("a write was just queued");
        let start = self.unsent_commands.len() - write.size_bytes as usize;
        let command = Command::decode(&mut &self.unsent_commands[start..]);
        let command = command.filter(|command| !reject::is_rejection(command));
        let Some(entry) = command.as_ref().and_then(replace) else { return };

        self.unsent_commands.truncate(start);
        self.unsent_commands.extend_from_slice(&entry);
        // The limit on pending writes counts only their sizes, so the buffer must not be far
        // larger.
        self.unsent_commands.shrink_to(2 * self.unsent_commands.len());

        self.size_bytes = self.size_bytes - write.size_bytes as usize + entry.len();
        write.size_bytes = entry.len() as u32;
    }

    #[inline]
    pub fn has_unsent(&self) -> bool {
        self.unsent_count > 0
    }

    /// Whether `take_unsent` will return the write with this sequence number.
    #[inline]
    pub(super) fn is_unsent(&self, sequence: u64) -> bool {
        sequence + u64::from(self.unsent_count) >= self.next_sequence
    }

    /// The sequence number of the last write that was issued while a local read of its connection
    /// was pending, or 0. Only such a write must not overtake reads.
    #[inline]
    pub fn barrier(&self) -> u64 {
        self.barrier
    }

    #[inline]
    pub(crate) fn set_barrier(&mut self, sequence: u64) {
        self.barrier = sequence;
    }

    #[inline]
    pub fn has_unsent_barrier(&self) -> bool {
        self.is_unsent(self.barrier)
    }

    /// Takes the commands for the order stage, and preallocates as much for the next ones.
    pub fn take_unsent(&mut self) -> CommandBatch {
        let next_buffer = Vec::with_capacity(self.unsent_commands.len());
        let commands = std::mem::replace(&mut self.unsent_commands, next_buffer);
        let count = std::mem::take(&mut self.unsent_count);
        CommandBatch { first_sequence: self.next_sequence - u64::from(count), count, commands }
    }

    /// Completes the write with this sequence number, which must be the oldest pending write.
    #[inline]
    pub fn complete(&mut self, sequence: u64) -> PendingWrite {
        assert_eq!(sequence, self.oldest_sequence(), "outcomes arrive in the order of the writes");
        let write = self.queue.pop_front().expect("an outcome for a write that was never issued");
        self.size_bytes -= write.size_bytes as usize + usize::from(write.result_bytes);
        write
    }
}
