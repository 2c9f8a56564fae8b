use quorate_base::Rng;

use super::format::{BRANCH_PAGE, HEADER, Header, LEAF_PAGE, META, Meta};
use super::*;

/// Reads the whole file, damaged or not. Returns the first error, if there was one.
fn read(file: &[u8]) -> Result<(), Error> {
    let mut database = Database::open(file)?;
    let summed = database.check_sum();
    let checked = database.check();
    let read = contents(&mut database);
    let hashed = hash_kv(&mut database, None);
    summed.and(checked).and(read).and(hashed).map(|_| ())
}

/// If the reader looped forever, this test would hang.
#[test]
fn random_damage_is_reported_or_harmless() {
    let files = [FRESH, ONCE, TWICE, NESTED].map(captured);
    let mut rng = Rng::new(11);
    let mut found = 0;
    for _ in 0..4_000 {
        let mut file = rng.pick(&files).clone();
        // Without the checksum, which would reveal every change.
        file.truncate(file.len() / 1024 * 1024);
        for _ in 0..rng.between(1, 4) {
            let at = rng.below(file.len() as u64) as usize;
            match rng.below(4) {
                0 => file[at] ^= 1 << rng.below(8),
                1 => file[at] = rng.next_u64() as u8,
                // Damage at the beginning of a page has the most effects.
                2 => file[at / 1024 * 1024 + at % 64] ^= 1 << rng.below(8),
                _ => {
                    let from = rng.below(file.len() as u64) as usize / 1024 * 1024;
                    file.copy_within(from..from + 1024, at / 1024 * 1024);
                }
            }
        }
        if rng.chance(0.1) {
            file.truncate(rng.below(file.len() as u64) as usize);
        }
        if rng.chance(0.1) && file.len() > 2048 {
            // A valid meta page with random contents.
            let mut number = || rng.next_u64() >> rng.below(64);
            let [root, freelist, pages] = [number(), number(), number()];
            let (page_size, mut bytes) = (1 << rng.between(10, 13), Vec::new());
            Meta { page_size, root, freelist, pages, txid: u64::MAX }.write(&mut bytes);
            file[HEADER..HEADER + META].copy_from_slice(&bytes);
        }
        found += u32::from(read(&file).is_err());
    }
    assert!(found > 1_000, "{found} of 4000 files were found to be damaged");
}

#[test]
fn the_sum_finds_any_flip() {
    let file = captured(TWICE);
    let mut rng = Rng::new(12);
    for _ in 0..200 {
        let (mut file, at) = (file.clone(), rng.between(8192, file.len() as u64 - 1) as usize);
        file[at] ^= 1 << rng.below(8);
        let found = Database::open(&file[..]).unwrap().check_sum();
        assert!(matches!(found, Err(Error::Sum)));
    }
}

/// One valid meta page is enough. Of two, the newer one counts.
#[test]
fn one_meta_page_is_enough() {
    for (file, size) in [(captured(NESTED), 1024), (captured(TWICE), 4096)] {
        let whole = contents(&mut Database::open(&file[..]).unwrap()).unwrap();
        for at in [HEADER, size + HEADER] {
            let mut file = file.clone();
            file[at + 20] ^= 1;
            assert!(contents(&mut Database::open(&file[..]).unwrap()).unwrap() == whole);
        }
        let mut none = file.clone();
        (none[HEADER + 20], none[size + HEADER + 20]) = (!none[HEADER + 20], !none[size + HEADER + 20]);
        assert!(matches!(Database::open(&none[..]), Err(Error::Foreign(_))));
        for length in [0, 10, 79, 1000, size, 3 * size] {
            assert!(Database::open(&file[..length]).is_err());
        }
    }
    let meta = |pages, txid| Meta { page_size: 4096, root: 3, freelist: 2, pages, txid };
    for (first, second, pages) in [(5, 4, 4), (5, 6, 6)] {
        let mut file = vec![0; 7 * 4096];
        for (at, meta) in [(0, meta(4, first)), (4096, meta(6, second))] {
            let mut bytes = Vec::new();
            meta.write(&mut bytes);
            file[at + HEADER..at + HEADER + META].copy_from_slice(&bytes);
        }
        assert_eq!(Database::open(&file[..]).unwrap().meta().pages, pages);
    }
}

