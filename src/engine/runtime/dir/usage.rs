//! Measures the disk space that the files of a data directory take.

use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

/// The size of this process's temporary files, which no listing of the directory shows.
pub static TEMP_FILE_BYTES: AtomicU64 = AtomicU64::new(0);

/// Returns the space allocated to the node's own files. Other files in the directory are not
/// counted.
pub fn allocated_bytes(dir: &Path) -> u64 {
    let prefixes = ["segment-", "pages-", "snapshot-", "twin-", "super", "spare", "lock", "key"];
    allocated_bytes_of(dir, &prefixes) + TEMP_FILE_BYTES.load(Ordering::Relaxed)
}

/// Returns the space allocated to the files whose names begin with one of `prefixes`.
pub fn allocated_bytes_of(dir: &Path, prefixes: &[&str]) -> u64 {
    let is_selected =
        |name: &[u8]| prefixes.iter().any(|prefix| name.starts_with(prefix.as_bytes()));

    let files = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let files = files.filter(|file| is_selected(file.file_name().as_bytes()));
    files.filter_map(|file| file.metadata().ok()).map(|file| file.blocks() * 512).sum()
}
