//! Tests of the `MOVE` commands alone. `quorate-search move` tests them together with the mover.

use super::*;
use crate::realm::move_state::{ForwardedRequest, MOVE, MoveOp, Phase};

/// Applies a `MOVE` command with the fencing token `owner`. Returns the status and the flags of the
/// reply.
fn apply_move_as(kv: &mut Kv, owner: u64, op: &MoveOp) -> (Status, u16) {
    let (effects, turns) =
        apply_all_turns(kv, ApplyContext::default(), command(MOVE, &op.encode(owner)));
    assert_eq!(turns, 1);
    let reply = decode_reply(&effects.reply);
    (reply.status, reply.flags)
}

fn apply_move(kv: &mut Kv, command: MoveOp) -> Status {
    apply_move_as(kv, kv.move_state.owner, &command).0
}

fn apply_all_ok(kv: &mut Kv, commands: impl IntoIterator<Item = MoveOp>) {
    for command in commands {
        assert_eq!(apply_move(kv, command.clone()), Status::Ok, "{command:?}");
    }
}

/// Returns a realm that follows an empty source cluster.
fn following_kv() -> Kv {
    let mut kv = Kv::new();
    let load_ops = [
        MoveOp::Claim,
        MoveOp::Start { cluster_id: 7 },
        MoveOp::Loaded { revision: 1, compacted: 0 },
    ];
    apply_all_ok(&mut kv, load_ops);
    kv
}

/// The encoded changes after `revision`, each with its revision and sub-revision.
fn changes_after(kv: &Kv, revision: u64) -> Vec<((u64, u32), Vec<u8>)> {
    let view = kv.read_view();
    let mut all_changes = Vec::new();
    let meter = Meter::unlimited();
    let mut cursor = view.walk_after(revision, &meter).unwrap();
    let mut add = |change: &KeyChange<'_>| {
        all_changes.push((change.revision, Vec::new()));
        put_change(change, &mut all_changes.last_mut().unwrap().1);
    };
    while !view.walk(&mut cursor, usize::MAX, &meter, &mut add).unwrap() {}
    all_changes
}

fn follow_put(after: u64, revision: u64) -> MoveOp {
    let mut changes = Vec::new();
    let key = revision.to_be_bytes();
    let record = Record { create_revision: revision, version: 1, ..Record::from_key(&key) };
    put_change(&KeyChange::new((revision, 0), record), &mut changes);
    MoveOp::Follow { after: (after, 0), changes, complete_revision: revision }
}

#[test]
fn split_revision_is_never_partially_visible() {
    for seed in 0..20 {
        let mut rng = Rng::new(seed);
        let mut source = Kv::new();
        let mut copy = following_kv();
        for _ in 0..150 {
            let model = Model { revision: source.revision(), ..Model::default() };
            let op = random_op(&mut rng, &model);
            if !matches!(op, Op::Compact { .. }) && !has_duplicate_keys(&op) {
                apply(&mut source, &op);
            }
        }
        let all_changes = changes_after(&source, 1);
        let mut rest = &all_changes[..];
        let mut after = (1, 0);
        while !rest.is_empty() {
            let (part, remainder) =
                rest.split_at(rng.between(1, 4).min(rest.len() as u64) as usize);
            rest = remainder;
            let next_position = rest.first().map_or((source.revision() + 1, 0), |change| change.0);
            let changes = part.iter().flat_map(|change| change.1.clone()).collect();
            apply_all_ok(
                &mut copy,
                [MoveOp::Follow { after, changes, complete_revision: next_position.0 - 1 }],
            );
            after = (next_position.0 - 1, next_position.1);
            copy = if rng.chance(0.2) { reload(&mut copy) } else { copy };
            let query_at = |revision| {
                Query::Range(Range { key: vec![0], end: vec![0], revision, ..Range::default() })
            };
            let actual = read(&copy, &query_at(0));
            let expected = read(&source, &query_at(after.0));
            assert_eq!(decode_reply(&actual).body, decode_reply(&expected).body, "seed {seed}");
        }
        assert_eq!(
            (changes_after(&copy, 1), &copy.move_state.verification),
            (all_changes, &None),
            "seed {seed}"
        );

        // A new load clears the old copy completely, and the state can be reloaded after each step.
        apply_all_ok(&mut copy, [MoveOp::Start { cluster_id: 7 }]);
        while apply_move_as(&mut copy, 1, &MoveOp::Clear).1 != 0 {
            copy = reload(&mut copy);
        }
        copy = reload(&mut copy);
        assert_eq!((copy.revision(), copy.quota_usage().0, copy.counts()), (1, 0, (0, 0)));
    }
}

