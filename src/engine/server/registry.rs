//! What a program adds to the engine: its protocols, and the code that they need around a node.

use std::path::Path;
use std::sync::Arc;

use quorate_api::door::Host;
use quorate_api::{ProtocolConfigs, Protocols};
use quorate_checkpoint::volume::VolumeStats;
use quorate_runtime::LoopWaker;

use crate::admin::Extensions;

/// The protocols of a program, and their hooks. All members of a cluster need the same protocols.
#[derive(Clone, Debug, Default)]
pub struct Registry {
    pub protocols: Protocols,
    /// The names of the subdirectories in which other servers keep their data. A node creates files
    /// of these names, so that those servers refuse to start in its data directory.
    pub blocker_files: Vec<&'static str>,
    pub setup_hooks: Vec<SetupHook>,
}

impl Registry {
    pub fn new(protocols: Protocols) -> Registry {
        Registry { protocols, blocker_files: Vec::new(), setup_hooks: Vec::new() }
    }
}

/// Runs while a node starts: after recovery, and before the protocols open.
pub type SetupHook = fn(&mut NodeSetup<'_>) -> Result<(), crate::StartError>;

/// The parts of a starting node that a [`SetupHook`] may use and change.
pub struct NodeSetup<'a> {
    pub data_dir: &'a Path,
    /// The account of the disk, in which temporary files reserve their space.
    pub volume: Arc<VolumeStats>,
    /// The wakers of the event loops that run the edges, by edge index.
    pub edge_wakers: &'a [Arc<LoopWaker>],
    /// The configurations with which the protocols will open.
    pub configs: &'a mut ProtocolConfigs,
    /// The services that the protocols will get.
    pub host: &'a mut Host,
    pub admin: &'a mut Extensions,
    /// The threads that start together with the event loops.
    pub threads: &'a mut Vec<HelperThread>,
}

/// A thread that runs until the process exits.
pub struct HelperThread {
    pub name: &'static str,
    pub run: Box<dyn FnOnce() + Send>,
}
