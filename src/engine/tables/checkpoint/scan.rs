//! Lists the leaves and history blocks of a checkpoint on disk, without opening it.

use super::index::{Entry, MALFORMED};
use super::manifest::{HistoryBlock, Manifest};
use super::runs::{MergeStep, READ_AHEAD, RunMerger};
use super::{CorruptionError, IndexedLeaf, ReadRequest, ReadTag, ReadTask};

const ENTRIES_PER_STEP: usize = 1024;

pub struct IndexScan {
    blocks: Vec<HistoryBlock>,
    runs: RunMerger,
    is_waiting_for_read: bool,
}

impl IndexScan {
    pub fn new(manifest: &[u8]) -> Result<IndexScan, CorruptionError> {
        let Manifest { blocks, runs, .. } = Manifest::decode(manifest)?;
        Ok(IndexScan { blocks, runs: RunMerger::new(&runs), is_waiting_for_read: false })
    }

    pub fn has_work(&self) -> bool {
        !self.is_waiting_for_read
    }

    /// Visits the next entries, each with its summaries. The leaves come in key order. Returns true
    /// at the end.
    pub fn step(
        &mut self,
        mut visit: impl FnMut(&IndexedLeaf, &[u8]),
    ) -> Result<bool, CorruptionError> {
        let mut key = Vec::new();
        for _ in 0..ENTRIES_PER_STEP {
            if let Some(block) = self.blocks.pop() {
                visit(&block.as_leaf(), &[]);
                continue;
            }

            match self.runs.advance()? {
                MergeStep::End => return Ok(true),
                MergeStep::Wait => {
                    self.is_waiting_for_read = true;
                    break;
                }
                MergeStep::Entry => {}
            }

            let (index_key, value) = self.runs.entry();
            index_key.clone_into(&mut key);
            let entry = Entry::decode(value).filter(|_| key.len() >= 2).ok_or(MALFORMED)?;

            let leaf = IndexedLeaf { key, leaf_ref: entry.leaf_ref };
            visit(&leaf, entry.summaries);
            key = leaf.key;
        }
        Ok(false)
    }
}

impl ReadTask for IndexScan {
    fn next_read(&mut self) -> Option<ReadRequest> {
        self.runs.next_read(READ_AHEAD)
    }

    fn on_read(&mut self, read: &ReadRequest, bytes: &[u8]) -> Result<(), CorruptionError> {
        let ReadTag::IndexChunk(run, index) = read.tag else {
            unreachable!("the scan reads only the index")
        };
        self.runs.on_read(run, index, bytes).map(|()| self.is_waiting_for_read = false)
    }
}
