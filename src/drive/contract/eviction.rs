//! A full table of client connections.

use super::*;

#[test]
fn a_flood_evicts_neither_early_nor_authenticated_clients() {
    let log_in =
        |stream: &mut TcpStream| stream.write_all(b"!").and_then(|()| stream.read_exact(&mut [0])).is_ok();
    for runtime in EACH {
        let rig = rig(runtime, Probe::default(), |setup| setup.connections_max = 32);
        let mut all: Vec<_> = (0..40).map(|_| served(rig.echo)).collect();
        assert!(log_in(&mut all[39]));
        all.extend((40..140).map(|_| served(rig.echo)));
        let open: Vec<_> = (0..140).filter(|&at| log_in(&mut all[at])).collect();
        assert_eq!(open, (0..28).chain([39, 137, 138, 139]).collect::<Vec<_>>());
        rig.stop();
    }
}
