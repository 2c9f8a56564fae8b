//! The forms of each call: plain requests that the node accepts, and that differ in their effects
//! or in their keywords.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use quorate_base::Rng;

use super::lab::Trial;
use super::program::{Program, Step};

/// The effect of a request does not show all its options, so several forms may share one.
const FORMS_PER_EFFECT: u32 = 4;

/// Programs by the name of their last call, so that a call with many forms does not displace the
/// others.
#[derive(Default)]
pub struct FormsByCall(BTreeMap<String, Vec<Program>>);

impl FormsByCall {
    /// A call with many forms deserves more attention, so it wins a draw between two.
    pub fn pick(&self, rng: &mut Rng) -> Option<&Program> {
        let mut draw = || self.0.values().nth(rng.below(self.0.len().max(1) as u64) as usize);
        let programs = [draw()?, draw()?].into_iter().max_by_key(|programs| programs.len())?;
        Some(rng.pick(programs))
    }

    fn add(&mut self, name: &str, program: Program) {
        self.0.entry(name.into()).or_default().push(program);
    }
}

#[derive(Default)]
pub struct Forms {
    pub all: FormsByCall,
    /// The forms that add to the state, and those of them that need no earlier step.
    pub builders: FormsByCall,
    pub first_builders: FormsByCall,
    /// How often a form has had each feature, without and with an earlier step.
    feature_counts: BTreeMap<u64, [u32; 2]>,
}

impl Forms {
    /// Learns from a plain call that has run after `prefix`, which has at most one plain call.
    pub fn offer(&mut self, prefix: &Program, Trial { step, cost, crash }: &Trial) {
        let Step::Call(call) = step else { return };
        if crash.is_some() || cost.is_rejected || cost.is_cut {
            return;
        }

        let depth = prefix.steps.len();
        let mut is_new =
            self.count(hash((&cost.name, cost.effect.signature)), depth) < FORMS_PER_EFFECT;
        for pair in keywords(&call.sample()).windows(2) {
            is_new |= self.count(hash((&cost.name, pair)), depth) == 0;
        }
        if !is_new {
            return;
        }

        let program = prefix.clone().followed_by(std::slice::from_ref(step));
        if cost.effect.has_built {
            self.builders.add(&cost.name, program.clone());
        }
        if cost.effect.has_built && depth == 0 {
            self.first_builders.add(&cost.name, program.clone());
        }
        self.all.add(&cost.name, program);
    }

    /// Counts a feature. Returns how often it has occurred with at most `depth` earlier steps.
    fn count(&mut self, feature: u64, depth: usize) -> u32 {
        let counts = self.feature_counts.entry(feature).or_default();
        counts[depth] += 1;
        counts[..=depth].iter().sum::<u32>() - 1
    }
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// The names of the parameters, fields and operators in a request. The search's own texts consist
/// of the letters a and b.
fn keywords(request: &[u8]) -> Vec<&[u8]> {
    let words = request.split(|byte| !byte.is_ascii_alphabetic());
    let is_keyword = |word: &&[u8]| word.len() > 1 && word.iter().any(|byte| !b"ab".contains(byte));
    words.filter(is_keyword).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_texts_of_the_search_are_no_keywords() {
        let request = b"GET /kv/abba?filter=Output%20matches%20a";
        let expected = ["GET", "kv", "filter", "Output", "matches"].map(str::as_bytes);
        assert_eq!(keywords(request), expected);
    }
}
