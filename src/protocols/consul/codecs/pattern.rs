//! Client-supplied regular expressions, which occur in filters, events and prepared query
//! templates.
//!
//! A short pattern can take seconds to compile, and megabytes to keep. So all patterns go through
//! [`compile`], which rejects expensive patterns and caches its results. Each thread keeps at most
//! about 8 MiB for patterns.

mod go;
mod limits;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::mem::take;
use std::sync::{Arc, Weak};

use regex_automata::Input;
use regex_automata::meta::{self, Regex};
use regex_syntax::{ast, hir};

/// The maximum length of a pattern, in bytes.
const PATTERN_LEN_MAX: usize = 4 << 10;

/// The maximum size in bytes of each automaton of a compiled pattern. The limit keeps compilation
/// below about 2 ms.
const COMPILED_SIZE_MAX: usize = 64 << 10;

/// The capacity in bytes of each of the two maps in a thread's `PatternCache`.
const CACHE_BYTES_MAX: usize = 2 << 20;

/// The estimated memory use of a compiled pattern in addition to its automata, in bytes.
const OVERHEAD_BYTES: usize = 8 << 10;

/// The number of patterns for which a thread keeps scratch space. It is enough for all patterns of
/// a filter.
const SCRATCH_COUNT_MAX: usize = 16;

/// Scratch space that has grown beyond this many bytes is freed after the match.
const SCRATCH_BYTES_MAX: usize = 128 << 10;

/// Only this many bytes at the start of a text are matched, because the cost of a match grows with
/// the length of the text.
const MATCH_LEN_MAX: usize = 16 << 10;

/// The reason why a pattern is rejected. Clients see these error texts.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum PatternError {
    #[error("the pattern is too large; shorten it or use fewer repetitions")]
    TooLarge,
    #[error("the pattern has too many Unicode classes")]
    TooManyClasses,
    #[error(
        "the pattern has too many capturing groups; use (?:...) for groups that need not capture"
    )]
    TooManyGroups,
    #[error(
        "with (?i), a class may contain only ASCII characters, and no class such as \\W or \\p"
    )]
    CannotFoldCase,
    #[error("unknown flag {0:?}")]
    UnknownFlag(char),
    #[error("{0}")]
    Syntax(String),
}

#[derive(Clone, Debug)]
pub struct Pattern(Arc<Regex>);

/// A compiled pattern or its compile error.
type CompileResult = Result<Pattern, PatternError>;

/// An approximate LRU cache made of two maps. When `current` is full, it replaces `previous`. A hit
/// in `previous` moves the entry to `current`.
#[derive(Default)]
struct PatternCache {
    current: BTreeMap<String, CompileResult>,
    current_bytes: usize,
    previous: BTreeMap<String, CompileResult>,
    compile_count: usize,
}

/// The memory that a pattern uses while it matches. A `Regex` would keep it for as long as it
/// lives, without a limit.
struct Scratch {
    regex: Weak<Regex>,
    cache: Box<meta::Cache>,
}

