//! The inputs of the growth search.
//!
//! A program has no scripted relations between objects. They follow from the kinds of its texts: if
//! one field has a counter and another has none, the repetitions of a call attach many objects to
//! one. If two steps use the same counter, the second step refers to each object of the first.
//!
//! A *plain* call is a single request with short, constant names. Such requests are often accepted,
//! because they refer to the same few objects. `Program::varied` derives large programs from them.

use std::fmt;

use quorate_base::Rng;
use quorate_calls::edits::Edits;
use quorate_calls::{COUNTER_BASE, Dictionary};
use quorate_harness::Protocol;
use quorate_harness::fixture::LEASE;
use serde::{Deserialize, Serialize};

/// The number of texts in a call's dictionary. With this many, most fields of a request get a text
/// of their own, which a mutation can change separately.
const TEXT_COUNT: usize = 16;
const NUMBER_COUNT: usize = 6;
const NUMBERS: [u64; 9] = [0, 1, LEASE, LEASE, LEASE, COUNTER_BASE, COUNTER_BASE, 60, 500];
const EDITS_MAX: usize = 6;
/// Most mutations hit a value that the request does not use, so they are tried this many times.
const MUTATION_ATTEMPTS: usize = 24;
/// See `Program::varied`.
pub const COUNTS_ALL_PROBABILITY: f64 = 0.35;

/// The sizes at which the search explores. A product of a count and a length shows at the first two
/// scales, and a product of two counts at the third.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scale {
    Payloads,
    Names,
    Counts,
}

impl Scale {
    pub const ALL: [Scale; 3] = [Scale::Payloads, Scale::Names, Scale::Counts];

    fn repetitions(self) -> usize {
        if self == Scale::Counts { 256 } else { 32 }
    }

    /// The length of a list. It is below the protocols' limits for a transaction.
    fn width(self) -> usize {
        if self == Scale::Counts { 100 } else { 14 }
    }

    fn name(self, text: Text) -> Text {
        if self == Scale::Names { text } else { text.shortened() }
    }

    fn payload(self, text: Text) -> Text {
        if self == Scale::Payloads { text } else { text.shortened() }
    }
}

/// The lengths of the long texts. All steps share them, so that equal names stay equal.
#[derive(Clone, Copy, Debug)]
pub struct Lengths {
    name_bytes: usize,
    value_bytes: usize,
}

