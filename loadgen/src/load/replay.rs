//! Replays a trace. Each load thread has a `Player` for its share of the copies.

mod feed;
mod link;
mod player;

use std::sync::mpsc::Sender;

use anyhow::anyhow;
use loadgen_trace::Claim;
use player::Player;

use crate::cluster::caller::BlockingCaller;
use crate::drivers::poll::raise_file_limit;
use crate::load::error::RunError;
use crate::load::measurement::Measurement;
use crate::load::recorder::{Recorder, SecondReport};
use crate::load::worker::{RunContext, SETUP_STEPS};
use crate::plan::Plan;

/// Claims an unused root for the replay's keys, calls `run` with it, and removes the keys.
pub fn with_root(
    plan: &Plan,
    run: impl FnOnce(&Plan) -> Result<Measurement, RunError>,
) -> Result<Measurement, RunError> {
    let replay = plan.replay().expect("the plan has a trace");
    let protocol = plan.protocol().traced().expect("it is that of the trace");
    let (addresses, security) = (plan.servers().addresses(), plan.servers().security());
    let caller = |servers| BlockingCaller::new(plan.protocol(), servers, security);

    let root = replay.new_root(plan.protocol());
    let claim = Claim::take(protocol, &mut caller(addresses), &root, replay.copies());
    let claim = claim.map_err(|error| RunError::Prepare(format!("{error:#}")))?;
    let result = run(&plan.with_replay(replay.with_root(root.clone(), claim.has_foreign_keys)));
    if replay.keeps_data() {
        return result;
    }

    // A fault may have killed some servers.
    let mut removal = Err(anyhow!("there is no server"));
    for servers in std::iter::once(addresses).chain(addresses.chunks(1)) {
        removal = removal.or_else(|_| claim.release(&mut caller(servers)));
    }
    if let Err(error) = removal {
        eprintln!("loadgen: the data under {root} remains on the servers: {error:#}");
    }
    result
}

pub fn run_worker(run: RunContext<'_>, thread: usize, reports: Sender<SecondReport>) {
    let RunContext { gap_tracker, shared, .. } = run;
    raise_file_limit();

    let recorder = Recorder::new(true, reports, gap_tracker.clone(), None);
    let player = Player::new(run, thread, recorder);
    let mut player = match player.and_then(Player::build_starting_state) {
        Ok(player) => player,
        Err(error) => {
            shared.finish_step(Err(error));
            return;
        }
    };

    // The last step ends when the main thread has chosen the start time.
    if !(0..=SETUP_STEPS).all(|_| shared.finish_step(Ok(()))) {
        return;
    }
    if let Err(error) = player.play() {
        shared.set_error(error);
    }
}
