//! Rejects patterns that are slow to compile. The checks read the syntax tree that is then
//! compiled, so no spelling can hide an item from them.

use regex_syntax::ast::{
    self, Ast, ClassSetItem, Flag, Flags, FlagsItemKind, RepetitionKind, RepetitionRange,
};

use super::PatternError;

/// The maximum of `Checker::size`. Compiling a repetition compiles its content once for each
/// repeat.
const SIZE_MAX: usize = 8 << 10;

/// The maximum of `Checker::wide_item_count`. Each such item can take about 0.1 ms to compile.
const WIDE_ITEMS_MAX: usize = 16;

/// The maximum of `Checker::class_item_count` in a pattern with a wide item. Each item may be
/// merged with a large class.
const MERGED_ITEMS_MAX: usize = 256;

/// The maximum number of capturing groups. A match needs memory for each pair of a group and a
/// state.
const GROUPS_MAX: u32 = 64;

#[derive(Default)]
struct Checker {
    /// The number of items so far, with all repetitions written out.
    size: usize,
    /// For each enclosing repetition, how often its content occurs in the whole pattern.
    repeat_counts: Vec<usize>,
    /// The number of items so far that can make a class cover many characters: Unicode classes and,
    /// inside brackets, non-ASCII characters and negated classes.
    wide_item_count: usize,
    /// The number of items inside brackets so far.
    class_item_count: usize,
    /// Whether the pattern sets or clears the flag `i`.
    has_case_flag: bool,
}

pub fn check(syntax_tree: &Ast) -> Result<(), PatternError> {
    ast::visit(syntax_tree, Checker::default())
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

impl Checker {
    /// How often the current item occurs in the whole pattern.
    fn occurrences(&self) -> usize {
        self.repeat_counts.last().copied().unwrap_or(1)
    }

    fn add_item(&mut self, is_wide: bool) -> Result<(), PatternError> {
        self.wide_item_count += usize::from(is_wide);
        self.size = self.size.saturating_add(self.occurrences());
        if self.size > SIZE_MAX { Err(PatternError::TooLarge) } else { Ok(()) }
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

impl ast::Visitor for Checker {
    type Output = ();
    type Err = PatternError;

    fn visit_pre(&mut self, item: &Ast) -> Result<(), PatternError> {
        self.add_item(matches!(item, Ast::ClassUnicode(_) | Ast::ClassPerl(_)))?;
        match item {
            Ast::Flags(setting) => self.add_flags(&setting.flags),
            Ast::Group(group) if group.capture_index() > Some(GROUPS_MAX) => {
                Err(PatternError::TooManyGroups)
            }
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
            ClassSetItem::Unicode(_) | ClassSetItem::Perl(_) => true,
            ClassSetItem::Literal(literal) => !literal.c.is_ascii(),
            ClassSetItem::Range(range) => !range.end.c.is_ascii(),
            ClassSetItem::Ascii(class) => class.negated,
            ClassSetItem::Bracketed(class) => class.negated,
            ClassSetItem::Empty(_) | ClassSetItem::Union(_) => false,
        })
    }

    fn finish(self) -> Result<(), PatternError> {
        // Case folding visits every character of a class. For a large class, that takes up to 20
        // ms.
        match self.has_case_flag {
            true if self.wide_item_count > 0 => Err(PatternError::CannotFoldCase),
            false if self.wide_item_count > WIDE_ITEMS_MAX => Err(PatternError::TooManyClasses),
            false if self.wide_item_count > 0 && self.class_item_count > MERGED_ITEMS_MAX => {
                Err(PatternError::TooLarge)
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::compile;
    use super::*;

    #[test]
    fn classes_that_are_slow_to_compile_are_rejected() {
        for text in [
            r"(?i)[\Wa]",
            "(?i)[ -\u{ffff}]",
            r"(?i)[\x{0}-\x{ffff}]",
            "(?i:[[:^alpha:]a])",
            r"(?s-i)\pL",
        ] {
            assert_eq!(compile(text).unwrap_err(), PatternError::CannotFoldCase, "{text}");
        }
        assert_eq!(
            compile(&r"\pL".repeat(WIDE_ITEMS_MAX + 1)).unwrap_err(),
            PatternError::TooManyClasses
        );
        assert_eq!(compile("(?x)#[\n[[^a]b]").unwrap_err(), PatternError::UnknownFlag('x'));
    }
}
