//! A command of the log: an envelope written by the server, then the client's payload unchanged.
//!
//! The envelope is written once, by the edge lane that received the request. A client can choose the payload and, within
//! the limits of its door, the kind; never the realm, principal, origin or an internal kind.

use quorate_base::Origin;

/// Bytes of a full envelope; the payload follows, then zeros up to the next multiple of 16.
pub const ENVELOPE: usize = 48;

/// The largest payload. Its command fills a batch of the log.
pub const PAYLOAD_MAX: usize = (2 << 20) - 128 - ENVELOPE;

/// A payload that the log cannot hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a command has {0} bytes, and the limit is {PAYLOAD_MAX}")]
pub struct CommandTooLarge(usize);

/// The feature level from which on envelopes omit fields that are zero.
const SHORT_SINCE: u16 = 2;

/// Flags beside the length of a short envelope: that it is short, and which fields it has. Origin and sequence are always
/// present.
const SHORT: u32 = 1 << 31;
const PRINCIPAL: u32 = 1 << 30;
const SESSION: u32 = 1 << 29;
const REQUEST: u32 = 1 << 28;
const LENGTH: u32 = REQUEST - 1;

/// The state machine that a command is for. Realms share nothing but the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum RealmId {
    /// Sessions, origins, configurations, snapshots: everything that the realms have in common.
    Core = 0,
    Kv = 1,
    Tree = 2,
    Catalog = 3,
    /// The keys of etcd's API of version 2.
    V2 = 4,
    /// A few registers, for the simulator.
    Register = 15,
}

/// ```text
/// 0 length u32 | 4 realm u8 | 5 kind u8 | 6 feature u16 | 8 principal u32 | 12 refused u32
/// 16 session u64 | 24 request u64 | 32 origin u64 | 40 sequence u64
/// ```
/// A short one omits principal with `refused`, session, and request where they are zero: most writes need 24 bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Envelope {
    /// The realm's number as it is in the log; `RealmId` is the checked form.
    pub realm: u8,
    /// The operation, in the realm's own numbering.
    pub kind: u8,
    /// The feature level a replica needs to understand this command.
    pub feature: u16,
    /// The user, by the number that the authoriser has given them; 0 before a login.
    pub principal: u32,
    /// In a stub: the number of answers that are due for the command, which was rejected before it was logged.
    /// Otherwise 0.
    pub refused: u32,
    /// The client's session; 0 if the door has no sessions.
    pub session: u64,
    /// The client's number of the request within its session, for exactly-once execution; 0 for none.
    pub request: u64,
    /// The edge lane that stamped this command, and the command's gapless number there (from 1).
    pub origin: Origin,
    pub sequence: u64,
}

/// An envelope and its payload, borrowed from a batch or parcel.
#[derive(Clone, Copy, Debug)]
pub struct Command<'a> {
    pub envelope: Envelope,
    pub payload: &'a [u8],
}

impl RealmId {
    pub fn from_byte(byte: u8) -> Option<RealmId> {
        Some(match byte {
            0 => RealmId::Core,
            1 => RealmId::Kv,
            2 => RealmId::Tree,
            3 => RealmId::Catalog,
            4 => RealmId::V2,
            15 => RealmId::Register,
            _ => return None,
        })
    }
}

/// Bytes that a command with this payload takes in a batch.
pub const fn size_of_command(payload: usize) -> usize {
    ENVELOPE + payload.next_multiple_of(16)
}

impl Envelope {
    /// Appends one of the server's own commands in the format that every release reads. Use `Command::encode` if a client can
    /// make the payload larger than a key.
    pub fn write(&self, payload: &[u8], out: &mut Vec<u8>) {
        Command::encode(*self, 0, out, |out| out.extend_from_slice(payload))
            .expect("the server's own commands are small");
    }

    /// Appends only the envelope, for a log of feature level `level`. The caller appends the payload, then calls `finish`
    /// with the value returned here.
    fn begin(&self, level: u16, out: &mut Vec<u8>) -> usize {
        debug_assert!(out.len().is_multiple_of(16));
        let start = out.len();
        let is_short = level >= SHORT_SINCE;
        let (mut head, mut end, mut bits) = ([0u8; ENVELOPE], 8, if is_short { SHORT } else { 0 });
        for (bit, number) in [
            (PRINCIPAL, u64::from(self.principal) | u64::from(self.refused) << 32),
            (SESSION, self.session),
            (REQUEST, self.request),
            (SHORT, self.origin.0),
            (SHORT, self.sequence),
        ] {
            if !is_short || bit == SHORT || number != 0 {
                head[end..end + 8].copy_from_slice(&number.to_le_bytes());
                end += 8;
                bits |= if is_short { bit } else { 0 };
            }
        }
        head[0..4].copy_from_slice(&bits.to_le_bytes());
        head[4] = self.realm;
        head[5] = self.kind;
        head[6..8].copy_from_slice(&self.feature.to_le_bytes());
        out.extend_from_slice(&head[..end]);
        start
    }