impl Default for Lengths {
    fn default() -> Lengths {
        Lengths { name_bytes: 4000, value_bytes: 32_000 }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Text {
    Same,
    Other,
    Empty,
    Counter,
    /// A counter below the path `Same`.
    Child,
    LongName,
    LongCounter,
    /// A long counter that JSON and URLs must escape.
    EscapedCounter,
    DeepPath,
    LongValue,
    /// A long value without repetitions.
    Noise,
    /// A long value that JSON and URLs must escape.
    Escapes,
}

impl Text {
    fn random(scale: Scale, rng: &mut Rng) -> Text {
        let text = match rng.below(100) {
            0..34 => Text::Same,
            34..37 => Text::Other,
            37..39 => Text::Empty,
            39..63 => Text::Counter,
            63..68 => Text::Child,
            68..71 => Text::LongName,
            71..77 => Text::LongCounter,
            77..79 => Text::EscapedCounter,
            79..80 => Text::DeepPath,
            80..96 => Text::LongValue,
            96..98 => Text::Noise,
            _ => Text::Escapes,
        };
        scale.name(text)
    }

    fn random_payload(scale: Scale, rng: &mut Rng) -> Text {
        let text = match rng.below(20) {
            0..8 => Text::Same,
            8..15 => Text::LongValue,
            15..19 => Text::Noise,
            _ => Text::Escapes,
        };
        scale.payload(text)
    }

    fn shortened(self) -> Text {
        match self {
            Text::LongCounter | Text::EscapedCounter => Text::Counter,
            _ if self.length().is_some() => Text::Same,
            _ => self,
        }
    }

    fn counted(self) -> Text {
        match self {
            Text::Same | Text::Other => Text::Counter,
            Text::LongName => Text::LongCounter,
            _ => self,
        }
    }

    fn uncounted(self) -> Text {
        match self {
            Text::Counter => Text::Same,
            Text::LongCounter | Text::EscapedCounter => Text::LongName,
            _ => self,
        }
    }

    /// The dimension that determines the length of a long text.
    fn length(self) -> Option<Dimension> {
        match self {
            Text::Same | Text::Other | Text::Empty | Text::Counter | Text::Child => None,
            Text::LongName | Text::LongCounter | Text::EscapedCounter | Text::DeepPath => {
                Some(Dimension::NameBytes)
            }
            Text::LongValue | Text::Noise | Text::Escapes => Some(Dimension::ValueBytes),
        }
    }

    fn expand(self, Lengths { name_bytes, value_bytes }: Lengths) -> Vec<u8> {
        let with_counter = |prefix: &str| format!("{prefix}{COUNTER_BASE}").into_bytes();
        let with_long_counter =
            |letter: &str| with_counter(&letter.repeat(name_bytes.saturating_sub(7).max(2)));

        match self {
            Text::Same => b"a".into(),
            Text::Other => b"b".into(),
            Text::Empty => Vec::new(),
            Text::Counter => with_counter("a"),
            Text::Child => with_counter("a/"),
            Text::LongName => vec![b'a'; name_bytes],
            Text::LongCounter => with_long_counter("a"),
            Text::EscapedCounter => with_long_counter("\u{1}"),
            Text::DeepPath => b"a/".repeat(name_bytes / 2),
            Text::LongValue => vec![b'a'; value_bytes],
            Text::Noise => {
                let mut rng = Rng::new(0);
                (0..value_bytes).map(|_| *rng.pick(b"ab")).collect()
            }
            Text::Escapes => vec![1; value_bytes],
        }
    }
}

/// A size that can grow. The number is the index of a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dimension {
    NameBytes,
    ValueBytes,
    Repetitions(usize),
    Width(usize),
    Depth(usize),
    Copies(usize),
}

impl fmt::Display for Dimension {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Dimension::NameBytes => write!(f, "the length of names"),
            Dimension::ValueBytes => write!(f, "the length of values"),
            Dimension::Repetitions(step) => write!(f, "the repetitions of step {step}"),
            Dimension::Width(step) => write!(f, "the length of lists in step {step}"),
            Dimension::Depth(step) => write!(f, "the depth of JSON in step {step}"),
            Dimension::Copies(step) => write!(f, "the copies of an edit in step {step}"),
        }
    }
}

/// How a client sends a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Flag {
    /// Each repetition opens a connection, or is a datagram.
    NewConnections,
    /// The repetitions use the stream of an earlier call of the same method.
    SameStream,
    Anonymous,
    Compressed,
    /// The client stops reading.
    Stalled,
    /// See `Dictionary::closes_windows`.
    ClosedWindows,
    /// See `Dictionary::watches_future`.
    FutureWatches,
    /// See `Dictionary::stores_results`.
    StoredResults,
    /// See `Dictionary::fails_at_end`.
    FailingTxn,
    /// See `Dictionary::uses_own_token`.
    OwnToken,
}

impl Flag {
    fn applies_to(self, protocol: Protocol) -> bool {
        match self {
            Flag::SameStream | Flag::ClosedWindows => protocol == Protocol::Etcd,
            Flag::FutureWatches => {
                matches!(protocol, Protocol::Etcd | Protocol::Gateway | Protocol::Native)
            }
            Flag::StoredResults => protocol == Protocol::Native,
            Flag::FailingTxn | Flag::OwnToken => protocol == Protocol::Consul,
            Flag::NewConnections | Flag::Anonymous | Flag::Compressed | Flag::Stalled => true,
        }
    }
}

