//! Parses the values of Consul's flags and configuration files.

use anyhow::{Context, Result, bail};
use serde_json::Value;

pub fn set_string(value: &Value, target: &mut String) -> Result<()> {
    *target = value.as_str().context("is not a string")?.into();
    Ok(())
}

pub fn parse_bool(value: &Value) -> Result<bool> {
    value.as_bool().or_else(|| value.as_str()?.parse().ok()).context("is neither true nor false")
}

pub fn set_bool(value: &Value, target: &mut bool) -> Result<()> {
    parse_bool(value).map(|is_set| *target = is_set)
}

pub fn set_number(value: &Value, target: &mut i64) -> Result<()> {
    let number = value.as_i64().or_else(|| value.as_str()?.parse().ok());
    *target = number.context("is not a number")?;
    Ok(())
}

pub fn set_port(value: &Value, target: &mut i64) -> Result<()> {
    set_number(value, target)?;
    if *target <= i64::from(u16::MAX) { Ok(()) } else { bail!("is not a port") }
}

/// Appends a string or a list of strings to `target`, splitting each string at commas.
pub fn append_list(value: &Value, target: &mut Vec<String>) -> Result<()> {
    let items = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
    for item in items {
        let item = item.as_str().context("is not a list of strings")?;
        target.extend(item.split(',').map(|item| item.trim().to_owned()));
    }
    Ok(())
}
