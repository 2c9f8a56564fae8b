//! Parsers for the contents of replies and changes. `ops` documents the layouts.

/// The bit in `Record::flags` that marks a record as the version that the preceding event replaced.
pub const PREV_KV: u16 = 1;

/// One version of a key, borrowed from a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record<'a> {
    pub key: &'a [u8],
    pub value: &'a [u8],
    pub mod_revision: u64,
    pub create_revision: u64,
    /// The number of puts since the key was created, or 0 if the record is a deletion.
    pub version: u64,
    pub lease: u64,
    pub flags: u16,
}

/// The size of a record's fixed fields, which precede its key.
pub const RECORD_HEADER_BYTES: usize = 40;

impl<'a> Record<'a> {
    /// Decodes the first record of `input`, and advances `input` past it. Returns `None` if `input`
    /// is empty or truncated.
    pub fn decode(input: &mut &'a [u8]) -> Option<Record<'a>> {
        let (header, rest) = input.split_first_chunk::<RECORD_HEADER_BYTES>()?;
        let read_u64 =
            |offset: usize| header[offset..offset + 8].try_into().map(u64::from_le_bytes).ok();
        let key_len = usize::from(u16::from_le_bytes([header[32], header[33]]));
        let value_len =
            u32::from_le_bytes([header[36], header[37], header[38], header[39]]) as usize;
        let (body, rest) = rest.split_at_checked((key_len + value_len).next_multiple_of(8))?;
        *input = rest;
        Some(Record {
            key: &body[..key_len],
            value: &body[key_len..key_len + value_len],
            mod_revision: read_u64(0)?,
            create_revision: read_u64(8)?,
            version: read_u64(16)?,
            lease: read_u64(24)?,
            flags: u16::from_le_bytes([header[34], header[35]]),
        })
    }

    /// Decodes the first event of `input`, and advances `input` past it. Also returns the key's
    /// previous version, if it follows the event.
    pub fn decode_event(input: &mut &'a [u8]) -> Option<(Record<'a>, Option<Record<'a>>)> {
        let event = Record::decode(input)?;
        let mut rest = *input;
        let previous = Record::decode(&mut rest).filter(|record| record.flags & PREV_KV != 0);
        if previous.is_some() {
            *input = rest;
        }
        Some((event, previous))
    }

    /// A record that has only a key.
    pub fn from_key(key: &'a [u8]) -> Record<'a> {
        Record {
            key,
            value: &[],
            mod_revision: 0,
            create_revision: 0,
            version: 0,
            lease: 0,
            flags: 0,
        }
    }

    /// Iterates over the records in a reply's body or in a group of events.
    pub fn decode_all(mut input: &'a [u8]) -> impl Iterator<Item = Record<'a>> {
        std::iter::from_fn(move || Record::decode(&mut input))
    }

    /// Appends the encoded record to `out`. If `with_value` is false, the value is left empty.
    pub fn write(&self, with_value: bool, out: &mut Vec<u8>) {
        let value = if with_value { self.value } else { &[] };
        for field in [self.mod_revision, self.create_revision, self.version, self.lease] {
            out.extend_from_slice(&field.to_le_bytes());
        }
        out.extend_from_slice(&(self.key.len() as u16).to_le_bytes());
        out.extend_from_slice(&self.flags.to_le_bytes());
        out.extend_from_slice(&(value.len() as u32).to_le_bytes());
        out.extend_from_slice(self.key);
        out.extend_from_slice(value);
        let body_len = self.key.len() + value.len();
        out.resize(out.len() + body_len.next_multiple_of(8) - body_len, 0);
    }

    pub fn is_deletion(&self) -> bool {
        self.version == 0
    }
}

/// All events of one revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EventGroup<'a> {
    pub revision: u64,
    pub event_count: u32,
    /// The encoded events. Decode them with `Record::decode_all`.
    pub bytes: &'a [u8],
}

impl<'a> EventGroup<'a> {
    pub fn decode(input: &mut &'a [u8]) -> Option<EventGroup<'a>> {
        let (header, rest) = input.split_first_chunk::<16>()?;
        let revision = header[..8].try_into().map(u64::from_le_bytes).ok()?;
        let event_count = header[8..12].try_into().map(u32::from_le_bytes).ok()?;
        let length = header[12..].try_into().map(u32::from_le_bytes).ok()?;
        let (bytes, rest) = rest.split_at_checked(length as usize)?;
        *input = rest;
        Some(EventGroup { revision, event_count, bytes })
    }

    /// Iterates over the groups of events in `input`.
    pub fn decode_all(mut input: &'a [u8]) -> impl Iterator<Item = EventGroup<'a>> {
        std::iter::from_fn(move || EventGroup::decode(&mut input))
    }
}

/// The parsed body of a `Range` reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RangeResult<'a> {
    /// The number of keys in the range. If the read stopped early, only the keys visited so far are
    /// counted.
    pub count: u64,
    pub record_count: u32,
    /// The encoded records. Decode them with `Record::decode_all`.
    pub bytes: &'a [u8],
    /// The key from which to continue. Empty if the range is complete.
    pub next_key: &'a [u8],
}

impl<'a> RangeResult<'a> {
    pub fn parse(body: &'a [u8]) -> Option<RangeResult<'a>> {
        let (header, rest) = body.split_first_chunk::<16>()?;
        let count = header[..8].try_into().map(u64::from_le_bytes).ok()?;
        let record_count = header[8..12].try_into().map(u32::from_le_bytes).ok()?;
        let next_key_len = u32::from_le_bytes(header[12..].try_into().ok()?) as usize;
        let (bytes, next_key) = rest.split_at_checked(rest.len().checked_sub(next_key_len)?)?;
        Some(RangeResult { count, record_count, bytes, next_key })
    }

    pub fn first(&self) -> Option<Record<'a>> {
        Record::decode_all(self.bytes).next()
    }
}
