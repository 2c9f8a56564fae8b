//! Health checks: `/health`, `/livez` and `/readyz`.

use quorate_door::Standing;

/// A parsed health check request.
#[derive(Debug, PartialEq, Eq)]
pub struct Probe {
    checks: Vec<&'static str>,
    /// The alarms to ignore.
    left_out: Vec<String>,
    is_verbose: bool,
    /// `health`, which responds in JSON, `livez` or `readyz`.
    page: &'static str,
}

const LOCAL: &str = "serializable_read";
const LINEAR: &str = "linearizable_read";
const VOTES: &str = "non_learner";
const LIVE: &[&str] = &[LOCAL];
/// Only an operator raises this alarm. A node that detects corruption repairs its data or stops.
const CORRUPT: &str = "data_corruption";
const READY: &[&str] = &[CORRUPT, LOCAL, LINEAR, VOTES];

impl Probe {
    pub fn of(path: &str, query: &str) -> Option<Probe> {
        let values = |name: &str| {
            let pairs = query.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
            pairs.filter(move |(key, _)| *key == name).map(|(_, value)| value).collect::<Vec<_>>()
        };
        if path == "/health" {
            let check = if values("serializable").first() == Some(&"true") { LOCAL } else { LINEAR };
            let left_out = values("exclude").into_iter().map(str::to_owned).collect();
            return Some(Probe { checks: vec![check], left_out, is_verbose: false, page: "health" });
        }
        let (page, all, rest) = match (path.strip_prefix("/livez"), path.strip_prefix("/readyz")) {
            (Some(rest), _) => ("livez", LIVE, rest),
            (_, Some(rest)) => ("readyz", READY, rest),
            _ => return None,
        };
        let left_out = values("exclude");
        let checks: Vec<_> = match rest {
            "" => all.iter().filter(|name| !left_out.contains(name)).copied().collect(),
            _ => vec![*all.iter().find(|name| rest.strip_prefix('/') == Some(name))?],
        };
        let is_verbose = !values("verbose").is_empty();
        Some(Probe { checks, left_out: Vec::new(), is_verbose, page })
    }

    /// Whether the probe needs a read that a quorum confirms.
    pub fn is_linearizable(&self) -> bool {
        self.checks.contains(&LINEAR)
    }

    /// Returns the status, content type and body. `alarms` holds the active alarms, or is `None` if the read failed.
    /// `count` gets the page, the name and the result of each check.
    pub fn answer(
        &self,
        alarms: Option<&[&str]>,
        standing: &Standing,
        count: impl Fn(&'static str, &'static str, bool),
    ) -> (u16, &'static str, String) {
        let is_read = alarms.is_some();
        let alarms = alarms.unwrap_or_default();
        if self.page == "health" {
            let counts = |name: &&&str| !self.left_out.iter().any(|out| out == **name);
            let why = match alarms.iter().find(counts) {
                _ if !is_read => "RAFT NO LEADER".to_owned(),
                Some(name) => format!("ALARM {name}"),
                None => String::new(),
            };
            count(self.page, "", why.is_empty());
            let status = if why.is_empty() { 200 } else { 503 };
            let text = format!(r#"{{"health":"{}","reason":"{why}"}}"#, why.is_empty());
            return (status, "application/json", text);
        }
        let votes = standing.members.iter().all(|member| member.node != standing.me || member.votes);
        let failed = |name: &str| match name {
            CORRUPT if alarms.contains(&"CORRUPT") => Some("alarm activated: CORRUPT"),
            LINEAR if !is_read => Some("no quorum has confirmed a read"),
            VOTES if !votes => Some("this member is a learner"),
            _ => None,
        };
        let line = |name: &&str| match failed(name) {
            Some(why) => format!("[-]{name} failed: {why}\n"),
            None => format!("[+]{name} ok\n"),
        };
        self.checks.iter().for_each(|name| count(self.page, name, failed(name).is_none()));
        let lines: String = self.checks.iter().map(line).collect();
        let is_well = self.checks.iter().all(|name| failed(name).is_none());
        let text = match (is_well, self.is_verbose) {
            (false, _) => lines,
            (true, true) => lines + "ok\n",
            (true, false) => "ok\n".into(),
        };
        (if is_well { 200 } else { 503 }, "text/plain; charset=utf-8", text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn probe(target: &str, is_read: bool) -> Option<(u16, String)> {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let (status, _, text) =
            Probe::of(path, query)?.answer(is_read.then_some(&[]), &Standing::default(), |_, _, _| {});
        Some((status, text))
    }

    #[test]
    fn each_check_is_answered_alone_and_with_the_others() {
        let well = "[+]data_corruption ok\n[+]serializable_read ok\n[+]linearizable_read ok\n[+]non_learner ok\nok\n";
        for (target, is_read, wanted) in [
            ("/readyz", true, Some((200, "ok\n"))),
            ("/readyz?verbose", true, Some((200, well))),
            ("/readyz/non_learner?verbose", true, Some((200, "[+]non_learner ok\nok\n"))),
            (
                "/readyz/linearizable_read",
                false,
                Some((503, "[-]linearizable_read failed: no quorum has confirmed a read\n")),
            ),
            ("/readyz?exclude=linearizable_read&exclude=x", false, Some((200, "ok\n"))),
            ("/livez?verbose", false, Some((200, "[+]serializable_read ok\nok\n"))),
            ("/livez/linearizable_read", true, None),
            ("/readyz/", true, None),
            ("/readyzz", true, None),
            ("/health?exclude=NOSPACE", true, Some((200, r#"{"health":"true","reason":""}"#))),
        ] {
            let wanted = wanted.map(|(status, text)| (status, text.to_owned()));
            assert_eq!(probe(target, is_read), wanted, "{target}");
        }
    }
}
