//! Imitates the load of restarting Kubernetes API servers. One client lists all objects at a
//! fixed rate, alternating between streaming and pagination. A second client requests all objects
//! but never reads the response.

use super::context::{JobContext, SESSION_MS};
use super::meter::UsageMeter;
use super::result::JobResult;
use crate::load::error::RunError;
use crate::load::pool::{ClientEvent, ClientProtocol, EtcdRequest, Event, Request};
use crate::load::record::OpStats;
use crate::plan::Plan;
use crate::results::metrics::{Metrics, round};

/// The number of objects at full scale. The small scale uses a hundredth of them, to shorten their
/// creation before the run.
const FULL_SCALE_OBJECTS: u64 = 100_000;
const PAGE_SIZE: u32 = 500;
/// The number of create requests in flight on each connection. Together they must fit into HTTP/2's
/// initial flow-control window.
const IN_FLIGHT_MAX: usize = 16;
const TAG_STALLED: u32 = 1;

/// The objects that the job lists. Their keys are in the order of their indexes.
struct Objects {
    prefix: String,
    count: u64,
}

impl Objects {
    fn key(&self, index: u64) -> String {
        format!("{}/ns-{:02}/pod-{index:08}", self.prefix, index * 10 / self.count)
    }

    fn stream_request(&self) -> Request<'_> {
        Request::Etcd(EtcdRequest::ListStream(&self.prefix))
    }

    /// Returns the number of records on all pages.
    fn list_pages<T: ClientProtocol>(&self, ctx: &mut JobContext<'_, T>) -> Result<u64, RunError> {
        let mut record_count = 0;
        loop {
            let page = EtcdRequest::ListPage {
                prefix: &self.prefix,
                start: &self.key(record_count),
                limit: PAGE_SIZE,
                is_first: record_count == 0,
            };
            let page_len = ctx.query_number(0, Request::Etcd(page))? as u64;

            record_count += page_len;
            if page_len < u64::from(PAGE_SIZE) || record_count >= self.count {
                return Ok(record_count);
            }
        }
    }
}

pub fn run<T: ClientProtocol>(plan: &Plan) -> Result<JobResult, RunError> {
    let mut ctx = JobContext::<T>::connect(plan, SESSION_MS)?;
    let objects = Objects {
        prefix: format!("{}/registry/pods", ctx.create_root()?),
        count: if plan.is_full_scale() { FULL_SCALE_OBJECTS } else { FULL_SCALE_OBJECTS / 100 },
    };
    if plan.keys().needs_preload() {
        ctx.create_keys(objects.count as usize, IN_FLIGHT_MAX, |index| objects.key(index as u64))?;
    }

    let stalled_client = ctx.connect_client()?;
    ctx.pool.send(stalled_client, objects.stream_request(), TAG_STALLED);
    ctx.pool.stop_reading(stalled_client);

    let clock = ctx.clock;
    let start = clock.now();
    let meter = UsageMeter::start(plan, clock);
    let mut streamed = OpStats::default();
    let mut paginated = OpStats::default();
    let mut was_disconnected = false;
    for index in 0..plan.schedule().op_count() {
        let due_time = start + index * plan.schedule().interval();
        let _ =
            ctx.run_until(due_time.max(clock.now()), |_, ClientEvent { client, event, .. }| {
                was_disconnected |= client == stalled_client && event == Event::Disconnected;
                Ok(false)
            });

        let (stats, record_count) = match index % 2 {
            0 => (&mut streamed, ctx.query_number(0, objects.stream_request())? as u64),
            _ => (&mut paginated, objects.list_pages(&mut ctx)?),
        };
        stats.add(clock.now() - due_time, record_count == objects.count);
    }

    let OpStats { latency, successes, errors, .. } = OpStats::sum([&streamed, &paginated]);
    let mut metrics = meter.stop(successes);
    let secs = (clock.now() - start) as f64 / 1e9;
    metrics.set("stream", Metrics::from_latency(&streamed.latency));
    metrics.set("pages", Metrics::from_latency(&paginated.latency));
    metrics.set("ops_per_s", round(successes as f64 / secs));
    metrics.set("records_per_s", round((successes * objects.count) as f64 / secs));
    metrics.set("objects", objects.count);
    metrics.set("still_reader_cut", was_disconnected);
    metrics.set("errors", errors);

    let problem = (errors > 0).then(|| format!("{errors} lists were incomplete"));
    Ok(JobResult { metrics, latency, problems: Vec::from_iter(problem) })
}
