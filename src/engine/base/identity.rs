//! The identity of a peer or client, as its certificate states it.

use crate::NodeId;

/// The names in a verified certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    /// The subject in RFC 2253 notation, such as `CN=ann,O=acme`.
    pub subject: String,
    /// The node ids that the certificate authenticates.
    pub nodes: Vec<NodeId>,
    /// The DNS names and IP addresses in the certificate. A DNS name may start with `*.`.
    pub hosts: Vec<String>,
}

impl Identity {
    /// Whether the certificate is valid for `host`. A wildcard matches exactly one label.
    pub fn matches_host(&self, host: &str) -> bool {
        let host = host.trim_end_matches('.');
        let parent_domain = host.split_once('.').map(|(_, parent_domain)| parent_domain);
        self.hosts.iter().any(|pattern| match pattern.strip_prefix("*.") {
            Some(domain) => parent_domain
                .is_some_and(|parent_domain| parent_domain.eq_ignore_ascii_case(domain)),
            None => pattern.eq_ignore_ascii_case(host),
        })
    }

    /// The subject's common name (CN), if it has one.
    pub fn common_name(&self) -> Option<String> {
        let mut parts = vec![String::new()];
        let mut is_escaped = false;
        for c in self.subject.chars() {
            match (std::mem::take(&mut is_escaped), c) {
                (false, '\\') => is_escaped = true,
                (false, ',' | '+') => parts.push(String::new()),
                _ => parts.last_mut().expect("`parts` is never empty").push(c),
            }
        }

        let name = parts.iter().find_map(|part| part.strip_prefix("CN="))?;
        Some(name.to_owned()).filter(|name| !name.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_matches_its_hosts() {
        let hosts = ["10.0.0.4", "a.example", "*.corp.example"].map(String::from).to_vec();
        let identity = Identity { hosts, ..Identity::default() };
        for (host, expected) in [
            ("10.0.0.4", true),
            ("10.0.0.5", false),
            ("A.example.", true),
            ("example", false),
            ("b.corp.example", true),
            ("corp.example", false),
            ("c.b.corp.example", false),
        ] {
            assert_eq!(identity.matches_host(host), expected, "{host}");
        }
    }

    #[test]
    fn the_common_name_is_found_at_any_position() {
        for (subject, name) in [
            ("CN=ann,O=acme", Some("ann")),
            ("UID=1+CN=ann,O=acme", Some("ann")),
            ("O=a\\,CN=eve,CN=ann\\, b\\\\", Some("ann, b\\")),
            ("O=acme", None),
            ("CN=,O=acme", None),
            ("", None),
        ] {
            let identity = Identity { subject: subject.into(), ..Identity::default() };
            assert_eq!(identity.common_name().as_deref(), name, "{subject}");
        }
    }
}