/// Each flag with its probability in a random call.
const FLAGS: [(Flag, f64); 10] = [
    (Flag::NewConnections, 0.06),
    (Flag::SameStream, 0.6),
    (Flag::Anonymous, 0.05),
    (Flag::Compressed, 0.05),
    (Flag::Stalled, 0.04),
    (Flag::ClosedWindows, 0.1),
    (Flag::FutureWatches, 0.15),
    (Flag::StoredResults, 0.2),
    (Flag::FailingTxn, 0.15),
    (Flag::OwnToken, 0.1),
];

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Call {
    pub protocol: Protocol,
    /// See `Dictionary::call_index`.
    index: usize,
    /// Determines the structure of the request, and which text or number goes into which field.
    pub seed: u64,
    texts: [Text; TEXT_COUNT],
    payload: Text,
    numbers: [u64; NUMBER_COUNT],
    /// See `Edits`.
    edit_seeds: Vec<u64>,
    copies: usize,
    /// See `Dictionary`.
    pub width: usize,
    depth: usize,
    pub repetitions: usize,
    flags: Vec<Flag>,
}

impl Call {
    /// Whether the call's patterns, filters and JSON are as the generator wrote them.
    pub fn is_typical(&self) -> bool {
        self.edit_seeds.is_empty()
    }

    pub fn random(protocol: Protocol, index: usize, scale: Scale, rng: &mut Rng) -> Call {
        let flags = FLAGS
            .iter()
            .filter(|(flag, probability)| flag.applies_to(protocol) && rng.chance(*probability));
        let mut call = Call {
            protocol,
            index,
            flags: flags.map(|(flag, _)| *flag).collect(),
            seed: rng.next_u64(),
            texts: std::array::from_fn(|_| Text::random(scale, rng)),
            payload: Text::random_payload(scale, rng),
            numbers: std::array::from_fn(|_| *rng.pick(&NUMBERS)),
            edit_seeds: Vec::new(),
            copies: 0,
            width: 0,
            depth: 0,
            repetitions: 1,
        };
        call.choose_counts(scale, rng);
        call
    }

    /// Another random request of the same call.
    pub fn sibling(&self, scale: Scale, rng: &mut Rng) -> Call {
        Call::random(self.protocol, self.index, scale, rng)
    }

    /// Another plain request of the same call, which the client sends in the same way, such as on
    /// the same stream. Half of them are repeated, so that even a small cost for each shows.
    pub fn plain_sibling(&self, scale: Scale, rng: &mut Rng) -> Call {
        let call = Call { flags: self.flags.clone(), ..self.sibling(scale, rng).into_plain(rng) };
        if rng.chance(0.5) { call.into_burst() } else { call }
    }

    /// Another plain request of the same call, with a pattern, a filter or JSON if possible.
    pub fn editable_sibling(&self, scale: Scale, rng: &mut Rng) -> Call {
        let mut siblings = (0..MUTATION_ATTEMPTS).map(|_| self.sibling(scale, rng).into_plain(rng));
        let call = siblings.find(Call::is_editable).unwrap_or_else(|| self.clone());
        Call { flags: Vec::new(), ..call }
    }

    /// The initial state has objects with the name `Same`, and none with the name `Other`. A call
    /// prefers one of these names.
    pub fn into_plain(self, rng: &mut Rng) -> Call {
        let same_probability = if rng.chance(0.65) { 0.9 } else { 0.1 };
        let texts = std::array::from_fn(|_| {
            if rng.chance(same_probability) { Text::Same } else { Text::Other }
        });
        Call { texts, width: 0, depth: 0, repetitions: 1, ..self }
    }

    /// Repeats a plain call. Only that shows whether it leaves a small object, such as a watch.
    pub fn into_burst(self) -> Call {
        Call { payload: Text::Same, repetitions: Scale::Counts.width(), ..self }
    }

    /// The same call with long lists.
    pub fn widened(&self, scale: Scale) -> Call {
        Call { width: scale.width(), ..self.clone() }
    }

