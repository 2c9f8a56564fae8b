//! Regular expressions from clients: in filters, events and templates of prepared queries.
//!
//! A short pattern can take seconds to compile, so all patterns go through [`compile`]. It rejects expensive patterns and caches
//! the results.

mod go;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::mem::take;
use std::sync::Arc;

use quorate_base::planted::{self, Bug};
use regex::{Captures, Error, Regex, RegexBuilder};

/// The maximum length of a pattern, in bytes.
const TEXT_MAX: usize = 4 << 10;

/// The maximum size of a compiled pattern. This keeps compilation below about 2 ms.
const SIZE_MAX: usize = 64 << 10;

/// Each thread caches at least this many patterns, which is more than the catalog's events can hold.
const KEPT: usize = 800;

/// Only this many bytes of a text are matched. The cost grows with the lengths of both pattern and text.
const LOOKS: usize = 16 << 10;

const TOO_LARGE: &str = "the pattern is too large; shorten it or use fewer repetitions";

#[derive(Clone, Debug)]
pub struct Pattern(Arc<Regex>);

/// A compiled pattern or its compile error.
type Compiled = Result<Pattern, String>;

#[derive(Default)]
struct Patterns {
    newer: BTreeMap<String, Compiled>,
    older: BTreeMap<String, Compiled>,
    built: usize,
}

thread_local! {
    static PATTERNS: RefCell<Patterns> = RefCell::default();
}

/// Compiles a pattern or finds it in the cache. The error text is meant for the client.
pub fn compile(text: &str) -> Compiled {
    if planted::is(Bug::UnboundedPatterns) {
        return Regex::new(text).map(|built| Pattern(built.into())).map_err(|why| why.to_string());
    }
    if text.len() > TEXT_MAX {
        return Err(TOO_LARGE.into());
    }
    PATTERNS.with_borrow_mut(|all| all.get(text))
}

/// How many patterns this thread has compiled.
pub fn built() -> usize {
    PATTERNS.with_borrow(|all| all.built)
}

impl Pattern {
    pub fn is_match(&self, text: &str) -> bool {
        self.0.is_match(beginning(text))
    }

    pub fn captures<'a>(&self, text: &'a str) -> Option<Captures<'a>> {
        self.0.captures(beginning(text))
    }
}

fn beginning(text: &str) -> &str {
    &text[..text.floor_char_boundary(LOOKS)]
}

impl Patterns {
    fn get(&mut self, text: &str) -> Compiled {
        if let Some(known) = self.newer.get(text) {
            return known.clone();
        }
        let compiled = self.older.remove(text).unwrap_or_else(|| {
            self.built += 1;
            build(text)
        });
        if self.newer.len() == KEPT {
            self.older = take(&mut self.newer);
        }
        self.newer.insert(text.into(), compiled.clone());
        compiled
    }
}

fn build(text: &str) -> Compiled {
    let built = RegexBuilder::new(&go::read(text)?).size_limit(SIZE_MAX).dfa_size_limit(SIZE_MAX).build();
    built.map(|built| Pattern(built.into())).map_err(|why| match why {
        Error::CompiledTooBig(_) => TOO_LARGE.into(),
        why => why.to_string(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_text_is_compiled_once() {
        let before = built();
        for _ in 0..3 {
            assert!(compile("^a+$").unwrap().is_match("aa"));
            assert!(compile("(").is_err());
        }
        assert_eq!(built() - before, 2);
        for n in 0..KEPT {
            compile(&format!("{n}")).unwrap();
        }
        let before = built();
        (0..KEPT).for_each(|n| drop(compile(&format!("{n}"))));
        assert_eq!(built(), before, "so many are kept");
        for n in 0..2 * KEPT {
            compile(&format!("x{n}")).unwrap();
        }
        PATTERNS.with_borrow(|all| assert!(all.newer.len() + all.older.len() <= 2 * KEPT));
    }

    #[test]
    fn oversized_patterns_are_refused() {
        let long = "a".repeat(TEXT_MAX + 1);
        for text in ["(a{100}){100}", r"\pL{100}", "((((a{9}){9}){9}){9}){9}", &long] {
            assert_eq!(compile(text).unwrap_err(), TOO_LARGE, "{text:.80}");
        }
        let names = (0..40).map(|n| format!("db-{n}.example")).collect::<Vec<_>>().join("|");
        // The first two took seconds with Unicode classes.
        for text in [r"\w{200}", r"[\w-]{120}", "^geo-db-(.*?)-([^-]+?)$", "^[^-]{1,60}$", &names] {
            compile(text).unwrap_or_else(|why| panic!("{text}: {why}"));
        }
    }

    #[test]
    fn only_the_start_of_a_long_text_is_matched() {
        let text = "ä".repeat(LOOKS);
        assert!(compile("^ä+$").unwrap().is_match(&text));
        assert!(!compile("b").unwrap().is_match(&(text + "b")));
    }
}
