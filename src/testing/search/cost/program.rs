//! The inputs that the search evolves: short lists of steps, each of which repeats one random call.

use std::fmt;

use quorate_base::Rng;
use quorate_calls::{COUNTER_BASE, Dictionary, LIST_GROUPS};
use quorate_harness::fixture::{LEASE, Protocol};
use serde::{Deserialize, Serialize};

use super::sizes::{SizeGenerator, log_uniform};

/// A number of repetitions that is just enough to show whether a call adds to the state each time.
pub const FEW_REPETITIONS: usize = 3;
const STEPS_MAX: usize = 5;
const REPETITIONS_MAX: usize = 30_000;
const WIDTH_MAX: usize = 300_000;
const DEPTH_MAX: usize = 1024;
/// A list in a request is shortened so that its elements take at most this many bytes.
const LIST_BYTES_MAX: usize = 2 << 20;

/// The maximum encoded size of the long list in a request of the survey strategy (see `scaling`).
const SURVEY_LIST_BYTES: usize = 10 << 10;

/// The strings that a `Text` repeats. Duplicate entries make it likely that two calls use the same
/// name.
const PIECES: [&str; 12] = ["a", "a", "a", "a", "a", "a", "a/", "a/", "b", "y", "", "\0"];

/// The state with which a program starts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct InitialState {
    pub has_auth: bool,
    pub keys: InitialKeys,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum InitialKeys {
    #[default]
    None,
    Many,
    /// A few keys with large values.
    Large,
}

impl InitialKeys {
    pub const ALL: [InitialKeys; 3] = [InitialKeys::None, InitialKeys::Many, InitialKeys::Large];
}

/// A size that the search can vary in a program. The `usize` in a variant is the index of the step
/// that the size belongs to.
#[derive(Clone, Copy)]
pub enum Dimension {
    /// The length of the long texts. They all change together, so that equal names stay equal.
    Texts,
    Width(usize),
    Depth(usize),
    Repetitions(usize),
}

impl Dimension {
    pub fn max_size(self) -> usize {
        match self {
            Dimension::Texts => usize::MAX,
            Dimension::Width(_) => WIDTH_MAX,
            Dimension::Depth(_) => DEPTH_MAX,
            Dimension::Repetitions(_) => REPETITIONS_MAX,
        }
    }
}

