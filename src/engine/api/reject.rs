//! Rejects writes before they are logged. A rejection entry replaces the command in the log. The
//! entry keeps the command's envelope, marked as rejected, and omits the payload. Sequence numbers
//! therefore stay consecutive, and all replicas reject the same commands. A door only has to
//! translate the error.
//!
//! An edge rejects a command that is too large for a batch, or whose client has exceeded its
//! `MemoryQuota`. The leader rejects commands that add data unless a majority of the nodes has disk
//! space for a larger state. A node replaces its own clients' writes when they have waited too long
//! for a leader.

use quorate_tables::{Command, Envelope, RealmId};

use crate::core;
use crate::core::reply::Status;

/// Why a command is not executed.
#[derive(Clone, Copy)]
pub(crate) enum Reason {
    DiskFull,
    TooLarge,
    /// The command needs lost keys.
    Lost,
    /// The command has waited too long for a leader.
    Expired,
}

impl Reason {
    /// The payload of the rejection entry.
    const fn payload(self) -> &'static [u8] {
        match self {
            Reason::DiskFull => &[],
            Reason::TooLarge => &[1],
            Reason::Lost => &[2],
            Reason::Expired => &[3],
        }
    }
}

/// Whether this entry of the log replaces a command.
#[inline]
pub fn is_rejection(entry: &Command<'_>) -> bool {
    entry.envelope.rejected_replies > 0
}

/// Whether this entry replaces an expired command.
#[inline]
pub fn is_expired(entry: &Command<'_>) -> bool {
    is_rejection(entry) && entry.payload == Reason::Expired.payload()
}

/// The error that a rejection entry reports to the client.
pub fn status(rejection: &Command<'_>) -> Status {
    if rejection.payload == Reason::TooLarge.payload() {
        Status::TooLarge
    } else if rejection.payload == Reason::Lost.payload() {
        Status::Lost
    } else {
        Status::DiskFull
    }
}

/// Appends the rejection entry for a command that is too large for a batch.
#[cold]
pub fn write_too_large(envelope: Envelope, out: &mut Vec<u8>) {
    Envelope { rejected_replies: 1, ..envelope }.write(Reason::TooLarge.payload(), out);
}

/// Appends the rejection entry for a command that adds data for which there is no space. The
/// envelope must have its `rejected_replies`.
pub(crate) fn write_no_space(envelope: Envelope, out: &mut Vec<u8>) {
    envelope.write(Reason::DiskFull.payload(), out);
}

/// Appends the entry for an expired command, which only advances the origin's sequence number.
///
/// The entry names no session, so a retry of the request at another member still executes. It is a
/// rejected command of the `core` realm, which has no effect in any release, so it needs no feature
/// level.
pub(crate) fn write_expired(envelope: Envelope, out: &mut Vec<u8>) {
    let entry = Envelope {
        realm: RealmId::CORE,
        kind: core::CLOSE_SESSION,
        rejected_replies: 1,
        origin: envelope.origin,
        sequence: envelope.sequence,
        ..Envelope::default()
    };
    entry.write(Reason::Expired.payload(), out);
}

/// Replaces each command whose `rejection_count` is not 0. Returns `None` if there is no such
/// command.
pub(crate) fn replace_commands(
    commands: &[u8],
    reason: Reason,
    rejection_count: impl Fn(&Command<'_>) -> u32,
) -> Option<Vec<u8>> {
    if Command::decode_all(commands).all(|command| rejection_count(&command) == 0) {
        return None;
    }

    let mut out = Vec::with_capacity(commands.len());
    let mut rest = commands;
    let mut start = 0;
    while let Some(command) = Command::decode(&mut rest) {
        let end = commands.len() - rest.len();
        match rejection_count(&command) {
            0 => out.extend_from_slice(&commands[start..end]),
            rejected_replies => {
                let envelope = Envelope { rejected_replies, ..command.envelope };
                envelope.write(reason.payload(), &mut out);
            }
        }
        start = end;
    }

    // The leader's queue counts only the length.
    out.shrink_to_fit();
    Some(out)
}
