//! Follows a cluster's log into an archive.
//!
//! ```text
//! members ─▶ reader ─▶ backlog ─▶ writer ─▶ segments and manifests
//!    └──────▶ snapshot upload ─▶ parts        retention ─▶ deletions
//! ```
//! Each of the four has a thread. The reader continues while the store fails, until the backlog is
//! full.

mod backlog;
mod metrics;
mod reader;
mod retention;
mod snapshot;
mod warnings;
mod writer;

use std::io::Read;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use self::backlog::Backlog;
pub use self::metrics::Metrics;
use self::reader::Reader;
use self::writer::Writer;
use crate::archive::Archive;
use crate::envelope::Key;
use crate::store::Location;

/// How often a waiting thread looks for work.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The admin ports of a cluster.
pub trait Members: Send + Sync {
    fn addresses(&self) -> Vec<String>;

    /// Sends a GET request, and returns the body of the response. Returns `None` for status 410.
    /// `timeout` applies to each read.
    fn get(&self, address: &str, target: &str, timeout: Duration) -> Result<Option<Box<dyn Read>>>;
}

#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// How long batches wait for more batches before they are stored.
    pub sync_interval: Duration,
    pub snapshot_interval: Duration,
    /// How far back the archive must reach.
    pub retention: Duration,
}

pub struct Archiver {
    pub members: Arc<dyn Members>,
    pub options: Options,
    pub metrics: Arc<Metrics>,
    /// Set this to make `run` store what it has read, and return.
    pub should_stop: Arc<AtomicBool>,
}

/// What the threads share.
struct Shared {
    archiver: Archiver,
    archive: Archive,
    backlog: Backlog,
}

impl Shared {
    fn should_stop(&self) -> bool {
        self.archiver.should_stop.load(Ordering::Relaxed)
    }

    /// Returns early if the archiver stops.
    fn sleep(&self, duration: Duration) {
        let deadline = Instant::now() + duration;
        while !self.should_stop() && Instant::now() < deadline {
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

/// Creates the archive if necessary, and continues it until `Archiver::should_stop` is set. Fails
/// only if another attempt cannot help, or if the start fails.
pub fn run(archiver: Archiver, location: &Location, key: Option<Key>) -> Result<()> {
    let find_cluster = || reader::find_cluster(&*archiver.members);
    let archive = Archive::open_or_create(location, key, find_cluster)?;
    let catalog = archive.catalog()?;
    let end = archive.end(&catalog).context("cannot continue the log")?;

    let cluster = archive.cluster();
    match end {
        Some(end) => tracing::info!("continuing {location} after batch {}", end.index),
        None => tracing::info!("starting {location} for cluster {cluster}"),
    }

    let shared = Arc::new(Shared { archiver, archive, backlog: Backlog::new(end) });
    let reader = spawn(&shared, move |shared| Reader::new(shared, end).run());
    spawn(&shared, retention::run);

    let result = Writer::new(&shared, &catalog, end).run(|| reader.is_finished());
    shared.archiver.should_stop.store(true, Ordering::Relaxed);
    result.and_then(|()| reader.join().expect("the reader does not panic"))
}

fn spawn<T: Send + 'static>(
    shared: &Arc<Shared>,
    work: impl FnOnce(&Shared) -> T + Send + 'static,
) -> std::thread::JoinHandle<T> {
    let shared = shared.clone();
    std::thread::spawn(move || work(&shared))
}
