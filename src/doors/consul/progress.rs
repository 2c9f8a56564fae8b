//! The outcomes of a read handler. For write handlers, see `ops::WritePlan`.

use quorate_base::Nanos;

use crate::datacenters::CallPlan;
use crate::error::ApiError;
use crate::log_tail::LogTail;

/// The state of a read handler's response, which determines what the session does next.
#[derive(Debug)]
#[must_use]
pub enum Progress {
    /// The response, or this step of it, is complete.
    Done,
    /// The client has already seen this data. Park the request until a change matches one of these encoded `Notification`s.
    Wait(Vec<u8>),
    /// The turn's budget is used up. Call the handler again with the same reply and state: see `lists`.
    Continue,
    /// Stream the server's log until the client disconnects.
    StreamLog(LogTail),
    /// Send the body as one chunk of an endless response, and call the handler again after this interval.
    Repeat(Nanos),
    /// Relay the response of a remote datacenter. If none arrives, send the local reply unchanged.
    Forward(Box<CallPlan>),
}

pub type ReadResult = Result<Progress, ApiError>;

/// Returns from a read handler unless the step is `Progress::Done`, like `std::task::ready!`.
macro_rules! ready {
    ($step:expr) => {
        match $step {
            $crate::progress::Progress::Done => {}
            pending => return Ok(pending),
        }
    };
}
pub(crate) use ready;
