//! Writes the index of a received checkpoint, and compares it with the sender's tables.

use std::collections::BTreeMap;

use crate::checkpoint::delta::MALFORMED;
use crate::checkpoint::index::{CHUNK_BYTES, Entry, RecordEncoder};
use crate::checkpoint::manifest::Part;
use crate::checkpoint::runs::RunWriter;
use crate::checkpoint::stream::Appender;
use crate::checkpoint::{CorruptionError, Location, PartId, table_of};
use crate::snapshot::HISTORY_TABLE;

/// Writes index entries as one sorted run. The keys ascend strictly, and `totals` covers every
/// entry that was accepted.
#[derive(Default)]
pub struct NewIndex {
    run: RunWriter,
    /// The chunk that is being filled.
    chunk: RecordEncoder,
    last_key: Vec<u8>,
    totals: BTreeMap<PartId, TableTotals>,
}

#[derive(Default, PartialEq, Eq)]
struct TableTotals {
    records: u64,
    /// The sum of the leaves' checksums, which is the low half of the table's digest.
    checksum: u64,
}

impl NewIndex {
    pub fn push(
        &mut self,
        key: &[u8],
        value: &[u8],
        stream: &mut Appender,
    ) -> Result<(), CorruptionError> {
        if key <= &self.last_key[..] {
            return Err(MALFORMED);
        }
        key.clone_into(&mut self.last_key);

        let leaf_ref = Entry::decode_trusted(value).leaf_ref;
        let totals = self.totals.entry(table_of(key)).or_default();
        totals.records += u64::from(leaf_ref.records);
        totals.checksum = totals.checksum.wrapping_add(leaf_ref.location.checksum);

        self.chunk.push(key, value);
        if self.chunk.bytes.len() >= CHUNK_BYTES {
            self.finish_chunk(stream);
        }
        Ok(())
    }

    /// Completes the run, and adds it to `runs`. Further calls do nothing.
    pub fn finish(&mut self, stream: &mut Appender, runs: &mut Vec<Vec<Location>>) {
        self.finish_chunk(stream);
        self.run.finish(stream, runs);
    }

    fn finish_chunk(&mut self, stream: &mut Appender) {
        if !self.chunk.bytes.is_empty() {
            self.run.push(&self.chunk.bytes, stream);
            self.chunk.clear();
        }
    }

    /// Whether the entries add up to exactly the tables among `parts`. Call this only once.
    pub fn matches(&mut self, parts: &[Part]) -> bool {
        let mut tables = parts.iter().filter(|part| part.id[1] != HISTORY_TABLE);
        let are_equal = tables.all(|part| {
            let expected = TableTotals { records: part.count, checksum: part.digest as u64 };
            self.totals.remove(&part.id).unwrap_or_default() == expected
        });
        are_equal && self.totals.is_empty()
    }
}
