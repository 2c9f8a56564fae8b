//! Stores each ACL once, with the number of znodes that use it.
//!
//! A command sums its changes to these numbers, and writes them at its end. It thus rewrites an
//! ACL only once, even if it creates or deletes thousands of znodes with that ACL.

use std::collections::BTreeMap;
use std::ops::Bound;

use quorate_api::{Meter, Rate};
use quorate_tables::access::AlwaysOk;
use quorate_tables::{Key, Table};

use super::Store;
use super::index_size::IndexSize;
use super::table::ACLS;
use crate::realm::acl;

/// The id of the built-in open ACL, which nearly every znode uses. The built-in ACLs have no entry
/// in the ACL table.
pub const OPEN_ACL: u32 = 0;
pub const READ_ONLY_ACL: u32 = 1;
const FIRST_CUSTOM_ACL: u32 = 2;

/// The size of the reference count at the start of an ACL's record.
const COUNT_BYTES: usize = 8;

#[derive(Default)]
pub(super) struct AclIndex {
    ids: BTreeMap<Vec<u8>, u32>,
    /// The size of the keys of `ids`.
    pub size: IndexSize,
    /// By how much the current command changes the reference count of each ACL that it has used.
    reference_changes: BTreeMap<u32, i64>,
}

impl AclIndex {
    pub fn from_table(table: &mut Table, meter: &Meter) -> Result<AclIndex, &'static str> {
        let access = table.required(meter);
        let mut index = AclIndex::default();
        for (key, record) in table.ascend(Bound::Unbounded, access).always_ok() {
            if key.len() != 4 || record.len() < COUNT_BYTES + 4 {
                return Err("an access list's record is short");
            }
            index.ids.insert(record[COUNT_BYTES..].to_vec(), decode_acl_id(&key));
            index.size.add(record.len() - COUNT_BYTES, meter);
        }
        Ok(index)
    }

    /// Keeps the ids, so that the end of the command removes the ACLs that it has added.
    pub fn discard_references(&mut self) {
        self.reference_changes.values_mut().for_each(|change| *change = 0);
    }
}

impl Store {
    #[inline]
    pub fn acl(&self, acl_id: u32, meter: &Meter) -> &[u8] {
        match acl_id {
            OPEN_ACL => acl::OPEN,
            READ_ONLY_ACL => acl::READ_ONLY,
            _ => &self.acl_record(acl_id, meter)[COUNT_BYTES..],
        }
    }

    fn acl_record(&self, acl_id: u32, meter: &Meter) -> &[u8] {
        self.tables[ACLS].get(&acl_id.to_be_bytes(), meter).expect("a znode's ACL is in the table")
    }

    /// Finds or allocates the id of an ACL. A new ACL has no references until a znode is written
    /// with it.
    pub fn intern_acl(&mut self, acl: &[u8], meter: &Meter) -> u32 {
        if acl == acl::OPEN {
            return OPEN_ACL;
        }
        if acl == acl::READ_ONLY {
            return READ_ONLY_ACL;
        }

        meter.charge(Rate::RECORD.cost(1) + Rate::STORE.cost(acl.len()));
        if let Some(&acl_id) = self.acls.ids.get(acl) {
            return acl_id;
        }

        let acl_id = self.next_acl_id(meter);
        self.tables[ACLS].put(&acl_id.to_be_bytes(), &[&[0; COUNT_BYTES], acl].concat(), meter);
        self.acls.ids.insert(acl.to_vec(), acl_id);
        self.acls.size.add(acl.len(), meter);
        self.acls.reference_changes.insert(acl_id, 0);
        acl_id
    }

    /// Returns an unused ACL id: the one after the highest id in use, or the lowest free id if the
    /// highest is `u32::MAX`.
    fn next_acl_id(&mut self, meter: &Meter) -> u32 {
        let access = self.required(meter);
        let acls = &self.tables[ACLS];
        let Some((last_key, _)) = acls.descend(Bound::Unbounded, access).always_ok().next() else {
            return FIRST_CUSTOM_ACL;
        };

        decode_acl_id(&last_key).checked_add(1).unwrap_or_else(|| {
            (FIRST_CUSTOM_ACL..u32::MAX)
                .find(|acl_id| !acls.contains(&acl_id.to_be_bytes(), meter))
                .expect("fewer than four billion ACLs fit into a table")
        })
    }

    #[inline]
    pub(super) fn count_acl_reference(&mut self, acl_id: u32, change: i64, meter: &Meter) {
        if acl_id < FIRST_CUSTOM_ACL {
            return;
        }

        if self.buffer.is_open() {
            self.work.copies += self.acl_record(acl_id, meter).len() as u64;
        }
        *self.acls.reference_changes.entry(acl_id).or_default() += change;
    }

    /// Writes the reference counts that the command has changed, and removes the unused ACLs.
    /// Returns false if that needs another turn.
    #[inline]
    pub fn write_acl_references(&mut self, meter: &Meter) -> bool {
        while let Some((acl_id, change)) = self.acls.reference_changes.pop_first() {
            self.write_acl_count(acl_id, change, meter);
            if meter.should_yield() {
                break;
            }
        }
        self.acls.reference_changes.is_empty()
    }

    fn write_acl_count(&mut self, acl_id: u32, change: i64, meter: &Meter) {
        let key = acl_id.to_be_bytes();
        let mut record = self.acl_record(acl_id, meter).to_vec();
        let (count_field, acl) = record.split_first_chunk_mut().expect("a record has a count");
        let count = u64::from_le_bytes(*count_field).checked_add_signed(change);
        let count = count.expect("an ACL has a reference for each of its znodes");

        if count == 0 {
            self.acls.ids.remove(&*acl);
            self.acls.size.remove(acl.len(), meter);
            self.tables[ACLS].remove(&key, meter);
        } else if change != 0 {
            *count_field = count.to_le_bytes();
            self.tables[ACLS].put(&key, &record, meter);
        }
    }
}

fn decode_acl_id(key: &Key<'_>) -> u32 {
    u32::from_be_bytes(key.to_vec().try_into().expect("an ACL id has four bytes"))
}
