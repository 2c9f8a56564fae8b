//! Translates patterns from Go's syntax, which Consul uses, to that of the `regex` crate. In Go:
//!
//! - Classes such as `\w` match only ASCII. Their Unicode versions have hundreds of ranges.
//! - Classes do not nest.
//! - Flags are `i`, `m`, `s` and `U`.

use std::iter::Peekable;
use std::str::Chars;

use super::PatternError;

/// The maximum number of large classes in a pattern. Each takes about 0.1 ms to compile.
const LARGE_CLASSES_MAX: usize = 16;

struct Translator<'a> {
    rest: Peekable<Chars<'a>>,
    out: String,
    in_class: bool,
    /// The number of Unicode classes and negated classes so far. Such a class can cover many characters.
    large_class_count: usize,
    /// All flags that the pattern sets or clears.
    flags: String,
}

/// Translates a pattern. Fails if the pattern is not supported.
pub fn translate(text: &str) -> Result<String, PatternError> {
    let (rest, out) = (text.chars().peekable(), String::with_capacity(text.len()));
    let mut translator = Translator { rest, out, in_class: false, large_class_count: 0, flags: String::new() };
    while let Some(ch) = translator.rest.next() {
        translator.translate_char(ch);
    }
    if let Some(unknown_flag) = translator.flags.chars().find(|flag| !"imsU-".contains(*flag)) {
        return Err(PatternError::UnknownFlag(unknown_flag));
    }
    // Case folding visits every character of a class. For a large class, that takes up to 20 ms.
    match translator.flags.contains('i') {
        true if translator.large_class_count > 0 => Err(PatternError::CannotFoldCase),
        false if translator.large_class_count > LARGE_CLASSES_MAX => Err(PatternError::TooManyClasses),
        _ => Ok(translator.out),
    }
}

impl Translator<'_> {
    fn translate_char(&mut self, ch: char) {
        match ch {
            '\\' => self.translate_escape(),
            '[' if self.in_class && self.is_at_posix_class() => self.copy_posix_class(),
            '[' | '&' | '~' if self.in_class => self.out.extend(['\\', ch]),
            '[' => self.begin_class(),
            '(' if !self.in_class => self.record_flags(),
            _ => {
                self.large_class_count += usize::from(self.in_class && !ch.is_ascii());
                self.in_class &= ch != ']';
                self.out.push(ch);
            }
        }
    }

    /// Records the flags after `(?`, unless this is a named group.
    fn record_flags(&mut self) {
        self.out.push('(');
        let mut lookahead = self.rest.clone();
        if lookahead.next() == Some('?') {
            let flags: String = lookahead.take(8).take_while(|ch| !matches!(ch, ':' | ')')).collect();
            self.flags.extend(Some(flags).filter(|flags| !flags.contains('<')));
        }
    }

    fn begin_class(&mut self) {
        self.in_class = true;
        self.out.push('[');
        self.out.extend(self.rest.next_if_eq(&'^'));
        if self.rest.next_if_eq(&']').is_some() {
            self.out.push_str("\\]"); // A leading `]` is a literal.
        }
    }

    /// Whether the `[` just read begins a POSIX class such as `[:alpha:]`. Any other `[` inside a class must be escaped, or the
    /// `regex` crate would read it as a nested class.
    fn is_at_posix_class(&self) -> bool {
        let lookahead: String = self.rest.clone().take(":^xdigit:]".len()).collect();
        let name = lookahead.strip_prefix(':').and_then(|rest| rest.split_once(":]"));
        name.is_some_and(|(name, _)| name.trim_start_matches('^').bytes().all(|byte| byte.is_ascii_lowercase()))
    }

    /// Copies a POSIX class such as `[:alpha:]`.
    fn copy_posix_class(&mut self) {
        self.out.push('[');
        for ch in self.rest.by_ref() {
            self.large_class_count += usize::from(ch == '^');
            self.out.push(ch);
            if ch == ']' {
                return;
            }
        }
    }

    fn translate_escape(&mut self) {
        let Some(ch) = self.rest.next() else { return self.out.push('\\') };
        self.large_class_count += usize::from(match ch {
            'p' | 'P' => true,
            'D' | 'W' | 'S' | 'x' | 'u' | 'U' => self.in_class,
            _ => !ch.is_ascii(),
        });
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
    use super::super::compile;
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
            assert_eq!(compile(pattern).unwrap().is_match(text), expected, "{pattern} on {text}");
        }
        assert!(compile("a\\").is_err() && compile("[a").is_err() && compile("[[:x").is_err());
    }

    /// Regression: the `regex` crate read `[[^a]b]` as a nested class, and 500 copies of it took three seconds to compile.
    #[test]
    fn classes_that_are_slow_to_case_fold_are_rejected() {
        assert_eq!(translate("(?i)[[^a]b]").unwrap(), r"(?i)[\[^a]b]");
        for text in [r"(?i)[\Wa]", "(?i)[ -\u{ffff}]", r"(?i)[\x{0}-\x{ffff}]", "(?i:[[:^alpha:]a])", r"(?s-i)\pL"] {
            assert_eq!(translate(text).unwrap_err(), PatternError::CannotFoldCase, "{text}");
        }
        assert_eq!(translate(&r"\pL".repeat(LARGE_CLASSES_MAX + 1)).unwrap_err(), PatternError::TooManyClasses);
        assert_eq!(translate("(?x)#[\n[[^a]b]").unwrap_err(), PatternError::UnknownFlag('x'));
    }
}
