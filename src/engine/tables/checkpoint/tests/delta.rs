use quorate_base::Rng;

use super::*;

/// Transfers the sender's checkpoint and restarts the receiver from it. Returns the number of bytes
/// sent.
fn transfer(sender: &Node, receiver: &mut Node, base_index: u64) -> Result<usize, CorruptionError> {
    let new_sender = || DeltaSender::new(&sender.manifest, EXTENT_BYTES, base_index).unwrap();
    let mut delta_sender = new_sender();
    let mut delta_receiver = DeltaReceiver::new(&receiver.checkpoint);
    let mut next_part = 0;
    let mut sent_bytes = 0;
    loop {
        if delta_receiver.is_starved() {
            // Simulate an occasional restart of the sender.
            if receiver.rng.chance(0.01) {
                delta_sender = new_sender();
            }
            assert!(delta_sender.request_part(next_part));
            let part = loop {
                delta_sender.step()?;
                sender.disk.serve_reads(&mut delta_sender)?;
                if let Some(part) = delta_sender.next_part() {
                    break part;
                }
            };
            assert_eq!(part.0, next_part);
            next_part += 1;
            sent_bytes += part.1.len();
            delta_receiver.push(part.1);
        }
        match delta_receiver.step()? {
            ReceiveStep::More => receiver.disk.serve_reads(&mut delta_receiver)?,
            ReceiveStep::PartConsumed => {}
            ReceiveStep::Extent(number, block) => _ = receiver.disk.extents.insert(number, block),
            ReceiveStep::Done { manifest, extents } => {
                receiver.install_root(sender.checkpoint_log_index, manifest, extents);
                receiver.restart();
                return Ok(sent_bytes);
            }
        }
    }
}

/// Three nodes apply the same changes, and make checkpoints at different times. Each of them falls
/// behind in turn.
#[test]
fn delta_makes_receiver_equal_to_sender() {
    check_deltas(0..2);
}

#[test]
#[ignore = "extended: tries more seeds"]
fn delta_makes_receiver_equal_to_sender_with_more_seeds() {
    check_deltas(2..30);
}

fn check_deltas(seeds: std::ops::Range<u64>) {
    for seed in seeds {
        let mut rng = Rng::new(seed);
        let mut nodes = [0, 1, 2].map(Node::new);
        let key_space = *rng.pick(&[30u64, 600, 6_000]);
        // Different insertion orders give each node different leaf boundaries.
        for (node, step) in nodes.iter_mut().zip([1, 7, 11]) {
            (0..key_space).for_each(|n| {
                node.put(0, (n * step % key_space).to_be_bytes()[5..].to_vec(), vec![0; 40])
            });
        }
        for round in 0..16 {
            let lagging_index = rng.below(3) as usize;
            let remove_rate = if round % 8 < 4 { 0.2 } else { 0.95 };
            let sender = (lagging_index + 1) % 3;
            for _ in 0..rng.between(1, 4) {
                let change_seed = rng.next_u64();
                let count = *rng.pick(&[1, 10, key_space / 10, key_space]);
                for (_, node) in
                    nodes.iter_mut().enumerate().filter(|(index, _)| *index != lagging_index)
                {
                    node.rng = Rng::new(change_seed);
                    node.mutate_randomly(count, key_space, remove_rate);
                    if rng.chance(0.7) {
                        node.save_with(|_| !rng.chance(0.01));
                    }
                }
            }
            nodes[sender].save();
            let [sender, receiver] = nodes.get_disjoint_mut([sender, lagging_index]).unwrap();
            let base_index = receiver.checkpoint_log_index;
            transfer(sender, receiver, base_index)
                .unwrap_or_else(|error| panic!("seed {seed} round {round}: {error}"));
            receiver.models = sender.models.clone();
            receiver.index = sender.index;
            let mut sender_state = sender.saved_state();
            let mut receiver_state = receiver.saved_state();
            assert!(
                receiver_state.tables.iter().map(records).eq(sender.models.clone()),
                "seed {seed} round {round}"
            );
            assert_eq!(receiver_state.history.digest(), sender_state.history.digest());
            let summary_digest =
                |state: &mut State| state.tables[0].take_summaries().unwrap().digest();
            assert_eq!(summary_digest(&mut receiver_state), summary_digest(&mut sender_state));
        }
    }
}

#[test]
fn delta_size_tracks_changes_and_mismatch_is_detected() {
    let mut sender = filled_node(10_000, 1_000);
    let mut receiver = Node::new(2);
    let mut diverged_node = filled_node(9_999, 1_000);
    assert!(transfer(&sender, &mut receiver, 0).unwrap() > 10_000_000);
    (0..100).for_each(|n| sender.put(0, key(n * 97), vec![2; 1_000]));
    sender.save();
    let sent_bytes = transfer(&sender, &mut receiver, 10_000).unwrap();
    assert!(
        sent_bytes < 110_000 && records(&receiver.state.tables[0]) == sender.models[0],
        "{sent_bytes} bytes"
    );
    assert!(matches!(
        transfer(&sender, &mut diverged_node, 10_000),
        Err(CorruptionError::Malformed(_))
    ));
}
