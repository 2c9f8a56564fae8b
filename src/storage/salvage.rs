//! Opens what is readable of a damaged checkpoint, with blocking calls. The leaves of large tables stay on disk.

use std::sync::Arc;

use quorate_base::PAGE;
use quorate_base::ports::PageReader;
use quorate_journal::message::Base;
use quorate_journal::pages::Root;
use quorate_realms::Machine;
use quorate_state::checkpoint::{CorruptionError, IndexScan, IndexedLeaf, LeafMode, LeafReader, ReadRequest, ReadTask};
use quorate_state::loss::LostRange;

use crate::loader::{build_state, open};
use crate::{LoadError, read_blocking};

const RESIDENT_HISTORY_BYTES: u64 = 64 << 20;

pub struct Salvaged {
    /// The state. The caller must drop `lost_ranges` before it reads any record.
    pub machine: Machine,
    pub lost_ranges: Vec<LostRange>,
    /// Whether the old versions of all keys are missing.
    pub has_lost_history: bool,
}

/// Returns zeros for the sectors that the disk cannot read, so that the other leaves of a read survive.
struct LenientReader {
    root: Arc<Root>,
    pages: Arc<dyn PageReader>,
}

impl LeafReader for LenientReader {
    fn read(&self, offset: u64, len: usize) -> Vec<u8> {
        read_blocking(&self.root, offset, len, |file, offset, buf| {
            if self.pages.read(file, offset, buf).is_err() {
                buf.chunks_mut(PAGE)
                    .zip((offset..).step_by(PAGE))
                    .for_each(|(page, offset)| _ = self.pages.read(file, offset, page));
            }
            Ok(())
        })
    }

    fn on_fatal_damage(&self, _: &CorruptionError) {}
}

impl LenientReader {
    fn complete(&self, task: &mut impl ReadTask, request: ReadRequest) -> Result<(), CorruptionError> {
        let mut try_read = |request: ReadRequest| task.on_read(&request, &self.read(request.offset, request.len));
        try_read(request).or_else(|_| try_read(request.second_copy().unwrap_or(request)))
    }

    fn find_leaves(&self, is_wanted: impl Fn(u64) -> bool) -> Result<Vec<IndexedLeaf>, CorruptionError> {
        let (mut scan, mut leaves) = (IndexScan::new(&self.root.manifest)?, Vec::new());
        while !scan.step(|leaf| leaves.extend(is_wanted(leaf.offset()).then(|| leaf.clone())))? {
            while let Some(request) = scan.next_read() {
                self.complete(&mut scan, request)?;
            }
        }
        Ok(leaves)
    }
}

/// Fails if both copies of the index are damaged, or a table that cannot be evicted.
pub fn load(base: Base, root: Arc<Root>, pages: Arc<dyn PageReader>) -> Result<Salvaged, LoadError> {
    let reader = Arc::new(LenientReader { root, pages });
    try_load(base, &reader, false).or_else(|_| try_load(base, &reader, true))
}

fn try_load(base: Base, reader: &Arc<LenientReader>, has_lost_history: bool) -> Result<Salvaged, LoadError> {
    let mut opener = open(&reader.root, LeafMode::Verify)?;
    opener.history_bytes_max = Some(RESIDENT_HISTORY_BYTES);
    if has_lost_history {
        opener.omit_histories();
    }
    loop {
        while let Some(request) = opener.next_read() {
            while let Err(error) = reader.complete(&mut opener, request) {
                if !matches!(error, CorruptionError::Checksum { offset } if opener.lost_offsets.insert(offset)) {
                    return Err(error.into());
                }
            }
        }
        if !opener.has_work() {
            break;
        }
        opener.step()?;
    }
    let leaves = reader.find_leaves(|offset| opener.lost_offsets.contains(&offset))?;
    let install = if has_lost_history { Machine::install_without_history } else { Machine::install };
    let machine = build_state(base, opener, Some(reader.clone()), install)?.0.machine;
    let lost_ranges = leaves.iter().filter_map(|leaf| machine.lost_range(leaf)).collect();
    Ok(Salvaged { machine, lost_ranges, has_lost_history })
}
