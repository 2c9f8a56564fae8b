//! Client-supplied regular expressions, which occur in filters, events and prepared query
//! templates.
//!
//! A short pattern can take seconds to compile, and a match can take the product of the sizes of
//! the pattern and the text. [`compile`] cannot be interrupted, so it charges an estimate first.
//! [`Pattern::is_match`] runs a lazy DFA byte by byte, and charges each state that it must build.

mod cost;
mod go;

use std::cell::RefCell;

use quorate_base::meter::{Exhausted, Meter, Rate};
use regex_automata::Input;
use regex_automata::hybrid::dfa::{Cache, DFA};
use regex_automata::nfa::thompson::pikevm::PikeVM;
use regex_automata::nfa::thompson::{self, NFA};
use regex_syntax::{ast, hir};

/// The maximum size in bytes of a compiled pattern.
const COMPILED_SIZE_MAX: usize = 1 << 20;

/// The memory for the states of a lazy DFA, in addition to twice the size of its NFA.
const DFA_CACHE_BYTES: usize = 64 << 10;

/// The work and the memory for one byte of a pattern's text, until the pattern is compiled.
const SYNTAX_BYTE: Rate = Rate::RECORD;
const SYNTAX_BYTE_MEMORY: usize = 512;

/// The work of building one byte of an NFA.
const NFA_BYTE: Rate = Rate::units(64);

/// The work of following one state of an NFA for one byte of a text.
const NFA_STEP: Rate = Rate::units(24);

/// The work of storing a new state of a DFA.
const DFA_STATE_COST: usize = 512;

/// A match asks the meter before each part of the text that has this size.
const CHUNK_BYTES: usize = 4 << 10;

/// The reason why a pattern is rejected. Clients see these error texts.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum PatternError {
    #[error("the pattern is too large; shorten it or use fewer repetitions")]
    TooLarge,
    #[error("unknown flag {0:?}")]
    UnknownFlag(char),
    #[error("{0}")]
    Syntax(String),
}

#[derive(Debug)]
pub struct Pattern {
    dfa: Box<DFA>,
    cache: RefCell<Box<Cache>>,
}

/// Compiles a pattern. The inner result says whether it is valid. A caller that keeps many patterns
/// must reserve their `memory_bytes`.
pub fn compile(text: &str, meter: &Meter) -> Result<Result<Pattern, PatternError>, Exhausted> {
    meter.try_charge_each(Rate::PARSE, text.len())?;
    meter.check_memory(text.len().saturating_mul(SYNTAX_BYTE_MEMORY))?;

    // The translation can be six times as long, and is parsed even if the estimate is too high.
    let text = go::translate(text);
    meter.try_charge_each(SYNTAX_BYTE, text.len())?;

    let parsed = ast::parse::Parser::new().parse(&text).map_err(syntax_error);
    let (estimate, syntax_tree) = match parsed.and_then(|tree| Ok((cost::estimate(&tree)?, tree))) {
        Ok(result) => result,
        Err(error) => return Ok(Err(error)),
    };
    meter.try_charge(estimate.work)?;
    meter.check_memory(estimate.memory_bytes)?;

    let result = build(&text, &syntax_tree);
    let nfa_bytes = match &result {
        Ok(pattern) => pattern.nfa().memory_usage(),
        Err(PatternError::TooLarge) => COMPILED_SIZE_MAX,
        Err(_) => 0,
    };
    meter.charge(NFA_BYTE.cost(nfa_bytes).saturating_sub(estimate.work));
    Ok(result)
}

fn syntax_error(error: impl ToString) -> PatternError {
    PatternError::Syntax(error.to_string())
}

