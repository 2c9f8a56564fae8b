//! Files that a serving node reads again when they change, and at a HUP: certificates with their keys and revocation lists, and
//! the configuration. A file that cannot be used changes nothing, and is reported.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::threads;

/// Time between two checks of the files.
const LOOK: Duration = Duration::from_secs(1);

/// A set of files that are read again when they have changed.
pub struct Reloader {
    files: Vec<PathBuf>,
    /// Reads the files and applies their content, or returns why not.
    read: Box<dyn FnMut() -> Result<(), String> + Send>,
    seen: Vec<Stamp>,
    in_force: Vec<Stamp>,
    refused: Option<String>,
}

/// Changes whenever the file does.
type Stamp = Option<[i64; 5]>;

fn stamp(file: &PathBuf) -> Stamp {
    let meta = std::fs::metadata(file).ok()?;
    Some([meta.ino() as i64, meta.size() as i64, meta.mtime(), meta.mtime_nsec(), meta.ctime_nsec()])
}

/// The reasons why the current files are not in force.
#[derive(Clone, Default)]
pub struct Refused(Arc<Mutex<Vec<String>>>);

impl Refused {
    pub fn now(&self) -> Vec<String> {
        self.0.lock().expect("the mutex is not poisoned").clone()
    }
}

impl Reloader {
    /// The files have just been read.
    pub fn new(files: Vec<PathBuf>, read: impl FnMut() -> Result<(), String> + Send + 'static) -> Reloader {
        let stamps: Vec<Stamp> = files.iter().map(stamp).collect();
        Reloader { files, read: Box::new(read), seen: stamps.clone(), in_force: stamps, refused: None }
    }

    fn look(&mut self, asked: bool) {
        let stamps: Vec<Stamp> = self.files.iter().map(stamp).collect();
        // Waits until the files stay the same for one check: a certificate and its key are written one after the other.
        let settled = std::mem::replace(&mut self.seen, stamps.clone()) == stamps;
        if !asked && (!settled || stamps == self.in_force) {
            return;
        }
        match (self.read)() {
            Ok(()) => (self.in_force, self.refused) = (stamps, None),
            Err(why) => {
                if asked || self.refused.as_ref() != Some(&why) {
                    tracing::error!("{why}. The files that were read before stay in force");
                }
                self.refused = Some(why);
            }
        }
    }
}

/// Asks for a reload, as an operator's SIGHUP does.
pub fn ask() {
    let _ = rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::HUP);
}

/// Starts the thread that checks the files. It runs until the process ends.
pub fn watch(mut all: Vec<Reloader>) -> io::Result<Refused> {
    let refused = Refused::default();
    let told = refused.clone();
    std::thread::Builder::new().name("files".into()).spawn(move || {
        loop {
            let asked = threads::hangup(LOOK);
            if asked && all.is_empty() {
                tracing::info!("a reload was requested, but this node has no files to reload");
            }
            all.iter_mut().for_each(|again| again.look(asked));
            let why = all.iter().filter_map(|again| again.refused.clone()).collect();
            *told.0.lock().expect("the mutex is not poisoned") = why;
        }
    })?;
    Ok(refused)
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
        let kept = Arc::new(Mutex::new("first".to_owned()));
        let (own, into) = (file.clone(), kept.clone());
        let mut again =
            Reloader::new(vec![file.clone()], move || match std::fs::read_to_string(&own).unwrap() {
                text if text == "bad" => Err("it is bad".into()),
                text => {
                    *into.lock().unwrap() = text;
                    Ok(())
                }
            });
        let mut look = |asked| {
            again.look(asked);
            (kept.lock().unwrap().clone(), again.refused.is_some())
        };
        assert_eq!(look(false), ("first".into(), false));
        write("the second");
        assert_eq!(look(false), ("first".into(), false), "the file may still be changing");
        assert_eq!(look(false), ("the second".into(), false));
        write("bad");
        assert_eq!(look(true), ("the second".into(), true));
        write("third");
        assert_eq!((look(false), look(false)), (("the second".into(), true), ("third".into(), false)));
    }
}
