//! Lets two runs begin at the same time.

use std::convert::Infallible;
use std::sync::mpsc::{Receiver, Sender, channel};

use crate::load::observer::RunObserver;
use crate::load::record::Stats;
use crate::plan::Plan;

/// Holds a run until the other run is ready or has failed. Either event closes the channel.
pub struct StartGate {
    own: Option<Sender<Infallible>>,
    other: Receiver<Infallible>,
}

impl StartGate {
    pub fn pair() -> [StartGate; 2] {
        let (first_sender, first_receiver) = channel();
        let (second_sender, second_receiver) = channel();
        [
            StartGate { own: Some(first_sender), other: second_receiver },
            StartGate { own: Some(second_sender), other: first_receiver },
        ]
    }
}

impl RunObserver for StartGate {
    fn on_ready(&mut self) {
        self.own = None;
        _ = self.other.recv();
    }

    fn on_second(&mut self, _plan: &Plan, _elapsed_secs: u64, _stats: &Stats) {}
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_waits_until_the_other_is_ready_or_has_failed() {
        for is_ready in [true, false] {
            let [mut first, second] = StartGate::pair();
            let thread = std::thread::spawn(move || first.on_ready());
            std::thread::sleep(std::time::Duration::from_millis(50));
            assert!(!thread.is_finished());
            let mut second = is_ready.then_some(second);
            second.iter_mut().for_each(StartGate::on_ready);
            thread.join().unwrap();
        }
    }
}
