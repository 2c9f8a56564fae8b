//! Helpers for reading the JSON responses of admin ports.

use serde_json::Value;

/// Returns the elements of an array. Any other value has no elements.
pub fn items(value: &Value) -> std::slice::Iter<'_, Value> {
    value.as_array().map_or(&[][..], Vec::as_slice).iter()
}

/// Returns the content of a string. Any other value yields the empty string.
pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
