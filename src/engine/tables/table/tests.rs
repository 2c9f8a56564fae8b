use std::collections::BTreeMap;
use std::ops::Bound;

use quorate_base::Rng;
use quorate_base::meter::Meter;

use super::*;

type Model = BTreeMap<Vec<u8>, Vec<u8>>;
/// A frozen view, and the records that it has yet to return.
type View = (FrozenTable, std::collections::btree_map::IntoIter<Vec<u8>, Vec<u8>>);

fn to_owned((key, value): (Key<'_>, &[u8])) -> (Vec<u8>, Vec<u8>) {
    (key.to_vec(), value.to_vec())
}

/// Checks the next record of each view. Returns false once all views are exhausted.
fn advance_views(views: &mut [View]) -> bool {
    let mut has_more = false;
    for (frozen, expected) in views {
        let record = expected.next();
        assert_eq!(frozen.next().map(to_owned), record);
        has_more |= record.is_some();
    }
    has_more
}

/// Writes a record to both the table and the model.
fn put(table: &mut Table, model: &mut Model, key: Vec<u8>, value: Vec<u8>) {
    assert_eq!(
        table.raw_put(TableKey::new(&key).unwrap(), &value),
        model.insert(key, value).is_some()
    );
}

/// All pages of a table that is fully in memory.
fn pages(table: &Table) -> Vec<page::Page> {
    table.images().into_iter().map(|image| image.0).collect()
}

fn assert_matches_model(table: &Table, model: &Model) {
    assert_eq!(table.len(), model.len() as u64);
    let bytes: usize = model.iter().map(|(key, value)| key.len() + value.len()).sum();
    assert_eq!(table.size_bytes(), bytes as u64);
    assert!(table.raw_ascend(Bound::Unbounded).map(to_owned).eq(model.clone()), "ascending");
    assert!(
        table.raw_descend(Bound::Unbounded).map(to_owned).eq(model.clone().into_iter().rev()),
        "descending"
    );
    let mut rebuilt = Table::new();
    model.iter().for_each(|(key, value)| _ = rebuilt.raw_put(TableKey::new(key).unwrap(), value));
    assert_eq!(table.digest(), rebuilt.digest(), "digest");
}

/// Returns a key of one of several kinds: dense integers, keys with long common prefixes, and keys
/// of very different lengths.
fn random_key(rng: &mut Rng, key_space: u64) -> Vec<u8> {
    let n = rng.below(key_space);
    match n % 5 {
        0 => n.to_be_bytes().to_vec(),
        1 => format!("/registry/pods/default/some-deployment-{n:08}").into_bytes(),
        2 => vec![b'x'; (n % 300) as usize],
        3 => [vec![b'y'; 200 + (n % 7) as usize], n.to_le_bytes().to_vec()].concat(),
        _ => n.to_le_bytes()[..(n % 8) as usize].to_vec(),
    }
}

fn random_value(rng: &mut Rng) -> Vec<u8> {
    let len = match rng.below(200) {
        0 => rng.below(200_000),
        1..=5 => rng.below(9_000),
        _ => rng.below(200),
    };
    let byte = rng.next_u64() as u8;
    vec![byte; len as usize]
}

/// Checks the cached paths directly. Other tests would miss a wrong path, because a write falls
/// back to a normal search.
#[test]
fn prefetch_finds_path_to_each_key_of_deep_table() {
    let mut table = Table::new();
    let mut rng = Rng::new(1);
    let key = |index: u64| index.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes();
    (0..20_000).for_each(|index| assert!(!table.raw_put(&key(index), &[7; 200])));
    let Node::Inner(root) = &table.root else { panic!("the table has one leaf") };
    assert!(matches!(root.children, inner::Children::Inners(_)), "the table has two levels");
    for count in 0..=PREFETCH_KEYS_MAX {
        let keys: Vec<_> = (0..count).map(|_| key(rng.below(20_000))).collect();
        table.prefetch_paths(&keys);
        for key in &keys {
            assert!(table.cached_path(key).is_some(), "{key:?} of {count} keys");
        }
    }
}

#[test]
fn a_deleted_key_leaves_no_long_separator_behind() {
    let mut table = Table::new();
    let mut model = Model::new();
    let long_key = |last: u8| [&[b'a'; 1700][..], &[last]].concat();
    put(&mut table, &mut model, long_key(0), vec![0; 5000]);
    put(&mut table, &mut model, long_key(1), Vec::new());
    put(&mut table, &mut model, b"b".to_vec(), Vec::new());

    assert!(table.raw_remove(&long_key(1)));
    model.remove(&long_key(1));
    assert_matches_model(&table, &model);

    let Node::Inner(root) = &table.root else { panic!("the table has one leaf") };
    assert_eq!(root.upper_bound(0), Some(&b"b"[..]));
}

#[test]
fn table_behaves_like_btreemap() {
    compare_with_btreemap(0..4);
}

#[test]
#[ignore = "extended: tries more seeds"]
fn table_behaves_like_btreemap_with_more_seeds() {
    compare_with_btreemap(4..24);
}

fn compare_with_btreemap(seeds: std::ops::Range<u64>) {
    for seed in seeds {
        let mut rng = Rng::new(seed);
        let mut table = Table::new();
        let mut model = Model::new();
        let key_space = *rng.pick(&[40, 400, 20_000]);

        for round in 0..8 {
            // Rounds with mostly writes alternate with rounds with mostly removals, so that pages
            // split and merge.
            let remove_rate = if round % 2 == 0 { 0.2 } else { 0.8 };
            for _ in 0..1_500 / PREFETCH_KEYS_MAX {
                let keys: [_; PREFETCH_KEYS_MAX] =
                    std::array::from_fn(|_| random_key(&mut rng, key_space));
                if rng.chance(0.5) {
                    // This also exercises stale cached paths, because a write to one key may change
                    // the path to a later key.
                    table.prefetch_paths(&keys);
                }
                for key in keys {
                    if rng.chance(remove_rate) {
                        assert_eq!(table.raw_remove(&key), model.remove(&key).is_some());
                    } else {
                        put(&mut table, &mut model, key, random_value(&mut rng));
                    }
                }
            }
            assert_matches_model(&table, &model);

            for _ in 0..200 {
                let key = random_key(&mut rng, key_space);
                table.prefetch_paths(&[key.clone(), Vec::new(), vec![0xff; 300]]);
                assert_eq!(table.raw_get(&key), model.get(&key).map(Vec::as_slice));

                let expected_rank =
                    model.range::<[u8], _>((Bound::Unbounded, Bound::Excluded(&key[..]))).count();
                assert_eq!(table.rank(&key, &Meter::unlimited()), expected_rank as u64);

                let first = table.first_from(&key, &Meter::unlimited()).map(to_owned);
                assert_eq!(
                    first,
                    model
                        .range(key.clone()..)
                        .next()
                        .map(|(key, value)| (key.clone(), value.clone()))
                );

                for bound in [Bound::Included(key.as_slice()), Bound::Excluded(key.as_slice())] {
                    let expected = model
                        .range::<[u8], _>((bound, Bound::Unbounded))
                        .take(5)
                        .map(|(key, _)| key.clone());
                    assert!(
                        table.raw_ascend(bound).take(5).map(|(key, _)| key.to_vec()).eq(expected)
                    );
                    let expected = model
                        .range::<[u8], _>((Bound::Unbounded, bound))
                        .rev()
                        .map(|(key, _)| key.clone());
                    assert!(
                        table
                            .raw_descend(bound)
                            .take(5)
                            .map(|(key, _)| key.to_vec())
                            .eq(expected.take(5))
                    );
                }
            }
        }

        for key in model.keys() {
            assert!(table.raw_remove(key));
        }
        assert_eq!((table.len(), table.size_bytes(), table.digest()), (0, 0, 0), "seed {seed}");
    }
}

#[test]
fn a_frozen_view_ignores_later_writes() {
    check_frozen_views(0..2);
}

#[test]
#[ignore = "extended: tries more seeds"]
fn a_frozen_view_ignores_later_writes_with_more_seeds() {
    check_frozen_views(2..8);
}

fn check_frozen_views(seeds: std::ops::Range<u64>) {
    for seed in seeds {
        let mut rng = Rng::new(seed);
        let mut table = Table::new();
        let mut model = Model::new();
        let mut views: Vec<View> = Vec::new();
        for step in 0..20_000 {
            let key = random_key(&mut rng, 3_000);
            if rng.chance(0.3) {
                assert_eq!(table.raw_remove(&key), model.remove(&key).is_some());
            } else {
                put(&mut table, &mut model, key, random_value(&mut rng));
            }
            if step % 4_000 == 3_000 {
                let frozen = table.freeze();
                assert_eq!((frozen.count, frozen.digest), (table.len(), table.digest()));
                views.push((frozen, model.clone().into_iter()));
            }
            advance_views(&mut views);
        }
        while advance_views(&mut views) {}
        drop(views);
        assert_matches_model(&table, &model);
    }
}

#[test]
fn put_with_behaves_like_put() {
    for seed in 0..12 {
        let mut rng = Rng::new(seed);
        let mut table = Table::new();
        let mut model = Model::new();
        let mut views: Vec<View> = Vec::new();
        let key_space = *rng.pick(&[3, 50, 4_000]);
        let mut record = Vec::new();
        for step in 0..12_000u64 {
            let key = random_key(&mut rng, key_space);
            // Most values have the same size. This exercises overwriting in place, also on pages
            // that a frozen view still shares.
            let payload =
                if rng.chance(0.7) { vec![step as u8; 20] } else { random_value(&mut rng) };
            let mut old_value = None;
            table.raw_put_with(TableKey::new(&key).unwrap(), &mut record, |previous, record| {
                old_value = previous.map(<[u8]>::to_vec);
                record.clear();
                record.extend_from_slice(&payload);
                record.push(previous.map_or(0, |previous| previous.len() as u8));
            });
            let new_value =
                [payload, vec![old_value.as_ref().map_or(0, |previous| previous.len() as u8)]]
                    .concat();
            assert_eq!(old_value, model.insert(key.clone(), new_value), "seed {seed} step {step}");
            if rng.chance(0.2) {
                assert!(table.raw_remove(&key) && model.remove(&key).is_some());
            }
            if step % 3_000 == 2_000 {
                views.push((table.freeze(), model.clone().into_iter()));
            }
            advance_views(&mut views);
        }
        while advance_views(&mut views) {}
        drop(views);
        assert_matches_model(&table, &model);
    }
}

#[test]
fn a_page_is_released_once_it_is_read() {
    let mut table = Table::new();
    for n in 0..10_000u64 {
        table.raw_put(&n.to_be_bytes(), &[1; 100]);
    }
    let old_page = pages(&table)[0].clone();
    let mut frozen = table.freeze();
    table.raw_put(&1u64.to_be_bytes(), &[2; 100]);
    assert!(!old_page.is_unique(), "the view holds what the table replaced");
    for _ in 0..200 {
        frozen.next();
    }
    assert!(old_page.is_unique(), "the page is freed after it was read");
}

#[test]
fn ascending_keys_fill_their_pages() {
    let mut table = Table::new();
    for n in 0..100_000u64 {
        table.raw_put(&n.to_be_bytes(), &[7; 40]);
    }
    let bytes: usize = pages(&table).iter().map(|page| page.len()).sum();
    assert!(bytes < 100_000 * 60, "the pages take {bytes} bytes");
}

#[test]
fn sorted_records_load_into_the_same_table() {
    let mut rng = Rng::new(5);
    for size in [0, 1, 2, 100, 30_000] {
        let mut table = Table::new();
        let mut model = Model::new();
        for _ in 0..size {
            put(&mut table, &mut model, random_key(&mut rng, 100_000), random_value(&mut rng));
        }
        let mut builder = Builder::new();
        for (key, value) in &model {
            builder.push(key, value).unwrap();
        }
        let mut loaded = builder.finish();
        assert_eq!(loaded.digest(), table.digest());
        assert_matches_model(&loaded, &model);
        for _ in 0..2_000 {
            put(&mut loaded, &mut model, random_key(&mut rng, 100_000), random_value(&mut rng));
        }
        assert_matches_model(&loaded, &model);
    }
    let mut builder = Builder::new();
    builder.push(b"b", b"").unwrap();
    assert_eq!(builder.push(b"b", b""), Err(OutOfOrder { index: 1 }));
    assert_eq!(builder.push(b"a", b""), Err(OutOfOrder { index: 1 }));
}

#[test]
fn keys_compare_like_bytes() {
    // With few letters, many keys share a prefix or end in zeros.
    let short_key = |rng: &mut Rng| Vec::from_iter((0..rng.below(7)).map(|_| *rng.pick(b"ab\0")));
    for seed in 0..256 {
        let mut rng = Rng::new(seed);
        let keys = Vec::from_iter((0..rng.between(1, 60)).map(|_| short_key(&mut rng)));
        let mut table = Table::new();
        for key in &keys {
            table.raw_put(TableKey::new(key).unwrap(), b"value");
        }

        let probe = &short_key(&mut rng)[..];
        for (key, _) in table.raw_ascend(Bound::Unbounded) {
            let key_bytes = key.to_vec();
            assert_eq!(key.compare(probe), key_bytes.as_slice().cmp(probe), "seed {seed}");
            assert_eq!(key.starts_with(probe), key_bytes.starts_with(probe), "seed {seed}");
            assert_eq!(key == *probe, key_bytes == probe, "seed {seed}");
        }
        assert_eq!(
            table.raw_get(probe).is_some(),
            keys.iter().any(|key| key == probe),
            "seed {seed}"
        );
    }
}

#[test]
fn a_change_of_a_leafs_state_counts_the_inner_nodes_that_a_view_keeps() {
    let mut table = Table::new();
    (0..10_000u32).for_each(|key| _ = table.raw_put(&key.to_be_bytes(), &[0; 100]));
    let _view = table.view();

    table.root.leaf_mut(b"", FIRST_GENERATION, &mut table.pool);
    let copied_bytes = table.superseded_bytes();
    assert!(copied_bytes > 0);

    table.root.leaf_mut(b"", FIRST_GENERATION, &mut table.pool);
    assert_eq!(table.superseded_bytes(), copied_bytes, "the nodes are copied only once");
}
