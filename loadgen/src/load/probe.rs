//! Unmeasured requests: probes of a single server, and the registration of the service that the DNS
//! workload queries.

use std::sync::Arc;
use std::sync::mpsc::channel;

use serde_json::json;

use crate::clock::{Clock, SECOND};
use crate::cluster::leader::exchange;
use crate::drivers::consul::ConsulDriver;
use crate::drivers::dns::DnsDriver;
use crate::drivers::etcd::EtcdDriver;
use crate::drivers::map::MapDriver;
use crate::drivers::native::NativeDriver;
use crate::drivers::rivals::{FrameDriver, NatsDriver};
use crate::drivers::zk::ZkDriver;
use crate::drivers::{Driver, Op, OpKind};
use crate::load::engine::{Engine, EngineSettings};
use crate::load::error::RunError;
use crate::load::recorder::Recorder;
use crate::load::source::OpList;
use crate::plan::Plan;
use crate::types::Protocol;

const TIMEOUT: u64 = SECOND;

/// Returns whether the plan's servers can execute one operation of the given kind on key 0.
pub fn is_serving(plan: &Plan, kind: OpKind) -> bool {
    run_op(plan, Op { kind, key: 0, stamp: 1 }).is_some()
}

/// Runs one operation. Returns the stamp of the value that it read, or `None` if it fails. A stamp
/// is the number that identifies a written value.
pub fn run_op(plan: &Plan, op: Op) -> Option<u64> {
    match plan.protocol() {
        Protocol::Zk => run_op_with::<ZkDriver>(plan, op),
        Protocol::Native => run_op_with::<NativeDriver>(plan, op),
        Protocol::Etcd => run_op_with::<EtcdDriver>(plan, op),
        Protocol::Consul => run_op_with::<ConsulDriver>(plan, op),
        Protocol::Dns => run_op_with::<DnsDriver>(plan, op),
        Protocol::Nats => run_op_with::<NatsDriver>(plan, op),
        Protocol::Frames => run_op_with::<FrameDriver>(plan, op),
        Protocol::Map => run_op_with::<MapDriver>(plan, op),
    }
}

fn run_op_with<D: Driver>(plan: &Plan, op: Op) -> Option<u64> {
    let clock = Clock::start();
    let settings = EngineSettings {
        servers: plan.servers().addresses().to_vec(),
        tls: plan.servers().security().tls.clone(),
        conns: 0..1,
        depth: 1,
        timeout: TIMEOUT,
        stop_flag: Arc::default(),
    };

    let (unread_reports, _) = channel();
    let recorder = Recorder::new(false, unread_reports, Arc::default(), None);
    let mut engine = Engine::<D>::new(clock, settings, &plan.request_spec(true), recorder).ok()?;
    engine.connect(TIMEOUT).ok()?;

    engine.recorder().collect_failures();
    engine.run(&mut OpList::new(vec![op]), u64::MAX, clock.now() + TIMEOUT).ok()?;
    engine.abandon();

    let recorder = engine.recorder();
    recorder.take_failures().is_empty().then_some(recorder.last_stamp())
}

/// Registers ten instances of the service that the DNS workload queries, each on its own node.
pub fn register_instances(plan: &Plan) -> Result<(), RunError> {
    let service = plan.keys().prefix();
    let prepare_error = |reason: &str| {
        RunError::Prepare(format!("{reason}; pass --no-preload if the service {service} exists"))
    };

    let agent = plan.servers().nodes().iter().find_map(|node| node.agent);
    let agent =
        agent.ok_or_else(|| prepare_error("the --cluster file must list the Consul agents"))?;

    for index in 0..10 {
        let request = registration_request(service, index);
        let response =
            exchange(agent, request.as_bytes(), plan.servers().security()).unwrap_or_default();
        if response.split(' ').nth(1) != Some("200") {
            let last_line = response.lines().last().unwrap_or("no response");
            let reason = format!("{agent} did not register an instance: {last_line}");
            return Err(prepare_error(&reason));
        }
    }
    Ok(())
}

fn registration_request(service: &str, index: u16) -> String {
    let instance = json!({
        "Node": format!("{service}-{index}"),
        "Address": format!("10.0.1.{index}"),
        "Service": { "Service": service, "Port": 8000 + index },
    });

    let body = instance.to_string();
    let length = body.len();
    format!(
        "PUT /v1/catalog/register HTTP/1.1\r\nHost: loadgen\r\nConnection: close\r\n\
         Content-Length: {length}\r\n\r\n{body}"
    )
}
