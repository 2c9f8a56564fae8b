//! `/v1/agent/monitor`: streams the server's log until the client disconnects.

use quorate_base::Nanos;
use quorate_observe::lines::{self, Line};
use quorate_wire::chunks::put_chunk;
use tracing::Level;

use super::super::Scene;
use super::super::json::Object;
use super::super::reply::{Refused, Reply, Stopped};
use super::super::request::Asked;

/// The interval at which the log is polled.
pub const PAUSE: Nanos = Nanos(200_000_000);
/// New lines are dropped while the client has this many unread bytes.
const UNREAD_MAX: usize = 1 << 20;

#[derive(Debug)]
pub struct Monitor {
    next: u64,
    level: Level,
    in_json: bool,
}

pub fn begin(asked: &Asked, _: &Scene<'_>, _: &mut Reply) -> Result<(), Stopped> {
    let name = asked.param("loglevel").filter(|name| !name.is_empty()).unwrap_or("INFO".into());
    let level = match &name.to_ascii_uppercase()[..] {
        "TRACE" => Level::TRACE,
        "DEBUG" => Level::DEBUG,
        "INFO" => Level::INFO,
        "WARN" => Level::WARN,
        "ERR" | "ERROR" => Level::ERROR,
        _ => return Err(Refused::new(400, format!("Unknown log level: {name}")).into()),
    };
    let (next, _) = lines::since(u64::MAX);
    Err(Stopped::Follows(Monitor { next, level, in_json: asked.has("logjson") }))
}

impl Monitor {
    /// Appends the lines logged since the last call, as one chunk.
    pub fn go_on(&mut self, unread: usize, out: &mut Vec<u8>) {
        let (next, all) = lines::since(self.next);
        self.next = next;
        let mut text = Vec::new();
        if unread < UNREAD_MAX {
            all.iter().filter(|line| line.level <= self.level).for_each(|line| self.put(line, &mut text));
        }
        if !text.is_empty() {
            put_chunk(out, &text);
        }
    }

    fn put(&self, Line { level, at, text }: &Line, out: &mut Vec<u8>) {
        if self.in_json {
            let mut object = Object::begin(out);
            object.text("@level", &level.as_str().to_ascii_lowercase());
            object.text("@message", text);
            object.text("@module", "agent");
            object.text("@timestamp", at);
            object.end();
            out.push(b'\n');
        } else {
            out.extend_from_slice(format!("{at} {:<7} agent: {text}\n", format!("[{level}]")).as_bytes());
        }
    }
}
