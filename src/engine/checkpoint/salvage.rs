//! Opens what is readable of a damaged checkpoint, with blocking calls. The leaves of large tables
//! stay on disk.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_api::{Machine, Realms};
use quorate_base::PAGE;
use quorate_base::ports::PageReader;
use quorate_tables::checkpoint::{
    CheckpointOpener, CorruptionError, IndexScan, IndexedLeaf, LeafMode, LeafReader, ReadRequest,
    ReadTask,
};
use quorate_tables::loss::LostRange;
use quorate_wal::message::Base;
use quorate_wal::pages::Root;

use crate::loader::{build_state, open};
use crate::{LoadError, read_blocking};

const RESIDENT_HISTORY_BYTES: u64 = 64 << 20;

pub struct Salvaged {
    /// The state. The caller must drop `lost_ranges` before it reads any record.
    pub machine: Machine,
    pub lost_ranges: Vec<LostRange>,
}

/// Returns zeros for the sectors that the disk cannot read, so that the other leaves of a read
/// survive.
struct LenientReader {
    root: Arc<Root>,
    pages: Arc<dyn PageReader>,
    /// The leaves of which the index has a copy, keyed by offset.
    copies: BTreeMap<u64, Vec<u8>>,
}

impl LeafReader for LenientReader {
    fn read(&self, offset: u64, len: usize) -> Vec<u8> {
        let mut bytes = read_blocking(&self.root, offset, len, |file, offset, buf| {
            if self.pages.read(file, offset, buf).is_err() {
                for (page, offset) in buf.chunks_mut(PAGE).zip((offset..).step_by(PAGE)) {
                    _ = self.pages.read(file, offset, page);
                }
            }
            Ok(())
        });

        for (start, copy) in self.copies.range(offset..offset + bytes.len() as u64) {
            let target = &mut bytes[(start - offset) as usize..];
            let len = target.len().min(copy.len());
            target[..len].copy_from_slice(&copy[..len]);
        }
        bytes
    }

    fn on_fatal_damage(&self, _: &CorruptionError) {}
}

impl LenientReader {
    fn complete(
        &self,
        task: &mut impl ReadTask,
        request: ReadRequest,
    ) -> Result<(), CorruptionError> {
        let mut try_read =
            |request: ReadRequest| task.on_read(&request, &self.read(request.offset, request.len));
        try_read(request).or_else(|_| try_read(request.second_copy().unwrap_or(request)))
    }

    fn scan(&self, mut visit: impl FnMut(&IndexedLeaf, &[u8])) -> Result<(), CorruptionError> {
        let mut scan = IndexScan::new(&self.root.manifest)?;
        while !scan.step(&mut visit)? {
            while let Some(request) = scan.next_read() {
                self.complete(&mut scan, request)?;
            }
        }
        Ok(())
    }

    /// Runs an opener to its end. It notes each damaged leaf and history block as lost.
    fn open(&self) -> Result<CheckpointOpener, CorruptionError> {
        let mut opener = open(&self.root, LeafMode::Verify)?;
        opener.history_bytes_max = Some(RESIDENT_HISTORY_BYTES);

        loop {
            while let Some(request) = opener.next_read() {
                while let Err(error) = self.complete(&mut opener, request) {
                    let CorruptionError::Checksum { offset } = error else { return Err(error) };
                    if !opener.lost_offsets.insert(offset) {
                        return Err(error);
                    }
                }
            }

            if !opener.has_work() {
                return Ok(opener);
            }
            opener.step()?;
        }
    }
}

/// Fails if both copies of the index are damaged, or a large table that cannot be evicted.
pub fn load(
    realms: &Realms,
    base: Base,
    root: Arc<Root>,
    pages: Arc<dyn PageReader>,
) -> Result<Salvaged, LoadError> {
    let reader = LenientReader { root, pages, copies: BTreeMap::new() };
    let mut copies = BTreeMap::new();
    reader.scan(|leaf, summaries| {
        copies.extend(leaf.rebuild(summaries).map(|bytes| (leaf.offset(), bytes)))
    })?;
    let reader = Arc::new(LenientReader { copies, ..reader });

    let opener = reader.open()?;
    let mut leaves = Vec::new();
    reader.scan(|leaf, _| {
        leaves.extend(opener.lost_offsets.contains(&leaf.offset()).then(|| leaf.clone()))
    })?;
    let (state, _) = build_state(realms, base, opener, Some(reader))?;

    let machine = state.machine;
    let lost_ranges = leaves
        .iter()
        .filter_map(|leaf| machine.lost_range(leaf))
        .chain(machine.lost_history())
        .collect();
    Ok(Salvaged { machine, lost_ranges })
}
