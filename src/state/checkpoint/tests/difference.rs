use quorate_base::Rng;

use super::*;

/// Brings the giver's checkpoint to the receiver, which then starts from it. Returns the bytes that were sent.
fn transfer(giver: &Node, receiver: &mut Node, since: u64) -> Result<usize, Damaged> {
    let new = || Giving::new(&giver.root.0, STRIP, since).unwrap();
    let (mut giving, mut receiving, mut next, mut sent) = (new(), Receiving::new(&receiver.ledger), 0, 0);
    loop {
        if receiving.is_starved() {
            // The giver may have started again meanwhile.
            if receiver.rng.chance(0.01) {
                giving = new();
            }
            assert!(giving.want(next));
            let part = loop {
                giving.work()?;
                giver.disk.serve(&mut giving)?;
                if let Some(part) = giving.next_part() {
                    break part;
                }
            };
            assert_eq!(part.0, next);
            (next, sent) = (next + 1, sent + part.1.len());
            receiving.push(part.1);
        }
        match receiving.step()? {
            Receipt::More => receiver.disk.serve(&mut receiving)?,
            Receipt::Taken => {}
            Receipt::Strip(number, block) => _ = receiver.disk.0.insert(number, block),
            Receipt::Done { manifest, strips } => {
                receiver.keep(giver.saved, manifest, strips);
                receiver.restart();
                return Ok(sent);
            }
        }
    }
}

/// Three nodes apply the same changes, and make checkpoints at different times. Each of them falls behind in turn.
#[test]
fn a_difference_makes_the_receiver_equal_to_the_giver() {
    for seed in 0..30 {
        let (mut rng, mut nodes) = (Rng::new(seed), [0, 1, 2].map(Node::new));
        let space = *rng.pick(&[30u64, 600, 6_000]);
        // Each gets leaves with other borders.
        for (node, step) in nodes.iter_mut().zip([1, 7, 11]) {
            (0..space).for_each(|n| node.put(0, (n * step % space).to_be_bytes()[5..].to_vec(), vec![0; 40]));
        }
        for round in 0..16 {
            let (away, removes) = (rng.below(3) as usize, if round % 8 < 4 { 0.2 } else { 0.95 });
            let giver = (away + 1) % 3;
            for _ in 0..rng.between(1, 4) {
                let (changes, count) = (rng.next_u64(), *rng.pick(&[1, 10, space / 10, space]));
                for (_, node) in nodes.iter_mut().enumerate().filter(|(nth, _)| *nth != away) {
                    node.rng = Rng::new(changes);
                    node.change(count, space, removes);
                    if rng.chance(0.7) {
                        node.save(|_| !rng.chance(0.01));
                    }
                }
            }
            assert!(nodes[giver].save(|_| true));
            let [giver, receiver] = nodes.get_disjoint_mut([giver, away]).unwrap();
            let since = receiver.saved;
            transfer(giver, receiver, since).unwrap_or_else(|why| panic!("seed {seed} round {round}: {why}"));
            (receiver.models, receiver.index) = (giver.models.clone(), giver.index);
            let [mut theirs, mut ours] = [&giver, &receiver].map(|node| node.open(Leaves::Load).unwrap().0);
            assert!(ours.tables.iter().map(records).eq(giver.models.clone()), "seed {seed} round {round}");
            assert_eq!(ours.trail.digest(), theirs.trail.digest());
            assert_eq!(
                ours.tables[0].take_notes().unwrap().digest(),
                theirs.tables[0].take_notes().unwrap().digest()
            );
        }
    }
}

#[test]
fn a_difference_is_as_large_as_the_changes_and_a_wrong_one_is_noticed() {
    let (mut giver, mut receiver, mut stranger) = (filled(10_000, 1_000), Node::new(2), filled(9_999, 1_000));
    assert!(transfer(&giver, &mut receiver, 0).unwrap() > 10_000_000);
    (0..100).for_each(|n| giver.put(0, key(n * 97), vec![2; 1_000]));
    assert!(giver.save(|_| true));
    let sent = transfer(&giver, &mut receiver, 10_000).unwrap();
    assert!(sent < 110_000 && records(&receiver.state.tables[0]) == giver.models[0], "{sent} bytes");
    assert!(matches!(transfer(&giver, &mut stranger, 10_000), Err(Damaged::Shape(_))));
}
