//! The flood strategy looks for a cost that is the product of two counts, such as open streams and
//! frames per turn. It repeats one call until the node holds thousands of objects, and then sends
//! bursts of other calls.

use anyhow::Result;
use quorate_base::Rng;

use super::execution::Execution;
use super::program::{Call, FEW_REPETITIONS, InitialKeys, InitialState, Program, Step};
use super::search::{Mode, Search};

/// The number of random calls that an execution tries in order to find one that accumulates
/// objects.
const TRIALS_MAX: usize = 100;
const FLOOD_REPETITIONS: usize = 4096;
/// A burst of small calls roughly fills the input of one turn.
const BURST_REPETITIONS: usize = 2048;
const BURSTS_MAX: usize = 12;

impl Search<'_> {
    pub fn flood(&mut self, rng: &mut Rng) -> Result<()> {
        let initial_state = InitialState { has_auth: rng.chance(0.7), keys: InitialKeys::None };
        let outcome = self
            .execute(&Program { initial_state, steps: Vec::new() }, Mode::Flood(rng.next_u64()));
        self.confirm(outcome)
    }

    /// Generates and sends a flood and its bursts. Runs in the child process.
    pub fn send_flood(&self, execution: &mut Execution<'_>, rng: &mut Rng) {
        let seeks_pending = rng.chance(0.5);
        let mut random_call = || {
            let mut call =
                Call::random(self.weights.choose(InitialKeys::None, rng), &self.sizes, rng);
            call.width = 0;
            call.is_anonymous = false;
            call.uses_new_connections = false;
            if rng.chance(0.7) {
                call.use_new_names();
            }
            call
        };
        let mut send = |mut call: Call, repetitions: usize| {
            call.repetitions = repetitions.min(self.sizes.max);
            (!execution.has_ended).then(|| execution.step(&Step::Call(call).with_short_texts()))
        };
        let accumulating_call = (0..TRIALS_MAX).map(|_| random_call()).find(|call| {
            send(call.clone(), FEW_REPETITIONS).is_some_and(|cost| {
                cost.added_records as usize >= FEW_REPETITIONS
                    || seeks_pending && cost.pending_requests >= FEW_REPETITIONS
            })
        });
        let Some(accumulating_call) = accumulating_call else { return };
        send(accumulating_call, FLOOD_REPETITIONS);
        for _ in 0..BURSTS_MAX {
            send(random_call(), BURST_REPETITIONS);
        }
    }
}
