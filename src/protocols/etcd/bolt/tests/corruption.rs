use quorate_base::Rng;

use super::format::{BRANCH_PAGE, HEADER_BYTES, Header, LEAF_PAGE, META_BYTES, Meta};
use super::*;

/// Runs every kind of read on a possibly corrupt file. Returns the first error.
fn read_all(file: &[u8]) -> Result<(), Error> {
    let mut database = Database::open(file)?;
    let checksum_result = database.verify_checksum();
    let validate_result = database.validate();
    let read_result = read_buckets(&mut database);
    let hash_result = hash_kv(&mut database, None);
    checksum_result.and(validate_result).and(read_result).and(hash_result).map(|_| ())
}

/// Overwrites the contents of the meta page at the start of `page`.
fn install_meta(page: &mut [u8], meta: Meta) {
    let mut bytes = Vec::new();
    meta.write(&mut bytes);
    page[HEADER_BYTES..][..META_BYTES].copy_from_slice(&bytes);
}

/// Random corruption must not make the reader panic or loop forever.
#[test]
fn random_damage_is_reported_or_harmless() {
    read_damaged_files(200);
}

#[test]
#[ignore = "extended: damages more files"]
fn random_damage_is_reported_or_harmless_in_more_files() {
    read_damaged_files(4_000);
}

fn read_damaged_files(count: u32) {
    let files =
        [UNCOMPACTED_DB, COMPACTED_ONCE_DB, COMPACTED_TWICE_DB, NESTED_DB].map(load_fixture);
    let mut rng = Rng::new(11);
    let mut detected_count = 0;
    for _ in 0..count {
        let mut file = rng.pick(&files).clone();
        // Remove the checksum, which would detect every change.
        file.truncate(file.len() / 1024 * 1024);
        for _ in 0..rng.between(1, 4) {
            let offset = rng.below(file.len() as u64) as usize;
            match rng.below(4) {
                0 => file[offset] ^= 1 << rng.below(8),
                1 => file[offset] = rng.next_u64() as u8,
                // Corrupt the start of a page, which holds the header and the first elements.
                2 => file[offset / 1024 * 1024 + offset % 64] ^= 1 << rng.below(8),
                _ => {
                    let source_offset = rng.below(file.len() as u64) as usize / 1024 * 1024;
                    file.copy_within(source_offset..source_offset + 1024, offset / 1024 * 1024);
                }
            }
        }
        if rng.chance(0.1) {
            file.truncate(rng.below(file.len() as u64) as usize);
        }
        if rng.chance(0.1) && file.len() > 2048 {
            // Install a meta page that has a valid checksum but random contents.
            let mut random_number = || rng.next_u64() >> rng.below(64);
            let [root, freelist, page_count] = [random_number(), random_number(), random_number()];
            let page_size = 1 << rng.between(10, 13);
            install_meta(&mut file, Meta { page_size, root, freelist, page_count, txid: u64::MAX });
        }
        detected_count += u32::from(read_all(&file).is_err());
    }
    assert!(
        detected_count > count / 4,
        "{detected_count} of {count} files were found to be damaged"
    );
}

#[test]
fn the_checksum_detects_any_bit_flip() {
    let file = load_fixture(COMPACTED_TWICE_DB);
    let mut rng = Rng::new(12);
    for _ in 0..200 {
        let mut file = file.clone();
        let offset = rng.between(8192, file.len() as u64 - 1) as usize;
        file[offset] ^= 1 << rng.below(8);
        let result = Database::open(&file[..]).unwrap().verify_checksum();
        assert!(matches!(result, Err(Error::ChecksumMismatch)));
    }
}

/// One valid meta page is enough. If both are valid, the reader uses the newer page.
#[test]
fn one_meta_page_is_enough() {
    for (file, page_size) in
        [(load_fixture(NESTED_DB), 1024), (load_fixture(COMPACTED_TWICE_DB), 4096)]
    {
        let expected = read_buckets(&mut Database::open(&file[..]).unwrap()).unwrap();
        for offset in [HEADER_BYTES, page_size + HEADER_BYTES] {
            let mut file = file.clone();
            file[offset + 20] ^= 1;
            assert!(read_buckets(&mut Database::open(&file[..]).unwrap()).unwrap() == expected);
        }
        let mut corrupt_file = file.clone();
        corrupt_file[HEADER_BYTES + 20] ^= 0xff;
        corrupt_file[page_size + HEADER_BYTES + 20] ^= 0xff;
        assert!(matches!(Database::open(&corrupt_file[..]), Err(Error::NotEtcdFile(_))));
        for length in [0, 10, 79, 1000, page_size, 3 * page_size] {
            assert!(Database::open(&file[..length]).is_err());
        }
    }
    let make_meta =
        |page_count, txid| Meta { page_size: 4096, root: 3, freelist: 2, page_count, txid };
    for (first_txid, second_txid, page_count) in [(5, 4, 4), (5, 6, 6)] {
        let mut file = vec![0; 7 * 4096];
        install_meta(&mut file, make_meta(4, first_txid));
        install_meta(&mut file[4096..], make_meta(6, second_txid));
        assert_eq!(Database::open(&file[..]).unwrap().meta().page_count, page_count);
    }
}

