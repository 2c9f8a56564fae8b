//! The query parameters and the JSON conventions of the data pages.

use serde_json::{Value, json};

/// The maximum number of rows on one page.
pub const ROWS_MAX: usize = 200;
/// The maximum number of records that one page may scan, including those that it does not show.
pub const VISITS_MAX: usize = 100_000;
/// The maximum number of bytes of a value that a page shows.
const VALUE_MAX: usize = 64 << 10;
/// A page is full once its names have this many bytes. They can take six times as much in JSON.
const NAME_BYTES_MAX: usize = 256 << 10;

/// Tells when a page that lists names is full.
#[derive(Debug, Default)]
pub struct PageSize {
    row_count: usize,
    name_bytes: usize,
}

impl PageSize {
    pub fn add_row(&mut self, name: &[u8]) {
        self.row_count += 1;
        self.name_bytes += name.len();
    }

    pub fn is_full(&self) -> bool {
        self.row_count >= ROWS_MAX || self.name_bytes >= NAME_BYTES_MAX
    }
}

/// The query parameters of a page.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct PageQuery {
    /// The item to show, or the prefix of the keys to list.
    pub target: Vec<u8>,
    /// The cursor that the previous page returned as `next`. It is empty for the first page.
    pub after: Vec<u8>,
    /// The revision at which to read a key. 0 means the current revision.
    pub revision: u64,
}

impl PageQuery {
    pub(super) fn parse(query: &str) -> Option<PageQuery> {
        let decode_param = |name: &str| {
            let value =
                query.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='));
            percent_decode(value.unwrap_or_default())
        };

        let revision = String::from_utf8(decode_param("revision")?).ok()?;
        let revision = if revision.is_empty() { 0 } else { revision.parse().ok()? };
        Some(PageQuery { target: decode_param("at")?, after: decode_param("after")?, revision })
    }
}

pub fn percent_decode(text: &str) -> Option<Vec<u8>> {
    let mut parts = text.as_bytes().split(|byte| *byte == b'%');
    let mut bytes = parts.next()?.to_vec();
    for part in parts {
        let (digits, rest) = part.split_first_chunk()?;
        let [high, low] = digits.map(|digit| char::from(digit).to_digit(16));
        bytes.push((high? * 16 + low?) as u8);
        bytes.extend_from_slice(rest);
    }
    Some(bytes)
}

/// Maps each byte to the character with the same code.
pub fn to_latin1(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| char::from(*byte)).collect()
}

/// Returns a JSON object with the first `VALUE_MAX` bytes of a value and the value's full length.
pub fn value_json(bytes: &[u8]) -> Value {
    json!({ "length": bytes.len(), "bytes": to_latin1(&bytes[..bytes.len().min(VALUE_MAX)]) })
}

/// Builds the JSON of a page of rows. If `has_more` is set, `last_key` becomes the cursor for the
/// next page.
pub fn page_json(rows: Vec<Value>, last_key: &[u8], has_more: bool) -> Value {
    json!({ "rows": rows, "next": has_more.then(|| to_latin1(last_key)) })
}
