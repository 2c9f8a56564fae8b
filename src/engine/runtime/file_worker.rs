//! Creates, truncates and removes files on a separate thread, because these operations would block
//! an event loop for too long.
//!
//! Large files are shrunk in steps, and only while no other job is queued, because the log may be
//! waiting for a new file.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, TryRecvError, channel};

use quorate_base::channel::ChannelWaker;
use quorate_base::ports::{DiskEvent, File};

use crate::dir::{DataDir, ShrinkingFile};
use crate::fill::SegmentFiller;
use crate::waker::LoopWaker;

pub enum Job {
    Create { token: u64, file: File, len: u64 },
    Truncate { token: u64, file: File, len: u64 },
    Discard { token: u64, file: File, offset: u64, len: u64 },
    Remove { token: u64, file: File },
}

/// An event loop's handle to its file thread. The job queue needs no limit, because the `store`
/// stage requests only a few operations per file.
pub struct FileWorker {
    jobs: Sender<Job>,
    results: Receiver<DiskEvent>,
    /// The number of jobs whose results `poll` has not returned yet.
    pending_jobs: usize,
}

impl FileWorker {
    pub fn start(dir: Arc<DataDir>, waker: Arc<LoopWaker>) -> std::io::Result<FileWorker> {
        let (jobs, job_receiver) = channel();
        let (result_sender, results) = channel();
        crate::threads::spawn("files", move || {
            let (mut shrinking_files, mut filler) = Default::default();
            while let Some(event) =
                next_event(&dir, &job_receiver, &mut shrinking_files, &mut filler)
                && result_sender.send(event).is_ok()
            {
                waker.wake();
            }
        })?;
        Ok(FileWorker { jobs, results, pending_jobs: 0 })
    }

    /// Returns the result of a finished job, if there is one.
    pub fn poll(&mut self) -> Option<DiskEvent> {
        if self.pending_jobs == 0 {
            return None;
        }
        let event = self.results.try_recv().ok()?;
        self.pending_jobs -= 1;
        Some(event)
    }

    pub fn submit(&mut self, job: Job) {
        self.pending_jobs += 1;
        assert!(self.jobs.send(job).is_ok(), "the file thread outlives its event loop");
    }
}

/// Executes jobs until one of them completes, and returns that job's result. Returns `None` once
/// the event loop has ended. `shrinking_files` holds the unfinished truncations and removals, each
/// with its job's token.
fn next_event(
    dir: &DataDir,
    jobs: &Receiver<Job>,
    shrinking_files: &mut VecDeque<(u64, ShrinkingFile)>,
    filler: &mut SegmentFiller,
) -> Option<DiskEvent> {
    loop {
        let job = if shrinking_files.is_empty() { Ok(jobs.recv().ok()?) } else { jobs.try_recv() };
        match job {
            Ok(Job::Create { token, file: file @ File::Segment(_), len }) => {
                return Some(DiskEvent::Created {
                    token,
                    result: filler.fill(|fill| dir.create_file(file, len, fill)),
                });
            }
            Ok(Job::Create { token, file, len }) => {
                return Some(DiskEvent::Created { token, result: dir.create(file, len) });
            }
            Ok(Job::Truncate { token, file, len }) => match dir.begin_truncate(file, len) {
                Ok(Some(file)) => shrinking_files.push_back((token, file)),
                result => return Some(DiskEvent::Written { token, result: result.map(drop) }),
            },
            Ok(Job::Discard { token, file, offset, len }) => {
                return Some(DiskEvent::Written { token, result: dir.discard(file, offset, len) });
            }
            Ok(Job::Remove { token, file }) => match dir.begin_remove(file) {
                Ok(Some(file)) => shrinking_files.push_back((token, file)),
                result => return Some(DiskEvent::Removed { token, result: result.map(drop) }),
            },
            Err(TryRecvError::Empty) => {
                let (token, mut file) = shrinking_files
                    .pop_front()
                    .expect("`try_recv` is used only while a file is shrinking");
                match file.shrink_step() {
                    Ok(true) => shrinking_files.push_front((token, file)),
                    result if file.is_truncation() => {
                        return Some(DiskEvent::Written { token, result: result.map(drop) });
                    }
                    result => return Some(DiskEvent::Removed { token, result: result.map(drop) }),
                }
            }
            Err(TryRecvError::Disconnected) => return None,
        }
    }
}
