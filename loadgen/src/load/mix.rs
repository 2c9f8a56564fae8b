//! A load thread that runs a workload file. It takes the same steps as the thread in `worker`, but
//! uses the clients of `pool`, which have watches and leases.

mod batch;
mod clients;
mod connections;
mod keys;
mod leases;
mod requests;
mod state;
mod tag;
mod traffic;

use std::hash::{BuildHasher, RandomState};
use std::sync::mpsc::Sender;

use clients::Clients;
use connections::Connections;
use quorate_base::Rng;
use requests::Requests;
use traffic::Traffic;

use crate::load::error::RunError;
use crate::load::pool::ClientProtocol;
use crate::load::pool::consul::ConsulClient;
use crate::load::pool::etcd::EtcdClient;
use crate::load::pool::native::NativeClient;
use crate::load::pool::zk::ZkClient;
use crate::load::recorder::{Recorder, SecondReport};
use crate::load::worker::{RunContext, thread_rng};
use crate::plan::mix::Mix;
use crate::types::Protocol;

pub fn run_worker(run: RunContext<'_>, thread: usize, reports: Sender<SecondReport>) {
    match run.plan.protocol() {
        Protocol::Zk => run_with::<ZkClient>(run, thread, reports),
        Protocol::Native => run_with::<NativeClient>(run, thread, reports),
        Protocol::Etcd => run_with::<EtcdClient>(run, thread, reports),
        Protocol::Consul => run_with::<ConsulClient>(run, thread, reports),
        other => unreachable!("a plan for {} has no mix", other.name()),
    }
}

fn run_with<T: ClientProtocol>(run: RunContext<'_>, thread: usize, reports: Sender<SecondReport>) {
    let RunContext { plan, shared, gap_tracker, .. } = run;
    let mut worker = match Worker::<T>::connect(run, thread) {
        Ok(worker) => worker,
        Err(error) => {
            shared.finish_step(Err(error));
            return;
        }
    };

    // The last step ends when the main thread has chosen the start time.
    let is_prepared = shared.finish_step(worker.create_directories())
        && shared.finish_step(worker.preload())
        && shared.finish_step(worker.prepare_clients())
        && shared.finish_step(Ok(()));
    if !is_prepared {
        return;
    }

    let is_open_loop = plan.schedule().is_open_loop();
    let recorder = Recorder::new(is_open_loop, reports.clone(), gap_tracker.clone(), None);
    if let Err(error) = Traffic::new(&mut worker, recorder).run() {
        return shared.set_error(error);
    }

    // The run lasts until `reports` is dropped. Its measurements are valid even if this fails.
    if let Err(error) = worker.clean_up() {
        eprintln!("loadgen: {error}");
    }
}

struct Worker<'a, T> {
    run: RunContext<'a>,
    mix: &'a Mix,
    /// This thread's index among the threads of all processes.
    thread: usize,
    connections: Connections<'a, T>,
    requests: Requests<'a>,
    pacing_rng: Rng,
}

impl<'a, T: ClientProtocol> Worker<'a, T> {
    fn connect(run: RunContext<'a>, thread: usize) -> Result<Worker<'a, T>, RunError> {
        let plan = run.plan;
        let mix = plan.mix().expect("the caller has checked this");
        let clients = Clients::of_thread(mix, thread, plan.clients().total_threads());

        let mut connections = Connections::new(plan, run.clock)?;
        for connection in &clients.connections {
            let lease = clients.groups[connection.group].spec.lease;
            connections.add(connection.number, lease.map(|lease| lease.ttl_secs));
        }
        connections.open_all(|| run.shared.is_stopped())?;

        // The owner does not depend on the seed, because it must differ from that of earlier runs.
        let owner = RandomState::new().hash_one(thread) as u32;
        let mut rng = thread_rng(plan, thread);
        let pacing_rng = rng.fork();
        let requests = Requests::new(plan, mix, clients, owner, rng);
        Ok(Worker { run, mix, thread, connections, requests, pacing_rng })
    }
}
