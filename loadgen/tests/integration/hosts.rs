//! Generates load from several hosts: namespaces with a real sshd each (`scripts/lab`), or the pods
//! of a Job.

use std::process::{Command, Output, Stdio};

use crate::{LOADGEN, NullServer, assert_output, json, run};

/// Runs a script beside one server and three load hosts, and checks that nothing stays behind.
/// `$run` begins a command.
fn in_lab(script: &str) -> Output {
    let script = format!(
        r#"run="$0 run --inventory /run/lab/inventory.toml --system null"
        run+=" --warmup 0 --keys 100 --conns 6 --rate 3000"
        await_worker() {{
            local find_worker="ssh -F /run/lab/ssh load-2 pgrep -f 'loadgen.worke[r]'"
            timeout 60 sh -c "until $find_worker; do :; done" >&2; sleep 2
        }}
        signal_worker() {{ ssh -F /run/lab/ssh load-2 pkill -$1 -f 'loadgen.worke[r]'; }}
        {script}
        status=$?
        for _ in $(seq 400); do
          [ -n "$(pgrep -r R,S,D,T -x loadgen; ls /run/lab/data/)" ] || exit $status
          sleep 0.1
        done
        pgrep -ax loadgen
        exit 99"#
    );
    let dir = tempfile::tempdir().unwrap();
    let lab = concat!(env!("CARGO_MANIFEST_DIR"), "/../scripts/lab");
    Command::new(lab)
        .current_dir(&dir)
        .args(["1", "3", "bash", "-c", &script, LOADGEN])
        .output()
        .unwrap()
}

/// A stall of 200 ms delays 5 % of the requests of 4 s. The slowest 1 % then wait for at least 160
/// ms.
#[test]
#[ignore = "needs root"]
fn a_stall_has_its_weight_in_the_merged_histogram() {
    let result = json(&in_lab(
        r#"$0 null --protocol native --listen 10.77.0.254:7411 --stall-at 2 --stall-ms 200 >&2 &
        ${run/--system null/--target native --servers 10.77.0.254:7411} \
            --secs 4 --realtime --json; kill $!"#,
    ));
    assert_eq!(
        (&result["samples"], &result["workers"][2]["sends"]),
        (&12_000.into(), &4_000.into()),
        "{result}"
    );
    assert!((155_000.0..200_000.0).contains(&result["p99_us"].as_f64().unwrap()), "{result}");
}

#[test]
#[ignore = "needs root"]
fn a_dead_or_paused_worker_invalidates_the_run() {
    for (harm, message) in [
        ("signal_worker KILL", "load-2 failed"),
        ("signal_worker STOP; sleep 1; signal_worker CONT", "load-2 stood still"),
    ] {
        let output = in_lab(&format!("$run --secs 8 --json & await_worker; {harm}; wait $!"));
        assert_output(&output, 5, &[message]);
        assert!(
            json(&output)["server_cpu_us_per_op"].as_f64() > Some(0.0),
            "the remote server is measured"
        );
    }
}

#[test]
#[ignore = "needs root"]
fn failures_are_explained_and_leave_nothing_on_any_host() {
    for (script, code, fragments) in [
        ("$run --hosts load-1,10.77.0.99", 3, &["on 10.77.0.99", "No route"][..]),
        ("sed -i /IdentityFile/d /run/lab/ssh; $run", 3, &["on server-1", "Permission denied"]),
        (
            "echo echo loadgen 0.1.0 >old; chmod +x old; $run --remote-loadgen $PWD/old",
            3,
            &["0.1.0", "same version"],
        ),
        (
            "ssh -F /run/lab/ssh load-3 mount -t tmpfs -o size=1m none /run/lab/data/; $run",
            3,
            &["load-3", "No space"],
        ),
        ("$run --secs 100 & await_worker; kill -TERM $!; wait $!", 4, &["interrupted"]),
        ("$run --secs 100 & await_worker; kill -KILL $!", 0, &[]),
        ("$run --secs 100 & await_worker; ip link del switch; kill -KILL $!", 0, &[]),
    ] {
        assert_output(&in_lab(script), code, fragments);
    }
}

#[test]
fn the_pods_of_a_printed_job_give_one_result() {
    let server = NullServer::start("zk");
    let manifest = json(&run(
        "zk",
        &server.address,
        "--procs 2 --print-job image --keys 10 --rate 1000 --secs 1",
    ));
    let job = &manifest["items"][2]["spec"];
    let args = job["template"]["spec"]["containers"][0]["args"].as_array().unwrap().iter();
    let args =
        args.map(|arg| arg.as_str().unwrap().replace("loadgen-0.loadgen:7500", "127.0.0.1:25740"));
    let pods = Vec::from_iter((0..job["completions"].as_u64().unwrap()).map(|index| {
        Command::new(LOADGEN)
            .args(args.clone())
            .env("JOB_COMPLETION_INDEX", index.to_string())
            .stdout(Stdio::piped())
            .spawn()
    }));
    let outputs =
        Vec::from_iter(pods.into_iter().map(|pod| pod.unwrap().wait_with_output().unwrap()));
    let result = json(&outputs[0]);
    assert_eq!(
        (&result["samples"], &result["workers"][1]["sends"]),
        (&1000.into(), &500.into()),
        "{result}"
    );
    assert!(outputs[1..].iter().all(|output| output.status.success()));
}

#[test]
#[ignore = "needs root"]
fn traces_and_neighbours_run_on_load_hosts() {
    let trace = concat!(env!("CARGO_MANIFEST_DIR"), "/traces/kubernetes.trace");
    let run = "$0 run --json --inventory /run/lab/inventory.toml --system quorate-etcd";
    let result = json(&in_lab(&format!("{run} --trace {trace} --secs 2 --copies 3")));
    let has_sent = |worker: &serde_json::Value| worker["sends"].as_u64() > Some(0);
    assert_eq!(result["workers"].as_array().unwrap().iter().filter(|w| has_sent(w)).count(), 3);

    let output = in_lab(&format!(
        r#"neighbour="{run} --workload neighbour-flood --clients 1 --secs 1"
        $neighbour
        ssh -F /run/lab/ssh load-1 ip address add 10.77.0.200/24 dev eth0
        $neighbour --second-address 10.77.0.200"#
    ));
    assert_output(&output, 0, &["pass it as --second-address", r#""load_host":"load-1""#]);
}
