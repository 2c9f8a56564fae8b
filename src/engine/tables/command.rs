//! A command of the log: an envelope written by the server, then the client's payload unchanged.
//!
//! The edge that receives a request writes its envelope, once. A client controls the payload, and
//! chooses among the command kinds that its door offers. A client can never choose the realm, the
//! principal, the origin or an internal kind.

use quorate_base::Origin;

/// The size of a full envelope. The payload follows, zero-padded to a multiple of 16 bytes.
pub const ENVELOPE_BYTES: usize = 48;

/// The maximum payload size. A command with such a payload fills a whole batch.
pub const PAYLOAD_MAX: usize = (2 << 20) - 128 - ENVELOPE_BYTES;

/// A payload that the log cannot hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a command has {0} bytes, and the limit is {PAYLOAD_MAX}")]
pub struct CommandTooLarge(usize);

/// The high bits of the length field mark a short envelope and the optional fields that it
/// contains. Origin and sequence are always present. Release 0.3 also wrote full envelopes without
/// these bits. They remain in a log after its upgrade to 0.4, so `decode` accepts both formats.
const FLAG_SHORT: u32 = 1 << 31;
const FLAG_PRINCIPAL: u32 = 1 << 30;
const FLAG_SESSION: u32 = 1 << 29;
const FLAG_REQUEST: u32 = 1 << 28;
const LENGTH_MASK: u32 = FLAG_REQUEST - 1;

/// The state machine that a command is for. Logs and checkpoints store the id, so it must never
/// change. The ids from 0 to 15 are reserved for quorate's own realms.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RealmId(pub u8);

/// The header that the server puts before each command's payload.
/// ```text
/// 0 length u32 | 4 realm u8 | 5 kind u8 | 6 feature u16
/// 8 principal u32 | 12 rejected_replies u32
/// 16 session u64 | 24 request u64 | 32 origin u64 | 40 sequence u64
/// ```
/// The short format omits the 8-byte words at offsets 8, 16 and 24 if they are zero, so most writes
/// need only 24 bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Envelope {
    pub realm: RealmId,
    /// The operation, in the realm's own numbering.
    pub kind: u8,
    /// The feature level a replica needs to understand this command.
    pub feature: u16,
    /// The numeric id of the authenticated user, or 0 before a login.
    pub principal: u32,
    /// Non-zero only in a rejection, which the leader logs in place of a rejected command. Holds
    /// the number of error replies that the realm must produce for the rejected command.
    pub rejected_replies: u32,
    /// The client's session; 0 if the door has no sessions.
    pub session: u64,
    /// The request number within the session, for exactly-once execution. Zero if unused.
    pub request: u64,
    /// The edge that created this command. `sequence` numbers the commands of an origin from 1,
    /// without gaps.
    pub origin: Origin,
    pub sequence: u64,
}

/// An envelope and its payload, borrowed from a batch or message.
#[derive(Clone, Copy, Debug)]
pub struct Command<'a> {
    pub envelope: Envelope,
    pub payload: &'a [u8],
}

impl RealmId {
    /// The state that all realms have in common, such as sessions, origins and configurations.
    pub const CORE: RealmId = RealmId(0);

    /// The realm's position in a table that has an entry for each id.
    #[inline]
    pub fn index(self) -> usize {
        self.0.into()
    }
}

impl std::fmt::Display for RealmId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

impl std::fmt::Debug for RealmId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

impl Envelope {
    /// Appends a command that the server itself has created, and panics if `payload` is too large.
    /// Use `Command::encode` for a payload whose size a client controls.
    pub fn write(&self, payload: &[u8], out: &mut Vec<u8>) {
        Command::encode(*self, out, |out| out.extend_from_slice(payload))
            .expect("the server's own commands are small");
    }

    /// Appends only the envelope. The caller appends the payload, then calls `finish`
    /// with the value returned here.
    fn begin(&self, out: &mut Vec<u8>) -> usize {
        debug_assert!(out.len().is_multiple_of(16));
        let start = out.len();

        let mut header = [0u8; ENVELOPE_BYTES];
        let mut end = 8;
        let mut flags = FLAG_SHORT;
        for (bit, value) in [
            (FLAG_PRINCIPAL, u64::from(self.principal) | u64::from(self.rejected_replies) << 32),
            (FLAG_SESSION, self.session),
            (FLAG_REQUEST, self.request),
            (FLAG_SHORT, self.origin.0),
            (FLAG_SHORT, self.sequence),
        ] {
            if bit == FLAG_SHORT || value != 0 {
                header[end..end + 8].copy_from_slice(&value.to_le_bytes());
                end += 8;
                flags |= bit;
            }
        }

        header[0..4].copy_from_slice(&flags.to_le_bytes());
        header[4] = self.realm.0;
        header[5] = self.kind;
        header[6..8].copy_from_slice(&self.feature.to_le_bytes());

        out.extend_from_slice(&header[..end]);
        start
    }

    /// Writes the payload's length into the envelope at `start`, and pads the command.
    fn finish(out: &mut Vec<u8>, start: usize) {
        let flags = u32::from_le_bytes(out[start..start + 4].try_into().unwrap());
        let length = out.len() - start - Envelope::size(flags);
        out[start..start + 4].copy_from_slice(&(flags | length as u32).to_le_bytes());
        out.resize(out.len().next_multiple_of(16), 0);
    }

