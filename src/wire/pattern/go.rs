//! Translates patterns from Go's syntax, which Consul uses, to that of the `regex` crate. In Go:
//!
//! - Classes such as `\w` match only ASCII. Their Unicode versions have hundreds of ranges.
//! - Classes do not nest.
//! - Flags are `i`, `m`, `s` and `U`.

use std::iter::Peekable;
use std::str::Chars;

/// The maximum number of large classes in a pattern. Each takes about 0.1 ms to compile.
const WIDE_MAX: usize = 16;

const TOO_WIDE: &str = "the pattern has too many Unicode classes";
const TOO_WIDE_TO_FOLD: &str =
    "with (?i), a class may contain only ASCII characters, and no class such as \\W or \\p";

struct Reader<'a> {
    rest: Peekable<Chars<'a>>,
    out: String,
    in_class: bool,
    /// The number of large classes so far.
    wide: usize,
    /// All flags that are set or unset anywhere.
    flags: String,
}

/// Translates a pattern, or explains why it is not supported.
pub fn read(text: &str) -> Result<String, String> {
    let (rest, out) = (text.chars().peekable(), String::with_capacity(text.len()));
    let mut reader = Reader { rest, out, in_class: false, wide: 0, flags: String::new() };
    while let Some(letter) = reader.rest.next() {
        reader.take(letter);
    }
    if let Some(unknown) = reader.flags.chars().find(|flag| !"imsU-".contains(*flag)) {
        return Err(format!("unknown flag {unknown:?}"));
    }
    // Case folding visits every character of a class, which takes up to 20 ms for a large one.
    match reader.flags.contains('i') {
        true if reader.wide > 0 => Err(TOO_WIDE_TO_FOLD.into()),
        false if reader.wide > WIDE_MAX => Err(TOO_WIDE.into()),
        _ => Ok(reader.out),
    }
}

impl Reader<'_> {
    fn take(&mut self, letter: char) {
        match letter {
            '\\' => self.take_escaped(),
            '[' if self.in_class && self.is_at_named() => self.take_named(),
            '[' | '&' | '~' if self.in_class => self.out.extend(['\\', letter]),
            '[' => self.begin_class(),
            '(' if !self.in_class => self.take_flags(),
            _ => {
                self.wide += usize::from(self.in_class && !letter.is_ascii());
                self.in_class &= letter != ']';
                self.out.push(letter);
            }
        }
    }

    /// Records the flags after `(?`, unless this is a named group.
    fn take_flags(&mut self) {
        self.out.push('(');
        let mut ahead = self.rest.clone();
        if ahead.next() == Some('?') {
            let flags: String = ahead.take(8).take_while(|letter| !matches!(letter, ':' | ')')).collect();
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

    /// Whether the rest of a POSIX class follows. The `regex` crate would read any other text as a nested class.
    fn is_at_named(&self) -> bool {
        let ahead: String = self.rest.clone().take(":^xdigit:]".len()).collect();
        let name = ahead.strip_prefix(':').and_then(|rest| rest.split_once(":]"));
        name.is_some_and(|(name, _)| {
            name.trim_start_matches('^').bytes().all(|byte| byte.is_ascii_lowercase())
        })
    }

    /// Copies a POSIX class such as `[:alpha:]`.
    fn take_named(&mut self) {
        self.out.push('[');
        for letter in self.rest.by_ref() {
            self.wide += usize::from(letter == '^');
            self.out.push(letter);
            if letter == ']' {
                return;
            }
        }
    }

    fn take_escaped(&mut self) {
        let Some(letter) = self.rest.next() else { return self.out.push('\\') };
        self.wide += usize::from(match letter {
            'p' | 'P' => true,
            'D' | 'W' | 'S' | 'x' | 'u' | 'U' => self.in_class,
            _ => !letter.is_ascii(),
        });
        match letter {
            'd' => self.out.push_str("[0-9]"),
            'D' => self.out.push_str("[^0-9]"),
            'w' => self.out.push_str("[0-9A-Za-z_]"),
            'W' => self.out.push_str("[^0-9A-Za-z_]"),
            's' => self.out.push_str(r"[\t\n\f\r ]"),
            'S' => self.out.push_str(r"[^\t\n\f\r ]"),
            letter => self.out.extend(['\\', letter]),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::compile;
    use super::*;

    #[test]
    fn patterns_mean_what_they_mean_in_go() {
        for (pattern, text, fits) in [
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
            assert_eq!(compile(pattern).unwrap().is_match(text), fits, "{pattern} on {text}");
        }
        assert!(compile("a\\").is_err() && compile("[a").is_err() && compile("[[:x").is_err());
    }

    /// Regression: 500 copies of the first class took three seconds to compile.
    #[test]
    fn classes_that_take_long_to_fold_are_refused() {
        assert_eq!(read("(?i)[[^a]b]").unwrap(), r"(?i)[\[^a]b]");
        for text in
            [r"(?i)[\Wa]", "(?i)[ -\u{ffff}]", r"(?i)[\x{0}-\x{ffff}]", "(?i:[[:^alpha:]a])", r"(?s-i)\pL"]
        {
            assert_eq!(read(text).unwrap_err(), TOO_WIDE_TO_FOLD, "{text}");
        }
        assert_eq!(read(&r"\pL".repeat(WIDE_MAX + 1)).unwrap_err(), TOO_WIDE);
        assert_eq!(read("(?x)#[\n[[^a]b]").unwrap_err(), "unknown flag 'x'");
    }
}
