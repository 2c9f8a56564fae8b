//! Runs the load as an indexed Kubernetes Job. The first pod coordinates and prints the result, and
//! the others are its workers.

use std::net::TcpListener;

use anyhow::{Context, Result};
use serde_json::{Value, json};

use crate::drivers::security::Credentials;
use crate::hosts::inventory::LoadHosts;
use crate::load::subprocess::child;

const NAME: &str = "loadgen";
const PORT: u16 = 7500;

/// Returns the manifest for the current command line. `kubectl apply -f -` accepts it.
pub fn manifest(image: &str, worker_count: usize) -> Value {
    let labels = json!({ "app.kubernetes.io/name": NAME });
    let selector = json!({ "matchLabels": labels });

    let service =
        json!({ "clusterIP": "None", "publishNotReadyAddresses": true, "selector": labels });
    let policy = json!({
        "podSelector": selector,
        "ingress": [{ "from": [{ "podSelector": selector }] }],
    });
    let job = json!({
        "completionMode": "Indexed",
        "completions": worker_count + 1,
        "parallelism": worker_count + 1,
        "backoffLimit": 0,
        "template": { "metadata": { "labels": labels }, "spec": pod_spec(image, &selector) },
    });

    let object = |version: &str, kind: &str, spec: Value| {
        let metadata = json!({ "name": NAME });
        json!({ "apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec })
    };
    let items = [
        object("v1", "Service", service),
        object("networking.k8s.io/v1", "NetworkPolicy", policy),
        object("batch/v1", "Job", job),
    ];
    json!({ "apiVersion": "v1", "kind": "List", "items": items })
}

fn pod_spec(image: &str, selector: &Value) -> Value {
    json!({
        "subdomain": NAME,
        "restartPolicy": "Never",
        "automountServiceAccountToken": false,
        "securityContext": {
            "runAsNonRoot": true,
            "runAsUser": 65532,
            "seccompProfile": { "type": "RuntimeDefault" },
        },
        "topologySpreadConstraints": [{
            "maxSkew": 1,
            "topologyKey": "kubernetes.io/hostname",
            "whenUnsatisfiable": "ScheduleAnyway",
            "labelSelector": selector,
        }],
        "containers": [container(image)],
        "volumes": [
            { "name": "secret", "secret": { "secretName": NAME, "optional": true } },
            { "name": "temp", "emptyDir": {} },
        ],
    })
}

fn container(image: &str) -> Value {
    json!({
        "name": NAME,
        "image": image,
        "command": ["loadgen"],
        "args": pod_args(),
        "securityContext": {
            "allowPrivilegeEscalation": false,
            "capabilities": { "drop": ["ALL"] },
        },
        "envFrom": [{ "secretRef": { "name": NAME, "optional": true } }],
        "volumeMounts": [
            { "name": "secret", "mountPath": "/secret" },
            { "name": "temp", "mountPath": "/tmp" },
        ],
    })
}

/// The current command line, with the coordinator's address in place of `--print-job`.
fn pod_args() -> Vec<String> {
    let mut words = std::env::args().skip(1);
    let mut args = Vec::new();
    while let Some(word) = words.next() {
        match word.strip_prefix("--print-job") {
            Some("") => _ = words.next(),
            Some(_) => {}
            None => args.push(word),
        }
    }

    args.push(format!("--job-coordinator={NAME}-0.{NAME}:{PORT}"));
    args
}

/// In the first pod, returns the listener for the workers. In the others, works until the first pod
/// has exited.
pub fn join(coordinator: &str, credentials: &Credentials) -> Result<Option<LoadHosts>> {
    let pod_index = std::env::var("JOB_COMPLETION_INDEX");
    if pod_index.context("--job-coordinator needs $JOB_COMPLETION_INDEX")? != "0" {
        return child::serve_job(coordinator, credentials).map(|()| None);
    }

    // The pod's own name may not be in the DNS yet.
    let address = coordinator.parse().unwrap_or(std::net::SocketAddr::from(([0; 4], PORT)));
    let listener =
        TcpListener::bind(address).with_context(|| format!("cannot listen on {address}"))?;
    Ok(Some(LoadHosts::Pods(listener.into())))
}
