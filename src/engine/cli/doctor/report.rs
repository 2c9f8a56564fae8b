//! The findings of `quorate doctor`.

use quorate_server::admin::json;
use serde_json::{Value, json};

/// All findings, including those that need no action.
#[derive(Default)]
pub struct Report {
    findings: Vec<Value>,
}

impl Report {
    pub fn ok(&mut self, topic: &str, message: impl Into<String>) {
        self.add(topic, "ok", message, "");
    }

    pub fn info(&mut self, topic: &str, message: impl Into<String>, remedy: impl Into<String>) {
        self.add(topic, "info", message, remedy);
    }

    /// Adds a finding that affects only the latency, and therefore not the exit status.
    pub fn advise(&mut self, topic: &str, message: impl Into<String>, is_slow: bool, remedy: &str) {
        if is_slow { self.info(topic, message, remedy) } else { self.ok(topic, message) }
    }

    pub fn warn(&mut self, topic: &str, message: impl Into<String>, remedy: impl Into<String>) {
        self.add(topic, "warning", message, remedy);
    }

    pub fn critical(&mut self, topic: &str, message: impl Into<String>, remedy: impl Into<String>) {
        self.add(topic, "critical", message, remedy);
    }

    pub fn add(
        &mut self,
        topic: &str,
        severity: &str,
        message: impl Into<String>,
        remedy: impl Into<String>,
    ) {
        let message = message.into();
        let remedy = remedy.into();
        self.findings.push(
            json!({ "topic": topic, "severity": severity, "message": message, "remedy": remedy }),
        );
    }

    /// Adds a finding from an error message. The text before the first semicolon is the problem,
    /// and the rest is the remedy.
    pub fn error(&mut self, topic: &str, severity: &str, error: &dyn std::fmt::Display) {
        let error = error.to_string();
        let (message, remedy) =
            error.split_once("; ").unwrap_or((&error, "See the log of the node."));
        self.add(topic, severity, message, remedy);
    }

    pub fn to_json(&self) -> Value {
        Value::Array(self.findings.clone())
    }

    pub fn render(&self) -> String {
        let format_finding = |finding: &Value| {
            let text = |key: &str| json::text(&finding[key]);
            let lines = format!(
                "{:<8} {}: {}\n{:9}{}",
                text("severity"),
                text("topic"),
                text("message"),
                "",
                text("remedy")
            );
            format!("{}\n", lines.trim_end())
        };
        self.findings.iter().map(format_finding).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn findings_have_a_remedy_below_them() {
        let mut report = Report::default();
        report.ok("disk", "it is fast");
        report.error("port", "critical", &"port 1 is taken; pass another");
        let expected =
            "ok       disk: it is fast\ncritical port: port 1 is taken\n         pass another\n";
        assert_eq!(report.render(), expected);
    }
}
