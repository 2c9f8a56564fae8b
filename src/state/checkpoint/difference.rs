//! Brings a peer's checkpoint to this node, by sending only what has changed after some log index.
//!
//! Leaves have different borders and homes on each node, so a *difference* speaks of key ranges. An entry of the index stands for
//! the range from its key to the next entry's, and knows by which checkpoint that range had its last change. [`Giving`] sends
//! the leaves of the ranges that have changed. [`Receiving`] joins them with its own checkpoint into a new one. A node without a
//! checkpoint asks for the changes after index 0.
//!
//! A difference is cut into *parts*, each a list of whole items. Numbers and lengths are `varint`s.
//!
//! ```text
//! 1 head   manifest with only the tables and trails, and their digests
//! 2 keep   key: the receiver keeps its records from this key on, up to the next item's key or the end of the table
//! 3 leaf   key | entry | canonical form
//! 4 block  a trail's block, as in a manifest | its bytes, unless the receiver has them
//! 5 end
//! ```

mod convert;
mod give;
mod receive;

pub use convert::Converting;
pub use give::Giving;
pub use receive::{Receipt, Receiving};

use super::Damaged;
use super::manifest::TrailBlock;
use crate::varint;

const MALFORMED: Damaged = Damaged::Shape("the difference is malformed");

enum Item<'a> {
    Head(&'a [u8]),
    Keep(&'a [u8]),
    Leaf { key: &'a [u8], entry: &'a [u8], bytes: &'a [u8] },
    Block(TrailBlock, &'a [u8]),
    End,
}

impl<'a> Item<'a> {
    /// Appends the item. The bytes of a leaf or block come last.
    fn write(&self, out: &mut Vec<u8>) {
        let (kind, fields): (u8, &[&[u8]]) = match self {
            Item::Head(manifest) => (1, &[manifest]),
            Item::Keep(key) => (2, &[key]),
            Item::Leaf { key, entry, bytes } => (3, &[key, entry, bytes]),
            Item::Block(_, bytes) => (4, &[bytes]),
            Item::End => (5, &[]),
        };
        out.push(kind);
        if let Item::Block(block, _) = self {
            block.write(out);
        }
        for field in fields {
            varint::write(field.len() as u64, out);
            out.extend_from_slice(field);
        }
    }

    fn take(input: &mut &'a [u8]) -> Option<Item<'a>> {
        let field = |input: &mut &'a [u8]| varint::take(input).and_then(|len| varint::bytes(input, len));
        let key = |input: &mut &'a [u8]| field(input).filter(|key| key.len() >= 2);
        Some(match varint::array(input)? {
            [1] => Item::Head(field(input)?),
            [2] => Item::Keep(key(input)?),
            [3] => Item::Leaf { key: key(input)?, entry: field(input)?, bytes: field(input)? },
            [4] => Item::Block(TrailBlock::take(input)?, field(input)?),
            [5] => Item::End,
            _ => return None,
        })
    }
}
