//! The forms of each call: plain requests that the node accepts, and that differ in their effects
//! or in their keywords.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use quorate_base::Rng;

use super::cost::Effect;
use super::lab::{Lab, Mode, Trial};
use super::program::{COUNTS_ALL_PROBABILITY, Dimension, Program, Scale, Step};

/// The effect of a request does not show all its options, so several forms may share one.
const FORMS_PER_EFFECT: u32 = 4;

/// The search tests at most this many pairs of builders with the same two effects.
const TESTS_PER_PAIR_MAX: u32 = 8;

/// A request that sends this many bytes has a long payload.
const LONG_REQUEST_BYTES: usize = 10_000;
/// A round has one form of each call, and one more for each of this many forms.
const FORMS_PER_PROBE: usize = 8;
const PROBES_PER_CALL_MAX: usize = 5;
const CHEAP_REPETITION_FACTOR: f64 = 8.0;

/// A program of one or two plain calls.
#[derive(Clone)]
pub struct Form {
    pub program: Program,
    /// Whether the last call has changed no record.
    pub is_read: bool,
}

impl Form {
    /// A large version of a form that builds a state. Objects without a record, such as watches,
    /// are cheap to create and to visit, so a cost shows only with more of them.
    pub fn large_builder(&self, scale: Scale, rng: &mut Rng) -> Program {
        let program = self.program.clone().varied(scale, COUNTS_ALL_PROBABILITY, rng);
        let repetitions = Dimension::Repetitions(program.steps.len() - 1);
        let is_cheap = self.is_read && scale == Scale::Counts;
        program.scaled(&[repetitions], if is_cheap { CHEAP_REPETITION_FACTOR } else { 1.0 })
    }
}

/// Forms in groups, so that a large group does not displace the others.
#[derive(Default)]
pub struct Groups(BTreeMap<u64, Vec<Form>>);

impl Groups {
    pub fn pick(&self, rng: &mut Rng) -> Option<&Form> {
        let forms = self.0.values().nth(rng.below(self.0.len().max(1) as u64) as usize)?;
        Some(rng.pick(forms))
    }

    /// Prefers large groups.
    pub fn pick_weighted(&self, rng: &mut Rng) -> Option<&Program> {
        let count: usize = self.0.values().map(Vec::len).sum();
        let form = self.0.values().flatten().nth(rng.below(count.max(1) as u64) as usize)?;
        Some(&form.program)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Picks at least one form of each group.
    pub fn round(&self, rng: &mut Rng) -> Vec<Form> {
        self.round_among(self, rng)
    }

    /// The same for the groups that `other` has too.
    pub fn round_among(&self, other: &Groups, rng: &mut Rng) -> Vec<Form> {
        let mut round = Vec::new();
        for forms in other.0.keys().filter_map(|key| self.0.get(key)) {
            let count = (1 + forms.len() / FORMS_PER_PROBE).min(PROBES_PER_CALL_MAX);
            round.extend((0..count).map(|_| rng.pick(forms).clone()));
        }
        round
    }

    fn add(&mut self, key: impl Hash, form: &Form) {
        self.0.entry(hash(key)).or_default().push(form.clone());
    }
}

#[derive(Default)]
pub struct Forms {
    pub by_call: Groups,
    /// The reads whose patterns, filters or JSON an edit can change.
    pub editable_reads: Groups,
    /// The forms that add to the state, by their effect and by their call.
    pub builders: Groups,
    pub builders_by_call: Groups,
    /// The builders that need no earlier step, and by their call those that store a long payload.
    pub first_builders: Groups,
    pub long_builders: Groups,
    /// The builders of objects without a record, by their call.
    pub object_builders: Groups,
    /// The builders whose effect depends on an earlier one, such as a child and its parent. They
    /// are grouped by both effects.
    pub pairs: Groups,
    /// How often the search has tested a pair with two effects.
    pair_tests: BTreeMap<u64, u32>,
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

        let mut single_call = call.clone();
        single_call.repetitions = 1;
        let program = prefix.clone().followed_by(&[Step::Call(single_call)]);
        let form = Form { program, is_read: cost.bytes.changed == 0 };
        self.by_call.add(&cost.name, &form);
        if form.is_read && call.is_editable() {
            self.editable_reads.add(&cost.name, &form);
        }
        if !cost.effect.has_built {
            return;
        }

        // Any call can leave connections or unread responses. These would displace the others.
        let name =
            if cost.effect.has_objects && call.fills_connections() { "" } else { &cost.name };
        let effect = (name, cost.effect.signature);
        self.builders.add(effect, &form);
        self.builders_by_call.add(name, &form);
        if cost.effect.has_objects {
            self.object_builders.add(name, &form);
        }
        if depth == 0 {
            self.first_builders.add(effect, &form);
        }
        if cost.bytes.sent / cost.requests >= LONG_REQUEST_BYTES {
            self.long_builders.add(name, &form);
        }
    }

    /// Learns from a plain call that has run after the plain call `first`. It also runs the second
    /// call alone, to see whether its effect depends on the first.
    pub fn offer_pair(&mut self, prefix: &Program, first: &Trial, second: &Trial, lab: &mut Lab) {
        let Effect { signature, has_built, has_objects, .. } = second.cost.effect;
        let effects = (first.cost.effect.signature, signature);
        let Step::Call(call) = &second.step else { return };
        if !has_built || has_objects || call.repetitions > 1 {
            return;
        }

        let tests = self.pair_tests.entry(hash(effects)).or_default();
        if *tests == TESTS_PER_PAIR_MAX {
            return;
        }
        *tests += 1;

        let program = prefix.clone().followed_by(std::slice::from_ref(&second.step));
        let outcome = lab.run(&program.without_step(0), Mode::Explore);
        if outcome.cost(0).is_some_and(|cost| cost.effect.signature != signature) {
            self.pairs.add(effects, &Form { program, is_read: false });
        }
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
