//! Work that a door gives to a worker thread.
//!
//! A door submits a [`Job`] with `Cx::submit_job`, after it has checked the client's permission.
//! The result arrives like that of a read, but in no particular order:
//!
//! ```ignore
//! let job = Job::new(Lane::Read, query.len(), move |meter| view.list(&query, meter));
//! cx.submit_job(token, job.holding(&held_view));
//!
//! // In `Door::on_read_result`:
//! match result {
//!     ReadResult::Job(output) => respond(output.take::<Result<Vec<u8>, ReadError>>()),
//!     ReadResult::Exhausted => respond_with_error(),
//!     ...
//! }
//! ```

use std::any::Any;
use std::cell::Cell;
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use quorate_base::meter::{CancelFlag, Meter};

use crate::realm::query::{View, WeakView};

/// The kind of a job. Each lane has its own queue and threads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    /// Jobs whose duration no client can choose, such as checking a password.
    Short,
    /// Reads and other computations that may use the whole request limit.
    Read,
    /// Short steps of a scan of the disk. The thread pauses after each while the log is written.
    Scan,
}

impl Lane {
    pub const ALL: [Lane; 3] = [Lane::Short, Lane::Read, Lane::Scan];
}

type Work = Box<dyn FnOnce(&Meter) -> Box<dyn Any + Send> + Send>;

/// A closure for a worker thread. The edge cancels it when its connection closes.
pub struct Job {
    lane: Lane,
    input_bytes: usize,
    address: Option<IpAddr>,
    view: Option<WeakView>,
    cancel: CancelFlag,
    work: Work,
}

impl Job {
    /// `input_bytes` is the memory that `work` owns, without views. `work` gets a meter with the
    /// request limit, on which it must reserve the memory of its result.
    pub fn new<T: Any + Send>(
        lane: Lane,
        input_bytes: usize,
        work: impl FnOnce(&Meter) -> T + Send + 'static,
    ) -> Job {
        let work: Work =
            Box::new(move |meter: &Meter| -> Box<dyn Any + Send> { Box::new(work(meter)) });
        Job { lane, input_bytes, address: None, view: None, cancel: CancelFlag::default(), work }
    }

    /// Declares that the job keeps this view alive. The edge cancels the job if the node revokes
    /// the view.
    #[must_use]
    pub fn holding<T: Any + Send + Sync>(self, view: &Arc<T>) -> Job {
        Job { view: Some(View::new(view.clone()).downgrade()), ..self }
    }

    /// Names the client of a job that belongs to no connection, such as one for a datagram.
    #[must_use]
    pub fn for_address(self, address: IpAddr) -> Job {
        Job { address: Some(address), ..self }
    }

    /// Returns a value that cancels the job when it is dropped. Keep it with a call that can end
    /// before its connection. A result still arrives.
    pub fn guard(&self) -> JobGuard {
        JobGuard(self.cancel.clone())
    }
}

/// Methods for the engine.
impl Job {
    pub fn lane(&self) -> Lane {
        self.lane
    }

    pub fn size_bytes(&self) -> usize {
        self.input_bytes + 2 * size_of::<Job>()
    }

    pub fn address(&self) -> Option<IpAddr> {
        self.address
    }

    pub fn view(&self) -> Option<&WeakView> {
        self.view.as_ref()
    }

    pub fn cancel_flag(&self) -> &CancelFlag {
        &self.cancel
    }

    pub fn run(self, meter: &Meter) -> JobOutput {
        JobOutput(Cell::new(Some((self.work)(meter))))
    }
}

impl fmt::Debug for Job {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Job").field("lane", &self.lane).finish_non_exhaustive()
    }
}

/// See [`Job::guard`].
#[derive(Debug)]
pub struct JobGuard(CancelFlag);

impl Drop for JobGuard {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

/// The value that a job has returned.
pub struct JobOutput(Cell<Option<Box<dyn Any + Send>>>);

impl JobOutput {
    /// Takes the value. Returns `None`, and keeps the value, if it has another type.
    pub fn take<T: Any>(&self) -> Option<T> {
        match self.0.take()?.downcast() {
            Ok(value) => Some(*value),
            Err(other) => {
                self.0.set(Some(other));
                None
            }
        }
    }
}
