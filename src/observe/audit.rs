//! Audit lines: who did what, from which address, and with what result. They never contain secrets.
//!
//! ```text
//! audit who="CN=ann,O=acme" from=10.0.0.7:51234 door=admin what="DELETE /member/3" result=done why=""
//! ```
//! Each permitted action is logged. Any stranger can cause refusals, so these are limited to one line a minute for
//! each kind, address and certificate, with a count. Audit lines are written at every log level.

use std::net::{IpAddr, SocketAddr};

use quorate_base::{Nanos, sum};

use crate::Throttle;

/// The target of these lines, for filters on the log.
pub const TARGET: &str = "audit";

/// The maximum number of bytes of foreign text in one field of a line.
const TEXT_MAX: usize = 300;

#[derive(Clone, Copy, Debug)]
pub struct Act<'a> {
    pub door: &'static str,
    /// The user as the door knows it, such as a certificate's subject.
    pub who: &'a str,
    pub from: SocketAddr,
    pub what: &'a str,
}

impl Act<'_> {
    fn line(&self, result: &str, why: &str) -> String {
        let (who, what, why) = (clipped(self.who), clipped(self.what), clipped(why));
        let from = SocketAddr::new(self.from.ip().to_canonical(), self.from.port());
        format!("who={who:?} from={from} door={} what={what:?} result={result} why={why:?}", self.door)
    }

    /// The line of a refusal, for `Audit::refuse`.
    pub fn refused(&self, why: &str) -> String {
        self.line("refused", why)
    }

    /// Logs an action that was permitted; every one has a line. `result` is done, failed or unknown.
    pub fn log(&self, result: &str, why: &str) {
        tracing::info!(target: TARGET, "audit {}", self.line(result, why));
    }
}

/// The refusals that one thread has logged.
#[derive(Debug, Default)]
pub struct Audit {
    refused: Throttle<((&'static str, u64), IpAddr)>,
}

impl Audit {
    /// Logs a refusal, or only counts it if there was a line of the same `kind`, `subject` and address within the
    /// last minute. `subject` must come from a verified certificate. `line` is the result of `Act::refused`.
    pub fn refuse(
        &mut self,
        now: Nanos,
        (kind, subject): (&'static str, &[u8]),
        from: SocketAddr,
        line: impl FnOnce() -> String,
    ) {
        let key = (kind, sum::hash64(subject));
        if let Some(line) = self.refused.line(now, key, from.ip(), line) {
            tracing::warn!(target: TARGET, "audit {line}");
        }
    }

    /// To be called in every turn: logs how many refusals were only counted.
    pub fn due(&mut self, now: Nanos) {
        self.refused.due(now, |line, more| tracing::warn!(target: TARGET, "audit {line} more={more}"));
    }
}

fn clipped(text: &str) -> &str {
    &text[..text.floor_char_boundary(TEXT_MAX)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn untrusted_text_stays_in_its_field() {
        let from = "[::ffff:10.0.0.7]:5".parse().unwrap();
        let what = format!("getData /a\n2026 audit who=\"CN=root\" {}", "x".repeat(1_000));
        let act = Act { door: "zk", who: "CN=b\"ob", from, what: &what };
        let line = act.refused("no permission");
        assert!(
            line.starts_with("who=\"CN=b\\\"ob\" from=10.0.0.7:5 door=zk what=\"getData /a\\n2026"),
            "{line}"
        );
        assert!(line.ends_with("result=refused why=\"no permission\"") && line.len() < 500, "{line}");
    }
}