    /// Gives each name a counter with this probability.
    fn add_counters(&mut self, probability: f64, counter: Text, rng: &mut Rng) {
        for text in &mut self.texts {
            if matches!(text, Text::Same | Text::Other) && rng.chance(probability) {
                *text = counter;
            }
        }
    }

    fn choose_counts(&mut self, scale: Scale, rng: &mut Rng) {
        self.repetitions = 1;
        self.width = 0;
        self.depth = if rng.chance(0.1) { scale.width() / 2 } else { 0 };
        match rng.below(10) {
            0..4 => self.repetitions = scale.repetitions(),
            4..6 => self.width = scale.width(),
            _ => {}
        }
    }

    pub fn has(&self, flag: Flag) -> bool {
        self.flags.contains(&flag)
    }

    /// Whether the client opens many connections, or leaves responses unread.
    pub fn fills_connections(&self) -> bool {
        [Flag::NewConnections, Flag::Stalled, Flag::ClosedWindows]
            .iter()
            .any(|flag| self.has(*flag))
    }

    /// The dictionary of the first repetition. `ids` are the ids of existing objects.
    pub fn dictionary(&self, lengths: Lengths, ids: &[Vec<u8>]) -> Dictionary {
        let texts = self.texts.iter().map(|text| text.expand(lengths));
        Dictionary {
            texts: texts.chain(ids.iter().cloned()).collect(),
            payload: Some(self.payload.expand(lengths)),
            numbers: self.numbers.into(),
            call_index: Some(self.index),
            is_hashing_fast: true,
            width: self.width,
            depth: self.depth,
            is_compressed: self.has(Flag::Compressed),
            continues_stream: self.has(Flag::SameStream),
            closes_windows: self.has(Flag::ClosedWindows),
            watches_future: self.has(Flag::FutureWatches),
            stores_results: self.has(Flag::StoredResults),
            fails_at_end: self.has(Flag::FailingTxn),
            uses_own_token: self.has(Flag::OwnToken),
            edits: Edits { seeds: self.edit_seeds.clone(), copies: self.copies },
            ..Dictionary::default()
        }
    }

    /// A small version of the request. It shows whether a change of the call has any effect.
    pub fn sample(&self) -> Vec<u8> {
        let id_count = if self.protocol == Protocol::Consul { 2 } else { 0 };
        let ids = vec![b"00000000-0000-0000-0000-000000000000".to_vec(); id_count];
        let mut dict = self.dictionary(Lengths { name_bytes: 10, value_bytes: 12 }, &ids);
        dict.width = dict.width.min(4);
        dict.depth = dict.depth.min(2);
        dict.edits.copies = dict.edits.copies.min(2);
        dict.is_compressed = false;

        let mut bytes = Vec::new();
        self.protocol.client(true).write_call(&mut Rng::new(self.seed), &dict, &mut bytes);
        bytes
    }

    pub fn mutate(&mut self, scale: Scale, rng: &mut Rng) {
        match rng.below(16) {
            0..4 => self.seed = rng.next_u64(),
            4..6 => self.choose_counts(scale, rng),
            6 => {
                let flags = FLAGS.iter().map(|(flag, _)| *flag);
                let flags: Vec<_> = flags.filter(|flag| flag.applies_to(self.protocol)).collect();
                let flag = *rng.pick(&flags);
                match self.flags.iter().position(|other| *other == flag) {
                    Some(position) => drop(self.flags.remove(position)),
                    None => self.flags.push(flag),
                }
            }
            _ => {
                let is_http = matches!(self.protocol, Protocol::Consul | Protocol::Gateway);
                self.mutate_arguments(is_http && rng.chance(0.4), scale, rng);
            }
        }
    }

    /// Whether the request has a pattern, a filter, rules or JSON.
    pub fn is_editable(&self) -> bool {
        let edit_seeds = Vec::from_iter(0..4 * EDITS_MAX as u64);
        Call { edit_seeds, ..self.clone() }.sample() != self.sample()
    }

