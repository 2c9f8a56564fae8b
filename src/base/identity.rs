//! The identity of a peer or client, as its certificate states it.

use crate::NodeId;

/// The names in a verified certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    /// Its subject in the notation of RFC 2253: `CN=ann,O=acme`.
    pub subject: String,
    /// The nodes that it may speak for.
    pub nodes: Vec<NodeId>,
    /// The hosts that it names: DNS names, which may start with `*.`, and addresses.
    pub hosts: Vec<String>,
}

impl Identity {
    /// Whether it names this host. A wildcard stands for one label.
    pub fn is_of(&self, host: &str) -> bool {
        let host = host.trim_end_matches('.');
        let parent = host.split_once('.').map(|(_, parent)| parent);
        self.hosts.iter().any(|named| match named.strip_prefix("*.") {
            Some(above) => parent.is_some_and(|parent| parent.eq_ignore_ascii_case(above)),
            None => named.eq_ignore_ascii_case(host),
        })
    }

    /// The subject's common name (CN), if it has one.
    pub fn common_name(&self) -> Option<String> {
        let (mut parts, mut is_escaped) = (vec![String::new()], false);
        for c in self.subject.chars() {
            match (std::mem::take(&mut is_escaped), c) {
                (false, '\\') => is_escaped = true,
                (false, ',' | '+') => parts.push(String::new()),
                _ => parts.last_mut().expect("there is always one").push(c),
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
    fn a_certificate_is_for_the_hosts_that_it_names() {
        let hosts = ["10.0.0.4", "a.example", "*.etcd.example"].map(String::from).to_vec();
        let identity = Identity { hosts, ..Identity::default() };
        for (host, is_named) in [
            ("10.0.0.4", true),
            ("10.0.0.5", false),
            ("A.example.", true),
            ("example", false),
            ("b.etcd.example", true),
            ("etcd.example", false),
            ("c.b.etcd.example", false),
        ] {
            assert_eq!(identity.is_of(host), is_named, "{host}");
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
            let by = Identity { subject: subject.into(), ..Identity::default() };
            assert_eq!(by.common_name().as_deref(), name, "{subject}");
        }
    }
}
