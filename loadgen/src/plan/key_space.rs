//! The keys and values of a run.

use anyhow::{Result, bail, ensure};
use serde::{Deserialize, Serialize};

use crate::clock::unique_run_id;
use crate::drivers::rivals::FRAME_SIZES;
use crate::plan::args::{LoadArgs, ZERO_FLAG_ERROR};
use crate::plan::keys::{Distribution, KeyPicker};
use crate::types::{Protocol, Sizes};

/// The default number of digits in a key.
const KEY_DIGITS: usize = 8;

/// There is at least one key. Every key's number fits behind the prefix, and the protocol accepts
/// the result.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct KeySpace {
    #[serde(rename = "keys")]
    count: u64,
    prefix: String,
    key_size: usize,
    value_size: Sizes,
    dist: Distribution,
    preload: bool,
}

impl KeySpace {
    pub(super) fn new(
        args: &LoadArgs,
        protocol: Protocol,
        needs_new_keys: bool,
    ) -> Result<KeySpace> {
        let &LoadArgs { keys: count, dist, .. } = args;
        let value_size = args.value_size.clone().unwrap_or_default();
        let mut prefix = args.prefix.clone().unwrap_or_else(|| protocol.default_prefix().into());
        if needs_new_keys {
            // Give the run its own prefix. Shorten the run id to whole seconds, because longer keys
            // would affect the results.
            prefix.push_str(&format!("{}-", unique_run_id() / 1_000_000));
        }

        let digits_min = count.saturating_sub(1).max(1).ilog10() as usize + 1;
        let key_size = args.key_size.unwrap_or(prefix.len() + KEY_DIGITS.max(digits_min));

        let sizes = value_size.as_fixed().map(|value_size| (key_size, value_size));
        if protocol == Protocol::Frames && sizes != Some(FRAME_SIZES) {
            bail!("--target frames needs --key-size 16 --value-size 100");
        }
        ensure!(count > 0, ZERO_FLAG_ERROR);
        if key_size < prefix.len() + digits_min {
            bail!(
                "--key-size {key_size} is too small for the prefix {prefix:?} and {digits_min} \
                 digits"
            );
        }
        if protocol == Protocol::Zk && (!prefix.starts_with('/') || prefix.contains("//")) {
            bail!("--prefix {prefix:?}: a ZooKeeper path begins with one /");
        }

        Ok(KeySpace { count, prefix, key_size, value_size, dist, preload: !args.no_preload })
    }

    pub fn count(&self) -> u64 {
        self.count
    }

    pub fn prefix(&self) -> &str {
        &self.prefix
    }

    /// The path that contains the keys, if the prefix has a slash.
    pub fn parent(&self) -> Option<&str> {
        self.prefix.rsplit_once('/').map(|(parent, _)| parent)
    }

    /// The path below which workload files and scripted workloads keep their keys.
    pub fn root(&self) -> &str {
        self.parent().unwrap_or("loadgen")
    }

    /// The width of the number that follows the prefix.
    pub fn digits(&self) -> usize {
        self.key_size - self.prefix.len()
    }

    pub fn value_sizes(&self) -> &Sizes {
        &self.value_size
    }

    /// The size of the largest value.
    pub fn value_size(&self) -> usize {
        self.value_size.largest()
    }

    /// Returns the picker for one of `thread_count` threads.
    pub fn picker(&self, thread: u64, thread_count: u64) -> KeyPicker {
        KeyPicker::new(self.dist, self.count, thread, thread_count)
    }

    /// Whether the run creates the keys before it begins.
    pub fn needs_preload(&self) -> bool {
        self.preload
    }

    pub(super) fn skip_preload(&mut self) {
        self.preload = false;
    }
}
