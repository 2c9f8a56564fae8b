//! Operations and queries that exceed one turn.

use super::*;

fn key(n: u32) -> Vec<u8> {
    format!("key-{n:06}").into_bytes()
}

fn filled(count: u32) -> Kv {
    let mut kv = Kv::new();
    let mut effects = Effects::default();
    for chunk in (0..count).collect::<Vec<_>>().chunks(100) {
        let ops = chunk.iter().map(|&n| put(key(n), n.to_le_bytes())).collect();
        apply_kind(&mut kv, WRITE, &Write { ops }.encode(), &mut effects);
    }
    kv
}

/// All of a range, page by page as a client would read it.
fn pages(kv: &Kv, mut range: Range) -> (Vec<Rec>, u64, u32) {
    let (mut records, mut count, mut turns) = (Vec::new(), 0, 0);
    loop {
        let bytes = read(kv, &Query::Range(range.clone()));
        let reply = Reply::take(&mut &bytes[..]).unwrap();
        assert_eq!(reply.status, Status::Ok);
        let found = Found::open(reply.body).unwrap();
        records.extend(listed(&heard::recs(found.bytes).unwrap()));
        count += found.count;
        turns += 1;
        if found.next.is_empty() {
            return (records, count, turns);
        }
        assert!(found.records as usize <= VISITS);
        let side = if range.flags & flag::DESCEND != 0 { &mut range.end } else { &mut range.key };
        *side = found.next.to_vec();
    }
}

fn all(flags: u16) -> Range {
    Range { key: vec![0], end: vec![0], flags, ..Range::default() }
}

#[test]
fn long_ranges_are_paginated_in_both_directions() {
    let kv = filled(3_500);
    let (up, count, turns) = pages(&kv, all(0));
    assert_eq!((up.len(), count, turns), (3_500, 3_500, 4));
    assert!(up.iter().enumerate().all(|(n, rec)| rec.key == key(n as u32)));
    let (mut down, count, _) = pages(&kv, all(flag::DESCEND));
    down.reverse();
    assert_eq!((down, count), (up, 3_500));
    assert_eq!(pages(&kv, all(flag::COUNT_ONLY)).1, 3_500);
}

/// Regression: each page of a list scanned all remaining keys to count them.
#[test]
fn a_page_reports_the_total_count_without_a_scan() {
    let mut kv = filled(20_000);
    let before = kv.revision();
    for n in (0..3_000).step_by(3) {
        apply(&mut kv, &Op::Delete(Delete { key: key(n), ..Delete::default() }));
    }
    (3..5_000).step_by(300).for_each(|n| drop(apply(&mut kv, &put(key(n), "again"))));
    (30_000..30_500).for_each(|n| drop(apply(&mut kv, &put(key(n), "new"))));
    let now = 20_000 - 1_000 + 10 + 500;
    let loaded = reload(&mut kv);
    for kv in [&kv, &loaded] {
        for (revision, count) in [(0, now), (before, 20_000)] {
            for flags in [flag::COUNT, flag::COUNT | flag::DESCEND, flag::COUNT_ONLY] {
                let mut out = Vec::new();
                kv.answer(
                    &Query::Range(Range { revision, limit: 10, ..all(flags) }).encode(),
                    &mut { VISITS },
                    &mut out,
                );
                let reply = Reply::take(&mut &out[..]).unwrap();
                let found = Found::open(reply.body).unwrap();
                assert_eq!((found.count, found.next), (count, &[][..]), "at {revision}, {flags}");
            }
        }
    }
}

#[test]
fn an_answer_is_bounded_in_bytes() {
    let mut kv = Kv::new();
    for n in 0..10 {
        apply(&mut kv, &put(key(n), vec![n as u8; 400_000]));
    }
    for flags in [0, flag::DESCEND] {
        let (records, count, turns) = pages(&kv, all(flags));
        assert_eq!((records.len(), count), (10, 10));
        assert!(turns >= 4, "{turns}");
    }
    let bytes = history(&kv, 1);
    let reply = Reply::take(&mut &bytes[..]).unwrap();
    assert_eq!(reply.flags, reply_flag::PARTIAL);
    assert_eq!(u64::from_le_bytes(reply.body[..8].try_into().unwrap()), 5);
}

