//! ACL rules. Each rule assigns an access level to one resource, or to all resources with a name
//! prefix.

use std::collections::BTreeMap;

use super::fields::{FieldReader, FieldWriter};

/// The kinds of things that ACL rules protect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Resource {
    /// Public information that needs no permission.
    Public,
    // Resources without names.
    Acl,
    Keyring,
    Operator,
    // Resources with names. An agent or a session is identified by the name of its node.
    Agent,
    Event,
    Key,
    Node,
    Query,
    Service,
    Session,
}

impl Resource {
    pub const ALL: [Resource; 11] = [
        Resource::Public,
        Resource::Acl,
        Resource::Keyring,
        Resource::Operator,
        Resource::Agent,
        Resource::Event,
        Resource::Key,
        Resource::Node,
        Resource::Query,
        Resource::Service,
        Resource::Session,
    ];

    /// The type's name in policies and error texts.
    pub fn as_str(self) -> &'static str {
        [
            "", "acl", "keyring", "operator", "agent", "event", "key", "node", "query", "service",
            "session",
        ][self as usize]
    }

    pub fn has_names(self) -> bool {
        self >= Resource::Agent
    }
}

/// The access that a caller requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    ToRead,
    ToWrite,
}

/// A rule's access level, in ascending order of precedence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum AccessLevel {
    Read,
    /// For keys only: allows reading and listing.
    List,
    Write,
    Deny,
}

impl AccessLevel {
    pub const ALL: [(AccessLevel, &str); 4] = [
        (AccessLevel::Read, "read"),
        (AccessLevel::List, "list"),
        (AccessLevel::Write, "write"),
        (AccessLevel::Deny, "deny"),
    ];

    pub fn allows(self, access: Access) -> bool {
        self == AccessLevel::Write || access == Access::ToRead && self != AccessLevel::Deny
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rule<'a> {
    pub resource: Resource,
    pub name: &'a [u8],
    /// Whether the rule matches exactly this name, rather than all names with this prefix.
    pub is_exact: bool,
    pub level: AccessLevel,
}

impl<'a> Rule<'a> {
    pub fn write(&self, out: &mut Vec<u8>) {
        out.extend([self.resource as u8, u8::from(self.is_exact), self.level as u8]);
        out.put_bytes(self.name);
    }

    /// Decodes a policy's rules.
    pub fn decode_all(rules: &'a [u8]) -> impl Iterator<Item = Rule<'a>> + Clone {
        let mut fields = FieldReader(rules);
        std::iter::from_fn(move || {
            let resource = *Resource::ALL.get(usize::from(fields.byte()?))?;
            let is_exact = fields.byte()? == 1;
            let (level, _) = *AccessLevel::ALL.get(usize::from(fields.byte()?))?;
            Some(Rule { resource, name: fields.bytes()?, is_exact, level })
        })
    }

    fn matches(&self, resource: Resource, name: &[u8]) -> bool {
        self.resource == resource
            && if self.is_exact { self.name == name } else { name.starts_with(self.name) }
    }
}

/// The access level that the rules give to a name, or `None` if no rule matches. An exact rule
/// wins, then the longest prefix. Ties are broken by the precedence of `AccessLevel`.
pub fn level_for_name<'a>(
    rules: impl Iterator<Item = Rule<'a>>,
    resource: Resource,
    name: &[u8],
) -> Option<AccessLevel> {
    let matching_rules = rules.filter(|rule| rule.matches(resource, name));
    matching_rules
        .map(|rule| (rule.is_exact, rule.name.len(), rule.level))
        .max()
        .map(|(_, _, level)| level)
}

/// The access level for writing all names with this prefix. Returns `Deny` if the rules for some
/// name or longer prefix under it do not allow writing.
pub fn level_for_prefix<'a>(
    rules: impl Iterator<Item = Rule<'a>> + Clone,
    resource: Resource,
    prefix: &[u8],
) -> Option<AccessLevel> {
    // Among the rules for the same names, only the one with the highest precedence takes effect.
    let mut nested_levels = BTreeMap::new();
    for rule in
        rules.clone().filter(|rule| rule.resource == resource && rule.name.starts_with(prefix))
    {
        let level = nested_levels.entry((rule.name, rule.is_exact)).or_insert(rule.level);
        *level = rule.level.max(*level);
    }

    if nested_levels.values().any(|level| *level != AccessLevel::Write) {
        return Some(AccessLevel::Deny);
    }
    level_for_name(rules.filter(|rule| !rule.is_exact), resource, prefix)
}

#[cfg(test)]
mod tests {
    use AccessLevel::*;

    use super::*;

    fn rules<'a>(specs: &[(&'a str, bool, AccessLevel)]) -> Vec<Rule<'a>> {
        let make_rule = |&(name, is_exact, level): &(&'a str, bool, AccessLevel)| Rule {
            resource: Resource::Key,
            name: name.as_bytes(),
            is_exact,
            level,
        };
        specs.iter().map(make_rule).collect()
    }

    #[test]
    fn the_most_specific_rule_decides() {
        let mut rules = rules(&[
            ("", false, Read),
            ("app/", false, Write),
            ("app/secret/", false, Deny),
            ("app/secret/open", true, Read),
            ("app", true, Deny),
        ]);
        for (name, level) in [
            ("x", Read),
            ("app", Deny),
            ("app2", Read),
            ("app/x", Write),
            ("app/secret", Write),
            ("app/secret/x", Deny),
            ("app/secret/open", Read),
            ("app/secret/opener", Deny),
        ] {
            assert_eq!(
                level_for_name(rules.iter().copied(), Resource::Key, name.as_bytes()),
                Some(level),
                "{name}"
            );
        }
        assert_eq!(level_for_name(rules.iter().copied(), Resource::Node, b"x"), None);
        rules.extend(self::rules(&[("app/", false, List), ("", false, Deny)]));
        assert_eq!(
            level_for_name(rules.iter().copied(), Resource::Key, b"app/x"),
            Some(Write),
            "the stricter of two"
        );
        assert_eq!(level_for_name(rules.iter().copied(), Resource::Key, b"x"), Some(Deny));
    }

    #[test]
    fn writing_a_tree_needs_permission_on_all_of_it() {
        let base_rules =
            rules(&[("app/", false, Write), ("app/x/y", true, Read), ("b/", false, Read)]);
        let prefix_level = |rules: &[Rule<'_>], prefix: &str| {
            level_for_prefix(rules.iter().copied(), Resource::Key, prefix.as_bytes())
        };
        assert_eq!(prefix_level(&base_rules, "app/"), Some(Deny));
        assert_eq!(prefix_level(&base_rules, "app/z"), Some(Write));
        assert_eq!(prefix_level(&base_rules, "b/c"), Some(Read));
        assert_eq!(prefix_level(&base_rules, "c"), None);
        let rules_with_write = [&base_rules[..], &rules(&[("app/x/y", true, Write)])].concat();
        assert_eq!(
            prefix_level(&rules_with_write, "app/"),
            Some(Write),
            "another policy allows what that rule does not"
        );
        let rules_with_deny = [&rules_with_write[..], &rules(&[("app/x/y", true, Deny)])].concat();
        assert_eq!(prefix_level(&rules_with_deny, "app/"), Some(Deny));
    }

    #[test]
    fn rules_can_be_concatenated() {
        let rules = rules(&[("a", false, Read), ("", true, Deny)]);
        let mut bytes = Vec::new();
        rules.iter().for_each(|rule| rule.write(&mut bytes));
        assert_eq!(Rule::decode_all(&bytes).collect::<Vec<_>>(), rules);
    }
}
