//! Expands the variables of prepared query templates. Any string in the query's `Service` may
//! contain `${name.full}`, `${name.prefix}`, `${name.suffix}`, `${agent.segment}` and
//! `${match(N)}`.

use std::cell::Cell;

use quorate_base::meter::{Meter, Rate};
use serde_json::Value;

use crate::codecs::pattern;
use crate::door::error::ApiError;

/// The memory for each byte that a variable adds. JSON can take six bytes for it, and a response
/// copies that text.
const EXPANDED_BYTE_MEMORY: usize = 16;

/// The values of the template variables for one requested name.
pub struct TemplateScope<'a> {
    /// The template's own name. The template applies to all requested names that start with it.
    prefix: &'a str,
    name: &'a str,
    capture_groups: Vec<&'a str>,
    /// The bytes that variables have added so far.
    expanded_bytes: Cell<usize>,
    meter: &'a Meter,
}

impl<'a> TemplateScope<'a> {
    pub fn new(
        template: &Value,
        prefix: &'a str,
        name: &'a str,
        meter: &'a Meter,
    ) -> Result<TemplateScope<'a>, ApiError> {
        let mut capture_groups = Vec::new();
        if let Some(text) = template["Regexp"].as_str().filter(|text| !text.is_empty()) {
            let pattern =
                pattern::compile(text, meter)?.map_err(|error| format!("Bad Regexp: {error}"))?;
            capture_groups = pattern.captures(name, meter)?.unwrap_or_default();
        }
        Ok(TemplateScope { prefix, name, capture_groups, expanded_bytes: Cell::new(0), meter })
    }

    fn value(&self, expression: &str) -> Option<&'a str> {
        Some(match expression {
            "name.full" => self.name,
            "name.prefix" => self.prefix,
            // Remove the prefix by its length, because the requested name may spell it in a
            // different case.
            "name.suffix" => self.name.get(self.prefix.len()..).unwrap_or_default(),
            "agent.segment" => "",
            _ => {
                let group_number = expression.strip_prefix("match(")?.strip_suffix(')')?.trim();
                self.capture_groups
                    .get(group_number.parse::<usize>().ok()?)
                    .copied()
                    .unwrap_or_default()
            }
        })
    }

    fn render(&self, text: &str) -> Result<String, ApiError> {
        let mut out = String::new();
        let mut rest = text;
        while let Some((before, after)) = rest.split_once("${") {
            self.meter.try_charge_each(Rate::ITEM, 2)?;
            if let Some(before) = before.strip_suffix('$') {
                out.push_str(before);
                out.push_str("${"); // `$${` is the escape for `${`.
                rest = after;
                continue;
            }

            let format_error = || {
                format!(
                    "Bad format '{text}' in Service: only names and match(N) are allowed in ${{}}"
                )
            };
            let (expression, after) = after.split_once('}').ok_or_else(format_error)?;

            out.push_str(before);
            let value = self.value(expression.trim()).ok_or_else(format_error)?;
            self.expanded_bytes.set(self.expanded_bytes.get() + value.len());
            self.meter.check_memory(self.expanded_bytes.get() * EXPANDED_BYTE_MEMORY)?;
            self.meter.try_charge_each(Rate::PARSE, value.len())?;
            out.push_str(value);
            rest = after;
        }
        Ok(out + rest)
    }

    /// Renders every string in `value`. Field names are left unchanged.
    pub fn render_all(&self, value: &mut Value) -> Result<(), ApiError> {
        match value {
            Value::String(text) if text.contains("${") => *text = self.render(text)?,
            Value::Array(items) => items.iter_mut().try_for_each(|item| self.render_all(item))?,
            Value::Object(items) => {
                items.values_mut().try_for_each(|item| self.render_all(item))?
            }
            _ => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_template_is_filled_in_from_the_query_name() {
        let template = json!({"Regexp": "^geo-(.*)-([^-]+)$"});
        let meter = Meter::unlimited();
        let scope = TemplateScope::new(&template, "geo-", "geo-db-main-eu", &meter).unwrap();
        let mut service = json!({
            "Service": "${match(1)}",
            "Tags": [
                "${match( 2 )}",
                "${match(9)}",
                "a ${name.suffix}, ${name.prefix}, ${name.full}",
                "$${x}",
            ],
        });
        scope.render_all(&mut service).unwrap();
        assert_eq!(
            service,
            json!({
                "Service": "db-main",
                "Tags": ["eu", "", "a db-main-eu, geo-, geo-db-main-eu", "${x}"],
            })
        );
        assert!(
            scope
                .render_all(&mut json!("${nix}"))
                .unwrap_err()
                .text
                .starts_with("Bad format '${nix}'")
        );
        assert!(TemplateScope::new(&json!({"Regexp": "("}), "", "", &meter).is_err());
    }

    #[test]
    fn escapes_are_charged() {
        let meter = Meter::unlimited();
        let scope = TemplateScope::new(&json!({}), "", "", &meter).unwrap();
        scope.render_all(&mut json!("$${".repeat(1000))).unwrap();
        assert!(meter.work() >= Rate::ITEM.cost(1000));
    }
}
