//! Tests walks over the history of a `ReadView`: the changes that they yield, and the duration of
//! each step.

use std::time::{Duration, Instant};

use super::*;

const STEP_VISITS: usize = 1_000;

/// Walks the history twice with the same cursor, and compares the changes of each pass with the
/// model.
pub fn check_walk(kv: &Kv, model: &Model) {
    let mut expected = clone_records(&model.records_in(b"\0", b"\0", model.compacted));
    expected.extend(clone_records(model.events(model.compacted + 1)));
    let view = kv.read_view();
    let mut cursor = HistoryCursor::default();
    for _ in 0..2 {
        let mut records = Vec::new();
        let mut last_revision = (0, 0);
        let mut check = |change: &KeyChange<'_>| {
            assert!(std::mem::replace(&mut last_revision, change.revision) < change.revision);
            records.push(to_model_record(change.record));
            for revision in model.compacted..=model.revision {
                let newest_version = model.get_at(change.record.key, revision).map(Rc::as_ref);
                assert_eq!(
                    change.is_current_at(revision),
                    newest_version == records.last(),
                    "{change:?} at {revision}"
                );
            }
        };
        while !view.walk(&mut cursor, 7, &Meter::unlimited(), &mut check).unwrap() {}
        assert_eq!(sort_by_revision(records), sort_by_revision(expected.clone()));
        cursor.rewind();
    }
    let describe = |change: &KeyChange<'_>| {
        let record = to_model_record(change.record);
        let put = (record.version > 0).then_some((change.revision.0, change.replaced_at));
        (record, put)
    };
    let mut ordered = Vec::new();
    let mut unordered = Vec::new();
    let mut unordered_cursor = UnorderedCursor::default();
    while !view
        .walk(&mut cursor, 7, &Meter::unlimited(), |change| ordered.push(describe(change)))
        .unwrap()
    {}
    while !view
        .walk_unordered(&mut unordered_cursor, &Meter::unlimited(), |number, change| {
            unordered.push(((number, change.revision.1), describe(change)))
        })
        .unwrap()
    {}
    unordered.sort_by_key(|(position, _)| *position);
    assert_eq!(Vec::from_iter(unordered.into_iter().map(|(_, change)| change)), ordered);
}

fn write(kv: &mut Kv, keys: impl Iterator<Item = u32>, value_bytes: usize) {
    for key in keys {
        apply(kv, &put(key.to_be_bytes(), vec![7; value_bytes]));
    }
}

fn compact(kv: &mut Kv) {
    let revision = kv.revision();
    apply(kv, &Op::Compact { revision });
}

/// One step of a walk yields few values if the values are large.
#[test]
fn step_size_is_limited_in_bytes() {
    let mut kv = Kv::new();
    write(&mut kv, 0..40, 300_000);
    compact(&mut kv);
    write(&mut kv, 20..60, 300_000);
    let view = kv.read_view();
    let mut cursor = HistoryCursor::default();
    let mut is_done = false;
    while !is_done {
        let mut bytes = 0;
        is_done = view
            .walk(&mut cursor, STEP_VISITS, &Meter::unlimited(), |change| {
                bytes += change.record.value.len()
            })
            .unwrap();
        assert!(bytes < 2 << 20, "{bytes} bytes in one slice");
    }
}

/// Checks that no step takes a large share of a walk's time. Repeats the walk and uses each step's
/// shortest duration, because the thread can be preempted at any moment.
fn assert_even_steps(kv: &Kv) {
    let view = kv.read_view();
    let mut step_durations = Vec::new();
    for _ in 0..5 {
        let mut cursor = HistoryCursor::default();
        for step in 0.. {
            let start = Instant::now();
            let is_done = view.walk(&mut cursor, STEP_VISITS, &Meter::unlimited(), |_| {}).unwrap();
            step_durations.resize(step_durations.len().max(step + 1), Duration::MAX);
            step_durations[step] = step_durations[step].min(start.elapsed());
            if is_done {
                break;
            }
        }
    }
    let longest_time = *step_durations.iter().max().unwrap();
    let total_time = step_durations.iter().sum::<Duration>();
    assert!(
        longest_time < total_time / 20,
        "one of {} slices takes {longest_time:?} of {total_time:?}",
        step_durations.len()
    );
}

/// A step of a walk stays short even if each key has thousands of versions.
#[test]
#[ignore = "extended: measures time"]
fn many_versions_cause_no_long_step() {
    let mut kv = Kv::new();
    write(&mut kv, 0..100, 8);
    compact(&mut kv);
    write(&mut kv, (0..200_000).map(|n| n % 100), 8);
    assert_even_steps(&kv);
}

/// The sorting of many keys by revision is spread over the steps of a walk.
#[test]
#[ignore = "extended: measures time"]
fn many_keys_cause_no_long_step() {
    let mut kv = Kv::new();
    write(&mut kv, (0..200_000u32).map(|n| n.wrapping_mul(0x9e37_79b1)), 8);
    compact(&mut kv);
    assert_even_steps(&kv);
}