    /// The size of an envelope that starts with `flags`.
    #[inline]
    const fn size(flags: u32) -> usize {
        let field_flags = flags & (FLAG_PRINCIPAL | FLAG_SESSION | FLAG_REQUEST);
        if flags & FLAG_SHORT == 0 {
            ENVELOPE_BYTES
        } else {
            24 + 8 * field_flags.count_ones() as usize
        }
    }

    /// Decodes the envelope at the start of `input`. Also returns the start and end offsets of the
    /// payload.
    #[inline]
    fn decode(input: &[u8]) -> Option<(Envelope, usize, usize)> {
        let header = input.first_chunk::<8>()?;
        let flags = u32::from_le_bytes([header[0], header[1], header[2], header[3]]);
        let start = Envelope::size(flags);

        let (mut fields, _) = input.get(8..start)?.as_chunks::<8>();
        let mut take_field = |bit: u32| {
            let is_present = flags & FLAG_SHORT == 0 || flags & bit != 0;
            let (value, rest) = fields.split_first().filter(|_| is_present)?;
            fields = rest;
            Some(u64::from_le_bytes(*value))
        };

        let principal = take_field(FLAG_PRINCIPAL).unwrap_or(0);
        let envelope = Envelope {
            realm: RealmId(header[4]),
            kind: header[5],
            feature: u16::from_le_bytes([header[6], header[7]]),
            principal: principal as u32,
            rejected_replies: (principal >> 32) as u32,
            session: take_field(FLAG_SESSION).unwrap_or(0),
            request: take_field(FLAG_REQUEST).unwrap_or(0),
            origin: Origin(take_field(FLAG_SHORT)?),
            sequence: take_field(FLAG_SHORT)?,
        };

        let length = if flags & FLAG_SHORT == 0 { flags } else { flags & LENGTH_MASK };
        Some((envelope, start, start.checked_add(length as usize)?))
    }
}

impl<'a> Command<'a> {
    /// Appends a command to `out`. `write_payload` must only append to the vector. Fails and leaves
    /// `out` unchanged if the payload exceeds `PAYLOAD_MAX`. All commands pass this check, so each
    /// one fits into a batch.
    #[inline]
    pub fn encode(
        envelope: Envelope,
        out: &mut Vec<u8>,
        write_payload: impl FnOnce(&mut Vec<u8>),
    ) -> Result<(), CommandTooLarge> {
        let start = envelope.begin(out);
        let payload_start = out.len();
        write_payload(out);

        let length = out.len() - payload_start;
        if length > PAYLOAD_MAX {
            out.truncate(start);
            out.shrink_to_fit();
            return Err(CommandTooLarge(length));
        }

        Envelope::finish(out, start);
        Ok(())
    }

    /// Decodes a command and advances `input` past it. Returns `None` if `input` is empty or
    /// malformed. Malformed input is not consumed.
    #[inline]
    pub fn decode(input: &mut &'a [u8]) -> Option<Command<'a>> {
        let (envelope, start, end) = Envelope::decode(input)?;
        let (command, rest) = input.split_at_checked(end.checked_next_multiple_of(16)?)?;
        *input = rest;
        Some(Command { envelope, payload: &command[start..end] })
    }

    /// Iterates over the commands in a batch body or message.
    pub fn decode_all(mut body: &'a [u8]) -> impl Iterator<Item = Command<'a>> {
        std::iter::from_fn(move || Command::decode(&mut body))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks the round trip for every combination of optional envelope fields that are zero and
    /// therefore omitted.
    #[test]
    fn commands_round_trip() {
        for nonzero_fields in 0..16u64 {
            let field_bit = |bit: u32| nonzero_fields >> bit & 1;
            let envelope = Envelope {
                realm: RealmId(1),
                kind: 4,
                feature: 2,
                principal: 5 * field_bit(0) as u32,
                rejected_replies: 7 * field_bit(1) as u32,
                session: field_bit(2) * 9,
                request: field_bit(3) << 63,
                origin: Origin(77),
                sequence: 3,
            };
            let mut out = Vec::new();
            envelope.write(b"seventeen bytes!!", &mut out);
            envelope.write(b"", &mut out);
            let decoded: Vec<_> =
                Command::decode_all(&out).map(|c| (c.envelope, c.payload)).collect();
            assert_eq!(decoded, [(envelope, &b"seventeen bytes!!"[..]), (envelope, b"")]);
            assert!((0..out.len()).all(|len| Command::decode_all(&out[..len]).count() < 2));
            assert!(
                out.len() <= 2 * ENVELOPE_BYTES + 32
                    && (nonzero_fields > 0 || out.len() == 48 + 32)
            );
        }
    }

    #[test]
    fn a_full_envelope_is_decoded() {
        let words: [u64; 8] = [0x0002_0401_0000_0001, 5, 0, 0, 77, 3, u64::from(b'x'), 0];
        let bytes = words.map(u64::to_le_bytes).concat();
        let Command { envelope, payload } = Command::decode(&mut &bytes[..]).unwrap();
        assert_eq!(payload, b"x");
        let origin = Origin(77);
        let sequence = 3;
        assert_eq!(
            envelope,
            Envelope {
                realm: RealmId(1),
                kind: 4,
                feature: 2,
                principal: 5,
                origin,
                sequence,
                ..Envelope::default()
            }
        );
    }

    #[test]
    fn length_past_the_end_is_rejected() {
        let mut out = Vec::new();
        Envelope::default().write(b"", &mut out);
        for flags in [200, FLAG_SHORT | 200, u32::MAX] {
            out[..4].copy_from_slice(&flags.to_le_bytes());
            assert!(Command::decode(&mut &out[..]).is_none());
        }
    }
}