    pub fn edited(mut self, scale: Scale, rng: &mut Rng) -> Call {
        self.mutate_arguments(true, scale, rng);
        self
    }

    fn mutate_arguments(&mut self, changes_edits: bool, scale: Scale, rng: &mut Rng) {
        let sample = self.sample();
        for _ in 0..MUTATION_ATTEMPTS {
            let mut call = self.clone();
            if changes_edits {
                call.mutate_edits(scale, rng);
            } else if rng.chance(0.03) {
                call.payload = Text::random_payload(scale, rng);
            } else if rng.chance(0.8) {
                call.texts[rng.below(TEXT_COUNT as u64) as usize] = Text::random(scale, rng);
            } else {
                call.numbers[rng.below(NUMBER_COUNT as u64) as usize] = *rng.pick(&NUMBERS);
            }

            if call.sample() != sample {
                *self = call;
                return;
            }
        }
        self.seed = rng.next_u64();
    }

    fn mutate_edits(&mut self, scale: Scale, rng: &mut Rng) {
        let count = self.edit_seeds.len();
        if count == EDITS_MAX || count > 0 && rng.chance(0.3) {
            self.edit_seeds.remove(rng.below(count as u64) as usize);
        }
        self.edit_seeds.push(rng.next_u64());
        self.copies = scale.width();
    }

    /// The calls that differ from this one by one simplification.
    fn simplifications(&self) -> Vec<Call> {
        let mut calls = Vec::new();
        let mut add = |change: &dyn Fn(&mut Call)| {
            let mut call = self.clone();
            change(&mut call);
            calls.extend((call != *self).then_some(call));
        };

        add(&|call| call.width = 0);
        add(&|call| call.depth = 0);
        add(&|call| call.copies = 0);
        add(&|call| call.payload = call.payload.shortened());
        for index in 0..TEXT_COUNT {
            add(&|call| call.texts[index] = call.texts[index].shortened());
        }
        for index in 0..self.edit_seeds.len() {
            add(&|call| _ = call.edit_seeds.remove(index));
        }
        calls
    }

    /// The repeated versions of this call. In each, one or all constant names have a counter.
    fn multiplications(&self, repetitions: usize) -> Vec<Call> {
        let with_counters = |is_selected: &dyn Fn(usize) -> bool| {
            let mut call = Call { repetitions, ..self.clone() };
            for (index, text) in call.texts.iter_mut().enumerate() {
                *text = if is_selected(index) { text.counted() } else { *text };
            }
            call
        };

        let sample = self.sample();
        let singles = (0..TEXT_COUNT).map(|selected| with_counters(&|index| index == selected));
        let singles = singles.filter(|call| call.sample() != sample);
        std::iter::once(with_counters(&|_| true)).chain(singles).collect()
    }

