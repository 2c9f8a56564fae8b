//! Encodes the fields of a message as little-endian bytes, and decodes them.

use quorate_base::{Chain, Epoch, Index, Membership, Nanos, NodeId};
use quorate_wal::message::Base;

use crate::leader_change::{ChangeReason, LeaderChange};
use crate::report::{LastEntry, LogReport, SlotReport};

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

    pub fn log_report(&mut self, report: &LogReport) -> &mut Self {
        self.last_entry(report.last_entry).u64(report.first_unknown.map_or(0, |index| index.0));
        self.u8(report.is_torn as u8).u8(report.is_stateless as u8);
        match report.slot {
            Some((index, slot_report)) => self.u64(index.0).u8(slot_report as u8),
            None => self,
        }
    }

    /// Writes the id 0 for `None`.
    pub fn leader_change(&mut self, change: Option<LeaderChange>) -> &mut Self {
        match change {
            Some(change) => self.u8(change.previous_leader.0).u8(change.reason as u8),
            None => self.u8(0).u8(0),
        }
    }

    pub fn base(&mut self, base: &Base) -> &mut Self {
        self.u64(base.index.0).u64(base.epoch.0).u128(base.chain.0).u64(base.ticks.0)
    }

    pub fn membership(&mut self, config: &Membership) -> &mut Self {
        config.encode(self.0);
        self
    }

    pub fn bytes(&mut self, bytes: &[u8]) -> &mut Self {
        self.u32(bytes.len() as u32);
        self.0.extend_from_slice(bytes);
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

    pub fn nanos(&mut self) -> Option<Nanos> {
        self.u64().map(Nanos)
    }

    pub fn leader_change(&mut self) -> Option<LeaderChange> {
        let [id, reason] = self.take()?;
        let reason = ChangeReason::from_byte(reason);
        (id > 0).then_some(LeaderChange { previous_leader: NodeId(id), reason })
    }

    pub fn last_entry(&mut self) -> Option<LastEntry> {
        Some(LastEntry { epoch: self.epoch()?, index: self.index()? })
    }

    pub fn log_report(&mut self) -> Option<LogReport> {
        Some(LogReport {
            last_entry: self.last_entry()?,
            first_unknown: Some(self.index()?).filter(|index| index.0 > 0),
            is_torn: self.bool()?,
            is_stateless: self.bool()?,
            slot: self.index().zip(self.u8().and_then(SlotReport::from_byte)),
        })
    }

    pub fn base(&mut self) -> Option<Base> {
        Some(Base {
            index: self.index()?,
            epoch: self.epoch()?,
            chain: Chain(self.u128()?),
            ticks: Nanos(self.u64()?),
        })
    }

    pub fn membership(&mut self) -> Option<Membership> {
        Membership::decode(&mut self.0)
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
