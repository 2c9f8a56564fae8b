//! The inputs that the search evolves: short lists of steps, each of which repeats one random call.

use std::fmt;

use quorate_base::Rng;
use quorate_calls::{COUNTER, LIST_GROUPS, Words};
use quorate_harness::fixture::{LEASE, Protocol};
use serde::{Deserialize, Serialize};

use super::sizes::{Sizes, magnitude};

/// Enough repetitions to show whether each of them adds to the state.
pub const FEW: usize = 3;
const STEPS_MAX: usize = 5;
const TIMES_MAX: usize = 30_000;
const WIDTH_MAX: usize = 300_000;
const DEPTH_MAX: usize = 1024;
/// A list is shortened if its request would exceed this size.
const LIST_BYTES_MAX: usize = 2 << 20;

const PIECES: [&str; 12] = ["a", "a", "a", "a", "a", "a", "a/", "a/", "b", "y", "", "\0"];

/// The state with which a program starts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Start {
    pub is_guarded: bool,
    pub keys: Keys,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Keys {
    #[default]
    None,
    Many,
    /// A few keys with large values.
    Large,
}

/// A size in a program. The number is the position of a step.
#[derive(Clone, Copy)]
pub enum Dimension {
    /// All long texts change together, so that equal names stay equal.
    Texts,
    Width(usize),
    Depth(usize),
    Times(usize),
}

impl Dimension {
    pub fn most(self) -> usize {
        match self {
            Dimension::Texts => usize::MAX,
            Dimension::Width(_) => WIDTH_MAX,
            Dimension::Depth(_) => DEPTH_MAX,
            Dimension::Times(_) => TIMES_MAX,
        }
    }
}

#[derive(Clone, Debug, Default)]
pub struct Program {
    pub start: Start,
    pub steps: Vec<Step>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Step {
    Call(Call),
    /// Time passes, so that calls, leases and sessions expire.
    Wait {
        millis: u32,
    },
    /// All clients disconnect.
    Close,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Call {
    pub protocol: Protocol,
    /// See `Words::call`.
    pub nth: usize,
    /// Determines the structure of the request, and which word goes into which field.
    pub seed: u64,
    texts: [Text; 3],
    numbers: [u64; 2],
    /// See the fields of `Words`.
    pub width: usize,
    list_group: Option<u64>,
    pub ending: Option<u64>,
    depth: usize,
    /// The number of repetitions. The counters among the words advance with each.
    pub times: usize,
    /// Each repetition uses a new connection, or a datagram.
    pub is_spread: bool,
    /// The client has no credentials.
    pub is_stranger: bool,
    is_compressed: bool,
    /// The last byte of a request never arrives.
    pub is_unfinished: bool,
    /// The client does not read the responses.
    pub is_stalled: bool,
}

/// A repeated piece of text, optionally followed by a counter.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Text {
    /// An index into `PIECES`.
    piece: usize,
    count: usize,
    has_counter: bool,
}

fn number(sizes: &Sizes, rng: &mut Rng) -> u64 {
    let any = sizes.draw(rng, usize::MAX) as u64;
    *rng.pick(&[0, 1, LEASE, LEASE, COUNTER, any, any])
}

impl Text {
    fn random(rng: &mut Rng) -> Text {
        let piece = rng.below(PIECES.len() as u64) as usize;
        Text { piece, count: 1, has_counter: PIECES[piece].starts_with('a') && rng.chance(0.45) }
    }
}

impl Call {
    /// A call that is usually cheap unless the state makes it expensive.
    pub fn random((protocol, nth): (Protocol, usize), sizes: &Sizes, rng: &mut Rng) -> Call {
        Call {
            protocol,
            nth,
            seed: rng.next_u64(),
            texts: std::array::from_fn(|_| Text {
                count: if rng.chance(0.1) { sizes.draw(rng, usize::MAX) } else { 1 },
                ..Text::random(rng)
            }),
            numbers: [number(sizes, rng), number(sizes, rng)],
            width: if rng.chance(0.35) { sizes.draw(rng, 256) } else { 0 },
            list_group: None,
            ending: None,
            depth: sizes.draw(rng, DEPTH_MAX),
            times: if rng.chance(0.03) { magnitude(rng, 32) } else { *rng.pick(&[1, 1, 1, FEW]) },
            is_spread: rng.chance(0.05),
            is_stranger: rng.chance(0.3),
            is_compressed: rng.chance(0.3),
            is_unfinished: rng.chance(0.05),
            is_stalled: rng.chance(0.03),
        }
    }