#[test]
fn a_key_with_a_long_past_does_not_hide_its_neighbours() {
    let mut kv = filled(10);
    for n in 0..5_000u32 {
        apply(&mut kv, &put(key(4), n.to_le_bytes()));
    }
    for revision in [11, 12, 3_000, 0] {
        let (records, _, turns) = pages(&kv, Range { revision, ..all(0) });
        assert_eq!((records.len(), turns), (10, 1), "at revision {revision}");
        let (down, _, turns) = pages(&kv, Range { revision, ..all(flag::DESCEND) });
        assert_eq!((down.len(), turns), (10, 1), "at revision {revision}");
    }
}

#[test]
fn a_long_deletion_takes_several_turns_but_appears_atomic() {
    let mut kv = filled(2_600);
    history(&kv, 0);
    let op = Op::Delete(Delete { key: key(100), end: key(2_500), flags: flag::BEFORE });
    let payload = op.clone().encode();
    let envelope = Envelope { realm: RealmId::Kv as u8, kind: WRITE, ..Envelope::default() };
    let command = Command { envelope, payload: &payload };
    let mut effects = Effects::of(true);
    let revision = kv.revision();
    let mut turns = 1;
    while kv.apply(&Stamp::default(), &command, &mut effects) == Flow::Again {
        turns += 1;
        assert_eq!(pages(&kv, all(0)).0.len(), 2_600, "half a deletion is seen");
        assert_eq!(pages(&kv, all(flag::DESCEND)).0.len(), 2_600, "half a deletion is seen");
        let bytes = history(&kv, revision + 1);
        assert_eq!(Reply::take(&mut &bytes[..]).unwrap().body.len(), 16, "a partial deletion is visible");
    }
    assert!(turns >= 10, "{turns}");
    assert_eq!((kv.revision(), pages(&kv, all(0)).0.len()), (revision + 1, 200));
    let records = (100..2_500).map(|n| Rc::new(rec_of(n))).collect();
    assert_eq!(out_of(&op, &effects.reply).0, Out::Deleted { count: 2_400, records, whole: true });
    assert_eq!(Group::take(&mut &effects.changes[..]).map(|group| group.events), Some(2_400));
}

fn rec_of(n: u32) -> Rec {
    let modified = u64::from(n) + 2;
    Rec { key: key(n), value: n.to_le_bytes().into(), modified, create: modified, version: 1, lease: 0 }
}

#[test]
fn a_transaction_may_span_more_than_a_turn() {
    let mut kv = filled(2_500);
    let find = Range { sort: Sort::Create, limit: 1, flags: flag::DESCEND, ..all(0) };
    let then = vec![
        Step::Put(Put { key: b"key-new".into(), ..Put::default() }),
        Step::Range(find),
        Step::Delete(Delete { key: key(0), end: key(1_000), flags: 0 }),
        Step::Range(all(flag::COUNT_ONLY)),
    ];
    let txn = Txn { nodes: vec![Node { then, ..Node::default() }] };
    let op = Op::Txn(txn);
    let Out::Txn(true, outs) = out_of(&op, &apply(&mut kv, &op).reply).0 else { panic!("refused") };
    let Out::Range { count: 2_501, records, more: true, .. } = &outs[1] else { panic!("{:?}", outs[1]) };
    assert_eq!((records.len(), &records[0].key[..]), (1, &b"key-new"[..]));
    assert_eq!(outs[2], Out::Deleted { count: 1_000, records: vec![], whole: true });
    assert_eq!(outs[3], Out::Range { count: 1_501, records: vec![], more: false, whole: true });
    assert_eq!(kv.revision(), 2_502);
}

