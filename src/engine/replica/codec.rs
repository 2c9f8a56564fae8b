//! Encodes the fields of a message as little-endian bytes, and decodes them.

use quorate_base::{Epoch, Index};

use crate::LastEntry;

pub struct Writer<'a>(pub &'a mut Vec<u8>);

impl Writer<'_> {
    pub fn u8(&mut self, value: u8) -> &mut Self {
        self.0.push(value);
        self
    }
    pub fn u32(&mut self, value: u32) -> &mut Self {
        self.0.extend_from_slice(&value.to_le_bytes());
        self
    }
    pub fn u64(&mut self, value: u64) -> &mut Self {
        self.0.extend_from_slice(&value.to_le_bytes());
        self
    }
    pub fn u128(&mut self, value: u128) -> &mut Self {
        self.0.extend_from_slice(&value.to_le_bytes());
        self
    }
    pub fn last_entry(&mut self, last_entry: LastEntry) -> &mut Self {
        self.u64(last_entry.epoch.0).u64(last_entry.index.0)
    }
    pub fn bytes(&mut self, bytes: &[u8]) -> &mut Self {
        self.u32(bytes.len() as u32).0.extend_from_slice(bytes);
        self
    }
    /// Writes a count, followed by each pair of a realm and an id within that realm.
    pub fn ids(&mut self, ids: &[(u8, u64)]) -> &mut Self {
        self.u32(ids.len() as u32);
        for &(realm, id) in ids {
            self.u8(realm).u64(id);
        }
        self
    }
}

pub struct Reader<'a>(pub &'a [u8]);

impl<'a> Reader<'a> {
    pub fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (head, rest) = self.0.split_first_chunk::<N>()?;
        self.0 = rest;
        Some(*head)
    }
    pub fn u8(&mut self) -> Option<u8> {
        self.take::<1>().map(|b| b[0])
    }
    pub fn bool(&mut self) -> Option<bool> {
        self.u8().map(|b| b != 0)
    }
    pub fn u32(&mut self) -> Option<u32> {
        self.take().map(u32::from_le_bytes)
    }
    pub fn u64(&mut self) -> Option<u64> {
        self.take().map(u64::from_le_bytes)
    }
    pub fn u128(&mut self) -> Option<u128> {
        self.take().map(u128::from_le_bytes)
    }
    pub fn index(&mut self) -> Option<Index> {
        self.u64().map(Index)
    }
    pub fn epoch(&mut self) -> Option<Epoch> {
        self.u64().map(Epoch)
    }
    pub fn last_entry(&mut self) -> Option<LastEntry> {
        Some(LastEntry { epoch: self.epoch()?, index: self.index()? })
    }
    pub fn bytes(&mut self) -> Option<Vec<u8>> {
        let len = self.u32()? as usize;
        let (head, rest) = self.0.split_at_checked(len)?;
        self.0 = rest;
        Some(head.to_vec())
    }
    /// Reads the pairs that `Writer::ids` writes. Each pair takes nine bytes.
    pub fn ids(&mut self) -> Option<Vec<(u8, u64)>> {
        let count = self.u32()? as usize;
        if count > self.0.len() / 9 {
            return None;
        }
        (0..count).map(|_| Some((self.u8()?, self.u64()?))).collect()
    }
}
