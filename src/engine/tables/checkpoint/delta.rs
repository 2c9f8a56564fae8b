//! Transfers a checkpoint between nodes by sending only the changes after a given log index.
//!
//! Leaf boundaries and locations differ between nodes, so a *delta* describes key ranges. An index
//! entry covers the range from its key to the next entry's key, and records the checkpoint in which
//! that range last changed. [`DeltaSender`] sends the leaves of the changed ranges.
//! [`DeltaReceiver`] merges them with the local checkpoint into a new checkpoint. A node without a
//! checkpoint requests the changes after index 0.
//!
//! A delta is sent in *parts*, each a list of whole items. Numbers and lengths are `varint`s.
//!
//! ```text
//! 1 header manifest with only the tables and histories, and their digests
//! 2 keep   key: the receiver keeps its records from this key on, up to the next item's key or the
//!          end of the table
//! 3 leaf   key | entry | canonical form
//! 4 block  history block, as in a manifest | its bytes, unless the receiver has them
//! 5 end
//! ```

mod convert;
mod receive;
mod send;

pub use convert::SnapshotConverter;
pub use receive::{DeltaReceiver, ReceiveStep};
pub use send::DeltaSender;

use super::CorruptionError;
use super::manifest::HistoryBlock;
use crate::varint;

const MALFORMED: CorruptionError = CorruptionError::Malformed("the delta is malformed");

enum Item<'a> {
    Header(&'a [u8]),
    Keep(&'a [u8]),
    Leaf { key: &'a [u8], entry: &'a [u8], bytes: &'a [u8] },
    Block(HistoryBlock, &'a [u8]),
    End,
}

impl<'a> Item<'a> {
    /// Appends the item. The bytes of a leaf or block come last.
    fn encode(&self, out: &mut Vec<u8>) {
        let (kind, fields): (u8, &[&[u8]]) = match self {
            Item::Header(manifest) => (1, &[manifest]),
            Item::Keep(key) => (2, &[key]),
            Item::Leaf { key, entry, bytes } => (3, &[key, entry, bytes]),
            Item::Block(_, bytes) => (4, &[bytes]),
            Item::End => (5, &[]),
        };

        out.push(kind);
        if let Item::Block(block, _) = self {
            block.encode(out);
        }
        for field in fields {
            varint::encode(field.len() as u64, out);
            out.extend_from_slice(field);
        }
    }

    fn decode(input: &mut &'a [u8]) -> Option<Item<'a>> {
        let take_field = |input: &mut &'a [u8]| {
            varint::decode(input).and_then(|len| varint::take_bytes(input, len))
        };
        let key = |input: &mut &'a [u8]| take_field(input).filter(|key| key.len() >= 2);

        Some(match varint::take_array(input)? {
            [1] => Item::Header(take_field(input)?),
            [2] => Item::Keep(key(input)?),
            [3] => Item::Leaf {
                key: key(input)?,
                entry: take_field(input)?,
                bytes: take_field(input)?,
            },
            [4] => Item::Block(HistoryBlock::decode(input)?, take_field(input)?),
            [5] => Item::End,
            _ => return None,
        })
    }
}