#[test]
fn gaps_and_stale_owners_are_rejected() {
    let mut kv = following_kv();
    assert_eq!(apply_move(&mut kv, follow_put(1, 3)), Status::Stale, "revision 2 is missing");
    assert_eq!(
        apply_move(&mut kv, follow_put(2, 2)),
        Status::Stale,
        "the command before it is missing"
    );
    apply_all_ok(&mut kv, [follow_put(1, 2), MoveOp::Claim]);
    assert_eq!(apply_move_as(&mut kv, 1, &follow_put(2, 3)).0, Status::Stale);
    apply_all_ok(&mut kv, [MoveOp::Fence]);
    assert_eq!(apply_move(&mut kv, MoveOp::TakeOver { revision: 3 }), Status::Stale);
    assert_eq!((kv.revision(), kv.move_state.phase), (2, Phase::Fencing));
}

#[test]
fn a_realm_with_data_is_not_overwritten() {
    let mut kv = Kv::new();
    apply(&mut kv, &put("own", "1"));
    apply_all_ok(&mut kv, [MoveOp::Claim]);
    assert_eq!(apply_move(&mut kv, MoveOp::Start { cluster_id: 7 }), Status::Stale);
}

#[test]
fn permissions_are_checked_before_forwarding_a_write() {
    let mut kv = following_kv();
    let roles =
        vec![("r".into(), vec![Permission { key: "own".into(), end: Vec::new(), kind: 2 }])];
    let users = AuthSnapshot {
        enabled: true,
        revision: 5,
        users: vec![("ann".into(), Vec::new(), vec!["r".into()])],
        roles,
    };
    apply_all_ok(&mut kv, [MoveOp::SetAuth { users, secret: [1; 32] }]);
    let mut write = |key: &str| {
        let envelope = Envelope { kind: WRITE, principal: 1, ..Envelope::default() };
        let payload = put(key, "1").encode();
        let (effects, _) = apply_all_turns(
            &mut kv,
            ApplyContext::default(),
            Command { envelope, payload: &payload },
        );
        let reply = decode_reply(&effects.reply);
        let request = ForwardedRequest::parse(reply.body);
        (reply.status, request.map(|request| (request.is_auth_enabled, request.payload == payload)))
    };
    assert_eq!(
        [write("own"), write("other")],
        [(Status::Moved, Some((true, true))), (Status::Denied, None)]
    );
    assert_eq!(kv.revision(), 1);
}

#[test]
fn history_is_kept_for_rollback_until_it_would_block_writes() {
    let mut kv = following_kv();
    apply_all_ok(&mut kv, [MoveOp::Fence, MoveOp::TakeOver { revision: 1 }]);
    kv.history_bytes_max = 1 << 20;
    let write_and_compact = |kv: &mut Kv| {
        assert_eq!(status(kv, &put("hot", vec![0; 1000])), Status::Ok);
        apply(kv, &Op::Compact { revision: kv.revision() });
    };
    (0..700).for_each(|_| write_and_compact(&mut kv));
    assert_eq!((changes_after(&kv, 1).len(), &kv.move_state.close_reason), (700, &None));
    (0..1500).for_each(|_| write_and_compact(&mut kv));
    assert!(kv.move_state.close_reason.is_some());
}

#[test]
fn a_small_command_that_replaces_large_values_yields() {
    let mut source = Kv::new();
    (0..24u8).for_each(|key| _ = apply(&mut source, &put([key], vec![7; 500_000])));
    apply(&mut source, &Op::Delete(delete_all()));
    let changes = changes_after(&source, 1);
    let (puts, deletions) = changes.split_at(24);

    let results = [usize::MAX, TURN_BUDGET].map(|slice| {
        let mut copy = following_kv();
        let mut follow = |after, changes: &[(_, Vec<u8>)], complete_revision| {
            let changes = changes.iter().flat_map(|(_, bytes)| bytes.clone()).collect();
            let payload = MoveOp::Follow { after, changes, complete_revision }.encode(1);
            measure(&mut copy, ApplyContext::default(), command(MOVE, &payload), slice)
        };
        for (revision, change) in (2..).zip(puts.chunks(1)) {
            follow((revision - 1, 0), change, revision);
        }
        let largest_turn = follow((25, 0), deletions, 26).largest_turn;

        assert_eq!((copy.revision(), copy.counts()), (26, (0, 0)));
        assert_eq!(largest_turn < 2 * TURN_BUDGET, slice == TURN_BUDGET);
        digests(&mut copy)
    });
    assert_eq!(results[0], results[1]);
}
