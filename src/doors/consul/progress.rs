//! The outcomes of a read handler. Those of a write handler are in `ops::Plan`.

use quorate_base::Nanos;

use crate::datacenters::Calls;
use crate::log_tail::LogTail;
use crate::refusal::Refused;

/// How far a read handler has come with its response, and what the session must do next.
#[derive(Debug)]
#[must_use]
pub enum Progress {
    /// The response, or this step of it, is complete.
    Done,
    /// The client has already seen this data. Park the request until a change matches one of these encoded `Notice`s.
    Wait(Vec<u8>),
    /// The turn's budget is used up. Call the handler again with the same reply and state: see `lists`.
    Continue,
    /// Stream the server's log until the client disconnects.
    Follow(LogTail),
    /// Send the body as one chunk of an endless response, and call the handler again after this interval.
    Repeat(Nanos),
    /// Respond with the answer of another datacenter. If there is none, send the reply as it is.
    Forward(Box<Calls>),
}

pub type ReadResult = Result<Progress, Refused>;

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
