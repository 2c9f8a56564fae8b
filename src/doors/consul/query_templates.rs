//! Templates of prepared queries: `${name.full}`, `${name.prefix}`, `${name.suffix}`, `${agent.segment}` and `${match(N)}` in
//! any text of the query's `Service`.

use std::cell::Cell;

use quorate_wire::pattern;
use serde_json::Value;

/// The most bytes that variables may add to one query.
const EXPANDED_MAX: usize = 64 << 10;

/// The values of the template variables for one requested name.
pub struct Scope<'a> {
    /// The template's own name. It matches all names with this prefix.
    prefix: &'a str,
    name: &'a str,
    matches: Vec<&'a str>,
    /// The bytes that variables have added so far.
    expanded: Cell<usize>,
}

impl<'a> Scope<'a> {
    pub fn new(template: &Value, prefix: &'a str, name: &'a str) -> Result<Scope<'a>, String> {
        let pattern = template["Regexp"].as_str().unwrap_or_default();
        let pattern = pattern::compile(pattern).map_err(|why| format!("Bad Regexp: {why}"))?;
        let found = pattern.captures(name).into_iter().flat_map(|all| {
            let parts: Vec<&str> = all.iter().map(|part| part.map_or("", |part| part.as_str())).collect();
            parts
        });
        Ok(Scope { prefix, name, matches: found.collect(), expanded: Cell::new(0) })
    }

    fn value(&self, expression: &str) -> Option<&'a str> {
        Some(match expression {
            "name.full" => self.name,
            "name.prefix" => self.prefix,
            // Cut by length, because the prefix may differ in case.
            "name.suffix" => self.name.get(self.prefix.len()..).unwrap_or_default(),
            "agent.segment" => "",
            _ => {
                let number = expression.strip_prefix("match(")?.strip_suffix(')')?.trim();
                self.matches.get(number.parse::<usize>().ok()?).copied().unwrap_or_default()
            }
        })
    }

    fn fill(&self, text: &str) -> Result<String, String> {
        let (mut out, mut rest) = (String::new(), text);
        while let Some((before, behind)) = rest.split_once("${") {
            if let Some(before) = before.strip_suffix('$') {
                out.push_str(before);
                out.push_str("${"); // `$${` is the escape for `${`.
                rest = behind;
                continue;
            }
            let bad =
                || format!("Bad format '{text}' in Service: only names and match(N) are allowed in ${{}}");
            let (expression, behind) = behind.split_once('}').ok_or_else(bad)?;
            out.push_str(before);
            let value = self.value(expression.trim()).ok_or_else(bad)?;
            self.expanded.set(self.expanded.get() + value.len());
            if self.expanded.get() > EXPANDED_MAX {
                return Err(format!("The template adds more than {EXPANDED_MAX} bytes; use a shorter name"));
            }
            out.push_str(value);
            rest = behind;
        }
        Ok(out + rest)
    }

    /// Renders every string in `value`. Field names are left unchanged.
    pub fn fill_all(&self, value: &mut Value) -> Result<(), String> {
        match value {
            Value::String(text) if text.contains("${") => *text = self.fill(text)?,
            Value::Array(all) => all.iter_mut().try_for_each(|one| self.fill_all(one))?,
            Value::Object(all) => all.values_mut().try_for_each(|one| self.fill_all(one))?,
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
        let scope = Scope::new(&template, "geo-", "geo-db-main-eu").unwrap();
        let mut service = json!({
            "Service": "${match(1)}",
            "Tags": ["${match( 2 )}", "${match(9)}", "a ${name.suffix}, ${name.prefix}, ${name.full}", "$${x}"],
        });
        scope.fill_all(&mut service).unwrap();
        assert_eq!(
            service,
            json!({"Service": "db-main", "Tags": ["eu", "", "a db-main-eu, geo-, geo-db-main-eu", "${x}"]})
        );
        assert!(scope.fill_all(&mut json!("${nix}")).unwrap_err().starts_with("Bad format '${nix}'"));
        assert!(Scope::new(&json!({"Regexp": "("}), "", "").is_err());
    }
}
