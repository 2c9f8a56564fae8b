//! Changes the texts that the server parses: patterns, filters, ACL rules and JSON. The generators
//! produce ordinary texts, and a search adds edits as long as they raise the cost.

use quorate_base::Rng;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Language {
    Pattern,
    Filter,
    Rules,
    Json,
}

impl Language {
    const ALL: [Language; 4] =
        [Language::Pattern, Language::Filter, Language::Rules, Language::Json];

    /// The pieces that an edit can insert, separated by semicolons. A piece with `@` encloses a
    /// part of the text.
    fn pieces(self) -> &'static str {
        match self {
            Language::Pattern => {
                concat!(
                    r"a;b;.;\w;\W;\pL;[ab];[^b];\b;$;|;(?i);(@);(?:@)*;(@|b);",
                    "*;+;?;{9};{99};{999};{1,99};{1,999}"
                )
            }
            Language::Filter => "not ;(@);not (@);.a;[`a`]; or ID == a; and ID != b; ",
            Language::Rules => r#"a {@};[@];a = "a" ;"a" ;/**/;\\;${@}; "#,
            Language::Json => r#"[@];{"a":@};0,;[],;{},;"",;"a":0,;9;e9;\u00e4;\";<; "#,
        }
    }
}

/// A list of edits. Each one applies to all texts of one language in a request.
#[derive(Clone, Debug, Default)]
pub struct Edits {
    /// Each seed determines the language, the place and the kind of one edit.
    pub seeds: Vec<u64>,
    /// Half of the edits insert their piece this many times, and the others once.
    pub copies: usize,
}

impl Edits {
    pub(crate) fn apply(&self, language: Language, mut text: String) -> String {
        for seed in &self.seeds {
            let mut rng = Rng::new(*seed);
            if *rng.pick(&Language::ALL) == language {
                text = self.edit(language, &text, &mut rng);
            }
        }
        text
    }

    /// Selects a few adjacent tokens. Deletes or repeats them, or inserts a piece at them.
    fn edit(&self, language: Language, text: &str, rng: &mut Rng) -> String {
        let bounds = token_bounds(text);
        let first = rng.below(bounds.len() as u64) as usize;
        let last = first + *rng.pick(&[1, 1, 2, 3, 4, 6, 8, bounds.len()]);
        let (rest, after) = text.split_at(bounds[last.min(bounds.len() - 1)]);
        let (before, selection) = rest.split_at(bounds[first]);

        let pieces: Vec<&str> = language.pieces().split(';').collect();
        let piece = *rng.pick(&pieces);
        let (opening, closing) = match rng.below(8) {
            0 => return [before, after].concat(),
            1 | 2 => (selection, ""),
            _ => piece.split_once('@').unwrap_or((piece, "")),
        };

        let copies = if rng.chance(0.5) { self.copies.max(1) } else { 1 };
        let copies = copies.min(TEXT_BYTES_MAX.saturating_sub(text.len()) / opening.len().max(1));
        [before, &opening.repeat(copies), selection, &closing.repeat(copies), after].concat()
    }
}

/// An edit makes fewer copies if the text would otherwise exceed the requests of all protocols.
const TEXT_BYTES_MAX: usize = 4 << 20;

/// The offsets at which tokens begin, and the end of the text. A token is a word or any other
/// character, so an edit keeps its place when the words get longer.
fn token_bounds(text: &str) -> Vec<usize> {
    let mut bounds = Vec::new();
    let mut is_in_word = false;
    for (offset, character) in text.char_indices() {
        if !(is_in_word && character.is_alphanumeric()) {
            bounds.push(offset);
        }
        is_in_word = character.is_alphanumeric();
    }
    bounds.push(text.len());
    bounds
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_edit_keeps_its_place_when_words_get_longer() {
        let mut changed_count = 0;
        for seed in 0..200 {
            let edits = Edits { seeds: vec![seed], copies: 3 };
            let short_text = edits.apply(Language::Json, r#"{"X":["ä"]}"#.into());
            let long_text = edits.apply(Language::Json, r#"{"XYZ":["ä"]}"#.into());

            assert_eq!(long_text.replace("XYZ", "X"), short_text);
            changed_count += usize::from(short_text != r#"{"X":["ä"]}"#);
        }
        assert!(changed_count > 20);
    }
}
