//! The length-checked key type that every write to a table requires.

use super::{KEY_MAX, STORED_KEY_MAX};

/// A key that a table can store. Arrays convert to it directly, because the compiler checks their
/// length.
#[derive(Clone, Copy, Debug)]
pub struct TableKey<'a>(pub(super) &'a [u8]);

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a name or key is too long: it needs {0} bytes, and the limit is {KEY_MAX}")]
pub struct KeyTooLong(usize);

impl<'a> TableKey<'a> {
    #[inline]
    pub fn new(key: &'a [u8]) -> Result<TableKey<'a>, KeyTooLong> {
        if key.len() > KEY_MAX { Err(KeyTooLong(key.len())) } else { Ok(TableKey(key)) }
    }

    /// Wraps a key of the checkpoint index, which is a two-byte table id followed by a key of that
    /// table.
    pub(crate) fn for_index(key: &'a [u8]) -> TableKey<'a> {
        assert!(key.len() <= STORED_KEY_MAX, "a table holds a key of {} bytes", key.len());
        TableKey(key)
    }
}

impl<'a, const N: usize> From<&'a [u8; N]> for TableKey<'a> {
    fn from(key: &'a [u8; N]) -> TableKey<'a> {
        const { assert!(N <= KEY_MAX) };
        TableKey(key)
    }
}
