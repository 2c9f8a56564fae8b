//! Walks over the history of a picture: what they yield, and how long one slice takes.

use std::time::{Duration, Instant};

use super::*;

const SLICE_VISITS: usize = 1_000;

/// Compares two passes of a walk with the model.
pub fn check_walk(kv: &Kv, model: &Model) {
    let mut expected = listed(&model.span(b"\0", b"\0", model.compacted));
    expected.extend(listed(model.events(model.compacted + 1)));
    let (picture, mut walk) = (kv.picture(), Walk::default());
    for _ in 0..2 {
        let (mut records, mut last) = (Vec::new(), (0, 0));
        let mut check = |past: &Past<'_>| {
            assert!(std::mem::replace(&mut last, past.revision) < past.revision);
            records.push(rec(past.record));
            for revision in model.compacted..=model.revision {
                let newest = model.at(past.record.key, revision).map(Rc::as_ref);
                assert_eq!(past.is_newest(revision), newest == records.last(), "{past:?} at {revision}");
            }
        };
        while !picture.walk(&mut walk, &mut 7, &mut check) {}
        assert_eq!(by_revision(records), by_revision(expected.clone()));
        walk.rewind();
    }
}

fn write(kv: &mut Kv, keys: impl Iterator<Item = u32>, length: usize) {
    for key in keys {
        apply(kv, &put(key.to_be_bytes(), vec![7; length]));
    }
}

fn compact(kv: &mut Kv) {
    let revision = kv.revision();
    apply(kv, &Op::Compact { revision });
}

/// Regression: a slice had a thousand values, however large they were.
#[test]
fn a_slice_is_bounded_in_bytes() {
    let mut kv = Kv::new();
    write(&mut kv, 0..40, 300_000);
    compact(&mut kv);
    write(&mut kv, 20..60, 300_000);
    let (picture, mut walk, mut is_over) = (kv.picture(), Walk::default(), false);
    while !is_over {
        let mut bytes = 0;
        is_over = picture.walk(&mut walk, &mut { SLICE_VISITS }, |past| bytes += past.record.value.len());
        assert!(bytes < 2 << 20, "{bytes} bytes in one slice");
    }
}

/// Checks that no slice takes a large share of the walk's time. Each counts with its minimum over several walks, because other
/// threads can take the core at any moment.
fn assert_even_slices(kv: &Kv) {
    let (picture, mut times) = (kv.picture(), Vec::new());
    for _ in 0..5 {
        let mut walk = Walk::default();
        for slice in 0.. {
            let begin = Instant::now();
            let is_over = picture.walk(&mut walk, &mut { SLICE_VISITS }, |_| {});
            times.resize(times.len().max(slice + 1), Duration::MAX);
            times[slice] = times[slice].min(begin.elapsed());
            if is_over {
                break;
            }
        }
    }
    let (longest, whole) = (*times.iter().max().unwrap(), times.iter().sum::<Duration>());
    assert!(longest < whole / 20, "one of {} slices takes {longest:?} of {whole:?}", times.len());
}

/// Regression: one slice stepped through all versions of a thousand keys.
#[test]
fn keys_with_many_versions_make_no_long_slice() {
    let mut kv = Kv::new();
    write(&mut kv, 0..100, 8);
    compact(&mut kv);
    write(&mut kv, (0..200_000).map(|n| n % 100), 8);
    assert_even_slices(&kv);
}

/// Regression: one slice sorted all keys by their revisions.
#[test]
fn many_keys_make_no_long_slice() {
    let mut kv = Kv::new();
    write(&mut kv, (0..200_000u32).map(|n| n.wrapping_mul(0x9e37_79b1)), 8);
    compact(&mut kv);
    assert_even_slices(&kv);
}