#[derive(Clone, Debug, Default)]
pub struct Program {
    pub initial_state: InitialState,
    pub steps: Vec<Step>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Step {
    /// A client makes a call, possibly many times.
    Call(Call),
    /// Time passes, so that calls, leases and sessions expire.
    Wait { millis: u32 },
    /// All clients disconnect.
    Close,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Call {
    pub protocol: Protocol,
    /// Selects the call from the protocol's table of calls. See `Dictionary::call_index`.
    pub index: usize,
    /// Determines the structure of the request, and which dictionary value goes into which field.
    pub seed: u64,
    texts: [Text; 3],
    number_arguments: [u64; 2],
    /// The number of elements in the request's long lists. This field and the next three are copied
    /// to the `Dictionary` fields of the same names, where they are explained.
    pub width: usize,
    list_group: Option<u64>,
    pub last_element_seed: Option<u64>,
    depth: usize,
    /// The number of repetitions. Each repetition advances the counters in the dictionary.
    pub repetitions: usize,
    /// Whether each repetition opens a new connection. For DNS, each repetition is then sent as a
    /// UDP datagram.
    pub uses_new_connections: bool,
    /// Whether the client has no credentials.
    pub is_anonymous: bool,
    is_compressed: bool,
    /// Whether the client omits the last byte of a request.
    pub is_unfinished: bool,
    /// Whether the client stops reading the responses.
    pub is_stalled: bool,
}

/// A repeated piece of text, optionally followed by a counter.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Text {
    /// An index into `PIECES`.
    piece: usize,
    /// The approximate length of the whole text, in bytes.
    length: usize,
    has_counter: bool,
}

fn random_number(sizes: &SizeGenerator, rng: &mut Rng) -> u64 {
    let random_size = sizes.sample(rng, usize::MAX) as u64;
    *rng.pick(&[0, 1, LEASE, LEASE, COUNTER_BASE, random_size, random_size])
}

impl Text {
    fn random(rng: &mut Rng) -> Text {
        let piece = rng.below(PIECES.len() as u64) as usize;
        Text { piece, length: 1, has_counter: PIECES[piece].starts_with('a') && rng.chance(0.45) }
    }
}

impl Call {
    /// Generates random arguments for the call at `index` in the protocol's table of calls.
    pub fn random(
        (protocol, index): (Protocol, usize),
        sizes: &SizeGenerator,
        rng: &mut Rng,
    ) -> Call {
        Call {
            protocol,
            index,
            seed: rng.next_u64(),
            texts: std::array::from_fn(|_| Text {
                length: if rng.chance(0.1) { sizes.sample(rng, usize::MAX) } else { 1 },
                ..Text::random(rng)
            }),
            number_arguments: [random_number(sizes, rng), random_number(sizes, rng)],
            width: if rng.chance(0.35) { sizes.sample(rng, 256) } else { 0 },
            list_group: None,
            last_element_seed: None,
            depth: sizes.sample(rng, DEPTH_MAX),
            repetitions: if rng.chance(0.03) {
                log_uniform(rng, 32)
            } else {
                *rng.pick(&[1, 1, 1, FEW_REPETITIONS])
            },
            uses_new_connections: rng.chance(0.05),
            is_anonymous: rng.chance(0.3),
            is_compressed: rng.chance(0.3),
            is_unfinished: rng.chance(0.05),
            is_stalled: rng.chance(0.03),
        }
    }

    /// Builds the dictionary from which the request generator takes this call's arguments. `ids`
    /// are the ids of existing objects.
    pub fn dictionary(&self, ids: &[Vec<u8>]) -> Dictionary {
        let Call { mut width, is_compressed, is_unfinished, .. } = *self;
        if width > 3 {
            width = width
                .min(LIST_BYTES_MAX.checked_div(self.encoded_lengths(ids).1).unwrap_or(1))
                .max(1);
        }
        Dictionary { width, is_compressed, is_unfinished, ..self.base_dictionary(ids) }
    }

    fn base_dictionary(&self, ids: &[Vec<u8>]) -> Dictionary {
        let expand = |text: &Text| {
            let piece = PIECES[text.piece];
            let counter = if text.has_counter { COUNTER_BASE.to_string() } else { String::new() };
            let length = text.length.saturating_sub(counter.len()).max(1);
            (piece.repeat(length.div_ceil(piece.len().max(1))) + &counter).into_bytes()
        };
        let texts = self.texts.iter().map(expand).chain(ids.iter().cloned()).collect();
        Dictionary {
            texts,
            numbers: self.number_arguments.into(),
            depth: self.depth,
            list_group: self.list_group,
            last_element_seed: self.last_element_seed,
            call_index: Some(self.index),
            is_hashing_fast: true,
            ..Dictionary::default()
        }
    }

    /// Returns the uncompressed size of the request when its long lists have 2 elements, and the
    /// bytes that each further element adds.
    fn encoded_lengths(&self, ids: &[Vec<u8>]) -> (usize, usize) {
        let mut dict = self.base_dictionary(ids);
        let [len_at_2, len_at_3] = [2, 3].map(|width| {
            dict.width = width;
            let mut bytes = Vec::new();
            self.protocol.client(self.is_anonymous).write_call(
                &mut Rng::new(self.seed),
                &dict,
                &mut bytes,
            );
            bytes.len()
        });
        (len_at_2, len_at_3.saturating_sub(len_at_2))
    }