fn build(text: &str, syntax_tree: &ast::Ast) -> Result<Pattern, PatternError> {
    let expression =
        hir::translate::Translator::new().translate(text, syntax_tree).map_err(syntax_error)?;

    let config = thompson::Config::new().nfa_size_limit(Some(COMPILED_SIZE_MAX));
    let nfa = match thompson::Compiler::new().configure(config).build_from_hir(&expression) {
        Ok(nfa) => nfa,
        Err(error) if error.size_limit().is_some() => return Err(PatternError::TooLarge),
        Err(error) => return Err(syntax_error(error)),
    };

    let config = DFA::config()
        .cache_capacity(DFA_CACHE_BYTES + 2 * nfa.memory_usage())
        .skip_cache_capacity_check(true)
        .unicode_word_boundary(true);
    let dfa = DFA::builder().configure(config).build_from_nfa(nfa).map_err(syntax_error)?;
    let cache = RefCell::new(Box::new(dfa.create_cache()));
    Ok(Pattern { dfa: Box::new(dfa), cache })
}

impl Pattern {
    pub fn is_match(&self, text: &str, meter: &Meter) -> Result<bool, Exhausted> {
        match self.run_dfa(text, meter)? {
            Some(is_match) => Ok(is_match),
            None => Ok(self.captures(text, meter)?.is_some()),
        }
    }

    /// Returns `None` if the DFA cannot decide, as for `\b` beside a character that is not ASCII.
    fn run_dfa(&self, text: &str, meter: &Meter) -> Result<Option<bool>, Exhausted> {
        let mut cache = self.cache.borrow_mut();
        let new_state_cost = DFA_STATE_COST + NFA_STEP.cost(self.nfa().states().len());
        let Ok(mut state) = self.dfa.start_state_forward(&mut cache, &Input::new(text)) else {
            return Ok(None);
        };

        for chunk in text.as_bytes().chunks(CHUNK_BYTES) {
            meter.try_charge_each(Rate::PARSE, chunk.len())?;

            for &byte in chunk {
                if state.is_tagged() {
                    return Ok((!state.is_quit()).then(|| state.is_match()));
                }

                let known_state = self.dfa.next_state_untagged(&cache, state, byte);
                if !known_state.is_unknown() {
                    state = known_state;
                    continue;
                }

                meter.try_charge(new_state_cost)?;
                let Ok(new_state) = self.dfa.next_state(&mut cache, state, byte) else {
                    return Ok(None);
                };
                state = new_state;
            }
        }

        // A DFA reports a match one step late.
        if !state.is_tagged() {
            let Ok(last_state) = self.dfa.next_eoi_state(&mut cache, state) else {
                return Ok(None);
            };
            state = last_state;
        }
        Ok((!state.is_quit()).then(|| state.is_match()))
    }

    /// Returns the text of each group of the first match, beginning with the whole match. A group
    /// that takes no part in the match is empty. The search cannot be interrupted, so it is charged
    /// for its worst case.
    pub fn captures<'a>(
        &self,
        text: &'a str,
        meter: &Meter,
    ) -> Result<Option<Vec<&'a str>>, Exhausted> {
        let state_count = self.nfa().states().len();
        let slot_bytes = self.nfa().group_info().slot_len() * size_of::<usize>();
        let byte_cost = NFA_STEP.cost(state_count) + Rate::SCAN.cost(state_count * slot_bytes);
        meter.check_memory(2 * state_count * slot_bytes)?;
        meter.try_charge(byte_cost.saturating_mul(text.len() + 1))?;

        let engine = PikeVM::new_from_nfa(self.nfa().clone()).expect("the NFA has its captures");
        let mut captures = engine.create_captures();
        engine.captures(&mut engine.create_cache(), text, &mut captures);

        let texts = captures.iter().map(|span| span.map_or("", |span| &text[span]));
        Ok(captures.is_match().then(|| texts.collect()))
    }

    /// The most memory that the pattern takes, including the states of its DFA.
    pub fn memory_bytes(&self) -> usize {
        DFA_CACHE_BYTES + 3 * self.nfa().memory_usage()
    }

    fn nfa(&self) -> &NFA {
        self.dfa.get_nfa()
    }
}

#[cfg(test)]
mod tests {
    use quorate_base::Rng;
    use quorate_base::meter::{CancelFlag, TURN_LIMIT, TURN_MEMORY};

    use super::*;

