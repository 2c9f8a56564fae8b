//! `/v1/agent/monitor`: streams the server's log until the client disconnects.

use tracing::Level;

use crate::context::Context;
use crate::error::ApiError;
use crate::log_tail::LogTail;
use crate::progress::{Progress, ReadResult};
use crate::reply::Reply;
use crate::request::Request;

pub fn stream_log(request: &Request, _: &Context<'_>, _: &mut Reply) -> ReadResult {
    let name = request.param("loglevel").filter(|name| !name.is_empty()).unwrap_or("INFO".into());
    let level = match &name.to_ascii_uppercase()[..] {
        "TRACE" => Level::TRACE,
        "DEBUG" => Level::DEBUG,
        "INFO" => Level::INFO,
        "WARN" => Level::WARN,
        "ERR" | "ERROR" => Level::ERROR,
        _ => return Err(ApiError::new(400, format!("Unknown log level: {name}"))),
    };
    Ok(Progress::StreamLog(LogTail::new(level, request.has_param("logjson"))))
}
