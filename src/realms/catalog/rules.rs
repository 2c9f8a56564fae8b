//! ACL rules. Each assigns an access level to one resource, or to all resources with a name prefix.

use super::fields::{Fields, PutFields};

/// A resource type.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum On {
    /// Public information that needs no permission.
    Nothing,
    // Resources without names.
    Acl,
    Keyring,
    Operator,
    // Named resources. Agents and sessions use their node's name.
    Agent,
    Event,
    Key,
    Node,
    Query,
    Service,
    Session,
}

impl On {
    pub const ALL: [On; 11] = [
        On::Nothing,
        On::Acl,
        On::Keyring,
        On::Operator,
        On::Agent,
        On::Event,
        On::Key,
        On::Node,
        On::Query,
        On::Service,
        On::Session,
    ];

    /// The type's name in policies and error texts.
    pub fn word(self) -> &'static str {
        ["", "acl", "keyring", "operator", "agent", "event", "key", "node", "query", "service", "session"]
            [self as usize]
    }

    pub fn has_names(self) -> bool {
        self >= On::Agent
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
pub enum Word {
    Read,
    /// For keys only: allows reading and listing.
    List,
    Write,
    Deny,
}

impl Word {
    pub const ALL: [(Word, &str); 4] =
        [(Word::Read, "read"), (Word::List, "list"), (Word::Write, "write"), (Word::Deny, "deny")];

    pub fn allows(self, access: Access) -> bool {
        self == Word::Write || access == Access::ToRead && self != Word::Deny
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rule<'a> {
    pub on: On,
    pub name: &'a [u8],
    /// The rule matches exactly this name, rather than a prefix.
    pub is_exact: bool,
    pub word: Word,
}

impl<'a> Rule<'a> {
    pub fn write(&self, out: &mut Vec<u8>) {
        out.extend([self.on as u8, u8::from(self.is_exact), self.word as u8]);
        out.put_bytes(self.name);
    }

    /// Decodes a policy's rules.
    pub fn all(rules: &'a [u8]) -> impl Iterator<Item = Rule<'a>> + Clone {
        let mut fields = Fields(rules);
        std::iter::from_fn(move || {
            let on = *On::ALL.get(usize::from(fields.byte()?))?;
            let is_exact = fields.byte()? == 1;
            let (word, _) = *Word::ALL.get(usize::from(fields.byte()?))?;
            Some(Rule { on, name: fields.bytes()?, is_exact, word })
        })
    }

    fn is_about(&self, on: On, name: &[u8]) -> bool {
        self.on == on && if self.is_exact { self.name == name } else { name.starts_with(self.name) }
    }

    /// Whether both rules match the same resources, so that only one of them takes effect.
    fn is_beside(&self, other: &Rule<'_>) -> bool {
        (self.on, self.name, self.is_exact) == (other.on, other.name, other.is_exact)
    }
}

/// The access level for a name. An exact rule wins, then the longest prefix. Ties are broken by the precedence of `Word`.
pub fn word_on<'a>(rules: impl Iterator<Item = Rule<'a>>, on: On, name: &[u8]) -> Option<Word> {
    let fitting = rules.filter(|rule| rule.is_about(on, name));
    fitting.map(|rule| (rule.is_exact, rule.name.len(), rule.word)).max().map(|(_, _, word)| word)
}

/// The access level for writing a whole prefix. Any effective rule under the prefix that does not allow writing denies it.
pub fn word_below<'a>(rules: impl Iterator<Item = Rule<'a>> + Clone, on: On, prefix: &[u8]) -> Option<Word> {
    let mut below = rules.clone().filter(|rule| rule.on == on && rule.name.starts_with(prefix));
    let writes = |rule: &Rule<'a>| {
        let same = rules.clone().filter(|other| other.is_beside(rule));
        same.map(|other| other.word).max() == Some(Word::Write)
    };
    if !below.all(|rule| writes(&rule)) {
        return Some(Word::Deny);
    }
    word_on(rules.filter(|rule| !rule.is_exact), on, prefix)
}

#[cfg(test)]
mod tests {
    use Word::*;

    use super::*;

    fn rules<'a>(all: &[(&'a str, bool, Word)]) -> Vec<Rule<'a>> {
        let rule = |(name, is_exact, word): &(&'a str, bool, Word)| Rule {
            on: On::Key,
            name: name.as_bytes(),
            is_exact: *is_exact,
            word: *word,
        };
        all.iter().map(rule).collect()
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
        for (name, word) in [
            ("x", Read),
            ("app", Deny),
            ("app2", Read),
            ("app/x", Write),
            ("app/secret", Write),
            ("app/secret/x", Deny),
            ("app/secret/open", Read),
            ("app/secret/opener", Deny),
        ] {
            assert_eq!(word_on(rules.iter().copied(), On::Key, name.as_bytes()), Some(word), "{name}");
        }
        assert_eq!(word_on(rules.iter().copied(), On::Node, b"x"), None);
        rules.extend(self::rules(&[("app/", false, List), ("", false, Deny)]));
        assert_eq!(word_on(rules.iter().copied(), On::Key, b"app/x"), Some(Write), "the stricter of two");
        assert_eq!(word_on(rules.iter().copied(), On::Key, b"x"), Some(Deny));
    }

    #[test]
    fn writing_a_tree_needs_permission_on_all_of_it() {
        let all = rules(&[("app/", false, Write), ("app/x/y", true, Read), ("b/", false, Read)]);
        let below =
            |rules: &[Rule<'_>], prefix: &str| word_below(rules.iter().copied(), On::Key, prefix.as_bytes());
        assert_eq!(below(&all, "app/"), Some(Deny));
        assert_eq!(below(&all, "app/z"), Some(Write));
        assert_eq!(below(&all, "b/c"), Some(Read));
        assert_eq!(below(&all, "c"), None);
        let more = [&all[..], &rules(&[("app/x/y", true, Write)])].concat();
        assert_eq!(below(&more, "app/"), Some(Write), "another policy allows what that rule does not");
        let denied = [&more[..], &rules(&[("app/x/y", true, Deny)])].concat();
        assert_eq!(below(&denied, "app/"), Some(Deny));
    }

    #[test]
    fn rules_can_be_concatenated() {
        let rules = rules(&[("a", false, Read), ("", true, Deny)]);
        let mut bytes = Vec::new();
        rules.iter().for_each(|rule| rule.write(&mut bytes));
        assert_eq!(Rule::all(&bytes).collect::<Vec<_>>(), rules);
    }
}
