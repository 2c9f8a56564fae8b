use quorate_base::{ClusterId, NodeId, Rng};
use quorate_journal::Builder;

use super::*;

fn samples() -> Vec<Msg> {
    let mut builder = Builder::default();
    builder.push(&[1; 64], 1);
    let batch = builder.seal(ClusterId(1), Epoch(2), Index(3), Chain(4), 0, 5, Nanos(6));
    let last_entry = LastEntry { history: Epoch(4), last: Index(9) };
    vec![
        Msg::PreVote { epoch: Epoch(5), last_entry },
        Msg::PreVoted { epoch: Epoch(5), granted: true },
        Msg::Vote(Vote { epoch: Epoch(5), last_entry, resolve: false, transfer: true, lost: Some(Index(3)) }),
        Msg::Voted {
            epoch: Epoch(5),
            granted: true,
            report: LogReport {
                last_entry,
                first_unknown: Some(Index(8)),
                torn: true,
                stateless: true,
                slot: Some((Index(9), SlotReport::Torn)),
            },
        },
        Msg::Append(Append {
            epoch: Epoch(5),
            probe: 7,
            commit: Index(1),
            prev: LogPoint { index: Index(2), epoch: Epoch(2), chain: Chain(4) },
            recycle: Index(1),
            kept: Index(1),
            answer: true,
            batches: vec![batch.clone(), batch.clone()],
        }),
        Msg::Appended {
            epoch: Epoch(5),
            probe: 7,
            received: Index(9),
            durable: Index(8),
            snapshot: Index(3),
            binds: 900,
            capacity: 1 << 40,
        },
        Msg::Mismatch { epoch: Epoch(5), probe: 1, hint: Index(3), hint_epoch: Epoch(2) },
        Msg::Offer {
            epoch: Epoch(5),
            leads: true,
            base: Base::default(),
            length: 77,
            config: Membership::of_voters(3),
            config_at: Index(1),
        },
        Msg::Part { epoch: Epoch(5), index: Index(3), offset: 9, bytes: vec![1, 2, 3] },
        Msg::Have { batch },
        Msg::Forward {
            epoch: Epoch(2),
            origin: Origin(7),
            first: 1,
            count: 1,
            commands: Arc::new(vec![0; 48]),
        },
        Msg::Touches { ids: vec![(1, 2), (3, 4)] },
        Msg::Digest { index: Index(5), digest: 1 << 100 },
        Msg::Alive { epoch: Epoch(3), probe: 4, binds: 900 },
        Msg::Leaving,
        Msg::AskMembership,
        Msg::Pull { epoch: Epoch(5), index: Index(9), since: Index(3), offset: 7 },
        Msg::AskLeaf { at: 8, request: vec![1, 2] },
        Msg::HaveLeaf { at: 8, bytes: vec![3] },
        Msg::Membership { epoch: Epoch(3), at: Index(4), config: Membership::of_voters(3) },
        Msg::Change { id: 9, change: MemberChange::Remove { node: NodeId(3) } },
        Msg::Changed { id: 9, verdict: Verdict::NoMember },
    ]
}

#[test]
fn messages_round_trip() {
    let mut bytes = Vec::new();
    samples().iter().for_each(|msg| msg.encode(&mut bytes));
    let mut input = &bytes[..];
    for msg in samples() {
        let got = Msg::take(&mut input).unwrap().unwrap();
        assert_eq!(format!("{got:?}"), format!("{msg:?}"));
    }
    assert!(input.is_empty() && Msg::take(&mut input).unwrap().is_none());
}

/// Unknown fields and kinds from a later release do not end the connection.
#[test]
fn unknown_fields_and_kinds_are_skipped() {
    let frame = |fixed: &[u8]| {
        let length = (fixed.len() as u32 + 8).to_le_bytes();
        let inner = [&(fixed.len() as u32).to_le_bytes()[..], fixed].concat();
        let (outer, sum) = (sum::crc32c(&length).to_le_bytes(), sum::crc32c(&inner).to_le_bytes());
        [&length[..], &outer, &sum, &inner].concat()
    };
    let ask = [&[11][..], &7u64.to_le_bytes()].concat();
    let mut bytes = frame(&[NEWEST_KIND + 1, 5, 5]);
    bytes.extend(frame(&[&ask[..], b"more"].concat()));
    let mut input = &bytes[..];
    assert!(matches!(Msg::take(&mut input), Ok(Some(Msg::Ask { index: Index(7) }))));
    assert!(matches!(Msg::take(&mut input), Ok(None)));
    assert!(Msg::take(&mut &frame(&ask[..8])[..]).is_err(), "one that lacks what it must say");
    assert!(Msg::take(&mut &frame(&[0])[..]).is_err());
}

#[test]
fn a_flipped_bit_never_passes_for_a_message() {
    let mut rng = Rng::new(1);
    for msg in samples() {
        let mut bytes = Vec::new();
        msg.encode(&mut bytes);
        for at in 0..bytes.len() {
            let mut bad = bytes.clone();
            bad[at] ^= 1 << rng.below(8);
            assert!(Msg::take(&mut &bad[..]).is_err(), "{msg:?} byte {at}");
        }
    }
}

#[test]
fn the_batches_of_a_frame_are_limited() {
    let batch = Builder::default().seal(ClusterId(1), Epoch(2), Index(3), Chain(4), 0, 5, Nanos(6));
    for count in [BATCHES_MAX, BATCHES_MAX + 1] {
        let mut bytes = Vec::new();
        Msg::Append(Append { batches: vec![batch.clone(); count], ..Append::default() }).encode(&mut bytes);
        assert_eq!(Msg::take(&mut &bytes[..]).is_ok(), count == BATCHES_MAX);
    }
}
