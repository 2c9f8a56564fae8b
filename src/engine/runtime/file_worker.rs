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

/// An event loop's handle to its file thread. The job queue needs no limit, because the WAL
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
            let mut thread = FileThread::new(dir, job_receiver);
            while let Some(event) = thread.next_event()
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

/// The state of the file thread.
struct FileThread {
    dir: Arc<DataDir>,
    jobs: Receiver<Job>,
    /// The unfinished truncations and removals, each with its job's token.
    shrinking_files: VecDeque<(u64, ShrinkingFile)>,
    filler: SegmentFiller,
}

impl FileThread {
    fn new(dir: Arc<DataDir>, jobs: Receiver<Job>) -> FileThread {
        FileThread { dir, jobs, shrinking_files: VecDeque::new(), filler: SegmentFiller::default() }
    }

    /// Executes jobs until one of them completes, and returns that job's result. Returns `None`
    /// once the event loop has ended.
    fn next_event(&mut self) -> Option<DiskEvent> {
        loop {
            let job = if self.shrinking_files.is_empty() {
                Ok(self.jobs.recv().ok()?)
            } else {
                self.jobs.try_recv()
            };

            let event = match job {
                Ok(job) => self.begin(job),
                Err(TryRecvError::Empty) => self.shrink_step(),
                Err(TryRecvError::Disconnected) => return None,
            };
            if event.is_some() {
                return event;
            }
        }
    }

    /// Begins a job. Returns its result, or `None` if it continues in `shrinking_files`.
    fn begin(&mut self, job: Job) -> Option<DiskEvent> {
        match job {
            Job::Create { token, file: file @ File::Segment(_), len } => {
                let result = self.filler.fill(|fill| self.dir.create_file(file, len, fill));
                Some(DiskEvent::Created { token, result })
            }
            Job::Create { token, file, len } => {
                Some(DiskEvent::Created { token, result: self.dir.create(file, len) })
            }
            Job::Truncate { token, file, len } => match self.dir.begin_truncate(file, len) {
                Ok(Some(file)) => {
                    self.shrinking_files.push_back((token, file));
                    None
                }
                result => Some(DiskEvent::Written { token, result: result.map(drop) }),
            },
            Job::Discard { token, file, offset, len } => {
                Some(DiskEvent::Written { token, result: self.dir.discard(file, offset, len) })
            }
            Job::Remove { token, file } => match self.dir.begin_remove(file) {
                Ok(Some(file)) => {
                    self.shrinking_files.push_back((token, file));
                    None
                }
                result => Some(DiskEvent::Removed { token, result: result.map(drop) }),
            },
        }
    }

    /// Shrinks the oldest file by one step. Returns its job's result if no work remains.
    fn shrink_step(&mut self) -> Option<DiskEvent> {
        let (token, mut file) = self.shrinking_files.pop_front()?;
        match file.shrink_step() {
            Ok(true) => {
                self.shrinking_files.push_front((token, file));
                None
            }
            result if file.is_truncation() => {
                Some(DiskEvent::Written { token, result: result.map(drop) })
            }
            result => Some(DiskEvent::Removed { token, result: result.map(drop) }),
        }
    }
}
