//! The output of a replica.

use crate::effect::Effect;
use crate::trace::TraceEvent;

/// The effects and the trace events that the caller has not collected yet. Both stay in the order
/// in which the replica produced them.
#[derive(Clone, Debug, Default)]
pub struct Output {
    effects: Vec<Effect>,
    /// `None` until the first call of `take_trace`. A server records nothing.
    trace: Option<Vec<TraceEvent>>,
}

impl Output {
    pub fn push(&mut self, effect: Effect) {
        self.effects.push(effect);
    }

    pub fn extend(&mut self, effects: impl IntoIterator<Item = Effect>) {
        self.effects.extend(effects);
    }

    pub fn drain(&mut self) -> std::vec::Drain<'_, Effect> {
        self.effects.drain(..)
    }

    /// Records a step for the trace. Calls `event` only while the trace is being recorded.
    pub fn trace(&mut self, event: impl FnOnce() -> TraceEvent) {
        if let Some(events) = &mut self.trace {
            events.push(event());
        }
    }

    /// Returns the steps since the previous call. The first call starts the recording, and returns
    /// `None`.
    pub fn take_trace(&mut self) -> Option<Vec<TraceEvent>> {
        self.trace.replace(Vec::new())
    }
}
