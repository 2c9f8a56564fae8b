//! Creates, ends and removes files on a separate thread, since each of these would block a loop for too long.
//!
//! Large files are removed piece by piece, and only while no file is to be created: the log may wait for one.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, TryRecvError, channel};

use quorate_base::ports::{DiskEvent, File};
use quorate_pipeline::lane::Bell;

use crate::bell::Doorbell;
use crate::dir::{Dir, Leaving};

enum Job {
    Create { token: u64, file: File, len: u64 },
    End { token: u64, file: File, len: u64 },
    Release { token: u64, file: File, ranges: Vec<Range<u64>> },
    Remove { token: u64, file: File },
}

/// The helper thread of a loop. The store bounds its queue: it asks for only a few operations on each file.
pub struct Slow {
    jobs: Sender<Job>,
    done: Receiver<DiskEvent>,
    /// The number of unanswered jobs.
    pending: usize,
}

impl Slow {
    pub fn start(dir: Arc<Dir>, bell: Arc<Doorbell>) -> std::io::Result<Slow> {
        let (jobs, inbox) = channel();
        let (outbox, done) = channel();
        std::thread::Builder::new().name("slow".into()).spawn(move || {
            let mut leaving: VecDeque<(u64, Leaving)> = VecDeque::new();
            loop {
                let job = match leaving.is_empty() {
                    true => inbox.recv().map_err(|_| TryRecvError::Disconnected),
                    false => inbox.try_recv(),
                };
                let event = match job {
                    Ok(Job::Create { token, file, len }) => {
                        DiskEvent::Created { token, result: dir.create(file, len) }
                    }
                    Ok(Job::End { token, file, len }) => match dir.end(file, len) {
                        Ok(Some(surplus)) => {
                            leaving.push_back((token, surplus));
                            continue;
                        }
                        done => DiskEvent::Written { token, result: done.map(|_| ()) },
                    },
                    Ok(Job::Release { token, file, ranges }) => {
                        DiskEvent::Written { token, result: dir.release(file, &ranges) }
                    }
                    Ok(Job::Remove { token, file }) => match dir.leave(file) {
                        Ok(Some(left)) => {
                            leaving.push_back((token, left));
                            continue;
                        }
                        done => DiskEvent::Removed { token, result: done.map(|_| ()) },
                    },
                    Err(TryRecvError::Empty) => {
                        let (token, left) = leaving.front_mut().expect("or it had waited for a job");
                        let (token, cut) = (*token, left.cut());
                        if cut == Ok(true) {
                            continue;
                        }
                        let (result, ends) = (cut.map(|_| ()), left.ends());
                        leaving.pop_front();
                        match ends {
                            true => DiskEvent::Written { token, result },
                            false => DiskEvent::Removed { token, result },
                        }
                    }
                    Err(TryRecvError::Disconnected) => return, // The loop has ended.
                };
                if outbox.send(event).is_err() {
                    return;
                }
                bell.ring();
            }
        })?;
        Ok(Slow { jobs, done, pending: 0 })
    }

    pub fn create(&mut self, token: u64, file: File, len: u64) {
        self.push(Job::Create { token, file, len });
    }

    pub fn end(&mut self, token: u64, file: File, len: u64) {
        self.push(Job::End { token, file, len });
    }

    pub fn release(&mut self, token: u64, file: File, ranges: Vec<Range<u64>>) {
        self.push(Job::Release { token, file, ranges });
    }

    pub fn remove(&mut self, token: u64, file: File) {
        self.push(Job::Remove { token, file });
    }

    /// Returns an answer, if there is one.
    pub fn poll(&mut self) -> Option<DiskEvent> {
        if self.pending == 0 {
            return None;
        }
        let event = self.done.try_recv().ok()?;
        self.pending -= 1;
        Some(event)
    }

    fn push(&mut self, job: Job) {
        self.pending += 1;
        assert!(self.jobs.send(job).is_ok(), "the slow thread lives as long as its loop");
    }
}
