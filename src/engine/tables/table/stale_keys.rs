//! The keys that were the first key of a leaf when a generation began, but no longer are. The
//! checkpoint's index must drop their entries.
//!
//! One command can delete most long keys of a state. The index keeps its copy of them until the next
//! checkpoint, and the memory quota allows for no second one. So this list can spill.

use std::borrow::Cow;
use std::sync::Arc;

use quorate_base::ports::TempFile;

use super::changes::KeyList;
use super::page::Key;
use crate::spill::{FirstKey, Region, SpillBlocked, SpilledBytes};

/// A chunk is full once its keys have this many bytes. Tests spill small tables.
const CHUNK_BYTES: usize = if cfg!(test) { 1 << 10 } else { 64 << 10 };

#[derive(Default)]
pub(crate) struct StaleKeys {
    /// The spilled chunks come first.
    full_chunks: Vec<StaleChunk>,
    spilled_count: usize,
    last_chunk: KeyList,
    len: usize,
}

/// Some of the stale keys of a table.
pub(crate) struct StaleChunk {
    /// Only has the lengths of the keys if they are `spilled`.
    keys: KeyList,
    spilled: Option<SpilledBytes>,
}

impl StaleChunk {
    fn new(mut keys: KeyList) -> StaleChunk {
        keys.bytes.shrink_to_fit();
        StaleChunk { keys, spilled: None }
    }

    /// Reads spilled keys with a blocking call.
    pub fn read(&self) -> Cow<'_, KeyList> {
        match &self.spilled {
            None => Cow::Borrowed(&self.keys),
            Some(spilled) => {
                Cow::Owned(KeyList { bytes: spilled.read(), ends: self.keys.ends.clone() })
            }
        }
    }
}

impl StaleKeys {
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn push(&mut self, key: Key<'_>) {
        self.last_chunk.push(&[], key);
        self.len += 1;

        if self.last_chunk.size_bytes() >= CHUNK_BYTES {
            self.full_chunks.push(StaleChunk::new(std::mem::take(&mut self.last_chunk)));
        }
    }

    /// Keeps the first `len` keys. Reads at most one spilled chunk.
    pub fn truncate(&mut self, len: usize) {
        let mut full_len = self.len - self.last_chunk.len();
        while len < full_len {
            let chunk = self.full_chunks.pop().expect("the chunks have `full_len` keys");
            full_len -= chunk.keys.len();
            if full_len <= len {
                self.last_chunk = chunk.read().into_owned();
            }
        }

        self.last_chunk.truncate(len - full_len);
        self.len = full_len + self.last_chunk.len();
        self.spilled_count = self.spilled_count.min(self.full_chunks.len());
    }

    /// Moves one full chunk to `file`, and returns its size. Returns `None` if none is in memory.
    pub fn spill_chunk(&mut self, file: &Arc<dyn TempFile>) -> Result<Option<usize>, SpillBlocked> {
        let Some(chunk) = self.full_chunks.get_mut(self.spilled_count) else { return Ok(None) };
        let region = Region::append(file, &chunk.keys.bytes, true)?;

        let bytes = std::mem::take(&mut chunk.keys.bytes);
        chunk.spilled = Some(SpilledBytes::new(region, 0, &bytes, FirstKey::InMemory([].into())));
        self.spilled_count += 1;
        Ok(Some(bytes.len()))
    }

    pub fn into_chunks(self) -> impl Iterator<Item = StaleChunk> {
        self.full_chunks.into_iter().chain([StaleChunk::new(self.last_chunk)])
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    #[test]
    fn a_rollback_can_end_in_any_chunk() {
        let file: Arc<dyn TempFile> = Arc::new(Mutex::new(Vec::new()));
        let key = |number: usize| format!("{number:300}").into_bytes();

        for kept_count in 0..=22 {
            let mut keys = StaleKeys::default();
            (0..22).for_each(|number| keys.push(Key::from_slice(&key(number))));
            (0..3).for_each(|_| assert_eq!(keys.spill_chunk(&file), Ok(Some(1200))));

            keys.truncate(kept_count);
            (100..110).for_each(|number| keys.push(Key::from_slice(&key(number))));
            while keys.spill_chunk(&file).unwrap().is_some() {}
            assert!(keys.full_chunks.iter().all(|chunk| chunk.keys.bytes.is_empty()));
            assert_eq!(keys.len(), kept_count + 10);

            let read = |chunk: StaleChunk| Vec::from_iter(chunk.read().iter().map(<[u8]>::to_vec));
            let expected = (0..kept_count).chain(100..110).map(key);
            assert!(keys.into_chunks().flat_map(read).eq(expected));
        }
    }
}
