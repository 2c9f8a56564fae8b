//! Creates, truncates and removes files on a separate thread, because these operations would block an event
//! loop for too long.
//!
//! Large files are shrunk in steps, and only while no other job is queued, because the log may be waiting for a new file.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, TryRecvError, channel};

use quorate_base::ports::{DiskEvent, File};
use quorate_pipeline::channel::ChannelWaker;

use crate::dir::{DataDir, ShrinkingFile};
use crate::waker::LoopWaker;

enum Job {
    Create { token: u64, file: File, len: u64 },
    Truncate { token: u64, file: File, len: u64 },
    Remove { token: u64, file: File },
}

/// The handle of an event loop's file thread. The queue needs no limit, because the store stage requests only a few operations
/// per file.
pub struct FileWorker {
    jobs: Sender<Job>,
    results: Receiver<DiskEvent>,
    /// The number of jobs whose result has not been polled.
    pending: usize,
}

impl FileWorker {
    pub fn start(dir: Arc<DataDir>, waker: Arc<LoopWaker>) -> std::io::Result<FileWorker> {
        let (jobs, job_receiver) = channel();
        let (result_sender, results) = channel();
        crate::threads::spawn("files", move || {
            let mut shrinking: VecDeque<(u64, ShrinkingFile)> = VecDeque::new();
            loop {
                let job = match shrinking.is_empty() {
                    true => job_receiver.recv().map_err(|_| TryRecvError::Disconnected),
                    false => job_receiver.try_recv(),
                };
                let event = match job {
                    Ok(Job::Create { token, file, len }) => DiskEvent::Created { token, result: dir.create(file, len) },
                    Ok(Job::Truncate { token, file, len }) => match dir.begin_truncate(file, len) {
                        Ok(Some(target)) => {
                            shrinking.push_back((token, target));
                            continue;
                        }
                        result => DiskEvent::Written { token, result: result.map(|_| ()) },
                    },
                    Ok(Job::Remove { token, file }) => match dir.begin_remove(file) {
                        Ok(Some(target)) => {
                            shrinking.push_back((token, target));
                            continue;
                        }
                        result => DiskEvent::Removed { token, result: result.map(|_| ()) },
                    },
                    Err(TryRecvError::Empty) => {
                        let (token, target) =
                            shrinking.front_mut().expect("`try_recv` is used only while a file is shrinking");
                        let (token, has_more) = (*token, target.shrink_step());
                        if has_more == Ok(true) {
                            continue;
                        }
                        let (result, is_truncation) = (has_more.map(|_| ()), target.is_truncation());
                        shrinking.pop_front();
                        match is_truncation {
                            true => DiskEvent::Written { token, result },
                            false => DiskEvent::Removed { token, result },
                        }
                    }
                    Err(TryRecvError::Disconnected) => return, // The loop has ended.
                };
                if result_sender.send(event).is_err() {
                    return;
                }
                waker.wake();
            }
        })?;
        Ok(FileWorker { jobs, results, pending: 0 })
    }

    pub fn create(&mut self, token: u64, file: File, len: u64) {
        self.push(Job::Create { token, file, len });
    }

    pub fn truncate(&mut self, token: u64, file: File, len: u64) {
        self.push(Job::Truncate { token, file, len });
    }

    pub fn remove(&mut self, token: u64, file: File) {
        self.push(Job::Remove { token, file });
    }

    /// Returns the result of a finished job, if there is one.
    pub fn poll(&mut self) -> Option<DiskEvent> {
        if self.pending == 0 {
            return None;
        }
        let event = self.results.try_recv().ok()?;
        self.pending -= 1;
        Some(event)
    }

    fn push(&mut self, job: Job) {
        self.pending += 1;
        assert!(self.jobs.send(job).is_ok(), "the file thread outlives its event loop");
    }
}
