//! Contract tests for the eviction of clients from a full connection table.

use super::*;

#[test]
fn a_flood_evicts_neither_early_nor_authenticated_clients() {
    let log_in = |stream: &mut TcpStream| {
        stream.write_all(b"!").and_then(|()| stream.read_exact(&mut [0])).is_ok()
    };
    for runtime in RUNTIMES {
        let harness =
            start_harness(runtime, TestStage::default(), |setup| setup.limit_connections(32));
        let mut streams: Vec<_> = (0..40).map(|_| connect_until_served(harness.echo)).collect();
        assert!(log_in(&mut streams[39]));
        streams.extend((40..140).map(|_| connect_until_served(harness.echo)));
        let open_indexes: Vec<_> = (0..140).filter(|&index| log_in(&mut streams[index])).collect();
        assert_eq!(open_indexes, (0..28).chain([39, 137, 138, 139]).collect::<Vec<_>>());
        harness.stop();
    }
}