#[test]
fn a_lease_with_many_keys_ends_in_one_revision() {
    let mut kv = Kv::new();
    apply(&mut kv, &Op::Grant(Grant { lease: 5, ttl_s: 10 }));
    for n in 0..1_500 {
        apply(&mut kv, &Op::Put(Put { key: key(n), lease: 5, ..Put::default() }));
    }
    let revision = kv.revision();
    history(&kv, 0);
    let (mut effects, mut turns) = (Effects::of(true), 1);
    let payload = 5u64.to_le_bytes();
    let envelope = Envelope { realm: RealmId::Kv as u8, kind: EXPIRE, ..Envelope::default() };
    while kv.apply(&Stamp::default(), &Command { envelope, payload: &payload }, &mut effects) == Flow::Again {
        turns += 1;
        // Regression: the query returned the remaining keys as a complete list (seed realms/332).
        let bytes = read(&kv, &Query::Lease { lease: 5, keys: true, from: vec![] });
        let reply = Reply::take(&mut &bytes[..]).unwrap();
        assert_eq!((reply.flags, &reply.body[24..]), (reply_flag::PARTIAL, &[0, 0, 0, 0, 1, 0, 0, 0, 0][..]));
    }
    assert!(turns >= 6, "{turns}");
    assert_eq!((kv.revision(), kv.store.live, kv.store.tables[store::ATTACHED].len()), (revision + 1, 0, 0));
    assert_eq!(Group::take(&mut &effects.changes[..]).map(|group| group.events), Some(1_500));
}

#[test]
fn history_is_returned_in_slices_without_gaps_or_duplicates() {
    let mut kv = filled(1_700);
    apply(&mut kv, &Op::Delete(Delete { key: vec![0], end: vec![0], flags: 0 }));
    apply(&mut kv, &put("last", ""));
    let (mut revision, mut sub, mut seen, mut slices) = (1, 0, Vec::new(), 0);
    loop {
        let want = History { key: vec![0], end: vec![0], revision, sub, flags: 0 };
        let bytes = read(&kv, &Query::History(want));
        let reply = Reply::take(&mut &bytes[..]).unwrap();
        seen.extend(told(&reply.body[16..]).0.into_iter().map(|rec| (rec.modified, rec.key)));
        revision = u64::from_le_bytes(reply.body[..8].try_into().unwrap());
        sub = u32::from_le_bytes(reply.body[8..12].try_into().unwrap());
        slices += 1;
        if reply.flags & reply_flag::PARTIAL == 0 {
            break;
        }
    }
    assert_eq!((revision, seen.len()), (kv.revision() + 1, 3_401));
    assert!(seen.is_sorted() && slices >= 4, "{slices}");
    seen.dedup();
    assert_eq!(seen.len(), 3_401);
}

#[test]
fn compaction_frees_in_slices_and_hides_at_once() {
    let mut kv = filled(3_000);
    let mut effects = Effects::default();
    for n in 0..3_000 {
        apply_kind(&mut kv, WRITE, &put(key(n), "new").encode(), &mut effects);
    }
    let revision = kv.revision();
    apply(&mut kv, &Op::Compact { revision });
    let bytes = read(&kv, &Query::Range(Range { revision: revision - 1, ..all(0) }));
    assert_eq!(Reply::take(&mut &bytes[..]).unwrap().status, Status::Compacted);
    let mut slices = 0;
    while kv.freeing {
        let before = kv.store.freed;
        apply_kind(&mut kv, SLICE, &[], &mut effects);
        assert!(kv.store.freed - before <= SLICE_FREES as u64);
        slices += 1;
        kv = reload(&mut kv);
    }
    assert!(slices >= 6_000 / SLICE_FREES, "{slices}");
    let left = kv.store.trail.end() - kv.store.freed;
    assert_eq!((kv.store.tables[store::KEYS].len(), left), (3_000, 1));
    assert_eq!(pages(&kv, all(0)).0.len(), 3_000);
}

/// Regression: if a node's first watch started between two turns of a write, it missed the events of the first turn.
#[test]
fn a_watch_that_comes_between_two_turns_is_sent_to_history() {
    let mut kv = filled(3_000);
    let payload = Op::Delete(Delete { key: vec![0], end: vec![0], flags: 0 }).encode();
    let envelope = Envelope { realm: RealmId::Kv as u8, kind: WRITE, ..Envelope::default() };
    let command = Command { envelope, payload: &payload };
    let mut effects = Effects::default();
    assert_eq!(kv.apply(&Stamp::default(), &command, &mut effects), Flow::Again);
    history(&kv, 0);
    while kv.apply(&Stamp::default(), &command, &mut effects) == Flow::Again {}
    let group = Group::take(&mut &effects.changes[..]).unwrap();
    assert_eq!((group.events, group.revision), (EVENTS_UNTOLD, kv.revision()));
}

