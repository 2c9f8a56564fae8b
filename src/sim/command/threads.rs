//! Threads that run simulated worlds, one at a time each. This code is outside of the simulation, so it uses real time.

use std::panic;
use std::sync::{Arc, Mutex, mpsc};
use std::thread;

use quorate_base::planted::{self, Bug};
use quorate_sim::run::{self, Run, Scheme};

/// The planted bug, the kind of world, and the seed.
pub type Job = (Option<Bug>, Scheme, u64);

type Outcome = (Job, Result<Run, String>);

/// Runs the jobs that `give` returns, until there are no more and all are done. `take` gets each result, or the message of a
/// failed assertion. An assertion aborts the server; here it is a finding. Its thread stops for good, and a new one takes its
/// place. Call this only once in a process: stopped threads never leave the panic hook.
pub fn work(
    threads: usize,
    give: impl FnMut() -> Option<Job> + Send + 'static,
    mut take: impl FnMut(Option<Bug>, u64, Result<Run, String>),
) {
    let give: Arc<Mutex<dyn FnMut() -> Option<Job> + Send>> = Arc::new(Mutex::new(give));
    let (tx, rx) = mpsc::channel::<Outcome>();
    let complaints = Mutex::new(tx.clone());
    panic::set_hook(Box::new(move |info| {
        let place = info.location().map(|place| format!("{}:{}", place.file(), place.line()));
        let what = info.payload_as_str().unwrap_or("a panic without words");
        let why = format!("{what} ({})", place.unwrap_or_default());
        if let Ok(tx) = complaints.lock() {
            let _ = tx.send((JOB.get(), Err(why)));
        }
        loop {
            thread::park();
        }
    }));
    let mut running = 0;
    loop {
        // Each thread runs one job. When it is done or has failed, a new thread replaces it.
        while running < threads.max(1) {
            let Some(job) = give.lock().expect("only this thread takes it")() else { break };
            let tx = tx.clone();
            thread::spawn(move || {
                JOB.set(job);
                planted::choose(job.0);
                let _ = tx.send((job, Ok(run::run(job.1, job.2, false))));
            });
            running += 1;
        }
        if running == 0 {
            break;
        }
        let Ok(((bug, _, seed), result)) = rx.recv() else { break };
        running -= 1;
        take(bug, seed, result);
    }
}

thread_local! {
    static JOB: std::cell::Cell<Job> = const { std::cell::Cell::new((None, Scheme::Plain, 0)) };
}
