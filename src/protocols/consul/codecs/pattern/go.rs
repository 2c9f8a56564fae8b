//! Translates patterns from Go's syntax, which Consul uses, to that of the `regex` crate. Go's
//! syntax differs in two ways:
//!
//! - Classes such as `\w` match only ASCII. In the `regex` crate they cover Unicode and have
//!   hundreds of ranges.
//! - Classes do not nest.

use std::iter::Peekable;
use std::str::Chars;

struct Translator<'a> {
    rest: Peekable<Chars<'a>>,
    out: String,
    is_in_class: bool,
}

pub fn translate(text: &str) -> String {
    let mut translator = Translator {
        rest: text.chars().peekable(),
        out: String::with_capacity(text.len()),
        is_in_class: false,
    };
    while let Some(ch) = translator.rest.next() {
        translator.translate_char(ch);
    }
    translator.out
}

impl Translator<'_> {
    fn translate_char(&mut self, ch: char) {
        match ch {
            '\\' => self.translate_escape(),
            '[' if self.is_in_class && self.is_at_posix_class() => self.copy_posix_class(),
            '[' | '&' | '~' if self.is_in_class => self.out.extend(['\\', ch]),
            '[' => self.begin_class(),
            _ => {
                self.is_in_class &= ch != ']';
                self.out.push(ch);
            }
        }
    }

    fn begin_class(&mut self) {
        self.is_in_class = true;
        self.out.push('[');
        self.out.extend(self.rest.next_if_eq(&'^'));
        if self.rest.next_if_eq(&']').is_some() {
            self.out.push_str("\\]"); // A leading `]` is a literal.
        }
    }

    /// Whether the `[` just read begins a POSIX class such as `[:alpha:]`. Any other `[` inside a
    /// class must be escaped, or the `regex` crate would read it as a nested class.
    fn is_at_posix_class(&self) -> bool {
        let lookahead: String = self.rest.clone().take(":^xdigit:]".len()).collect();
        let name = lookahead.strip_prefix(':').and_then(|rest| rest.split_once(":]"));
        name.is_some_and(|(name, _)| {
            name.trim_start_matches('^').bytes().all(|byte| byte.is_ascii_lowercase())
        })
    }

    /// Copies a POSIX class such as `[:alpha:]`.
    fn copy_posix_class(&mut self) {
        self.out.push('[');
        for ch in self.rest.by_ref() {
            self.out.push(ch);
            if ch == ']' {
                return;
            }
        }
    }

    fn translate_escape(&mut self) {
        let Some(ch) = self.rest.next() else { return self.out.push('\\') };
        match ch {
            'd' => self.out.push_str("[0-9]"),
            'D' => self.out.push_str("[^0-9]"),
            'w' => self.out.push_str("[0-9A-Za-z_]"),
            'W' => self.out.push_str("[^0-9A-Za-z_]"),
            's' => self.out.push_str(r"[\t\n\f\r ]"),
            'S' => self.out.push_str(r"[^\t\n\f\r ]"),
            ch => self.out.extend(['\\', ch]),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{is_match, try_compile};
    use super::*;

    #[test]
    fn patterns_match_as_in_go() {
        for (pattern, text, expected) in [
            (r"^\w+$", "a_1", true),
            (r"^\w+$", "ä", false),
            (r"^[\w-]+$", "a-1", true),
            (r"^[^\W\d]+$", "ab", true),
            (r"^[^\W\d]+$", "a1", false),
            (r"^\d\D\s\S$", "1a b", true),
            (r"^a\.b\\w$", r"a.b\w", true),
            ("^[[a]$", "[", true),
            ("^[a&&b]+$", "a&b", true),
            ("^[]a]+$", "]a", true),
            ("^[^]a]+$", "b", true),
            ("^[[:digit:]x]+$", "1x", true),
            ("(?i)^WEB-[a-z]+$", "web-Eu", true),
            ("^(?P<is>a)(?:b)$", "ab", true),
            (r"^\(?abc\)?$", "(abc)", true),
            ("^münchen$", "münchen", true),
            (r"^\p{Greek}$", "α", true),
        ] {
            assert_eq!(is_match(pattern, text), expected, "{pattern} on {text}");
        }
        assert!(["a\\", "[a", "[[:x"].iter().all(|pattern| try_compile(pattern).is_err()));
    }

    /// Regression test: the `regex` crate read `[[^a]b]` as a nested class, and 500 copies of that
    /// class took three seconds to compile.
    #[test]
    fn classes_do_not_nest() {
        assert_eq!(translate("(?i)[[^a]b]"), r"(?i)[\[^a]b]");
    }
}
