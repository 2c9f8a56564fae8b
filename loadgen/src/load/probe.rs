//! Unmeasured requests: probes of a single server, and the registration of the service that the DNS
//! workload queries.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::mpsc::channel;

use serde_json::json;

use crate::clock::{Clock, SECOND};
use crate::cluster::leader::exchange;
use crate::drivers::consul::ConsulDriver;
use crate::drivers::dns::DnsDriver;
use crate::drivers::etcd::EtcdDriver;
use crate::drivers::native::NativeDriver;
use crate::drivers::rivals::{FrameDriver, NatsDriver};
use crate::drivers::zk::ZkDriver;
use crate::drivers::{Driver, Op, OpKind};
use crate::load::engine::{Engine, EngineSettings};
use crate::load::error::RunError;
use crate::load::recorder::Recorder;
use crate::load::source::OpList;
use crate::plan::Plan;
use crate::types::{Protocol, ReadMode};

const TIMEOUT: u64 = SECOND;

/// Returns a copy of `plan` that contacts only `server`, and reads that server's local state.
pub fn single_server_plan(plan: &Plan, server: SocketAddr) -> Plan {
    Plan { servers: vec![server], read_mode: ReadMode::Local, ..plan.clone() }
}

/// Returns whether the plan's servers can execute one operation of the given kind on key 0.
pub fn is_serving(plan: &Plan, kind: OpKind) -> bool {
    run_op(plan, Op { kind, key: 0, stamp: 1 }).is_some()
}

/// Runs one operation. Returns the stamp of the value that it read, or `None` if it fails. A stamp
/// is the number that identifies a written value.
pub fn run_op(plan: &Plan, op: Op) -> Option<u64> {
    match plan.target {
        Protocol::Zk => run_op_with::<ZkDriver>(plan, op),
        Protocol::Native => run_op_with::<NativeDriver>(plan, op),
        Protocol::Etcd => run_op_with::<EtcdDriver>(plan, op),
        Protocol::Consul => run_op_with::<ConsulDriver>(plan, op),
        Protocol::Dns => run_op_with::<DnsDriver>(plan, op),
        Protocol::Nats => run_op_with::<NatsDriver>(plan, op),
        Protocol::Frames => run_op_with::<FrameDriver>(plan, op),
    }
}

fn run_op_with<D: Driver>(plan: &Plan, op: Op) -> Option<u64> {
    let clock = Clock::start();
    let settings = EngineSettings {
        servers: plan.servers.clone(),
        tls: plan.security.tls.clone(),
        conns: 1,
        first_conn: 0,
        depth: 1,
        timeout: TIMEOUT,
        stop_flag: Arc::default(),
    };
    let recorder = Recorder::new(false, channel().0, Arc::default(), None);
    let mut engine = Engine::<D>::new(clock, settings, &plan.request_spec(true), recorder).ok()?;
    engine.connect(TIMEOUT).ok()?;
    engine.recorder.failures = Some(Vec::new());
    engine.run(&mut OpList([op].into_iter()), u64::MAX, clock.now() + TIMEOUT).ok()?;
    engine.abandon();
    engine.recorder.failures.as_ref()?.is_empty().then_some(engine.recorder.last_stamp)
}

/// Registers ten instances of the service that the DNS workload queries, each on its own node.
pub fn register_instances(plan: &Plan) -> Result<(), RunError> {
    let prepare_error = |reason: &str| {
        RunError::Prepare(format!(
            "{reason}; pass --no-preload if the service {} exists",
            plan.prefix
        ))
    };
    let agent = plan.nodes.iter().find_map(|node| node.agent);
    let agent =
        agent.ok_or_else(|| prepare_error("the --cluster file must list the Consul agents"))?;
    for index in 0..10 {
        let service = json!({ "Service": plan.prefix, "Port": 8000 + index });
        let node = format!("{}-{index}", plan.prefix);
        let body =
            json!({ "Node": node, "Address": format!("10.0.1.{index}"), "Service": service })
                .to_string();
        let length = body.len();
        let request = format!(
            "PUT /v1/catalog/register HTTP/1.1\r\nHost: loadgen\r\nConnection: close\r\n\
             Content-Length: {length}\r\n\r\n{body}"
        );
        let response = exchange(agent, request.as_bytes(), &plan.security).unwrap_or_default();
        if response.split(' ').nth(1) != Some("200") {
            let last_line = response.lines().last().unwrap_or("no response");
            return Err(prepare_error(&format!(
                "{agent} did not register an instance: {last_line}"
            )));
        }
    }
    Ok(())
}