    pub(super) fn try_compile(text: &str) -> Result<Pattern, PatternError> {
        compile(text, &Meter::unlimited()).unwrap()
    }

    pub(super) fn is_match(pattern: &str, text: &str) -> bool {
        try_compile(pattern).unwrap().is_match(text, &Meter::unlimited()).unwrap()
    }

    #[test]
    fn both_engines_find_the_same_matches() {
        let meter = Meter::unlimited();
        for pattern in ["", "^$", "a", "^a+$", "b$", "(?m)^b", r"\bb\b", r"\Bb", "ä.", "[^ab]"] {
            let compiled = try_compile(pattern).unwrap();
            for text in ["", "a", "aa", "ab", "ba", "a b", "a\nb", "äb", "ä b ä"] {
                let expected = compiled.captures(text, &meter).unwrap().is_some();
                assert_eq!(compiled.is_match(text, &meter), Ok(expected), "{pattern} on {text}");
            }
        }
    }

    #[test]
    fn a_long_text_is_matched_to_its_end_at_a_linear_cost() {
        let text = "ä".repeat(100_000) + "b";
        let meter = Meter::unlimited();
        assert_eq!(try_compile("ä{1,50}b").unwrap().is_match(&text, &meter), Ok(true));
        assert!(meter.work() < 2 * Rate::PARSE.cost(text.len()), "{}", meter.work());
    }

    #[test]
    fn a_match_that_builds_a_state_for_each_byte_is_interrupted() {
        let mut rng = Rng::new(1);
        let text: String = (0..100_000).map(|_| ['a', 'b'][rng.below(2) as usize]).collect();
        let pattern = try_compile("a[ab]{200}c").unwrap();

        let meter = Meter::for_turn(0);
        assert_eq!(pattern.is_match(&text, &meter), Err(Exhausted::Turn));
        assert!(meter.work() < 2 * TURN_LIMIT);
    }

    #[test]
    fn an_expensive_pattern_is_not_compiled_on_an_event_loop() {
        for text in [r"(?i)[\Wa]", r"(?i)[\x{0}-\x{10ffff}]", "(a{200}){200}", r"\pL{100}"] {
            let meter = Meter::for_turn(0);
            assert_eq!(compile(text, &meter).err(), Some(Exhausted::Turn), "{text}");
        }
    }

    #[test]
    fn folding_the_case_of_a_few_letters_is_cheap() {
        for text in ["(?i)[äöü]", "(?i)[а-я]+"] {
            assert!(compile(text, &Meter::for_turn(0)).unwrap().is_ok(), "{text}");
        }
    }

    #[test]
    fn a_worker_compiles_what_go_accepts() {
        let names = (0..400).map(|n| format!("db-{n}.example")).collect::<Vec<_>>().join("|");
        for text in [r"\w{200}", "(?i)[äöü]", "(a{100}){10}", &"(a)".repeat(100), &names] {
            let meter = Meter::for_job(TURN_MEMORY, CancelFlag::default());
            assert!(compile(text, &meter).unwrap().is_ok(), "{text:.80}");
        }
    }

    #[test]
    fn a_rejected_pattern_pays_for_parsing_its_translation() {
        let text = r"\W".repeat(1000) + "(((){1000}){1000}){1000}";
        let meter = Meter::for_job(TURN_MEMORY, CancelFlag::default());
        assert_eq!(compile(&text, &meter).err(), Some(Exhausted::Work));
        assert!(meter.work() > 6 * SYNTAX_BYTE.cost(text.len()), "{}", meter.work());
    }

    #[test]
    fn oversized_patterns_are_rejected() {
        assert_eq!(try_compile("(a{1000}){1000}").err(), Some(PatternError::TooLarge));
        assert_eq!(try_compile("(?x)#[\n[[^a]b]").err(), Some(PatternError::UnknownFlag('x')));

        let meter = Meter::for_job(TURN_MEMORY, CancelFlag::default());
        assert_eq!(compile("(((){1000}){1000}){1000}", &meter).err(), Some(Exhausted::Work));
    }
}
