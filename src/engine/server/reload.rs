//! Reloads certificates, keys, revocation lists and the configuration when their files change or on
//! SIGHUP. An invalid file is reported and has no effect.

use std::fmt::Display;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_runtime::threads;

/// The time between two checks of whether the files have changed.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A set of files that are read again when they have changed.
pub struct Reloader {
    files: Vec<PathBuf>,
    /// Reads the files and applies their content. Returns the error message on failure.
    reload: Box<dyn FnMut() -> Option<String> + Send>,
    polled_stamps: Vec<FileStamp>,
    applied_stamps: Vec<FileStamp>,
    last_error: Option<String>,
}

/// The inode, size and timestamps of a file, for detecting changes. `None` if the metadata cannot
/// be read.
type FileStamp = Option<[i64; 5]>;

fn file_stamp(file: &PathBuf) -> FileStamp {
    let metadata = std::fs::metadata(file).ok()?;
    Some([
        metadata.ino() as i64,
        metadata.size() as i64,
        metadata.mtime(),
        metadata.mtime_nsec(),
        metadata.ctime_nsec(),
    ])
}

/// The errors of the reloaders whose latest reload failed.
#[derive(Clone, Default)]
pub struct ReloadErrors(Arc<Mutex<Vec<String>>>);

impl ReloadErrors {
    pub fn current(&self) -> Vec<String> {
        self.0.lock().expect("the mutex is not poisoned").clone()
    }

    fn set(&self, messages: Vec<String>) {
        *self.0.lock().expect("the mutex is not poisoned") = messages;
    }
}

impl Reloader {
    /// Creates a reloader that calls `reload` when `files` change. The caller must have just loaded
    /// the files.
    pub fn new<E: Display>(
        files: Vec<PathBuf>,
        mut reload: impl FnMut() -> Result<(), E> + Send + 'static,
    ) -> Reloader {
        let reload = move || reload().err().map(|error| error.to_string());
        let stamps: Vec<FileStamp> = files.iter().map(file_stamp).collect();
        Reloader {
            files,
            reload: Box::new(reload),
            polled_stamps: stamps.clone(),
            applied_stamps: stamps,
            last_error: None,
        }
    }

    fn poll(&mut self, is_forced: bool) {
        let stamps: Vec<FileStamp> = self.files.iter().map(file_stamp).collect();
        // Wait until the files are unchanged for one poll interval, because a certificate and its
        // key are written separately.
        let is_stable = std::mem::replace(&mut self.polled_stamps, stamps.clone()) == stamps;
        if !is_forced && (!is_stable || stamps == self.applied_stamps) {
            return;
        }

        let error = (self.reload)();
        match &error {
            None => self.applied_stamps = stamps,
            Some(message) if is_forced || self.last_error != error => {
                tracing::error!("{message}. The node keeps using the previous files");
            }
            Some(_) => {}
        }
        self.last_error = error;
    }
}

/// Triggers a reload by sending SIGHUP to this process.
pub fn request() {
    let _ = rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::HUP);
}

/// Starts the thread that checks the files for changes until the process ends. Returns a handle to
/// the current reload errors.
pub fn watch(mut reloaders: Vec<Reloader>) -> io::Result<ReloadErrors> {
    let errors = ReloadErrors::default();
    let shared_errors = errors.clone();
    threads::spawn("reload", move || {
        loop {
            let is_forced = threads::wait_for_sighup(POLL_INTERVAL);
            if is_forced && reloaders.is_empty() {
                tracing::info!("a reload was requested, but this node has no files to reload");
            }

            reloaders.iter_mut().for_each(|reloader| reloader.poll(is_forced));
            let messages = reloaders.iter().filter_map(|reloader| reloader.last_error.clone());
            shared_errors.set(messages.collect());
        }
    })?;
    Ok(errors)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_changed_file_is_read_once_it_stops_changing() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        let write = |text: &str| std::fs::write(&file, text).unwrap();
        write("first");
        let loaded_text = Arc::new(Mutex::new("first".to_owned()));
        let path = file.clone();
        let target = loaded_text.clone();
        let mut reloader =
            Reloader::new(vec![file.clone()], move || {
                match std::fs::read_to_string(&path).unwrap() {
                    text if text == "bad" => Err("it is bad"),
                    text => {
                        *target.lock().unwrap() = text;
                        Ok(())
                    }
                }
            });
        let mut poll = |is_forced| {
            reloader.poll(is_forced);
            (loaded_text.lock().unwrap().clone(), reloader.last_error.is_some())
        };
        assert_eq!(poll(false), ("first".into(), false));
        write("the second");
        assert_eq!(poll(false), ("first".into(), false), "the file may still be changing");
        assert_eq!(poll(false), ("the second".into(), false));
        write("bad");
        assert_eq!(poll(true), ("the second".into(), true));
        write("third");
        assert_eq!(
            (poll(false), poll(false)),
            (("the second".into(), true), ("third".into(), false))
        );
    }
}