    /// Turns this call into a single request with one long list of at most `SURVEY_LIST_BYTES`. In
    /// most cases, also extends some of the texts outside that list to `length` bytes.
    pub fn enlarge_list_and_texts(
        &mut self,
        length: usize,
        ids: &[Vec<u8>],
        sizes: &SizeGenerator,
        rng: &mut Rng,
    ) {
        *self = Call {
            repetitions: 1,
            width: 0,
            depth: 0,
            uses_new_connections: false,
            ..self.clone()
        };
        self.texts.iter_mut().for_each(|text| text.length = 1);
        let first_group = rng.below(LIST_GROUPS);
        let mut total_bytes = 0;
        let mut element_bytes = 0;
        for group in first_group..first_group + LIST_GROUPS {
            self.list_group = Some(group % LIST_GROUPS);
            (total_bytes, element_bytes) = self.encoded_lengths(ids);
            if let Some(max_width) = SURVEY_LIST_BYTES.checked_div(element_bytes) {
                self.width = if rng.chance(0.4) {
                    max_width
                } else {
                    sizes.sample_large(rng, max_width.max(4))
                }
                .max(4);
                break;
            }
        }
        let mut text_lengths = [1; 3];
        let texts_to_try = *rng.pick(&[0, 0, 1, 2, 3, 3]);
        for (index, count) in text_lengths.iter_mut().enumerate().take(texts_to_try) {
            // Lengthen the text slightly as a probe. If the request grows but its list elements do
            // not, the text is used only outside the list.
            self.texts[index].length = 32;
            let encoded_lengths = self.encoded_lengths(ids);
            if encoded_lengths.0 > total_bytes && encoded_lengths.1 <= element_bytes {
                let is_gzipped = self.is_compressed && self.protocol == Protocol::Etcd;
                *count = if is_gzipped { (16 * length).min(sizes.max) } else { length };
            }
            self.texts[index].length = 1;
        }
        self.texts.iter_mut().zip(text_lengths).for_each(|(text, count)| text.length = count);
        if rng.chance(0.6) {
            self.depth = sizes.sample_large(rng, 128);
        }
    }

    /// Makes each repetition use new names but the same numbers, so that new objects attach to one
    /// existing object, the lease.
    pub fn use_new_names(&mut self) {
        self.texts.fill(Text { piece: 0, length: 1, has_counter: true });
        self.number_arguments = [LEASE; 2];
    }

    pub fn has_long_text(&self) -> bool {
        self.texts.iter().any(|text| text.length > 1)
    }

    fn mutate(&mut self, sizes: &SizeGenerator, rng: &mut Rng) {
        let text = &mut self.texts[rng.below(3) as usize];
        match rng.below(22) {
            0..4 => sizes.mutate(&mut self.repetitions, rng, REPETITIONS_MAX),
            4..8 => sizes.mutate(&mut self.width, rng, WIDTH_MAX),
            8..12 => sizes.mutate(&mut text.length, rng, usize::MAX),
            12 => sizes.mutate(&mut self.depth, rng, DEPTH_MAX),
            13 => *text = Text::random(rng),
            14 => self.number_arguments[rng.below(2) as usize] = random_number(sizes, rng),
            15 => self.uses_new_connections ^= true,
            16 => self.is_anonymous ^= true,
            17 => self.is_compressed ^= true,
            18 => self.is_unfinished ^= true,
            19 => self.is_stalled ^= true,
            _ => self.seed = rng.next_u64(),
        }
    }
}

impl Step {
    /// Returns the step with all its texts at their minimum length.
    pub fn with_short_texts(mut self) -> Step {
        if let Step::Call(call) = &mut self {
            call.texts.iter_mut().for_each(|text| text.length = 1);
        }
        self
    }

