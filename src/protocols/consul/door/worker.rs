//! Gives the work of an HTTP request to a worker thread.

use std::any::Any;
use std::sync::Arc;

use quorate_api::door::{ClusterView, Job, Lane};

use crate::door::config::Config;
use crate::door::context::Context;
use crate::realm::State;

/// Creates a job that calls `work` with the node's context and the worker's meter. `work` owns
/// `input_bytes` of memory, and keeps `state` alive.
pub fn job<T: Any + Send>(
    config: &Arc<Config>,
    cluster_view: &ClusterView,
    input_bytes: usize,
    state: Option<&Arc<State>>,
    work: impl FnOnce(Context<'_>) -> T + Send + 'static,
) -> Job {
    let config = config.clone();
    let cluster_view = cluster_view.clone();
    let job = Job::new(Lane::Read, input_bytes, move |meter| {
        work(Context::new(&config, &cluster_view, meter))
    });

    match state {
        Some(state) => job.holding(state),
        None => job,
    }
}
