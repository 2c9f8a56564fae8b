//! The commands of a move. `quorate-search move` tests them together with the mover.

use super::*;
use crate::kv::source::{Bounced, MOVE, Move, Phase};

fn order_as(kv: &mut Kv, owner: u64, command: &Move) -> (Status, u16, Vec<u8>) {
    let mut effects = Effects::of(true);
    assert_eq!(apply_kind(kv, MOVE, &command.encode(owner), &mut effects), 1, "one turn");
    let reply = Reply::take(&mut &effects.reply[..]).unwrap();
    (reply.status, reply.flags, effects.changes)
}

fn order(kv: &mut Kv, command: Move) -> Status {
    order_as(kv, kv.source.owner, &command).0
}

fn all_ok(kv: &mut Kv, commands: impl IntoIterator<Item = Move>) {
    for command in commands {
        assert_eq!(order(kv, command.clone()), Status::Ok, "{command:?}");
    }
}

/// A copy of an empty system.
fn following() -> Kv {
    let mut kv = Kv::new();
    all_ok(&mut kv, [Move::Claim, Move::Start { cluster: 7 }, Move::Loaded { revision: 1, compacted: 0 }]);
    kv
}

/// The changes after a revision, each with its position.
fn changes_after(kv: &Kv, revision: u64) -> Vec<((u64, u32), Vec<u8>)> {
    let (picture, mut all) = (kv.picture(), Vec::new());
    picture.walk(&mut picture.walk_after(revision), &mut { usize::MAX }, |past| {
        all.push((past.revision, Vec::new()));
        put_change(past, &mut all.last_mut().unwrap().1);
    });
    all
}

fn one_put(after: u64, revision: u64) -> Move {
    let (mut changes, key) = (Vec::new(), revision.to_be_bytes());
    put_change(
        &Past::of((revision, 0), Record { create: revision, version: 1, ..Record::of(&key) }),
        &mut changes,
    );
    Move::Follow { after: (after, 0), changes, complete: revision }
}

#[test]
fn a_revision_may_be_cut_anywhere_and_is_never_seen_in_part() {
    for seed in 0..20 {
        let (mut rng, mut old, mut copy) = (Rng::new(seed), Kv::new(), following());
        for _ in 0..150 {
            let model = Model { revision: old.revision(), ..Model::default() };
            let op = some_op(&mut rng, &model);
            if !matches!(op, Op::Compact { .. }) {
                apply(&mut old, &op);
            }
        }
        let all = changes_after(&old, 1);
        let (mut rest, mut after) = (&all[..], (1, 0));
        while !rest.is_empty() {
            let part;
            (part, rest) = rest.split_at(rng.between(1, 4).min(rest.len() as u64) as usize);
            let next = rest.first().map_or((old.revision() + 1, 0), |change| change.0);
            let changes = part.iter().flat_map(|change| change.1.clone()).collect();
            all_ok(&mut copy, [Move::Follow { after, changes, complete: next.0 - 1 }]);
            after = (next.0 - 1, next.1);
            copy = if rng.chance(0.2) { reload(&mut copy) } else { copy };
            let at =
                |revision| Query::Range(Range { key: vec![0], end: vec![0], revision, ..Range::default() });
            assert_eq!(
                read(&copy, &at(0))[reply::HEAD..],
                read(&old, &at(after.0))[reply::HEAD..],
                "seed {seed}"
            );
        }
        assert_eq!((changes_after(&copy, 1), &copy.source.proof), (all, &None), "seed {seed}");

        // A new load leaves nothing of the old copy, and each of its steps can be saved.
        all_ok(&mut copy, [Move::Start { cluster: 7 }]);
        while order_as(&mut copy, 1, &Move::Clear).1 != 0 {
            copy = reload(&mut copy);
        }
        copy = reload(&mut copy);
        assert_eq!((copy.revision(), copy.filling().0, copy.counts()), (1, 0, (0, 0)));
    }
}

#[test]
fn a_gap_and_an_earlier_owner_are_refused() {
    let mut kv = following();
    assert_eq!(order(&mut kv, one_put(1, 3)), Status::Stale, "revision 2 is missing");
    assert_eq!(order(&mut kv, one_put(2, 2)), Status::Stale, "the command before it is missing");
    all_ok(&mut kv, [one_put(1, 2), Move::Claim]);
    assert_eq!(order_as(&mut kv, 1, &one_put(2, 3)).0, Status::Stale);
    all_ok(&mut kv, [Move::Fence]);
    assert_eq!(order(&mut kv, Move::Lead { revision: 3 }), Status::Stale);
    assert_eq!((kv.revision(), kv.source.phase), (2, Phase::Fencing));
}

#[test]
fn a_realm_with_data_is_not_overwritten() {
    let mut kv = Kv::new();
    apply(&mut kv, &put("own", "1"));
    all_ok(&mut kv, [Move::Claim]);
    assert_eq!(order(&mut kv, Move::Start { cluster: 7 }), Status::Stale);
}

#[test]
fn permissions_are_checked_before_a_write_is_bounced() {
    let mut kv = following();
    let roles = vec![("r".into(), vec![Permission { key: "own".into(), end: Vec::new(), kind: 2 }])];
    let users = Users {
        enabled: true,
        revision: 5,
        users: vec![("ann".into(), Vec::new(), vec!["r".into()])],
        roles,
    };
    all_ok(&mut kv, [Move::Users { users, secret: [1; 32] }]);
    let mut write = |key: &str| {
        let (envelope, mut effects) =
            (Envelope { kind: WRITE, principal: 1, ..Envelope::default() }, Effects::of(true));
        let payload = put(key, "1").encode();
        let _ = kv.apply(&Stamp::default(), &Command { envelope, payload: &payload }, &mut effects);
        let reply = Reply::take(&mut &effects.reply[..]).unwrap();
        (
            reply.status,
            Bounced::open(reply.body).map(|bounced| (bounced.is_guarded, bounced.payload == payload)),
        )
    };
    assert_eq!([write("own"), write("other")], [(Status::Moved, Some((true, true))), (Status::Denied, None)]);
    assert_eq!(kv.revision(), 1);
}

#[test]
fn history_is_kept_for_the_way_back_until_it_would_stop_writes() {
    let mut kv = following();
    all_ok(&mut kv, [Move::Fence, Move::Lead { revision: 1 }]);
    kv.budget = 1 << 20;
    let write_and_compact = |kv: &mut Kv| {
        assert_eq!(
            Reply::take(&mut &apply(kv, &put("hot", vec![0; 1000])).reply[..]).unwrap().status,
            Status::Ok
        );
        apply(kv, &Op::Compact { revision: kv.revision() });
    };
    (0..700).for_each(|_| write_and_compact(&mut kv));
    assert_eq!((changes_after(&kv, 1).len(), &kv.source.closed), (700, &None));
    (0..1500).for_each(|_| write_and_compact(&mut kv));
    assert!(kv.source.closed.is_some());
}
