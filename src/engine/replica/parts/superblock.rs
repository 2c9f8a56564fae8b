//! The replica's view of its superblock.

use quorate_base::{BootCount, Incarnation, Index};
use quorate_wal::message::HardState;

/// Tracks whether the superblock needs to be written, and holds those of its values that belong to
/// no other part. It stays dirty from a change until a write that includes the change begins.
#[derive(Clone, Debug)]
pub struct SuperblockState {
    incarnation: Incarnation,
    boot: BootCount,
    /// The log index of the configuration that the last write of the superblock included.
    config_index: Index,
    saved_config_index: Index,
    is_dirty: bool,
}

impl SuperblockState {
    pub fn recover(hard_state: &HardState) -> SuperblockState {
        SuperblockState {
            incarnation: hard_state.incarnation,
            boot: hard_state.boot,
            config_index: hard_state.config_index,
            saved_config_index: hard_state.config_index,
            is_dirty: false,
        }
    }

    pub fn incarnation(&self) -> Incarnation {
        self.incarnation
    }

    pub fn boot(&self) -> BootCount {
        self.boot
    }

    /// The log index of the configuration that the last completed write included.
    pub fn saved_config_index(&self) -> Index {
        self.saved_config_index
    }

    pub fn is_dirty(&self) -> bool {
        self.is_dirty
    }

    pub fn set_dirty(&mut self) {
        self.is_dirty = true;
    }

    /// Marks the superblock as dirty, unless an earlier write already included the configuration at
    /// `index`.
    pub fn require_config(&mut self, index: Index) {
        self.is_dirty |= index > self.config_index;
    }

    pub fn begin_write(&mut self, hard_state: &HardState) {
        self.is_dirty = false;
        self.config_index = hard_state.config_index;
    }

    pub fn end_write(&mut self, hard_state: &HardState) {
        self.saved_config_index = hard_state.config_index;
    }
}