    /// `ids` are the ids of existing objects.
    pub fn words(&self, ids: &[Vec<u8>]) -> Words {
        let Call { mut width, is_compressed, is_unfinished, .. } = *self;
        if width > 3 {
            width = width.min(LIST_BYTES_MAX.checked_div(self.lengths(ids).1).unwrap_or(1)).max(1);
        }
        Words { width, is_compressed, is_unfinished, ..self.plain_words(ids) }
    }

    fn plain_words(&self, ids: &[Vec<u8>]) -> Words {
        let text = |text: &Text| {
            let (piece, counter) =
                (PIECES[text.piece], if text.has_counter { COUNTER.to_string() } else { String::new() });
            let length = text.count.saturating_sub(counter.len()).max(1);
            (piece.repeat(length.div_ceil(piece.len().max(1))) + &counter).into_bytes()
        };
        let texts = self.texts.iter().map(text).chain(ids.iter().cloned()).collect();
        Words {
            texts,
            numbers: self.numbers.into(),
            depth: self.depth,
            list_group: self.list_group,
            ending: self.ending,
            call: Some(self.nth),
            is_hashing_fast: true,
            ..Words::default()
        }
    }

    /// The uncompressed bytes of the request at a width of 2, and of each further element.
    fn lengths(&self, ids: &[Vec<u8>]) -> (usize, usize) {
        let mut words = self.plain_words(ids);
        let [two, three] = [2, 3].map(|width| {
            words.width = width;
            let mut bytes = Vec::new();
            self.protocol.client(self.is_stranger).call(&mut Rng::new(self.seed), &words, &mut bytes);
            bytes.len()
        });
        (two, three.saturating_sub(two))
    }

    /// Makes this a single request with one list of at most `list_bytes`. Most also get texts of `length` outside that list.
    pub fn enlarge_pair(
        &mut self,
        length: usize,
        list_bytes: usize,
        ids: &[Vec<u8>],
        sizes: &Sizes,
        rng: &mut Rng,
    ) {
        (self.times, self.width, self.depth, self.is_spread) = (1, 0, 0, false);
        self.texts.iter_mut().for_each(|text| text.count = 1);
        let (first, mut total, mut element) = (rng.below(LIST_GROUPS), 0, 0);
        for group in first..first + LIST_GROUPS {
            self.list_group = Some(group % LIST_GROUPS);
            (total, element) = self.lengths(ids);
            if let Some(fitting) = list_bytes.checked_div(element) {
                self.width =
                    if rng.chance(0.4) { fitting } else { sizes.draw_large(rng, fitting.max(4)) }.max(4);
                break;
            }
        }
        let (mut counts, tried) = ([1; 3], *rng.pick(&[0, 0, 1, 2, 3, 3]));
        for (at, count) in counts.iter_mut().enumerate().take(tried) {
            // A short text shows as well as a long one where the request uses it.
            self.texts[at].count = 32;
            let lengths = self.lengths(ids);
            if lengths.0 > total && lengths.1 <= element {
                let is_packed = self.is_compressed && self.protocol == Protocol::Etcd;
                *count = if is_packed { (16 * length).min(sizes.most) } else { length };
            }
            self.texts[at].count = 1;
        }
        self.texts.iter_mut().zip(counts).for_each(|(text, count)| text.count = count);
        if rng.chance(0.6) {
            self.depth = sizes.draw_large(rng, 128);
        }
    }

    pub fn has_long_text(&self) -> bool {
        self.texts.iter().any(|text| text.count > 1)
    }

    fn mutate(&mut self, sizes: &Sizes, rng: &mut Rng) {
        let text = &mut self.texts[rng.below(3) as usize];
        match rng.below(22) {
            0..4 => sizes.change(&mut self.times, rng, TIMES_MAX),
            4..8 => sizes.change(&mut self.width, rng, WIDTH_MAX),
            8..12 => sizes.change(&mut text.count, rng, usize::MAX),
            12 => sizes.change(&mut self.depth, rng, DEPTH_MAX),
            13 => *text = Text::random(rng),
            14 => self.numbers[rng.below(2) as usize] = number(sizes, rng),
            15 => self.is_spread ^= true,
            16 => self.is_stranger ^= true,
            17 => self.is_compressed ^= true,
            18 => self.is_unfinished ^= true,
            19 => self.is_stalled ^= true,
            _ => self.seed = rng.next_u64(),
        }
    }
}

impl Step {
    /// Shortens all texts.
    pub fn with_short_texts(mut self) -> Step {
        if let Step::Call(call) = &mut self {
            call.texts.iter_mut().for_each(|text| text.count = 1);
        }
        self
    }

