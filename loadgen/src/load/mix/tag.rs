//! The tags by which a thread recognizes the responses to its requests.

const INDEX_BITS: u32 = 28;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tag {
    /// The measured operation of this client.
    Operation(usize),
    /// A renewal of this client's lease that no operation has asked for.
    Renewal(usize),
    /// The grant of the shared lease with this index.
    SharedLease(usize),
    /// This request of a batch before or after the measurement.
    Batch(usize),
    /// A request whose response does not matter.
    Ignored,
}

impl From<Tag> for u32 {
    /// The result is a positive `i32`, because ZooKeeper reserves the other request ids.
    fn from(tag: Tag) -> u32 {
        let (kind, index) = match tag {
            Tag::Operation(index) => (1, index),
            Tag::Renewal(index) => (2, index),
            Tag::SharedLease(index) => (3, index),
            Tag::Batch(index) => (4, index),
            Tag::Ignored => (5, 0),
        };
        kind << INDEX_BITS | index as u32
    }
}

impl From<u32> for Tag {
    fn from(number: u32) -> Tag {
        let index = (number & ((1 << INDEX_BITS) - 1)) as usize;
        match number >> INDEX_BITS {
            1 => Tag::Operation(index),
            2 => Tag::Renewal(index),
            3 => Tag::SharedLease(index),
            4 => Tag::Batch(index),
            _ => Tag::Ignored,
        }
    }
}
