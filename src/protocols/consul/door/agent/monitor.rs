//! `/v1/agent/monitor`: streams the server's log until the client disconnects.

use tracing::Level;

use crate::door::log_tail::LogTail;
use crate::door::prelude::*;

pub fn stream_log(request: &Request, _: &Context<'_>, _: &mut Reply) -> ReadResult {
    let name = request.non_empty_param("loglevel").unwrap_or("INFO".into());
    let level = match &name.to_ascii_uppercase()[..] {
        "TRACE" => Level::TRACE,
        "DEBUG" => Level::DEBUG,
        "INFO" => Level::INFO,
        "WARN" => Level::WARN,
        "ERR" | "ERROR" => Level::ERROR,
        _ => return Err(bad_request(format!("Unknown log level: {name}"))),
    };
    Ok(Progress::StreamLog(LogTail::new(level, request.has_param("logjson"))))
}
