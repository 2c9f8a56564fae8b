//! Describes leaves of which no intact copy exists, and lets queries survive unreadable pages.
//!
//! Lookups and iterators return no errors, because a command has no correct way to continue without
//! its records. By default, an unreadable page therefore restarts the node. A query can fail
//! instead, so it runs within [`catch`].

use std::cell::RefCell;

use crate::RealmId;
use crate::location::PartId;
use crate::table::{KEY_MAX, OnDamage};
use crate::varint;

/// The keys from `start` up to, but not including, `end`. An empty `end` means no upper bound.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyRange {
    pub start: Vec<u8>,
    pub end: Vec<u8>,
}

impl KeyRange {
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
    /// The leaf's checksum, which identifies it on all members.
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
            let len = varint::decode(input).filter(|len| *len <= KEY_MAX as u64)?;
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

/// Why a query cannot read a page.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unreadable {
    #[error("a damaged page is being repaired; try again")]
    Repairing,
    /// The range is `None` for old versions, and until the apply stage has learned of the loss.
    #[error(
        "{} are lost, because no member has an intact copy; see `quorate lost`",
        .0.as_ref().map_or("some records".into(), ToString::to_string)
    )]
    Lost(Option<Box<LostRange>>),
}

impl Unreadable {
    /// Omits the range if `has_access_control` is set, because it names keys that the client may
    /// have no permission to see.
    pub fn for_client(self, has_access_control: bool) -> Unreadable {
        match self {
            Unreadable::Lost(_) if has_access_control => Unreadable::Lost(None),
            other => other,
        }
    }
}

thread_local! {
    /// The argument of the innermost `catch`, and its first error.
    static SCOPE: RefCell<Option<(OnDamage, Option<Unreadable>)>> = const { RefCell::new(None) };
}

/// Runs a query. An unreadable page appears empty to it, so after an error the caller must discard
/// all that it has produced. `query` must not change the state. An enclosing call returns the error
/// too.
pub fn catch<R>(on_damage: OnDamage, query: impl FnOnce() -> R) -> Result<R, Unreadable> {
    let outer_scope = SCOPE.replace(Some((on_damage, None)));
    let result = query();
    let Some((_, Some(error))) = SCOPE.replace(outer_scope) else { return Ok(result) };
    raise(error.clone());
    Err(error)
}

/// Whether the enclosing `catch` will return an error.
pub fn has_failed() -> bool {
    SCOPE.with_borrow(|scope| matches!(scope, Some((_, Some(_)))))
}

/// Runs the reads of a command's next step in advance. If this returns true, the command must
/// pause, because the repair may need its thread.
pub fn awaits_repair<R>(reads: impl FnOnce() -> R) -> bool {
    scope().is_none() && matches!(catch(OnDamage::Retry, reads), Err(Unreadable::Repairing))
}

/// The argument of the enclosing `catch`, if there is one.
pub(crate) fn scope() -> Option<OnDamage> {
    SCOPE.with_borrow(|scope| Some(scope.as_ref()?.0))
}

pub(crate) fn raise(error: Unreadable) {
    SCOPE.with_borrow_mut(|scope| {
        _ = scope.as_mut().map(|(_, first_error)| first_error.get_or_insert(error))
    });
}