/// Builds a small valid file, overwrites it with `bytes` at `offset` in the page `page`, and
/// returns the error from reading it.
fn corruption_error(page: usize, offset: usize, bytes: &[u8]) -> String {
    // Pages 3 to 5 are the leaves of bucket "a" and page 6 is their branch. Page 7 is bucket "b"
    // and page 8 is the root bucket.
    let make_pairs = |count: u8| (1..=count).map(|n| (vec![n], vec![0; 2000])).collect::<Vec<_>>();
    let mut file =
        write_database(&[("a".to_owned(), make_pairs(5)), ("b".to_owned(), make_pairs(1))]);
    read_all(&file).unwrap();
    file.truncate(file.len() - CHECKSUM_BYTES);
    file[page * 4096 + offset..][..bytes.len()].copy_from_slice(bytes);
    read_all(&file).unwrap_err().to_string().split(';').next().unwrap().to_owned()
}

#[test]
fn errors_describe_the_corruption() {
    // Replace the header of a page.
    for (page, (id, kind, count, overflow), expected) in [
        (3, (4, LEAF_PAGE, 2, 0), "page 3: its header has the wrong page number"),
        (3, (3, 16, 2, 0), "page 3: it is of kind 0x10, where a branch or a leaf should be"),
        (3, (3, LEAF_PAGE, 0, 0), "page 3: it has no elements"),
        (3, (3, LEAF_PAGE, 1, 0), "page 3: element 0 is malformed"),
        (3, (3, LEAF_PAGE, 999, 0), "page 3: its 999 elements take more than its 4096 bytes"),
        (3, (3, LEAF_PAGE, 2, 6), "page 3: its 6 overflow pages extend beyond the last page"),
        (
            3,
            (3, LEAF_PAGE, 2, u32::MAX),
            "page 3: its 4294967295 overflow pages extend beyond the last page",
        ),
        (3, (3, LEAF_PAGE, 2, 1), "page 6: it refers to page 4, which is in use elsewhere"),
        (3, (3, BRANCH_PAGE, 2, 0), "page 3: element 0 is malformed"),
        (6, (6, BRANCH_PAGE, 0, 0), "page 6: it is a branch without elements"),
    ] {
        let mut bytes = Vec::new();
        Header { id, kind, count, overflow }.write(&mut bytes);
        assert_eq!(corruption_error(page, 0, &bytes), format!("bucket a, {expected}"));
    }
    let assert_error = |page, offset, bytes: &[u8], expected: &str| {
        assert_eq!(corruption_error(page, offset, bytes), expected)
    };
    // Corrupt the lengths of the first key and its value.
    assert_error(3, HEADER_BYTES + 8, &[0], "bucket a, page 3: element 0 is malformed");
    assert_error(3, HEADER_BYTES + 12, &[0xff; 4], "bucket a, page 3: element 0 is malformed");
    // Corrupt the leaf's first key, the leaf's second key, and the branch's second key.
    assert_error(3, HEADER_BYTES + 32, &[0], "bucket a, page 3: key \\x00 is out of order");
    assert_error(3, HEADER_BYTES + 32 + 2001, &[1], "bucket a, page 3: key \\x01 is out of order");
    assert_error(6, HEADER_BYTES + 48 + 1, &[2], "bucket a, page 6: key \\x02 is out of order");
    // Corrupt a child pointer of the branch.
    assert_error(
        6,
        HEADER_BYTES + 24,
        &[3],
        "bucket a, page 6: it refers to page 3, which is in use elsewhere",
    );
    assert_error(
        6,
        HEADER_BYTES + 24,
        &[6],
        "bucket a, page 6: it refers to page 6, which is in use elsewhere",
    );
    assert_error(6, HEADER_BYTES + 24, &[0], "bucket a, page 6: it refers to page 0 of 9");
    assert_error(
        6,
        HEADER_BYTES + 24,
        &[0xff; 8],
        "bucket a, page 6: it refers to page 18446744073709551615 of 9",
    );
    // Clear the bucket flag of "b". Then point the root of "b" to a page of "a".
    assert_error(8, HEADER_BYTES + 16, &[0], "bucket (root), page 8: key b holds no bucket");
    let root_id_offset = HEADER_BYTES + 32 + 1 + 16 + 1;
    assert_error(
        8,
        root_id_offset,
        &[3],
        "bucket b, page 8: it refers to page 3, which is in use elsewhere",
    );
}

#[test]
fn a_snapshot_that_ends_inside_its_checksum_is_truncated() {
    let file = write_database(&[("a".to_owned(), vec![(vec![1], vec![2])])]);
    for missing_bytes in [1, CHECKSUM_BYTES - 1] {
        assert!(matches!(
            read_all(&file[..file.len() - missing_bytes]),
            Err(Error::Truncated { .. })
        ));
    }
}
