//! Stores the long texts of a check apart from its record. A new status then rewrites neither the
//! check's definition nor an unchanged output, and a query for the health of a service reads
//! neither.
//!
//! Such a text is empty in the record. One byte after the record's last field has a bit for each
//! of them. Records from below `METER_LEVEL` lack that byte.

use quorate_tables::large_values::INLINE_VALUE_MAX;

use super::fields::{FieldReader, decode_text};
use super::records::Check;

/// The number of texts that may be stored apart.
pub const TEXT_COUNT: usize = 3;

fn texts_mut<'c, 'a>(check: &'c mut Check<'a>) -> [&'c mut &'a str; TEXT_COUNT] {
    [&mut check.output, &mut check.probe, &mut check.body]
}

/// The key of a text in the table `CheckTexts`.
pub fn text_key(check_key: &[u8], index: usize) -> Vec<u8> {
    [check_key, &[0, index as u8]].concat()
}

/// Returns a check's record, and the texts that must be stored apart from it.
pub fn split(mut check: Check<'_>) -> (Vec<u8>, [Option<&str>; TEXT_COUNT]) {
    let long_texts = texts_mut(&mut check)
        .map(|text| (text.len() > INLINE_VALUE_MAX).then(|| std::mem::take(text)));
    let marks =
        long_texts.iter().rev().fold(0, |marks, text| marks << 1 | u8::from(text.is_some()));

    let mut record = check.encode();
    record.extend((marks != 0).then_some(marks));
    (record, long_texts)
}

/// The inverse of `split`. `load` looks up a text by its key.
pub fn open<'a>(
    check_key: &[u8],
    record: &'a [u8],
    load: impl Fn(&[u8]) -> Option<&'a [u8]>,
) -> Option<Check<'a>> {
    let mut fields = FieldReader(record);
    let mut check = Check::take(&mut fields)?;
    let Some(marks) = fields.byte() else { return Some(check) };

    for (index, text) in texts_mut(&mut check).into_iter().enumerate() {
        if marks & 1 << index != 0 {
            *text = decode_text(load(&text_key(check_key, index))?)?;
        }
    }
    Some(check)
}
