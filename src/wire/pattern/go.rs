//! Translates patterns from Go's syntax, which Consul uses, to that of the `regex` crate. Go's syntax differs in three ways:
//!
//! - Classes such as `\w` match only ASCII. In the `regex` crate they cover Unicode and have hundreds of ranges.
//! - Classes do not nest.
//! - The only flags are `i`, `m`, `s` and `U`.

use std::iter::Peekable;
use std::str::Chars;

use super::PatternError;

/// The maximum of `Translator::wide_item_count` for one pattern. Each such item can take about 0.1 ms to compile.
const WIDE_ITEMS_MAX: usize = 16;

struct Translator<'a> {
    rest: Peekable<Chars<'a>>,
    out: String,
    is_in_class: bool,
    /// The number of items so far that can make a class cover many characters: `\p` and `\P`, escaped non-ASCII characters, and,
    /// inside brackets, non-ASCII characters, numeric escapes and negated classes.
    wide_item_count: usize,
    /// All flags that the pattern sets or clears.
    flags: String,
}

/// Translates a pattern. Fails if the pattern is not supported.
pub fn translate(text: &str) -> Result<String, PatternError> {
    let (rest, out) = (text.chars().peekable(), String::with_capacity(text.len()));
    let mut translator = Translator { rest, out, is_in_class: false, wide_item_count: 0, flags: String::new() };
    while let Some(ch) = translator.rest.next() {
        translator.translate_char(ch);
    }
    if let Some(unknown_flag) = translator.flags.chars().find(|flag| !"imsU-".contains(*flag)) {
        return Err(PatternError::UnknownFlag(unknown_flag));
    }
    // Case folding visits every character of a class. For a large class, that takes up to 20 ms.
    match translator.flags.contains('i') {
        true if translator.wide_item_count > 0 => Err(PatternError::CannotFoldCase),
        false if translator.wide_item_count > WIDE_ITEMS_MAX => Err(PatternError::TooManyClasses),
        _ => Ok(translator.out),
    }
}

impl Translator<'_> {
    fn translate_char(&mut self, ch: char) {
        match ch {
            '\\' => self.translate_escape(),
            '[' if self.is_in_class && self.is_at_posix_class() => self.copy_posix_class(),
            '[' | '&' | '~' if self.is_in_class => self.out.extend(['\\', ch]),
            '[' => self.begin_class(),
            '(' if !self.is_in_class => self.record_flags(),
            _ => {
                self.wide_item_count += usize::from(self.is_in_class && !ch.is_ascii());
                self.is_in_class &= ch != ']';
                self.out.push(ch);
            }
        }
    }

    /// Copies a `(`. If it starts `(?flags)` or `(?flags:`, records the flags.
    fn record_flags(&mut self) {
        self.out.push('(');
        let mut lookahead = self.rest.clone();
        if lookahead.next() == Some('?') {
            let flags: String = lookahead.take(8).take_while(|ch| !matches!(ch, ':' | ')')).collect();
            self.flags.extend(Some(flags).filter(|flags| !flags.contains('<')));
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
            self.wide_item_count += usize::from(ch == '^');
            self.out.push(ch);
            if ch == ']' {
                return;
            }
        }
    }

    fn translate_escape(&mut self) {
        let Some(ch) = self.rest.next() else { return self.out.push('\\') };
        self.wide_item_count += usize::from(match ch {
            'p' | 'P' => true,
            'D' | 'W' | 'S' | 'x' | 'u' | 'U' => self.is_in_class,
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

    /// Regression test: the `regex` crate read `[[^a]b]` as a nested class, and 500 copies of that class took three seconds to
    /// compile.
    #[test]
    fn classes_that_are_slow_to_case_fold_are_rejected() {
        assert_eq!(translate("(?i)[[^a]b]").unwrap(), r"(?i)[\[^a]b]");
        for text in [r"(?i)[\Wa]", "(?i)[ -\u{ffff}]", r"(?i)[\x{0}-\x{ffff}]", "(?i:[[:^alpha:]a])", r"(?s-i)\pL"] {
            assert_eq!(translate(text).unwrap_err(), PatternError::CannotFoldCase, "{text}");
        }
        assert_eq!(translate(&r"\pL".repeat(WIDE_ITEMS_MAX + 1)).unwrap_err(), PatternError::TooManyClasses);
        assert_eq!(translate("(?x)#[\n[[^a]b]").unwrap_err(), PatternError::UnknownFlag('x'));
    }
}
