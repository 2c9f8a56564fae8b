//! Client-supplied regular expressions, which occur in filters, events and prepared query templates.
//!
//! A short pattern can take seconds to compile, so all patterns go through [`compile`], which rejects expensive patterns and
//! caches its results.

mod go;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::mem::take;
use std::sync::Arc;

use regex::{Captures, Error, Regex, RegexBuilder};

/// The maximum length of a pattern, in bytes.
const PATTERN_LEN_MAX: usize = 4 << 10;

/// The maximum size of a compiled pattern, in bytes. The limit keeps compilation below about 2 ms.
const COMPILED_SIZE_MAX: usize = 64 << 10;

/// The capacity of each of the two maps in a thread's `PatternCache`. It is large enough for the patterns of all Consul user
/// events that the catalog retains.
const CACHE_CAPACITY: usize = 800;

/// Only this many bytes at the start of a text are matched, because the cost of a match grows with the length of the text.
const MATCH_LEN_MAX: usize = 16 << 10;

/// The reason why a pattern is rejected. Clients see these error texts.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum PatternError {
    #[error("the pattern is too large; shorten it or use fewer repetitions")]
    TooLarge,
    #[error("the pattern has too many Unicode classes")]
    TooManyClasses,
    #[error("with (?i), a class may contain only ASCII characters, and no class such as \\W or \\p")]
    CannotFoldCase,
    #[error("unknown flag {0:?}")]
    UnknownFlag(char),
    #[error(transparent)]
    Syntax(#[from] Error),
}

#[derive(Clone, Debug)]
pub struct Pattern(Arc<Regex>);

/// A compiled pattern or its compile error.
type CompileResult = Result<Pattern, PatternError>;

/// An approximate LRU cache made of two maps. When `current` is full, it replaces `previous`. A hit in `previous` moves the entry
/// to `current`.
#[derive(Default)]
struct PatternCache {
    current: BTreeMap<String, CompileResult>,
    previous: BTreeMap<String, CompileResult>,
    compile_count: usize,
}

thread_local! {
    static PATTERN_CACHE: RefCell<PatternCache> = RefCell::default();
}

/// Compiles a pattern or finds it in the cache.
pub fn compile(text: &str) -> CompileResult {
    if text.len() > PATTERN_LEN_MAX {
        return Err(PatternError::TooLarge);
    }
    PATTERN_CACHE.with_borrow_mut(|cache| cache.get(text))
}

/// How many patterns this thread has compiled.
pub fn compile_count() -> usize {
    PATTERN_CACHE.with_borrow(|cache| cache.compile_count)
}

impl Pattern {
    pub fn is_match(&self, text: &str) -> bool {
        self.0.is_match(match_prefix(text))
    }

    pub fn captures<'a>(&self, text: &'a str) -> Option<Captures<'a>> {
        self.0.captures(match_prefix(text))
    }
}

fn match_prefix(text: &str) -> &str {
    &text[..text.floor_char_boundary(MATCH_LEN_MAX)]
}

impl PatternCache {
    fn get(&mut self, text: &str) -> CompileResult {
        if let Some(result) = self.current.get(text) {
            return result.clone();
        }
        let result = self.previous.remove(text).unwrap_or_else(|| {
            self.compile_count += 1;
            compile_uncached(text)
        });
        if self.current.len() == CACHE_CAPACITY {
            self.previous = take(&mut self.current);
        }
        self.current.insert(text.into(), result.clone());
        result
    }
}

fn compile_uncached(text: &str) -> CompileResult {
    let mut builder = RegexBuilder::new(&go::translate(text)?);
    let regex = builder.size_limit(COMPILED_SIZE_MAX).dfa_size_limit(COMPILED_SIZE_MAX).build();
    regex.map(|regex| Pattern(regex.into())).map_err(|error| match error {
        Error::CompiledTooBig(_) => PatternError::TooLarge,
        error => error.into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_text_is_compiled_once() {
        let count_before = compile_count();
        for _ in 0..3 {
            assert!(compile("^a+$").unwrap().is_match("aa"));
            assert!(compile("(").is_err());
        }
        assert_eq!(compile_count() - count_before, 2);
        for n in 0..CACHE_CAPACITY {
            compile(&format!("{n}")).unwrap();
        }
        let count_before = compile_count();
        (0..CACHE_CAPACITY).for_each(|n| drop(compile(&format!("{n}"))));
        assert_eq!(compile_count(), count_before, "the cache holds this many patterns");
        for n in 0..2 * CACHE_CAPACITY {
            compile(&format!("x{n}")).unwrap();
        }
        PATTERN_CACHE.with_borrow(|cache| assert!(cache.current.len() + cache.previous.len() <= 2 * CACHE_CAPACITY));
    }

    #[test]
    fn oversized_patterns_are_rejected() {
        let long_pattern = "a".repeat(PATTERN_LEN_MAX + 1);
        for text in ["(a{100}){100}", r"\pL{100}", "((((a{9}){9}){9}){9}){9}", &long_pattern] {
            assert_eq!(compile(text).unwrap_err(), PatternError::TooLarge, "{text:.80}");
        }
        let names = (0..40).map(|n| format!("db-{n}.example")).collect::<Vec<_>>().join("|");
        // The first two patterns would take seconds to compile if `\w` matched all Unicode word characters.
        for text in [r"\w{200}", r"[\w-]{120}", "^geo-db-(.*?)-([^-]+?)$", "^[^-]{1,60}$", &names] {
            compile(text).unwrap_or_else(|error| panic!("{text}: {error}"));
        }
    }

    #[test]
    fn only_the_start_of_a_long_text_is_matched() {
        let text = "ä".repeat(MATCH_LEN_MAX);
        assert!(compile("^ä+$").unwrap().is_match(&text));
        assert!(!compile("b").unwrap().is_match(&(text + "b")));
    }
}
