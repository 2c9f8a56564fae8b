//! Threads that run simulated worlds, one at a time each. This code is outside of the simulation, so it uses real time.

use std::panic;
use std::sync::{Arc, Mutex, mpsc};
use std::thread;

use quorate_base::planted::{self, Bug};
use quorate_sim::run::{self, RunResult, Scenario};

/// The planted bug, the kind of world, and the seed.
pub type Job = (Option<Bug>, Scenario, u64);

type JobResult = (Job, Result<RunResult, String>);

/// Runs the jobs from `next_job` until none are left and all have finished. `on_result` receives each result, or the message of a
/// panic. A panic would abort the process, so the panic hook reports it and parks the thread forever. Call this only once per
/// process, because parked threads never leave the hook.
pub fn run_jobs(
    threads: usize,
    next_job: impl FnMut() -> Option<Job> + Send + 'static,
    mut on_result: impl FnMut(Option<Bug>, u64, Result<RunResult, String>),
) {
    let next_job: Arc<Mutex<dyn FnMut() -> Option<Job> + Send>> = Arc::new(Mutex::new(next_job));
    let (tx, rx) = mpsc::channel::<JobResult>();
    let panic_sender = Mutex::new(tx.clone());
    panic::set_hook(Box::new(move |info| {
        let location = info.location().map(|location| format!("{}:{}", location.file(), location.line()));
        let message = info.payload_as_str().unwrap_or("a panic without words");
        let error = format!("{message} ({})", location.unwrap_or_default());
        if let Ok(tx) = panic_sender.lock() {
            let _ = tx.send((JOB.get(), Err(error)));
        }
        loop {
            thread::park();
        }
    }));
    let mut running = 0;
    loop {
        // Each thread runs one job. When it is done or has failed, a new thread replaces it.
        while running < threads.max(1) {
            let Some(job) = next_job.lock().expect("only this thread takes it")() else { break };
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
        on_result(bug, seed, result);
    }
}

thread_local! {
    static JOB: std::cell::Cell<Job> = const { std::cell::Cell::new((None, Scenario::Plain, 0)) };
}