/// Overwrites a part of a page in a small file, and returns the error.
fn complaint(page: usize, at: usize, bytes: &[u8]) -> String {
    // Pages: 3 to 5 leaves, 6 their branch, 7 the bucket "b", 8 the list of buckets.
    let pairs = |count: u8| (1..=count).map(|n| (vec![n], vec![0; 2000])).collect::<Vec<_>>();
    let mut file = write(&[("a".to_owned(), pairs(5)), ("b".to_owned(), pairs(1))]);
    read(&file).unwrap();
    file.truncate(file.len() - SUM);
    file[page * 4096 + at..][..bytes.len()].copy_from_slice(bytes);
    read(&file).unwrap_err().to_string().split(';').next().unwrap().to_owned()
}

#[test]
fn damage_is_named() {
    let header = |id, kind, count, overflow| {
        let mut bytes = Vec::new();
        Header { id, kind, count, overflow }.write(&mut bytes);
        bytes
    };
    let say = |page, at, bytes: &[u8], wanted: &str| assert_eq!(complaint(page, at, bytes), wanted);
    say(3, 0, &header(4, LEAF_PAGE, 2, 0), "bucket a, page 3: its header has the wrong page number");
    say(
        3,
        0,
        &header(3, 16, 2, 0),
        "bucket a, page 3: it is of kind 0x10, where a branch or a leaf should be",
    );
    say(3, 0, &header(3, LEAF_PAGE, 0, 0), "bucket a, page 3: it has no elements");
    say(3, 0, &header(3, LEAF_PAGE, 1, 0), "bucket a, page 3: element 0 is malformed");
    say(
        3,
        0,
        &header(3, LEAF_PAGE, 999, 0),
        "bucket a, page 3: its 999 elements take more than its 4096 bytes",
    );
    say(
        3,
        0,
        &header(3, LEAF_PAGE, 2, 6),
        "bucket a, page 3: its 6 overflow pages extend beyond the last page",
    );
    say(
        3,
        0,
        &header(3, LEAF_PAGE, 2, u32::MAX),
        "bucket a, page 3: its 4294967295 overflow pages extend beyond the last page",
    );
    say(
        3,
        0,
        &header(3, LEAF_PAGE, 2, 1),
        "bucket a, page 6: it refers to page 4, which is in use elsewhere",
    );
    say(3, 0, &header(3, BRANCH_PAGE, 2, 0), "bucket a, page 3: element 0 is malformed");
    say(6, 0, &header(6, BRANCH_PAGE, 0, 0), "bucket a, page 6: it is a branch without elements");
    // Lengths of the first key and its value.
    say(3, HEADER + 8, &[0], "bucket a, page 3: element 0 is malformed");
    say(3, HEADER + 12, &[0xff; 4], "bucket a, page 3: element 0 is malformed");
    // The first key, the second one, and the branch's second one.
    say(3, HEADER + 32, &[0], "bucket a, page 3: key \\x00 is out of order");
    say(3, HEADER + 32 + 2001, &[1], "bucket a, page 3: key \\x01 is out of order");
    say(6, HEADER + 48 + 1, &[2], "bucket a, page 6: key \\x02 is out of order");
    // The branch's children.
    say(6, HEADER + 24, &[3], "bucket a, page 6: it refers to page 3, which is in use elsewhere");
    say(6, HEADER + 24, &[6], "bucket a, page 6: it refers to page 6, which is in use elsewhere");
    say(6, HEADER + 24, &[0], "bucket a, page 6: it refers to page 0 of 9");
    say(6, HEADER + 24, &[0xff; 8], "bucket a, page 6: it refers to page 18446744073709551615 of 9");
    // "b" is no bucket; its root is a page of "a".
    say(8, HEADER + 16, &[0], "bucket (root), page 8: key b holds no bucket");
    say(
        8,
        HEADER + 32 + 1 + 16 + 1,
        &[3],
        "bucket b, page 8: it refers to page 3, which is in use elsewhere",
    );
}
