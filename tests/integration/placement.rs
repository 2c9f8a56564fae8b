//! Tests how a node with several cores places its connections and threads.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};

use rustix::process::Pid;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use testkit::zk::ZkClient;
use testkit::{Server, TIMEOUT, temp_dir, wait_until};

/// Opens a connection to the etcd port, and waits until the node has answered a request on it.
fn connect(server: &Server) -> TcpStream {
    let mut stream = TcpStream::connect(server.address("etcd")).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.write_all(b"GET /version HTTP/1.1\r\n\r\n").unwrap();
    assert!(stream.read(&mut [0; 4096]).unwrap() > 0, "the node has closed a new connection");
    stream
}

fn await_connections_per_edge(server: &Server, expected: [u64; 5]) {
    wait_until(&format!("the edges have {expected:?} connections"), || {
        let metrics = server.metrics();
        let samples = metrics.lines().filter(|line| line.starts_with("quorate_edge_connections{"));
        let mut counts = Vec::from_iter(
            samples.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()),
        );
        counts.sort();
        counts == expected
    });
}

fn check_balance(runtime: Option<&str>) {
    let tmp = temp_dir();
    let mut server = Server::new(&tmp.join("data"));
    if let Some(runtime) = runtime {
        server.set("runtime", runtime);
    }
    server.listen("etcd").set("cores", 8).set("memory", "2G").set("max-connections", 320).start();
    let mut streams = Vec::from_iter((0..300).map(|_| Some(connect(&server))));
    await_connections_per_edge(&server, [60; 5]);

    // An edge that has lost its clients gets the next ones.
    streams.iter_mut().step_by(5).for_each(|stream| *stream = None);
    await_connections_per_edge(&server, [0, 60, 60, 60, 60]);
    streams.extend((0..60).map(|_| Some(connect(&server))));
    await_connections_per_edge(&server, [60; 5]);

    // The limit applies to the whole node, and a new client still gets in.
    streams.extend((0..60).map(|_| Some(connect(&server))));
    await_connections_per_edge(&server, [64; 5]);
}

#[test]
fn connections_are_balanced_over_the_edges() {
    check_balance(None);
}

#[test]
#[cfg(feature = "glommio")]
fn connections_are_balanced_with_glommio() {
    check_balance(Some("glommio"));
}

#[test]
fn four_letter_words_list_the_watches_of_all_edges() {
    let tmp = temp_dir();
    let mut server = Server::new(&tmp.join("data"));
    server
        .listen("zk")
        .set("cores", 8)
        .set("memory", "2G")
        .set("zk-four-letter-words", "*")
        .start();
    let mut clients = [(); 3]
        .map(|()| testkit::wait_for("a session", || ZkClient::connect(server.address("zk"))));
    clients.iter_mut().for_each(|client| assert!(client.get("/zookeeper", true).unwrap().is_ok()));
    for word in ["wchc", "wchp"] {
        let mut stream = TcpStream::connect(server.address("zk")).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream.write_all(word.as_bytes()).unwrap();
        stream.shutdown(Shutdown::Write).unwrap(); // As `echo wchc | nc` does.
        let text = std::io::read_to_string(stream).unwrap();
        assert_eq!(text.matches("0x").count(), 3, "{word}: {text}");
    }
}

#[test]
fn pinned_threads_stay_within_the_affinity_mask() {
    let allowed_cpus = sched_getaffinity(None).unwrap();
    let mut mask = CpuSet::new();
    let last_cpu = (0..CpuSet::MAX_CPU).rfind(|&cpu| allowed_cpus.is_set(cpu)).unwrap();
    mask.set(last_cpu);
    let tmp = temp_dir();
    let mut server = Server::new(&tmp.join("data"));
    // The node inherits this thread's mask.
    sched_setaffinity(None, &mask).unwrap();
    server.set("cores", 4).set("memory", "2G").set("pin", "yes").start();
    sched_setaffinity(None, &allowed_cpus).unwrap();

    let mut loop_count = 0;
    for task in std::fs::read_dir(format!("/proc/{}/task", server.pid)).unwrap().flatten() {
        let name = std::fs::read_to_string(task.path().join("comm")).unwrap_or_default();
        if ["edge-0", "edge-1", "order", "apply", "storage"].contains(&name.trim()) {
            let thread_id = Pid::from_raw(task.file_name().to_str().unwrap().parse().unwrap());
            assert_eq!(sched_getaffinity(thread_id).unwrap(), mask, "{name}");
            loop_count += 1;
        }
    }
    assert!(loop_count >= 5);
    server.await_log(&format!("apply on CPU {last_cpu}, storage; the process may use 1 CPU(s)"));
}
