//! Reads nodes from the realm's tables, or from a view of them.

use quorate_api::{Meter, Rate};
use quorate_tables::access::{Access, AlwaysOk, Required};
use quorate_tables::{StoredValue, Table};

use super::ops::{self, Node};

/// An etcd error code and its cause: a path or a failed comparison.
pub(super) type OpError = (u16, Vec<u8>);

/// Set in the first byte of a record whose value is in the value table.
const IS_LARGE: u8 = 0x80;

/// A node as its record holds it.
#[derive(Clone, Copy)]
pub(super) struct StoredNode<'a> {
    /// The node without its value.
    pub node: Node<'static>,
    pub value: StoredValue<'a>,
}

impl<'a> StoredNode<'a> {
    const ROOT: StoredNode<'static> =
        StoredNode { node: Node::ROOT, value: StoredValue::Inline(&[]) };

    pub fn decode(record: &'a [u8]) -> Option<StoredNode<'a>> {
        let (header, value) = record.split_first_chunk::<{ Node::HEADER_BYTES }>()?;
        let value = StoredValue::decode(value, header[0] & IS_LARGE != 0)?;

        let mut header = *header;
        header[0] &= !IS_LARGE;
        Some(StoredNode { node: Node::decode(&header)?.with_value(&[]), value })
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut record = Vec::new();
        self.node.encode(&mut record);
        self.value.append_to(&mut record);

        if self.value.large().is_some() {
            record[0] |= IS_LARGE;
        }
        record
    }
}

/// The node table and its value table.
#[derive(Clone, Copy)]
pub(super) struct Nodes<'a> {
    pub records: &'a Table,
    pub values: &'a Table,
}

impl<'a> Nodes<'a> {
    pub fn get(self, key: &[u8], meter: &Meter) -> Option<StoredNode<'a>> {
        StoredNode::decode(self.records.get(key, meter)?)
    }

    /// Finds the node at a path. The error reports the first path prefix that is missing or is not
    /// a directory.
    pub fn find(self, path: &[u8], meter: &Meter) -> Result<StoredNode<'a>, OpError> {
        if path.is_empty() {
            return Ok(StoredNode::ROOT);
        }
        if let Some(stored) = self.get(&path_to_key(path, meter), meter) {
            return Ok(stored);
        }

        for prefix in path_prefixes(path) {
            match self.get(&path_to_key(prefix, meter), meter) {
                None => return Err((ops::code::NOT_FOUND, prefix.to_vec())),
                Some(stored) if !stored.node.is_dir() => {
                    return Err((ops::code::NOT_A_DIRECTORY, prefix.to_vec()));
                }
                Some(_) => {}
            }
        }
        Err((ops::code::NOT_FOUND, path.to_vec()))
    }

    /// Returns the node at `key` with its value.
    pub fn try_load<A: Access>(
        self,
        key: &[u8],
        stored: StoredNode<'a>,
        access: A,
    ) -> Result<Node<'a>, A::Error> {
        Ok(stored.node.with_value(self.values.as_paged().load_value(key, stored.value, access)?))
    }

    /// Like `try_load`, for a command.
    pub fn load(self, key: &[u8], stored: StoredNode<'a>, access: Required<'_>) -> Node<'a> {
        self.try_load(key, stored, access).always_ok()
    }
}

/// Converts a path to its key in the node table.
pub(super) fn path_to_key(path: &[u8], meter: &Meter) -> Vec<u8> {
    meter.charge_each(Rate::STORE, path.len());
    path.iter().map(|byte| if *byte == b'/' { 0 } else { *byte }).chain([0]).collect()
}

/// The inverse of `path_to_key`.
pub(super) fn key_to_path(key: &[u8], meter: &Meter) -> Vec<u8> {
    meter.charge_each(Rate::STORE, key.len());
    let path = key.strip_suffix(&[0]).unwrap_or(key);
    path.iter().map(|byte| if *byte == 0 { b'/' } else { *byte }).collect()
}

/// The ancestors of a path from the top down, and then the path itself.
pub(super) fn path_prefixes(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    let slashes = (1..path.len()).filter(|index| path[*index] == b'/');
    slashes.chain([path.len()]).map(|end| &path[..end])
}
