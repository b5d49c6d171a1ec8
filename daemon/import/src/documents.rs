//! Stores JSON documents whole, each under the value of one of its fields.

use serde_json::Value;

use crate::collector::{Parsed, Record};
use crate::report::quote;
use crate::scanner::{Scanner, compact};
use crate::{ImportError, Position};

/// The longest field name that an error's `jq` filter may have.
const MAX_FILTER_NAME_BYTES: usize = 100;

/// Decodes one document of valid JSON, which the `jq` filter `path` selects from the input.
pub(crate) fn decode(json: &str, key_field: &str, path: &str) -> Parsed {
    let fields = fields(json, |name| name == key_field);
    let fields = fields.map_err(|_| "not an object; --key-field needs JSON objects")?;
    let named = |cause: &str| format!("field {}: {cause}", quote(key_field));
    let field = match fields.as_slice() {
        [] => return Err(named(&missing(json, key_field, path))),
        [field] => field,
        _ => return Err(named("given twice")),
    };
    let key = key(&field.json).ok_or_else(|| named("expected a string or a number"))?;
    Ok(Some(Record::new(key, compact(json))))
}

/// Objects inside the document may have the field. They can be the real documents or only parts of this one, so the user decides.
fn missing(json: &str, key_field: &str, path: &str) -> String {
    const MISSING: &str = "missing; check the spelling and case of --key-field";
    let document = serde_json::from_str(json).unwrap_or(Value::Null);
    let Some(inner) = filter_to(&document, key_field) else {
        return MISSING.to_owned();
    };
    let filter = format!("{path}{inner}");
    let root = if filter.starts_with('.') { "" } else { "." };
    format!(
        "{MISSING}, or to store the nested objects that have it, pipe the input through `jq -c '{root}{filter}'`"
    )
}

/// A `jq` filter for the objects within `value` that have the field. It prefers collections to single objects.
fn filter_to(value: &Value, key_field: &str) -> Option<String> {
    let has_field = |value: &Value| value.get(key_field).is_some();
    match value {
        _ if has_field(value) => Some(String::new()),
        Value::Array(items) => Some(format!("[]{}", filter_to(items.first()?, key_field)?)),
        Value::Object(fields) if fields.len() > 1 && fields.values().all(has_field) => {
            Some("[]".to_owned())
        }
        Value::Object(fields) => fields
            .iter()
            .filter_map(|(name, value)| Some(step(name)? + &filter_to(value, key_field)?))
            .min_by_key(|filter| (!filter.contains("[]"), filter.len())),
        _ => None,
    }
}

/// The `jq` filter for a field, unless its name would need escapes in a shell.
fn step(name: &str) -> Option<String> {
    let is_word = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let is_safe = |c: char| c.is_alphanumeric() || "_-.:@$ ".contains(c);
    if name.len() > MAX_FILTER_NAME_BYTES || !name.chars().all(is_safe) {
        return None;
    }
    let is_identifier =
        name.chars().all(is_word) && name.starts_with(|c: char| !c.is_ascii_digit());
    Some(if is_identifier {
        format!(".{name}")
    } else {
        format!(".\"{name}\"")
    })
}

struct Field {
    name: String,
    json: String,
}

/// The first two wanted fields of an object, which is enough to tell whether there is exactly one.
fn fields(json: &str, is_wanted: impl Fn(&str) -> bool) -> Result<Vec<Field>, ImportError> {
    let mut fields = Vec::new();
    Scanner::new(&mut json.as_bytes()).each(*b"{}", |scanner| {
        let name = scanner.name()?;
        let json = scanner.value(&Position::Line(1))?;
        if fields.len() < 2 && is_wanted(&name) {
            let json = json.to_owned();
            fields.push(Field { name, json });
        }
        Ok::<_, ImportError>(())
    })?;
    Ok(fields)
}

/// Also accepts the typed scalars of `mongoexport`, such as `{"$oid": "5f1a…"}`.
fn key(json: &str) -> Option<String> {
    match fields(json, |_| true).as_deref() {
        Ok([field]) if field.name.starts_with('$') => scalar(&field.json),
        _ => scalar(json),
    }
}

/// A number keeps its digits.
fn scalar(json: &str) -> Option<String> {
    let is_number = json.starts_with(|c: char| c == '-' || c.is_ascii_digit());
    if is_number {
        return Some(json.to_owned());
    }
    serde_json::from_str(json).ok()
}
