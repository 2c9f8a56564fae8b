//! The inputs that the search evolves: short lists of steps, each of which repeats one random call.

use std::fmt;

use quorate_base::Rng;
use quorate_calls::{COUNTER, Words};

use super::fixture::{LEASE, Protocol};

/// Enough repetitions to show whether each of them adds to the state.
pub const FEW: usize = 3;
const STEPS_MAX: usize = 5;
const TIMES_MAX: usize = 30_000;
const WIDTH_MAX: usize = 30_000;
const TEXT_MAX: usize = 400_000;
/// The limit for the product of a list's width and the length of its texts.
const LIST_BYTES_MAX: usize = 1 << 20;

#[derive(Clone, Debug, Default)]
pub struct Program {
    pub is_guarded: bool,
    pub steps: Vec<Step>,
}

#[derive(Clone, Debug)]
pub enum Step {
    Call(Call),
    /// Time passes, so that calls, leases and sessions expire.
    Wait {
        millis: u32,
    },
    /// All clients disconnect.
    Close,
}

#[derive(Clone, Debug)]
pub struct Call {
    pub protocol: Protocol,
    /// Determines which call the generator draws, and which word goes into which field.
    pub seed: u64,
    texts: [Text; 3],
    numbers: [u64; 2],
    /// See `Words::width`.
    pub width: usize,
    /// The number of repetitions. The counters among the words advance with each.
    pub times: usize,
    /// Each repetition uses a new connection, or a datagram.
    pub is_spread: bool,
}

/// A repeated piece of text, optionally followed by a counter.
#[derive(Clone, Copy, Debug)]
struct Text {
    piece: &'static str,
    count: usize,
    has_counter: bool,
}

/// A number from 1 to `most`. Each order of magnitude is equally likely.
fn magnitude(rng: &mut Rng, most: usize) -> usize {
    (most as f64).powf(rng.unit()).round() as usize
}

/// Mostly increases a size. The factor is limited so that a quadratic cost does not jump to minutes.
fn resize(size: &mut usize, rng: &mut Rng, most: usize) {
    *size = match rng.below(6) {
        0 => magnitude(rng, (*size).max(1)),
        _ if *size < 100 => magnitude(rng, 100) * 20,
        _ => *size * (1 + magnitude(rng, 8)),
    }
    .min(most);
}

fn number(rng: &mut Rng) -> u64 {
    let any = magnitude(rng, 10_000) as u64;
    *rng.pick(&[0, 1, LEASE, LEASE, COUNTER, any, any])
}

impl Text {
    fn random(rng: &mut Rng) -> Text {
        let piece = *rng.pick(&["a", "a", "a", "a", "a", "a", "a/", "a/", "b", "y", "", "\0"]);
        Text { piece, count: 1, has_counter: piece.starts_with('a') && rng.chance(0.45) }
    }
}

impl Call {
    pub fn words(&self) -> Words {
        let text = |text: &Text| {
            let count = text.count.min(LIST_BYTES_MAX / self.width.max(1));
            let counter = if text.has_counter { COUNTER.to_string() } else { String::new() };
            (text.piece.repeat(count) + &counter).into_bytes()
        };
        Words {
            texts: self.texts.iter().map(text).collect(),
            numbers: self.numbers.into(),
            width: self.width,
        }
    }

    pub fn has_long_text(&self) -> bool {
        self.texts.iter().any(|text| text.count > 1)
    }

    fn mutate(&mut self, rng: &mut Rng) {
        let text = &mut self.texts[rng.below(3) as usize];
        match rng.below(14) {
            0..4 => resize(&mut self.times, rng, TIMES_MAX),
            4..6 => resize(&mut self.width, rng, WIDTH_MAX),
            6..8 => resize(&mut text.count, rng, TEXT_MAX),
            8 => *text = Text::random(rng),
            9 => self.numbers[rng.below(2) as usize] = number(rng),
            10 => self.is_spread ^= true,
            _ => self.redraw(rng),
        }
    }

    /// Looks for another seed that draws a call of the same name.
    fn redraw(&mut self, rng: &mut Rng) {
        let mut client = self.protocol.client();
        let mut name = |seed| {
            client.connect(&mut Rng::new(0));
            client.call(&mut Rng::new(seed), &Words::default(), &mut Vec::new())
        };
        let wanted = name(self.seed);
        self.seed = (0..300).map(|_| rng.next_u64()).find(|seed| name(*seed) == wanted).unwrap_or(self.seed);
    }
}

impl Step {
    /// The same call with other arguments.
    pub fn variant(&self, rng: &mut Rng) -> Option<Step> {
        let Step::Call(model) = self else { return None };
        let Step::Call(other) = Step::random(model.protocol, rng) else { return None };
        let mut call = Call { protocol: model.protocol, seed: model.seed, ..other };
        call.redraw(rng);
        Some(Step::Call(call))
    }

    /// A step that is cheap unless the state makes it expensive.
    pub fn random(protocol: Protocol, rng: &mut Rng) -> Step {
        match rng.below(150) {
            0 => Step::Close,
            1 => Step::Wait { millis: *rng.pick(&[2_000, 12_000, 70_000]) },
            _ => Step::Call(Call {
                protocol: if rng.chance(0.3) { protocol.writer() } else { protocol },
                seed: rng.next_u64(),
                texts: std::array::from_fn(|_| Text::random(rng)),
                numbers: [number(rng), number(rng)],
                width: if rng.chance(0.1) { magnitude(rng, 128) } else { 0 },
                times: if rng.chance(0.1) { magnitude(rng, 32) } else { *rng.pick(&[1, FEW]) },
                is_spread: rng.chance(0.05),
            }),
        }
    }
}

impl Program {
    /// Changes the program a little, or combines it with another.
    pub fn mutate(&mut self, other: &Program, rng: &mut Rng) {
        for _ in 0..magnitude(rng, 3) {
            let at = rng.below(self.steps.len().max(1) as u64) as usize;
            match (rng.below(16), self.steps.get_mut(at)) {
                (0, _) => self.is_guarded ^= true,
                (1 | 2, Some(_)) => drop(self.steps.remove(at)),
                (5.., Some(Step::Call(call))) => call.mutate(rng),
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
            Step::Call(Call { times, width, is_spread, .. }) => {
                write!(f, "{times} times, width {width}{}", if *is_spread { ", spread" } else { "" })
            }
        }
    }
}