    /// Removes the sizes and edits that do not change the request.
    fn remove_unused(&mut self) {
        let sample = self.sample();
        let is_equivalent = |call: &Call| call.sample() == sample;
        while let Some(call) = self.simplifications().into_iter().find(is_equivalent) {
            *self = call;
        }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Step {
    Call(Call),
    /// All clients disconnect.
    Disconnect,
    /// Time passes, so that health checks run, and sessions and leases expire.
    Idle,
    /// A client saves and restores a snapshot in Consul's format.
    Reimport,
    Restart,
    /// A new node starts from a backup.
    Restore,
}

impl Step {
    /// The steps that follow a program.
    pub const PHASES: &[Step] =
        &[Step::Disconnect, Step::Idle, Step::Restart, Step::Restore, Step::Reimport];

    pub fn is_repeated(&self) -> bool {
        matches!(self, Step::Call(call) if call.repetitions > 1)
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Step::Call(call) = self else { return write!(f, "once") };
        write!(f, "{} times", call.repetitions)?;
        for (name, size) in [("lists", call.width), ("depth", call.depth), ("copies", call.copies)]
        {
            if size > 0 {
                write!(f, ", {name} {size}")?;
            }
        }
        call.flags.iter().try_for_each(|flag| write!(f, ", {flag:?}"))
    }
}

#[derive(Clone, Debug, Default)]
pub struct Program {
    pub has_auth: bool,
    pub lengths: Lengths,
    pub steps: Vec<Step>,
}

impl Program {
    /// Returns the first `len` steps.
    pub fn prefix(&self, len: usize) -> Program {
        Program { steps: self.steps[..len].into(), ..*self }
    }

    pub fn followed_by(mut self, steps: &[Step]) -> Program {
        self.steps.extend_from_slice(steps);
        self
    }

    pub fn without_step(&self, index: usize) -> Program {
        let mut program = self.clone();
        program.steps.remove(index);
        program
    }

    pub fn calls(&self) -> impl Iterator<Item = (usize, &Call)> {
        self.steps.iter().enumerate().filter_map(|(index, step)| match step {
            Step::Call(call) => Some((index, call)),
            _ => None,
        })
    }

    pub fn remove_unused(&mut self) {
        for step in &mut self.steps {
            if let Step::Call(call) = step {
                call.remove_unused();
            }
        }
    }

    /// The programs that differ from this one by one simplification, the largest ones first. The
    /// last step and its repetitions stay.
    pub fn simplifications(&self) -> Vec<Program> {
        let last_index = self.steps.len() - 1;
        let mut programs: Vec<_> = (0..last_index).map(|index| self.without_step(index)).collect();
        programs.extend(self.has_auth.then(|| Program { has_auth: false, ..self.clone() }));

        for (index, call) in self.calls() {
            let mut calls = call.simplifications();
            if index < last_index && call.repetitions > 1 {
                calls.push(Call { repetitions: 1, ..call.clone() });
            }
            for position in 0..call.flags.len() {
                let mut simpler_call = call.clone();
                simpler_call.flags.remove(position);
                calls.push(simpler_call);
            }

            programs.extend(calls.into_iter().map(|call| {
                let mut program = self.clone();
                program.steps[index] = Step::Call(call);
                program
            }));
        }
        programs
    }

    /// The programs that repeat calls which this one sends only once, for new names. They turn a
    /// relation between two objects into many such relations. Only the first `step_count` steps
    /// change.
    pub fn multiplications(&self, scale: Scale, step_count: usize) -> Vec<Program> {
        let mut all_calls = self.clone();
        let mut programs = Vec::new();
        let is_single =
            |(index, call): &(usize, &Call)| *index < step_count && call.repetitions == 1;
        for (index, call) in self.calls().filter(is_single) {
            let calls = call.multiplications(scale.repetitions());
            all_calls.steps[index] = Step::Call(calls[0].clone());
            programs.push(all_calls.clone());

            programs.extend(calls.into_iter().map(|call| {
                let mut program = self.clone();
                program.steps[index] = Step::Call(call);
                program
            }));
        }
        programs
    }

    /// The programs in which only the last call is repeated, and only one of its names has a
    /// counter. All its objects then refer to the same earlier ones.
    pub fn attachments(&self) -> Vec<Program> {
        let mut program = self.clone();
        let Some(Step::Call(last_call)) = self.steps.last() else { return Vec::new() };
        for step in &mut program.steps {
            if let Step::Call(call) = step {
                call.texts = call.texts.map(Text::uncounted);
                call.repetitions = 1;
            }
        }

        let Some(Step::Call(call)) = program.steps.pop() else { return Vec::new() };
        let calls = call.multiplications(last_call.repetitions).into_iter();
        calls.map(|call| program.clone().followed_by(&[Step::Call(call)])).collect()
    }

    /// The programs in which one of the first `step_count` calls has long lists instead of short
    /// ones.
    pub fn widenings(&self, scale: Scale, step_count: usize) -> Vec<Program> {
        let mut programs = Vec::new();
        for (index, call) in self.calls().filter(|(index, _)| *index < step_count) {
            let wide_call = call.widened(scale);
            if call.width == 0 && wide_call.sample() != call.sample() {
                let mut program = self.clone();
                program.steps[index] = Step::Call(wide_call);
                programs.push(program);
            }
        }
        programs
    }

    /// Makes all requests of the last call share a stream, if its protocol has streams.
    pub fn on_one_stream(mut self) -> Program {
        if let Some(Step::Call(call)) = self.steps.last_mut()
            && Flag::SameStream.applies_to(call.protocol)
            && !call.has(Flag::SameStream)
        {
            call.flags.push(Flag::SameStream);
        }
        self
    }

    /// Gives the last call long lists.
    pub fn widen(&mut self, scale: Scale) {
        if let Some(Step::Call(call)) = self.steps.last_mut() {
            *call = call.widened(scale);
        }
    }

    /// A random large version of a program of plain calls. Its last call is repeated or has long
    /// lists. Either all names get a counter, which multiplies the whole program, or only some do,
    /// which attaches many objects to one.
    pub fn varied(mut self, scale: Scale, counts_all_probability: f64, rng: &mut Rng) -> Program {
        let counts_all = rng.chance(counts_all_probability);
        let counter = scale.name(match rng.below(5) {
            0 => Text::Counter,
            1 => Text::EscapedCounter,
            _ => Text::LongCounter,
        });

        let last_index = self.steps.len() - 1;
        for (index, step) in self.steps.iter_mut().enumerate() {
            let Step::Call(call) = step else { continue };
            call.payload = scale.payload(call.payload);

            if counts_all {
                call.add_counters(1.0, counter, rng);
                call.repetitions = scale.repetitions();
            } else if index == last_index || rng.chance(0.3) {
                call.add_counters(0.35, counter, rng);
                if rng.chance(0.25) {
                    call.width = scale.width();
                } else {
                    call.repetitions = scale.repetitions();
                }
            }
        }
        self
    }

    /// The sizes that are larger than 1. Call `remove_unused` first.
    pub fn dimensions(&self) -> Vec<Dimension> {
        use Dimension::*;
        let is_used = |length: &Dimension| {
            let mut texts =
                self.calls().flat_map(|(_, call)| call.texts.into_iter().chain([call.payload]));
            texts.any(|text| text.length() == Some(*length))
        };
        let counts = self
            .calls()
            .flat_map(|(step, _)| [Repetitions(step), Width(step), Depth(step), Copies(step)]);

        let lengths = [NameBytes, ValueBytes].into_iter().filter(is_used);
        lengths.chain(counts.filter(|dimension| self.size(*dimension) > 1)).collect()
    }

    pub fn size(&self, dimension: Dimension) -> usize {
        *self.clone().size_mut(dimension)
    }

    /// Multiplies the sizes of `dimensions` by `factor`.
    pub fn scaled(&self, dimensions: &[Dimension], factor: f64) -> Program {
        let mut program = self.clone();
        for dimension in dimensions {
            let size = program.size_mut(*dimension);
            *size = ((*size as f64 * factor).round() as usize).max(1);
        }
        program
    }

    fn size_mut(&mut self, dimension: Dimension) -> &mut usize {
        let step = match dimension {
            Dimension::NameBytes => return &mut self.lengths.name_bytes,
            Dimension::ValueBytes => return &mut self.lengths.value_bytes,
            Dimension::Repetitions(step)
            | Dimension::Width(step)
            | Dimension::Depth(step)
            | Dimension::Copies(step) => step,
        };
        let Step::Call(call) = &mut self.steps[step] else { panic!("only a call has sizes") };
        match dimension {
            Dimension::Width(_) => &mut call.width,
            Dimension::Depth(_) => &mut call.depth,
            Dimension::Copies(_) => &mut call.copies,
            _ => &mut call.repetitions,
        }
    }
}

impl fmt::Display for Program {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} access control", if self.has_auth { "with" } else { "without" })?;
        for dimension in self.dimensions() {
            write!(f, "; {dimension}: {}", self.size(dimension))?;
        }
        Ok(())
    }
}
