//! Estimates the cost of compiling a pattern. The estimate reads the syntax tree that is then
//! compiled, so no spelling can hide an item from it.

use regex_syntax::ast::{
    self, Ast, ClassSetItem, Flag, Flags, FlagsItemKind, RepetitionKind, RepetitionRange,
};

use super::PatternError;

/// The work of compiling any pattern.
const BASE_COST: usize = 64 << 10;

/// The work for each item. Compiling a repetition compiles its content once for each repeat.
const ITEM_COST: usize = 1 << 10;

/// The work and the memory for each wide item; see `Counter::wide_item_count`.
const WIDE_ITEM_COST: usize = 256 << 10;
const WIDE_ITEM_BYTES: usize = 8 << 10;

/// The work of merging one item of a class with one wide item.
const MERGE_COST: usize = 4 << 10;

/// The work of folding the case of one character of a wide item.
const FOLD_COST: usize = 40;

/// The number of characters that a named or negated class may cover.
const ALL_CHARS: usize = char::MAX as usize + 1;

pub struct Estimate {
    pub work: usize,
    pub memory_bytes: usize,
}

#[derive(Default)]
struct Counter {
    /// The number of items so far, with all repetitions written out.
    size: usize,
    /// For each enclosing repetition, how often its content occurs in the whole pattern.
    repeat_counts: Vec<usize>,
    /// The number of items so far that can make a class cover many characters: Unicode classes and,
    /// inside brackets, non-ASCII characters and negated classes.
    wide_item_count: usize,
    /// The same, with all repetitions written out.
    wide_size: usize,
    /// The number of characters that the wide items may cover.
    wide_char_count: usize,
    /// The number of items inside brackets so far.
    class_item_count: usize,
    /// Whether the pattern sets or clears the flag `i`.
    has_case_flag: bool,
}

/// Fails if the pattern uses a flag that Go does not know.
pub fn estimate(syntax_tree: &Ast) -> Result<Estimate, PatternError> {
    ast::visit(syntax_tree, Counter::default())
}

fn repeat_count(kind: &RepetitionKind) -> usize {
    use RepetitionRange::{AtLeast, Bounded, Exactly};
    match *kind {
        RepetitionKind::Range(Exactly(count) | AtLeast(count) | Bounded(_, count)) => {
            count.max(1) as usize
        }
        _ => 1,
    }
}

impl Counter {
    /// How often the current item occurs in the whole pattern.
    fn occurrences(&self) -> usize {
        self.repeat_counts.last().copied().unwrap_or(1)
    }

    /// `wide_chars` is the number of characters that the item may cover, if it is wide.
    fn add_item(&mut self, wide_chars: Option<usize>) {
        self.size = self.size.saturating_add(self.occurrences());
        if let Some(char_count) = wide_chars {
            self.wide_char_count = self.wide_char_count.saturating_add(char_count);
            self.wide_item_count += 1;
            self.wide_size = self.wide_size.saturating_add(self.occurrences());
        }
    }

    /// Accepts only the flags that Go knows.
    fn add_flags(&mut self, flags: &Flags) -> Result<(), PatternError> {
        for item in &flags.items {
            match item.kind {
                FlagsItemKind::Flag(Flag::CaseInsensitive) => self.has_case_flag = true,
                FlagsItemKind::Flag(Flag::Unicode) => return Err(PatternError::UnknownFlag('u')),
                FlagsItemKind::Flag(Flag::CRLF) => return Err(PatternError::UnknownFlag('R')),
                FlagsItemKind::Flag(Flag::IgnoreWhitespace) => {
                    return Err(PatternError::UnknownFlag('x'));
                }
                FlagsItemKind::Flag(
                    Flag::MultiLine | Flag::DotMatchesNewLine | Flag::SwapGreed,
                ) => {}
                FlagsItemKind::Negation => {}
            }
        }
        Ok(())
    }
}

impl ast::Visitor for Counter {
    type Output = Estimate;
    type Err = PatternError;

    fn visit_pre(&mut self, item: &Ast) -> Result<(), PatternError> {
        let is_class = matches!(item, Ast::ClassUnicode(_) | Ast::ClassPerl(_));
        self.add_item(is_class.then_some(ALL_CHARS));
        match item {
            Ast::Flags(setting) => self.add_flags(&setting.flags),
            Ast::Group(group) => group.flags().map_or(Ok(()), |flags| self.add_flags(flags)),
            Ast::Repetition(repetition) => {
                self.repeat_counts
                    .push(self.occurrences().saturating_mul(repeat_count(&repetition.op.kind)));
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn visit_post(&mut self, item: &Ast) -> Result<(), PatternError> {
        if let Ast::Repetition(_) = item {
            self.repeat_counts.pop();
        }
        Ok(())
    }

    fn visit_class_set_item_pre(&mut self, item: &ClassSetItem) -> Result<(), PatternError> {
        self.class_item_count += 1;
        self.add_item(match item {
            ClassSetItem::Unicode(_) | ClassSetItem::Perl(_) => Some(ALL_CHARS),
            ClassSetItem::Literal(literal) => (!literal.c.is_ascii()).then_some(1),
            ClassSetItem::Range(range) => {
                let char_count = (range.end.c as usize + 1).saturating_sub(range.start.c as usize);
                (!range.end.c.is_ascii()).then_some(char_count)
            }
            ClassSetItem::Ascii(class) => class.negated.then_some(ALL_CHARS),
            ClassSetItem::Bracketed(class) => class.negated.then_some(ALL_CHARS),
            ClassSetItem::Empty(_) | ClassSetItem::Union(_) => None,
        });
        Ok(())
    }

    fn finish(self) -> Result<Estimate, PatternError> {
        let fold_count = if self.has_case_flag { self.wide_char_count } else { 0 };
        let parts = [
            (self.size, ITEM_COST),
            (self.wide_size, WIDE_ITEM_COST),
            (self.wide_item_count.saturating_mul(self.class_item_count), MERGE_COST),
            (fold_count, FOLD_COST),
        ];

        let costs = parts.into_iter().map(|(count, cost)| count.saturating_mul(cost));
        let work = costs.fold(BASE_COST, usize::saturating_add);
        Ok(Estimate { work, memory_bytes: self.wide_item_count * WIDE_ITEM_BYTES })
    }
}