    /// Writes the payload's length into the envelope at `start`, and pads the command.
    fn finish(out: &mut Vec<u8>, start: usize) {
        let bits = u32::from_le_bytes(out[start..start + 4].try_into().unwrap());
        let length = out.len() - start - Envelope::size(bits);
        out[start..start + 4].copy_from_slice(&(bits | length as u32).to_le_bytes());
        out.resize(out.len().next_multiple_of(16), 0);
    }

    /// Size of an envelope that starts with `bits`.
    const fn size(bits: u32) -> usize {
        let fields = bits & (PRINCIPAL | SESSION | REQUEST);
        if bits & SHORT == 0 { ENVELOPE } else { 24 + 8 * fields.count_ones() as usize }
    }

    /// The first envelope in `input`, with the start and end of its payload.
    fn read(input: &[u8]) -> Option<(Envelope, usize, usize)> {
        let kind = input.first_chunk::<8>()?;
        let bits = u32::from_le_bytes([kind[0], kind[1], kind[2], kind[3]]);
        let start = Envelope::size(bits);
        let (mut fields, _) = input.get(8..start)?.as_chunks::<8>();
        let mut take = |bit: u32| {
            let is_there = bits & SHORT == 0 || bits & bit != 0;
            let (number, rest) = fields.split_first().filter(|_| is_there)?;
            fields = rest;
            Some(u64::from_le_bytes(*number))
        };
        let principal = take(PRINCIPAL).unwrap_or(0);
        let envelope = Envelope {
            realm: kind[4],
            kind: kind[5],
            feature: u16::from_le_bytes([kind[6], kind[7]]),
            principal: principal as u32,
            refused: (principal >> 32) as u32,
            session: take(SESSION).unwrap_or(0),
            request: take(REQUEST).unwrap_or(0),
            origin: Origin(take(SHORT)?),
            sequence: take(SHORT)?,
        };
        let length = if bits & SHORT == 0 { bits } else { bits & LENGTH };
        Some((envelope, start, start.checked_add(length as usize)?))
    }
}

impl<'a> Command<'a> {
    /// Appends a command to `out`, for a log of feature level `level`. `payload` must only append to the vector. This is the only
    /// way to encode a command, so each one fits into a batch. After an error, `out` is unchanged.
    #[inline]
    pub fn encode(
        envelope: Envelope,
        level: u16,
        out: &mut Vec<u8>,
        payload: impl FnOnce(&mut Vec<u8>),
    ) -> Result<(), CommandTooLarge> {
        let start = envelope.begin(level, out);
        let payload_start = out.len();
        payload(out);
        let length = out.len() - payload_start;
        if length > PAYLOAD_MAX {
            out.truncate(start);
            out.shrink_to_fit();
            return Err(CommandTooLarge(length));
        }
        Envelope::finish(out, start);
        Ok(())
    }

    /// Takes a command off the front of `input`. `None`: the end of the input, or invalid bytes; in the latter case some
    /// input is left.
    pub fn take(input: &mut &'a [u8]) -> Option<Command<'a>> {
        let (envelope, start, end) = Envelope::read(input)?;
        let (command, rest) = input.split_at_checked(end.checked_next_multiple_of(16)?)?;
        *input = rest;
        Some(Command { envelope, payload: &command[start..end] })
    }

    /// All commands of a batch's body or a parcel.
    pub fn all(mut body: &'a [u8]) -> impl Iterator<Item = Command<'a>> {
        std::iter::from_fn(move || Command::take(&mut body))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// In both formats, with any fields zero; the short format never takes more space.
    #[test]
    fn commands_round_trip() {
        for fields in 0..16u64 {
            let there = |bit: u32| fields >> bit & 1;
            let envelope = Envelope {
                realm: 1,
                kind: 4,
                feature: 2,
                principal: 5 * there(0) as u32,
                refused: 7 * there(1) as u32,
                session: there(2) * 9,
                request: there(3) << 63,
                origin: Origin(77),
                sequence: 3,
            };
            let mut lengths = [0; 2];
            for (level, length) in [0, SHORT_SINCE].into_iter().zip(&mut lengths) {
                let mut out = Vec::new();
                for payload in [&b"seventeen bytes!!"[..], b""] {
                    let start = envelope.begin(level, &mut out);
                    out.extend_from_slice(payload);
                    Envelope::finish(&mut out, start);
                }
                let got: Vec<_> = Command::all(&out).map(|c| (c.envelope, c.payload)).collect();
                assert_eq!(got, [(envelope, &b"seventeen bytes!!"[..]), (envelope, b"")]);
                assert!((0..out.len()).all(|cut| Command::all(&out[..cut]).count() < 2));
                *length = out.len();
            }
            assert_eq!(lengths[0], size_of_command(17) + size_of_command(0));
            assert!(lengths[1] <= lengths[0] && (fields > 0 || lengths[1] == 48 + 32));
        }
    }

    #[test]
    fn a_length_past_the_end_is_refused() {
        for level in [0, SHORT_SINCE] {
            let mut out = Vec::new();
            Envelope::default().begin(level, &mut out);
            Envelope::finish(&mut out, 0);
            out[0] = 200;
            assert!(Command::take(&mut &out[..]).is_none());
            out[..4].copy_from_slice(&u32::MAX.to_le_bytes());
            assert!(Command::take(&mut &out[..]).is_none());
        }
    }
}
