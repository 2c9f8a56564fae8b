//! Streams the records of a trace to the copies of one thread.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, sync_channel};
use std::thread;

use anyhow::{Context, Result};
use loadgen_trace::Record;

use crate::plan::replay::{open_trace, read_error};

/// The number of blocks that are decoded in advance.
const BLOCKS_AHEAD: usize = 4;

/// Holds the records between the last copy and the first. Another thread reads and decodes the file,
/// so that no send is late for that.
pub struct Feed {
    blocks: Receiver<Result<Vec<Arc<Record>>>>,
    records: VecDeque<Arc<Record>>,
    /// The position in the trace of the first of `records`.
    first_position: usize,
}

impl Feed {
    pub fn open(path: &Path) -> Result<Feed> {
        let mut reader = open_trace(path)?;
        let context = read_error(path);
        let (sender, blocks) = sync_channel(BLOCKS_AHEAD);

        thread::spawn(move || {
            while let Some(block) = reader.next_block().transpose() {
                let block = block.map(|records| records.into_iter().map(Arc::new).collect());
                let has_failed = block.is_err();
                if sender.send(block.context(context.clone())).is_err() || has_failed {
                    return;
                }
            }
        });
        Ok(Feed { blocks, records: VecDeque::new(), first_position: 0 })
    }

    /// The caller must not read past `Event::End`.
    pub fn get(&mut self, position: usize) -> Result<&Arc<Record>> {
        while position >= self.first_position + self.records.len() {
            self.records.extend(self.blocks.recv().context("the trace has ended early")??);
        }
        Ok(&self.records[position - self.first_position])
    }

    pub fn discard_before(&mut self, position: usize) {
        let count = self.records.len().min(position.saturating_sub(self.first_position));
        self.records.drain(..count);
        self.first_position += count;
    }
}