#[test]
fn an_oversized_event_group_is_flagged() {
    let mut kv = Kv::new();
    history(&kv, 0);
    let ops = (0..900).map(|n| put([vec![b'x'; 2_000], key(n)].concat(), "")).collect();
    apply_kind(&mut kv, WRITE, &Write { ops }.encode(), &mut Effects::default());
    let effects = apply(&mut kv, &Op::Delete(Delete { key: vec![0], end: vec![0], flags: 0 }));
    let group = Group::take(&mut &effects.changes[..]).unwrap();
    assert_eq!((group.events, group.bytes.len(), group.revision), (EVENTS_UNTOLD, 0, kv.revision()));
    let bytes = history(&kv, kv.revision());
    let reply = Reply::take(&mut &bytes[..]).unwrap();
    assert!(reply.flags == reply_flag::PARTIAL && told(&reply.body[16..]).0.len() > 200);
}

#[test]
fn a_transaction_cannot_scan_a_range_again_and_again() {
    let mut kv = Kv::new();
    for n in 0..10_000u32 {
        apply(&mut kv, &Op::Put(Put { key: n.to_be_bytes().into(), ..Put::default() }));
    }
    let read = Step::Range(Range { key: vec![0], end: vec![0], min_mod: u64::MAX, ..Range::default() });
    for step in [read, Step::Delete(Delete { key: vec![0], end: vec![0], flags: 0 })] {
        let payload =
            Op::Txn(Txn { nodes: vec![Node { then: vec![step; 128], ..Node::default() }] }).encode();
        let command =
            Command { envelope: Envelope { kind: WRITE, ..Envelope::default() }, payload: &payload };
        let at = Stamp { level: crate::machine::LIMITS_LEVEL, ..Stamp::default() };
        let mut effects = Effects::of(true);
        let turns = (0..).take_while(|_| kv.apply(&at, &command, &mut effects) == Flow::Again).count();
        assert!((10..150).contains(&turns), "{turns}");
    }
}

#[test]
fn the_values_that_a_transaction_keeps_count_towards_its_size() {
    let mut kv = Kv::new();
    (0..6).for_each(|n| _ = apply(&mut kv, &put(key(n), vec![1; 1 << 20])));
    let then =
        (0..6).map(|n| Step::Put(Put { key: key(n), flags: flag::KEEP_VALUE, ..Put::default() })).collect();
    let payload = Op::Txn(Txn { nodes: vec![Node { then, ..Node::default() }] }).encode();
    let command = Command { envelope: Envelope { kind: WRITE, ..Envelope::default() }, payload: &payload };
    let (at, mut effects) =
        (Stamp { level: crate::machine::LIMITS_LEVEL, ..Stamp::default() }, Effects::of(true));
    while kv.apply(&at, &command, &mut effects) == Flow::Again {}
    assert_eq!(Reply::take(&mut &effects.reply[..]).unwrap().status, Status::TooLarge);
}

#[test]
fn sorted_ranges_share_one_limit_from_the_level_that_has_it() {
    let mut kv = Kv::new();
    (0..3).for_each(|n| _ = apply(&mut kv, &put(key(n), vec![1; 600_000])));
    let read = Step::Range(Range { sort: Sort::Value, limit: 1, ..all(flag::KEYS_ONLY) });
    let payload = Op::Txn(Txn { nodes: vec![Node { then: vec![read; 3], ..Node::default() }] }).encode();
    let command = Command { envelope: Envelope { kind: WRITE, ..Envelope::default() }, payload: &payload };
    for (level, expected) in [(3, [true; 3]), (4, [false, false, true])] {
        let mut effects = Effects::of(true);
        while kv.apply(&Stamp { level, ..Stamp::default() }, &command, &mut effects) == Flow::Again {}
        let mut steps = Reply::take(&mut &effects.reply[..]).unwrap().body;
        let is_cut = [(); 3].map(|()| Reply::take(&mut steps).unwrap().flags & reply_flag::PARTIAL != 0);
        assert_eq!(is_cut, expected, "level {level}");
    }
}
