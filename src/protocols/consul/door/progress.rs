//! The outcomes of a read handler. For write handlers, see `ops::WritePlan`.

use quorate_base::Nanos;

use crate::door::datacenters::CallPlan;
use crate::door::error::ApiError;
use crate::door::log_tail::LogTail;

/// The state of a read handler's response, which determines what the session does next.
#[derive(Debug)]
#[must_use]
pub enum Progress {
    /// The response is complete. From a helper that a handler calls, this means that the handler
    /// may go on.
    Done,
    /// The client has already seen this data. Park the request until a change matches one of these
    /// encoded `Notification`s.
    Wait(Vec<u8>),
    /// The handler has done as much as one turn allows. Call it again with the same reply and
    /// state. See the module `lists`.
    Continue,
    /// Like `Repeat`, but send the lines that the server has logged since the handler's first call.
    StreamLog(LogTail),
    /// Send the body as one chunk of an endless response, and call the handler again after this
    /// interval.
    Repeat(Nanos),
    /// Make these calls to remote datacenters and relay the response. If none arrives, send the
    /// local reply unchanged.
    Forward(Box<CallPlan>),
}

pub type ReadResult = Result<Progress, ApiError>;

/// Makes the enclosing read handler return `$step` unless it is `Progress::Done`, like
/// `std::task::ready!`.
macro_rules! ready {
    ($step:expr) => {
        match $step {
            $crate::door::progress::Progress::Done => {}
            pending => return Ok(pending),
        }
    };
}
pub(crate) use ready;