    /// The same call with other arguments.
    pub fn variant(&self, sizes: &Sizes, rng: &mut Rng) -> Option<Step> {
        let Step::Call(model) = self else { return None };
        let Step::Call(mut call) = Step::random((model.protocol, model.nth), sizes, rng) else { return None };
        // Some variants keep the structure of the request, and some keep its words.
        match rng.below(3) {
            0 => call.seed = model.seed,
            1 => call = Call { seed: call.seed, times: 1, ..model.clone() },
            _ => {}
        }
        Some(Step::Call(call))
    }

    pub fn random(kind: (Protocol, usize), sizes: &Sizes, rng: &mut Rng) -> Step {
        match rng.below(400) {
            0 => Step::Close,
            1 => Step::Wait { millis: *rng.pick(&[2_000, 12_000, 70_000]) },
            _ => Step::Call(Call::random(kind, sizes, rng)),
        }
    }
}

impl Program {
    /// The sizes that may affect the cost of the last request, with their values.
    pub fn dimensions(&self) -> Vec<(Dimension, usize)> {
        let (mut all, mut length) = (Vec::new(), 1);
        for (at, step) in self.steps.iter().enumerate() {
            let Step::Call(call) = step else { continue };
            length = call.texts.iter().fold(length, |length, text| length.max(text.count));
            all.extend([(Dimension::Width(at), call.width), (Dimension::Depth(at), call.depth)]);
        }
        all.extend((length > 1).then_some((Dimension::Texts, length)));
        all
    }

    pub fn resized(&self, dimension: Dimension, size: usize) -> Program {
        let mut program = self.clone();
        for (nth, step) in program.steps.iter_mut().enumerate() {
            let Step::Call(call) = step else { continue };
            match dimension {
                Dimension::Texts => {
                    call.texts.iter_mut().filter(|text| text.count > 1).for_each(|text| text.count = size)
                }
                Dimension::Width(at) if at == nth => call.width = size,
                Dimension::Depth(at) if at == nth => call.depth = size,
                Dimension::Times(at) if at == nth => call.times = size,
                _ => {}
            }
        }
        program
    }

    /// Changes the program a little, or combines it with another.
    pub fn mutate(&mut self, other: &Program, sizes: &Sizes, rng: &mut Rng) {
        for _ in 0..magnitude(rng, 3) {
            let at = rng.below(self.steps.len().max(1) as u64) as usize;
            match (rng.below(16), self.steps.get_mut(at)) {
                (0, _) if rng.chance(0.5) => self.start.is_guarded ^= true,
                (0, _) => self.start.keys = *rng.pick(&[Keys::None, Keys::Many, Keys::Large]),
                (1 | 2, Some(_)) => drop(self.steps.remove(at)),
                (5.., Some(Step::Call(call))) => call.mutate(sizes, rng),
                _ => drop(self.steps.splice(at..at, other.steps.last().cloned())),
            }
        }
        while self.steps.len() > STEPS_MAX {
            self.steps.remove(rng.below(self.steps.len() as u64 - 1) as usize);
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Step::Close => write!(f, "all connections"),
            Step::Wait { millis } => write!(f, "{millis} ms"),
            Step::Call(call) => {
                let (Call { times, width, depth, .. }, lengths) =
                    (call, call.texts.each_ref().map(|text| text.count));
                write!(f, "{times} times, width {width}, depth {depth}, texts {lengths:?}")?;
                let flags = [
                    (call.is_spread, "spread"),
                    (call.is_stranger, "stranger"),
                    (call.is_compressed, "compressed"),
                    (call.is_unfinished, "unfinished"),
                    (call.is_stalled, "stalled"),
                ];
                flags.iter().filter(|(is_set, _)| *is_set).try_for_each(|(_, name)| write!(f, ", {name}"))
            }
        }
    }
}

impl fmt::Display for Start {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let size = match self.keys {
            Keys::None => "no keys",
            Keys::Many => "many keys",
            Keys::Large => "large values",
        };
        write!(f, "{size}, {} access control", if self.is_guarded { "with" } else { "without" })
    }
}