    /// Returns the same call with different arguments, or `None` if this step is not a call.
    pub fn variant(&self, sizes: &SizeGenerator, rng: &mut Rng) -> Option<Step> {
        let Step::Call(original) = self else { return None };
        let Step::Call(mut call) = Step::random((original.protocol, original.index), sizes, rng)
        else {
            return None;
        };
        // Some variants keep the structure of the request, and some keep its dictionary.
        match rng.below(3) {
            0 => call.seed = original.seed,
            1 => call = Call { seed: call.seed, repetitions: 1, ..original.clone() },
            _ => {}
        }
        Some(Step::Call(call))
    }

    pub fn random(kind: (Protocol, usize), sizes: &SizeGenerator, rng: &mut Rng) -> Step {
        match rng.below(400) {
            0 => Step::Close,
            1 => Step::Wait { millis: *rng.pick(&[2_000, 12_000, 70_000]) },
            _ => Step::Call(Call::random(kind, sizes, rng)),
        }
    }
}

impl Program {
    /// Returns the dimensions that may affect the cost of the last request, each with its current
    /// size.
    pub fn dimensions(&self) -> Vec<(Dimension, usize)> {
        let mut dimensions = Vec::new();
        let mut length = 1;
        for (index, step) in self.steps.iter().enumerate() {
            let Step::Call(call) = step else { continue };
            length = call.texts.iter().fold(length, |length, text| length.max(text.length));
            dimensions.extend([
                (Dimension::Width(index), call.width),
                (Dimension::Depth(index), call.depth),
            ]);
        }
        dimensions.extend((length > 1).then_some((Dimension::Texts, length)));
        dimensions
    }

    pub fn resized(&self, dimension: Dimension, size: usize) -> Program {
        let mut program = self.clone();
        for (index, step) in program.steps.iter_mut().enumerate() {
            let Step::Call(call) = step else { continue };
            match dimension {
                Dimension::Texts => call
                    .texts
                    .iter_mut()
                    .filter(|text| text.length > 1)
                    .for_each(|text| text.length = size),
                Dimension::Width(target_index) if target_index == index => call.width = size,
                Dimension::Depth(target_index) if target_index == index => call.depth = size,
                Dimension::Repetitions(target_index) if target_index == index => {
                    call.repetitions = size
                }
                _ => {}
            }
        }
        program
    }

    /// Applies a few random mutations. One kind of mutation inserts the last step of `other`.
    pub fn mutate(&mut self, other: &Program, sizes: &SizeGenerator, rng: &mut Rng) {
        for _ in 0..log_uniform(rng, 3) {
            let index = rng.below(self.steps.len().max(1) as u64) as usize;
            match (rng.below(16), self.steps.get_mut(index)) {
                (0, _) if rng.chance(0.5) => self.initial_state.has_auth ^= true,
                (0, _) => self.initial_state.keys = *rng.pick(&InitialKeys::ALL),
                (1 | 2, Some(_)) => drop(self.steps.remove(index)),
                (5.., Some(Step::Call(call))) => call.mutate(sizes, rng),
                _ => drop(self.steps.splice(index..index, other.steps.last().cloned())),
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
                let Call { repetitions, width, depth, .. } = call;
                let lengths = call.texts.each_ref().map(|text| text.length);
                write!(f, "{repetitions} times, width {width}, depth {depth}, texts {lengths:?}")?;
                let flags = [
                    (call.uses_new_connections, "new connections"),
                    (call.is_anonymous, "anonymous"),
                    (call.is_compressed, "compressed"),
                    (call.is_unfinished, "unfinished"),
                    (call.is_stalled, "stalled"),
                ];
                flags
                    .iter()
                    .filter(|(is_set, _)| *is_set)
                    .try_for_each(|(_, name)| write!(f, ", {name}"))
            }
        }
    }
}

impl fmt::Display for InitialState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let size = match self.keys {
            InitialKeys::None => "no keys",
            InitialKeys::Many => "many keys",
            InitialKeys::Large => "large values",
        };
        write!(f, "{size}, {} access control", if self.has_auth { "with" } else { "without" })
    }
}
