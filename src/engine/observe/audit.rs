//! Audit lines: who did what, from which address, and with what result. They never contain secrets.
//!
//! ```text
//! audit user="CN=ann,O=acme" from=10.0.0.7:51234 protocol=admin action="DELETE /member/3"
//!       result=done reason=""
//! ```
//! Every permitted action is logged. Denials are rate-limited, because unauthenticated clients can
//! cause them: there is at most one line a minute for each combination of kind, address and
//! certificate, with a count of the suppressed denials. Audit lines are written regardless of the
//! log level.

use std::net::{IpAddr, SocketAddr};

use quorate_base::{Nanos, checksum};

use crate::Throttle;

/// The `tracing` target of audit lines.
pub const TARGET: &str = "audit";

/// Each text field that a client can influence is truncated to this many bytes.
const TEXT_MAX: usize = 300;

#[derive(Clone, Copy, Debug)]
pub struct AuditEvent<'a> {
    pub door: &'static str,
    /// The user's identity as the door knows it, such as the subject of a certificate.
    pub user: &'a str,
    pub from: SocketAddr,
    pub action: &'a str,
}

impl AuditEvent<'_> {
    fn format_line(&self, result: &str, reason: &str) -> String {
        let user = truncate(self.user);
        let action = truncate(self.action);
        let reason = truncate(reason);
        let from = SocketAddr::new(self.from.ip().to_canonical(), self.from.port());
        format!(
            "user={user:?} from={from} protocol={} action={action:?} result={result} \
             reason={reason:?}",
            self.door
        )
    }

    /// Formats the line for a denied action, to be passed to `Audit::log_denial`.
    pub fn denial_line(&self, reason: &str) -> String {
        self.format_line("denied", reason)
    }

    /// Logs a permitted action, without rate limiting. `result` is "done", "failed" or "unknown".
    pub fn log(&self, result: &str, reason: &str) {
        tracing::info!(target: TARGET, "audit {}", self.format_line(result, reason));
    }
}

/// Rate-limits the audit lines for one thread's denials.
#[derive(Debug, Default)]
pub struct Audit {
    denials: Throttle<((&'static str, u64), IpAddr)>,
}

impl Audit {
    /// Logs a denial. If one with the same `kind`, `subject` and address was logged within the last
    /// minute, only counts it. `subject` must come from a verified certificate, so that a client
    /// cannot vary it freely. `line` must return the result of `AuditEvent::denial_line`.
    pub fn log_denial(
        &mut self,
        now: Nanos,
        (kind, subject): (&'static str, &[u8]),
        from: SocketAddr,
        line: impl FnOnce() -> String,
    ) {
        let key = (kind, checksum::hash64(subject));
        if let Some(line) = self.denials.record_line(now, key, from.ip(), line) {
            tracing::warn!(target: TARGET, "audit {line}");
        }
    }

    /// Logs the number of suppressed denials for each line whose minute has ended. Call this method
    /// in every turn.
    pub fn flush(&mut self, now: Nanos) {
        self.denials.flush(now, |line, suppressed| {
            tracing::warn!(target: TARGET, "audit {line} suppressed={suppressed}");
        });
    }
}

fn truncate(text: &str) -> &str {
    &text[..text.floor_char_boundary(TEXT_MAX)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn untrusted_text_stays_in_its_field() {
        let from = "[::ffff:10.0.0.7]:5".parse().unwrap();
        let action = format!("get /a\n2026 audit user=\"CN=root\" {}", "x".repeat(1_000));
        let event = AuditEvent { door: "native", user: "CN=b\"ob", from, action: &action };
        let line = event.denial_line("no permission");
        let expected_start =
            r#"user="CN=b\"ob" from=10.0.0.7:5 protocol=native action="get /a\n2026"#;
        assert!(line.starts_with(expected_start), "{line}");
        assert!(
            line.ends_with("result=denied reason=\"no permission\"") && line.len() < 500,
            "{line}"
        );
    }
}
