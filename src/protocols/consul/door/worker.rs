//! Gives the work of an HTTP request to a worker thread.

use std::any::Any;
use std::sync::Arc;

use quorate_api::door::{ClusterView, Job, Lane};
use quorate_base::meter::Meter;

use crate::door::config::Config;
use crate::door::context::Context;
use crate::realm::State;

/// The memory of a result is reserved in parts of this size.
const PART_BYTES: usize = 4 << 10;

/// What a job returns.
pub trait JobResult: Any + Send {
    /// The memory that the result holds until the edge takes it, without views.
    fn memory_bytes(&self) -> usize;
}

/// Replaces the reservations of a finished job with the memory of its result. Handlers have already
/// checked its length, so spare capacity beyond the meter's limit does not fail the request.
pub fn reserve_result(meter: &Meter, bytes: usize) {
    meter.release(meter.reserved_bytes());
    while meter.reserved_bytes() < bytes && meter.reserve(PART_BYTES).is_ok() {}
}

/// Creates a job that calls `work` with the node's context and the worker's meter. `work` owns
/// `input_bytes` of memory, and keeps `state` alive.
pub fn job<T: JobResult>(
    config: &Arc<Config>,
    cluster_view: &ClusterView,
    input_bytes: usize,
    state: Option<&Arc<State>>,
    work: impl FnOnce(Context<'_>) -> T + Send + 'static,
) -> Job {
    let config = config.clone();
    let cluster_view = cluster_view.clone();
    let job = Job::new(Lane::Read, input_bytes, move |meter| {
        let result = work(Context::new(&config, &cluster_view, meter));
        reserve_result(meter, result.memory_bytes());
        result
    });

    match state {
        Some(state) => job.holding(state),
        None => job,
    }
}

#[cfg(test)]
mod tests {
    use quorate_base::meter::CancelFlag;

    use super::*;

    struct Output(usize);

    impl JobResult for Output {
        fn memory_bytes(&self) -> usize {
            self.0
        }
    }

    #[test]
    fn a_result_is_reserved_up_to_the_limit() {
        let config = Arc::new(Config::default());
        for (result_bytes, expected) in [(1 << 20, 1 << 20), (3 << 20, 2 << 20)] {
            let meter = Meter::for_job(2 << 20, CancelFlag::default());
            job(&config, &ClusterView::default(), 0, None, move |_| Output(result_bytes))
                .run(&meter);
            assert_eq!(meter.reserved_bytes(), expected);
        }
    }
}
