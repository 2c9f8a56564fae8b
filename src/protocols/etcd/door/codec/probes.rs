//! Health checks: `/health`, `/livez` and `/readyz`.

use quorate_api::door::ClusterView;

/// A parsed health check request.
#[derive(Debug, PartialEq, Eq)]
pub struct Probe {
    checks: Vec<&'static str>,
    /// The alarms to ignore.
    excluded_alarms: Vec<String>,
    is_verbose: bool,
    /// The endpoint's name: `health`, `livez` or `readyz`. Only `health` responds in JSON.
    endpoint: &'static str,
}

const SERIALIZABLE_READ: &str = "serializable_read";
const LINEARIZABLE_READ: &str = "linearizable_read";
const NON_LEARNER: &str = "non_learner";
const LIVEZ_CHECKS: &[&str] = &[SERIALIZABLE_READ];
/// The name of the check that fails while the `CORRUPT` alarm is active. Only an operator raises
/// that alarm, because a node that detects corruption repairs its data or stops.
const DATA_CORRUPTION: &str = "data_corruption";
const READYZ_CHECKS: &[&str] =
    &[DATA_CORRUPTION, SERIALIZABLE_READ, LINEARIZABLE_READ, NON_LEARNER];

impl Probe {
    pub fn parse(path: &str, query: &str) -> Option<Probe> {
        let query_values = |name: &str| {
            let pairs = query.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
            pairs.filter(move |(key, _)| *key == name).map(|(_, value)| value).collect::<Vec<_>>()
        };

        if path == "/health" {
            let check = if query_values("serializable").first() == Some(&"true") {
                SERIALIZABLE_READ
            } else {
                LINEARIZABLE_READ
            };
            let excluded_alarms = query_values("exclude").into_iter().map(str::to_owned).collect();
            return Some(Probe {
                checks: vec![check],
                excluded_alarms,
                is_verbose: false,
                endpoint: "health",
            });
        }

        let (endpoint, all_checks, rest) =
            match (path.strip_prefix("/livez"), path.strip_prefix("/readyz")) {
                (Some(rest), _) => ("livez", LIVEZ_CHECKS, rest),
                (_, Some(rest)) => ("readyz", READYZ_CHECKS, rest),
                _ => return None,
            };

        let excluded_checks = query_values("exclude");
        let checks: Vec<_> = match rest {
            "" => {
                all_checks.iter().filter(|name| !excluded_checks.contains(name)).copied().collect()
            }
            _ => vec![*all_checks.iter().find(|name| rest.strip_prefix('/') == Some(name))?],
        };
        let is_verbose = !query_values("verbose").is_empty();
        Some(Probe { checks, excluded_alarms: Vec::new(), is_verbose, endpoint })
    }

    /// Whether the probe includes a linearizable read, which needs a quorum.
    pub fn is_linearizable(&self) -> bool {
        self.checks.contains(&LINEARIZABLE_READ)
    }

    /// Returns the HTTP status, content type and body of the response. `alarms` holds the names of
    /// the active alarms, or is `None` if the probe's read of the state failed. `record_result` is
    /// called with the endpoint, name and result of each check.
    pub fn response(
        &self,
        alarms: Option<&[&str]>,
        cluster_view: &ClusterView,
        record_result: impl Fn(&'static str, &'static str, bool),
    ) -> (u16, &'static str, String) {
        let read_succeeded = alarms.is_some();
        let alarms = alarms.unwrap_or_default();

        if self.endpoint == "health" {
            let is_included =
                |name: &&&str| !self.excluded_alarms.iter().any(|alarm| alarm == **name);
            let reason = match alarms.iter().find(is_included) {
                _ if !read_succeeded => "RAFT NO LEADER".to_owned(),
                Some(name) => format!("ALARM {name}"),
                None => String::new(),
            };
            record_result(self.endpoint, "", reason.is_empty());
            let status = if reason.is_empty() { 200 } else { 503 };
            let text = format!(r#"{{"health":"{}","reason":"{reason}"}}"#, reason.is_empty());
            return (status, "application/json", text);
        }

        let is_voter = cluster_view
            .members
            .iter()
            .all(|member| member.node != cluster_view.node_id || member.is_voter);
        let failure_reason = |name: &str| match name {
            DATA_CORRUPTION if alarms.contains(&"CORRUPT") => Some("alarm activated: CORRUPT"),
            LINEARIZABLE_READ if !read_succeeded => Some("no quorum has confirmed a read"),
            NON_LEARNER if !is_voter => Some("this member is a learner"),
            _ => None,
        };

        let format_line = |name: &&str| match failure_reason(name) {
            Some(reason) => format!("[-]{name} failed: {reason}\n"),
            None => format!("[+]{name} ok\n"),
        };

        self.checks
            .iter()
            .for_each(|name| record_result(self.endpoint, name, failure_reason(name).is_none()));
        let lines: String = self.checks.iter().map(format_line).collect();
        let is_healthy = self.checks.iter().all(|name| failure_reason(name).is_none());
        let text = match (is_healthy, self.is_verbose) {
            (false, _) => lines,
            (true, true) => lines + "ok\n",
            (true, false) => "ok\n".into(),
        };
        (if is_healthy { 200 } else { 503 }, "text/plain; charset=utf-8", text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run_probe(target: &str, read_succeeded: bool) -> Option<(u16, String)> {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let (status, _, text) = Probe::parse(path, query)?.response(
            read_succeeded.then_some(&[]),
            &ClusterView::default(),
            |_, _, _| {},
        );
        Some((status, text))
    }

    #[test]
    fn checks_work_individually_and_combined() {
        let verbose_page = "[+]data_corruption ok\n[+]serializable_read ok\n[+]linearizable_read \
            ok\n[+]non_learner ok\nok\n";
        let failed_read_page = "[-]linearizable_read failed: no quorum has confirmed a read\n";
        for (target, read_succeeded, expected) in [
            ("/readyz", true, Some((200, "ok\n"))),
            ("/readyz?verbose", true, Some((200, verbose_page))),
            ("/readyz/non_learner?verbose", true, Some((200, "[+]non_learner ok\nok\n"))),
            ("/readyz/linearizable_read", false, Some((503, failed_read_page))),
            ("/readyz?exclude=linearizable_read&exclude=x", false, Some((200, "ok\n"))),
            ("/livez?verbose", false, Some((200, "[+]serializable_read ok\nok\n"))),
            ("/livez/linearizable_read", true, None),
            ("/readyz/", true, None),
            ("/readyzz", true, None),
            ("/health?exclude=NOSPACE", true, Some((200, r#"{"health":"true","reason":""}"#))),
        ] {
            let expected = expected.map(|(status, text)| (status, text.to_owned()));
            assert_eq!(run_probe(target, read_succeeded), expected, "{target}");
        }
    }
}
