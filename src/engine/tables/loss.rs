//! Describes leaves of which no intact copy exists, and the error of a read that needs one.

use quorate_base::meter::Exhausted;

use crate::RealmId;
use crate::location::PartId;
use crate::table::KEY_MAX;
use crate::varint;

/// The keys from `start` up to, but not including, `end`. An empty `end` means no upper bound.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyRange {
    pub start: Vec<u8>,
    pub end: Vec<u8>,
}

impl KeyRange {
    /// The range of one key. Its end is one byte longer than the key.
    pub fn single(key: &[u8]) -> KeyRange {
        KeyRange { start: key.into(), end: [key, &[0]].concat() }
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        key >= &self.start[..] && (self.end.is_empty() || key < &self.end[..])
    }

    pub fn overlaps(&self, start: &[u8], end: &[u8]) -> bool {
        (end.is_empty() || end > &self.start[..]) && (self.end.is_empty() || start < &self.end[..])
    }

    pub fn overlaps_prefix(&self, prefix: &[u8]) -> bool {
        self.contains(prefix) || self.start.starts_with(prefix)
    }
}

/// How messages show the keys of a realm.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyStyle {
    /// What the realm's users call its records, in the plural.
    pub noun: &'static str,
    /// The byte that is shown in place of a zero byte, such as the separator of a path.
    pub zero_byte: u8,
}

impl Default for KeyStyle {
    fn default() -> KeyStyle {
        KeyStyle { noun: "keys", zero_byte: 0 }
    }
}

/// A leaf that no member can read, or a history with such a block.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LostRange {
    pub table: PartId,
    pub keys: KeyRange,
    pub first_key: Vec<u8>,
    /// The leaf's checksum, which identifies it on all members. Outside a table, the number of
    /// earlier drops of an identical leaf is added.
    pub checksum: u64,
    pub record_count: u64,
    /// Only `Display` uses this field, and `encode` omits it.
    pub style: KeyStyle,
}

impl LostRange {
    pub fn realm(&self) -> RealmId {
        RealmId(self.table[0])
    }

    pub fn is_history(&self) -> bool {
        self.table[1] == crate::snapshot::HISTORY_TABLE
    }

    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.table);
        out.extend_from_slice(&self.checksum.to_le_bytes());
        varint::encode(self.record_count, out);
        for key in [&self.keys.start, &self.keys.end, &self.first_key] {
            varint::encode(key.len() as u64, out);
            out.extend_from_slice(key);
        }
    }

    pub fn decode(input: &mut &[u8]) -> Option<LostRange> {
        let table = varint::take_array(input)?;
        let checksum = u64::from_le_bytes(varint::take_array(input)?);
        let record_count = varint::decode(input)?;
        let mut take_key = || {
            let len = varint::decode(input).filter(|len| *len <= KEY_MAX as u64 + 1)?;
            varint::take_bytes(input, len).map(<[u8]>::to_vec)
        };
        Some(LostRange {
            table,
            keys: KeyRange { start: take_key()?, end: take_key()? },
            first_key: take_key()?,
            checksum,
            record_count,
            style: KeyStyle::default(),
        })
    }
}

impl std::fmt::Display for LostRange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        const SHOWN_BYTES_MAX: usize = 256;
        if self.is_history() {
            return f.write_str("the old versions of the keys (not their current values)");
        }
        let KeyStyle { noun, zero_byte } = self.style;
        let quote = |key: &[u8]| {
            let bytes = key
                .iter()
                .take(SHOWN_BYTES_MAX)
                .map(|&byte| if byte == 0 { zero_byte } else { byte });
            format!(
                "\"{}\"{}",
                Vec::from_iter(bytes).escape_ascii(),
                if key.len() > SHOWN_BYTES_MAX { "..." } else { "" }
            )
        };
        let end = if self.keys.end.is_empty() { "the end".into() } else { quote(&self.keys.end) };
        write!(f, "the {noun} in [{}, {end})", quote(&self.keys.start))
    }
}

/// Why a read with `Fallible` access has stopped. Realms pass this error on without inspecting it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    #[error("a damaged page is being repaired; try again")]
    Repairing,
    /// The range is `None` for old versions, and until the apply stage has learned of the loss.
    #[error(
        "{} are lost, because no member has an intact copy; see `quorate lost`",
        .0.as_ref().map_or("some records".into(), ToString::to_string)
    )]
    Lost(Option<Box<LostRange>>),
    #[error(transparent)]
    Exhausted(#[from] Exhausted),
}

impl ReadError {
    /// Omits the range if `has_access_control` is set, because it names keys that the client may
    /// have no permission to see.
    pub fn for_client(self, has_access_control: bool) -> ReadError {
        match self {
            ReadError::Lost(_) if has_access_control => ReadError::Lost(None),
            other => other,
        }
    }
}