thread_local! {
    static PATTERN_CACHE: RefCell<PatternCache> = RefCell::default();
    /// The scratch space of the patterns that this thread has matched last. The most recent one
    /// comes last.
    static SCRATCH: RefCell<Vec<Scratch>> = const { RefCell::new(Vec::new()) };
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
        let input = match_prefix(text).earliest(true);
        self.with_scratch(|cache| self.0.search_half_with(cache, &input).is_some())
    }

    /// Returns the text of each group of the first match, beginning with the whole match. A group
    /// that takes no part in the match is empty.
    pub fn captures<'a>(&self, text: &'a str) -> Option<Vec<&'a str>> {
        let mut captures = self.0.create_captures();
        self.with_scratch(|cache| {
            self.0.search_captures_with(cache, &match_prefix(text), &mut captures)
        });
        captures
            .is_match()
            .then(|| captures.iter().map(|span| span.map_or("", |span| &text[span])).collect())
    }

    pub fn memory_bytes(&self) -> usize {
        OVERHEAD_BYTES + self.0.memory_usage()
    }

    fn with_scratch<T>(&self, search: impl FnOnce(&mut meta::Cache) -> T) -> T {
        SCRATCH.with_borrow_mut(|recent| {
            let mut scratch = match recent
                .iter()
                .rposition(|scratch| scratch.regex.as_ptr() == Arc::as_ptr(&self.0))
            {
                Some(position) => recent.remove(position),
                None => {
                    Scratch { regex: Arc::downgrade(&self.0), cache: self.0.create_cache().into() }
                }
            };
            let result = search(&mut scratch.cache);

            if scratch.cache.memory_usage() <= SCRATCH_BYTES_MAX {
                recent.push(scratch);
            }
            if recent.len() > SCRATCH_COUNT_MAX {
                recent.remove(0);
            }
            result
        })
    }
}

fn match_prefix(text: &str) -> Input<'_> {
    Input::new(&text[..text.floor_char_boundary(MATCH_LEN_MAX)])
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

        let result_bytes = match &result {
            Ok(pattern) => pattern.memory_bytes(),
            Err(error) => OVERHEAD_BYTES + error.to_string().len(),
        };
        let entry_bytes = text.len() + result_bytes;
        if self.current_bytes + entry_bytes > CACHE_BYTES_MAX {
            self.previous = take(&mut self.current);
            self.current_bytes = 0;
        }
        self.current_bytes += entry_bytes;
        self.current.insert(text.into(), result.clone());
        result
    }
}

fn syntax_error(error: impl ToString) -> PatternError {
    PatternError::Syntax(error.to_string())
}

fn compile_uncached(text: &str) -> CompileResult {
    let text = go::translate(text);
    let syntax_tree = ast::parse::Parser::new().parse(&text).map_err(syntax_error)?;
    limits::check(&syntax_tree)?;
    let expression =
        hir::translate::Translator::new().translate(&text, &syntax_tree).map_err(syntax_error)?;

    // Use only the engines whose size these two limits cover. A one-pass DFA, for example, can take
    // a megabyte.
    let config = meta::Config::new()
        .nfa_size_limit(Some(COMPILED_SIZE_MAX))
        .hybrid_cache_capacity(COMPILED_SIZE_MAX)
        .auto_prefilter(false)
        .backtrack(false)
        .dfa(false)
        .onepass(false);
    match Regex::builder().configure(config).build_from_hir(&expression) {
        Ok(regex) => Ok(Pattern(regex.into())),
        Err(error) if error.size_limit().is_some() => Err(PatternError::TooLarge),
        Err(error) => Err(syntax_error(error)),
    }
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
        let compile_numbers = |count: usize| (0..count).for_each(|n| drop(compile(&n.to_string())));
        compile_numbers(200);
        let count_before = compile_count();
        compile_numbers(200);
        assert_eq!(compile_count(), count_before, "the cache holds this many small patterns");

        compile_numbers(1000);
        let entry_count =
            PATTERN_CACHE.with_borrow(|cache| cache.current.len() + cache.previous.len());
        assert!(entry_count <= 2 * CACHE_BYTES_MAX / OVERHEAD_BYTES);
    }

    #[test]
    fn oversized_patterns_are_rejected() {
        let long_pattern = "a".repeat(PATTERN_LEN_MAX + 1);
        for text in ["(a{100}){100}", r"\pL{100}", "((((a{9}){9}){9}){9}){9}", &long_pattern] {
            assert_eq!(compile(text).unwrap_err(), PatternError::TooLarge, "{text:.80}");
        }
        let names = (0..40).map(|n| format!("db-{n}.example")).collect::<Vec<_>>().join("|");
        // The first two patterns would take seconds to compile if `\w` matched all Unicode word
        // characters.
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
