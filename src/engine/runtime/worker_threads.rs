//! The threads that run the doors' jobs.

use std::io;
use std::sync::Arc;

use quorate_api::door::Lane;
use quorate_base::channel::ChannelWaker;
use quorate_pipeline::workers::Workers;

use crate::{LoopWaker, threads};

/// With two threads for reads, one long read does not delay all others.
const THREADS: [(&str, Lane); 4] = [
    ("jobs-short", Lane::Short),
    ("jobs-read-0", Lane::Read),
    ("jobs-read-1", Lane::Read),
    ("jobs-scan", Lane::Scan),
];

/// How far the priority of these threads is below that of the event loops.
const NICENESS: i32 = 10;

/// Starts the threads. The thread of `Lane::Scan` calls `pause` after each job.
pub fn start(
    workers: &Arc<Workers>,
    edge_wakers: &[Arc<LoopWaker>],
    pause: impl Fn() + Clone + Send + 'static,
) -> io::Result<()> {
    workers.attach();
    for (name, lane) in THREADS {
        let workers = workers.clone();
        let wakers = edge_wakers.to_vec();
        let pause = pause.clone();

        threads::spawn(name, move || {
            // On Linux, this affects only the calling thread. After a failure, the thread keeps its
            // priority.
            _ = rustix::process::nice(NICENESS);
            threads::stop_after::<()>(|| {
                loop {
                    wakers[workers.wait_and_run(lane)].wake();
                    if lane == Lane::Scan {
                        pause();
                    }
                }
            });
        })?;
    }
    Ok(())
}
