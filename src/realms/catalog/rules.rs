//! Rules, as policies consist of them: each says a word about one thing, or about all whose names begin in some way.

use super::fields::{Fields, PutFields};

/// What rules are about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum On {
    /// Nothing that anybody would hide.
    Nothing,
    // As a whole: a rule has no name.
    Acl,
    Keyring,
    Operator,
    // By names. An agent has its node's, and so has a session.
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

    /// As rules and refusals call it.
    pub fn word(self) -> &'static str {
        ["", "acl", "keyring", "operator", "agent", "event", "key", "node", "query", "service", "session"]
            [self as usize]
    }

    pub fn has_names(self) -> bool {
        self >= On::Agent
    }
}

/// What somebody wants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    ToRead,
    ToWrite,
}

/// What a rule says, in the order in which one word wins over another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Word {
    Read,
    /// Of keys: read, and have their names listed.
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
    /// It is about this name alone, not about all that begin so.
    pub is_exact: bool,
    pub word: Word,
}

impl<'a> Rule<'a> {
    pub fn write(&self, out: &mut Vec<u8>) {
        out.extend([self.on as u8, u8::from(self.is_exact), self.word as u8]);
        out.put_bytes(self.name);
    }

    /// All that a policy has.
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

    /// The same but for their words: only one of them counts.
    fn is_beside(&self, other: &Rule<'_>) -> bool {
        (self.on, self.name, self.is_exact) == (other.on, other.name, other.is_exact)
    }
}

/// What is said of this name: by the rule for it alone, else by the one with the longest beginning; where several policies
/// have that one, by the strictest word.
pub fn word_on<'a>(rules: impl Iterator<Item = Rule<'a>>, on: On, name: &[u8]) -> Option<Word> {
    let fitting = rules.filter(|rule| rule.is_about(on, name));
    fitting.map(|rule| (rule.is_exact, rule.name.len(), rule.word)).max().map(|(_, _, word)| word)
}

/// What is said of all names that begin so. A tree is written as a whole: one rule below that says less is enough to deny it.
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
    fn the_rule_that_says_most_of_a_name_decides() {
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
    fn a_tree_is_written_as_a_whole() {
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
    fn rules_lie_one_behind_the_other() {
        let rules = rules(&[("a", false, Read), ("", true, Deny)]);
        let mut bytes = Vec::new();
        rules.iter().for_each(|rule| rule.write(&mut bytes));
        assert_eq!(Rule::all(&bytes).collect::<Vec<_>>(), rules);
    }
}
