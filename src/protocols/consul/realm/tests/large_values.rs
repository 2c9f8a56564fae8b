//! Tests of the values and texts that are stored apart from their records.

use quorate_api::level::{LOCKS_LEVEL, METER_LEVEL};
use quorate_api::loss::KeyRange;

use super::*;

const VALUE_BYTES: usize = 100_000;

fn harness_at(level: u16) -> Harness {
    let mut harness = Harness::new();
    harness.raise_level(level);
    harness
}

fn lock_value(harness: &mut Harness, key: &str, session: u8, value: &[u8]) {
    let entry = Entry { session: Some([session; 16]), value, ..Entry::default() };
    assert!(harness.write(&[Op::Key(Verb::Lock, key.as_bytes(), entry)]));
}

fn value_of(harness: &Harness, key: &str) -> Vec<u8> {
    harness.state().entry(key.as_bytes()).unwrap().unwrap().value.to_vec()
}

#[test]
fn the_end_of_a_session_touches_no_large_value() {
    let mut harness = harness_at(METER_LEVEL);
    let value = vec![7; VALUE_BYTES];
    for (session, delete_keys, remaining_count) in [(1, 0, 10), (2, 1, 0)] {
        harness.write(&[session_op(session, delete_keys, 0)]);
        (0..10).for_each(|n| lock_value(&mut harness, &n.to_string(), session, &value));

        harness.write(&[Op::DestroySession([session; 16])]);
        assert!(harness.footprint.bytes() < 10_000, "{:?}", harness.footprint);
        assert_eq!(harness.state().values().len(), remaining_count);
    }
}

#[test]
fn a_high_lock_index_does_not_mark_a_large_value() {
    let short_value = vec![7; quorate_tables::LargeValue::ENCODED_BYTES];
    for (level, value) in [(LOCKS_LEVEL, short_value), (METER_LEVEL, vec![7; VALUE_BYTES])] {
        let mut harness = harness_at(level);
        let entry = Entry { lock_index: 1 << 62, value: &value, ..Entry::default() };
        harness.write(&[Op::Key(Verb::Set, b"a", entry)]);

        assert_eq!(harness.state().entry(b"a").unwrap().unwrap().lock_index, 1 << 62);
        assert!(value_of(&harness, "a") == value);
    }
}

#[test]
fn an_old_large_value_is_copied_only_once() {
    let mut harness = harness_at(LOCKS_LEVEL);
    let value = vec![7; VALUE_BYTES];
    harness.write(&[session_op(1, 0, 0), session_op(2, 0, 0)]);
    lock_value(&mut harness, "a", 1, &value);
    assert!(harness.state().values().is_empty());

    harness.raise_level(METER_LEVEL);
    harness.write(&[Op::DestroySession([1; 16])]);
    lock_value(&mut harness, "a", 2, &value);
    assert!(harness.footprint.bytes_changed < 1000, "{:?}", harness.footprint);
    assert_eq!(value_of(&harness, "a"), value);
    assert_eq!(harness.state().entry(b"a").unwrap().unwrap().lock_index, 2);
}

#[test]
fn a_large_value_follows_its_key() {
    let mut harness = harness_at(METER_LEVEL);
    let [first, second] = ["a", "b"].map(|text| text.repeat(VALUE_BYTES));
    harness.write(&[key_op(Verb::Set, "k/1", &first), key_op(Verb::Set, "k/2", &first)]);

    let index = harness.state().index();
    harness.write(&[key_op(Verb::Set, "k/1", &first)]);
    let failing = [key_op(Verb::Set, "k/1", &second), key_op(Verb::Get, "missing", "")];
    assert_eq!(harness.write_with_flags(FLAG_TXN, &failing).0, REJECTED);
    assert_eq!((harness.state().index(), value_of(&harness, "k/1")), (index, first.into_bytes()));

    harness.write(&[key_op(Verb::Set, "k/1", "small")]);
    assert_eq!((value_of(&harness, "k/1"), harness.state().values().len()), (b"small".into(), 1));
    harness.write(&[key_op(Verb::DeleteTree, "k/", "")]);
    assert!(harness.state().values().is_empty());
}

#[test]
fn a_new_status_rewrites_no_long_text_of_a_check() {
    let mut harness = harness_at(METER_LEVEL);
    let text = &"t".repeat(VALUE_BYTES);
    let check = Check { id: "c", status: "passing", output: text, body: text, ..Check::default() };
    harness.write(&[Op::Check(Verb::Set, "n1", check)]);

    harness.write(&[Op::CheckStatus("n1", Check { status: "warning", ..check })]);
    assert!(harness.footprint.bytes_changed < 1000, "{:?}", harness.footprint);
    let stored_check = harness.state().check("n1", "c").unwrap();
    assert!(stored_check.same_content(&Check { status: "warning", ..check }));

    harness.write(&[Op::CheckStatus("n1", Check { output: "short", ..check })]);
    assert_eq!(harness.state().check("n1", "c").unwrap().output, "short");
    assert_eq!(harness.state().table(TableId::CheckTexts).len(), 1);
    harness.write(&[Op::Check(Verb::Delete, "n1", check)]);
    assert!(harness.state().table(TableId::CheckTexts).is_empty());
}

#[test]
fn a_lost_value_blocks_a_large_value_beside_it() {
    let range = LostRange {
        table: [0, VALUES.position() as u8],
        keys: KeyRange::single(b"b"),
        first_key: b"b".to_vec(),
        checksum: 1,
        record_count: 1,
        style: KeyStyle::default(),
    };
    let neighbourhood = KeyRange { start: b"a".to_vec(), end: b"d".to_vec() };
    let loss = Loss { range, neighbourhood, owners: Vec::new(), blocks_cleanup: false };

    let is_blocked = |key: &str, value: &str| {
        let mut payload = vec![0];
        Caller::write(None, &mut payload);
        key_op(Verb::Set, key, value).write(&mut payload);
        paging::is_blocked_by(&catalog_command(WRITE, &payload), &loss)
    };

    let large = "v".repeat(VALUE_BYTES);
    assert!(is_blocked("b", "small") && is_blocked("c", &large));
    assert!(!is_blocked("c", "small") && !is_blocked("d", &large));
}
