//! A parent's reference to a leaf, which is in memory, in a checkpoint or in a temporary file.

use std::sync::atomic::{AtomicBool, Ordering};

use quorate_base::checksum::hash64;

use super::FIRST_GENERATION;
use super::image::LeafDecoder;
use super::page::{Page, PageView};
use super::spilling::SpilledLeaf;
use crate::access::{OnDamage, PageAccess, ReadError};
use crate::location::{CorruptionError, Location, PartId};
use crate::snapshot::HISTORY_TABLE;

#[derive(Clone)]
pub(super) enum Leaf {
    Resident(ResidentLeaf),
    Evicted(LeafRef),
    Spilled(SpilledLeaf),
}

// `Leaf` must stay small, because a large state has tens of millions of leaves.
const _: () = assert!(size_of::<Leaf>() <= 32);

/// A leaf in memory.
pub(super) struct ResidentLeaf {
    pub page: Page,
    /// The generation in which the leaf was last changed.
    pub generation: u32,
    /// The generation in which the leaf was created or its first key last changed.
    pub first_key_generation: u32,
    /// The CLOCK reference bit. Set if a command or query used the leaf since the last eviction
    /// pass.
    pub is_used: AtomicBool,
    /// Always false. The compiler stores the variant of `Leaf` in the other values of this byte.
    _niche: bool,
}

/// The location and record count of a leaf in a checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeafRef {
    pub location: Location,
    pub records: u32,
}

/// A leaf that has to be read, and its table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeafRequest {
    pub id: PartId,
    pub leaf_ref: LeafRef,
}

/// Leaves that a command or query will need, and that are not in memory.
pub type PrefetchSet = Vec<LeafRequest>;

/// Reads leaves synchronously, for callers that cannot suspend. Any thread may use it.
pub trait LeafReader: Send + Sync {
    /// Reads a byte range of the checkpoint stream with a blocking call. Returns an empty vector on
    /// failure.
    fn read(&self, offset: u64, len: usize) -> Vec<u8>;
    /// Starts the repair of a damaged leaf or history block, or returns its result. `None` means
    /// that the repair has failed, but a peer may have other versions of the records.
    fn repair(
        &self,
        _leaf: LeafRequest,
        _on_damage: OnDamage,
    ) -> Option<Result<Vec<u8>, ReadError>> {
        Some(Err(ReadError::Lost(None)))
    }
    /// Reports that a leaf which a reader needs is damaged and could not be repaired. The node must
    /// restart.
    fn on_fatal_damage(&self, error: &CorruptionError);
}

impl LeafRequest {
    /// Whether `bytes` are the stored form of this leaf or history block.
    pub fn is_intact(&self, bytes: &[u8]) -> bool {
        let location = self.leaf_ref.location;
        if bytes.len() != location.len as usize {
            return false;
        }

        match self.id[1] {
            HISTORY_TABLE => location.verify_checksum(hash64(bytes)).is_ok(),
            _ => LeafDecoder::default().verify(self.leaf_ref, bytes).is_ok(),
        }
    }

    /// Reads and verifies the stored form, and has it repaired if necessary. If the repair has
    /// failed but a peer has other versions of the records, the node restarts to fetch its state.
    pub(crate) fn read<A: PageAccess>(
        self,
        reader: &dyn LeafReader,
        access: A,
    ) -> Result<Vec<u8>, A::Error> {
        let bytes = reader.read(self.offset(), self.leaf_ref.location.len as usize);
        if self.is_intact(&bytes) {
            return Ok(bytes);
        }

        match reader.repair(self, access.on_damage()) {
            Some(Ok(bytes)) => Ok(bytes),
            Some(Err(error)) => Err(access.on_error(error, || self.restart_node(reader))),
            None => self.restart_node(reader),
        }
    }

    fn restart_node(self, reader: &dyn LeafReader) -> ! {
        let error = CorruptionError::Checksum { offset: self.offset() };
        reader.on_fatal_damage(&error);
        panic!("the checkpoint is damaged: {error}");
    }

    /// The leaf's offset in the byte stream that checkpoints append to. This offset identifies the
    /// leaf.
    pub fn offset(&self) -> u64 {
        self.leaf_ref.location.offset
    }
}

impl Clone for ResidentLeaf {
    fn clone(&self) -> ResidentLeaf {
        let is_used = self.is_used.load(Ordering::Relaxed).into();
        ResidentLeaf { page: self.page.clone(), is_used, ..*self }
    }
}

impl Leaf {
    pub fn new(page: Page, generation: u32) -> Leaf {
        Leaf::with_generations(page, generation, generation)
    }

    pub fn with_generations(page: Page, generation: u32, first_key_generation: u32) -> Leaf {
        Leaf::Resident(ResidentLeaf {
            page,
            generation,
            first_key_generation,
            is_used: true.into(),
            _niche: false,
        })
    }

    /// The generation in which the leaf was last changed. An evicted leaf counts as unchanged.
    pub fn generation(&self) -> u32 {
        match self {
            Leaf::Resident(resident) => resident.generation,
            Leaf::Evicted(_) => FIRST_GENERATION,
            Leaf::Spilled(spilled) => spilled.generation,
        }
    }

    #[inline]
    pub fn resident(&self) -> Option<&ResidentLeaf> {
        match self {
            Leaf::Resident(resident) => Some(resident),
            Leaf::Evicted(_) | Leaf::Spilled(_) => None,
        }
    }

    /// The page, or `None` if the leaf is not in memory.
    #[inline]
    pub fn resident_page(&self) -> Option<&Page> {
        self.resident().map(|resident| &resident.page)
    }

    /// The approximate size of the page. Does not read an evicted leaf.
    pub fn size_bytes(&self) -> usize {
        match self {
            Leaf::Resident(resident) => resident.page.len(),
            Leaf::Evicted(leaf_ref) => leaf_ref.location.len as usize,
            Leaf::Spilled(spilled) => spilled.bytes.size_bytes(),
        }
    }

    /// The number of records. Does not read an evicted leaf.
    pub fn record_count(&self) -> usize {
        match self {
            Leaf::Resident(resident) => PageView(&resident.page).count(),
            Leaf::Evicted(leaf_ref) => leaf_ref.records as usize,
            Leaf::Spilled(spilled) => spilled.records as usize,
        }
    }
}
