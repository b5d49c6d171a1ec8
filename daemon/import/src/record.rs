//! Decodes one JSON record of kvdb, Consul or etcd.

use std::collections::HashSet;
use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use crdt::limits::MAX_WRITER_SIBLINGS;
use serde::Deserializer as _;
use serde::de::{Deserialize, MapAccess, Visitor};
use serde_json::value::RawValue;

use crate::collector::{Parsed, Record};
use crate::report::quote;
use crate::scanner::compact;
use crate::{Format, Value};

const MAX_FIELDS: usize = 256;
const EXPECTED: &str = r#"expected records such as {"key": "/a", "value": "x"}"#;
const UNIX_MS: &str = "a time in Unix milliseconds";
/// The field by which an export's first record identifies it.
const EXPORT_MARK: &str = "kvdb_export";
/// Identifies a salvage file. In those of release 0.7.0 and earlier, it is the only expiry field.
const SALVAGE_EXPIRY: &str = "expires_unix_ms";

type Notes<'a> = &'a mut dyn FnMut(&str);

/// A file that kvdb has written, and that its first record identifies.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Saved {
    Export,
    Salvage,
    /// From release 0.7.0 or earlier, which wrote no end record.
    EarlySalvage,
}

/// The fields of an object that have not been used yet. Names match in any letter case.
pub(crate) struct Fields<'a>(Vec<JsonField<'a>>);

/// A field of an object, with its value still unparsed.
struct JsonField<'a> {
    name: String,
    json: &'a str,
}

impl<'a> Visitor<'a> for &mut Fields<'a> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'a>>(self, mut map: A) -> Result<(), A::Error> {
        while self.0.len() <= MAX_FIELDS
            && let Some((name, value)) = map.next_entry::<String, &RawValue>()?
        {
            let json = value.get();
            self.0.push(JsonField { name, json });
        }
        Ok(())
    }
}

impl<'a> Fields<'a> {
    pub(crate) fn parse(json: &'a str) -> Result<Self, String> {
        let mut fields = Self(Vec::new());
        match serde_json::Deserializer::from_str(json).deserialize_map(&mut fields) {
            _ if fields.0.len() > MAX_FIELDS => Err(format!(
                "the record has more than {MAX_FIELDS} fields; {EXPECTED}"
            )),
            Ok(()) => Ok(fields),
            Err(_) => Err(format!("not an object; {EXPECTED}")),
        }
    }

    fn find(&self, name: &str) -> Option<usize> {
        self.0
            .iter()
            .position(|field| field.name.eq_ignore_ascii_case(name))
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.find(name).is_some()
    }

    fn peek(&self, name: &str) -> Option<&'a str> {
        Some(self.0.get(self.find(name)?)?.json)
    }

    fn has_number(&self, name: &str) -> bool {
        self.peek(name)
            .is_some_and(|json| json.trim_matches('"').parse::<f64>().is_ok())
    }

    fn take(&mut self, name: &str) -> Result<Option<&'a str>, String> {
        let json = self.find(name).map(|at| self.0.remove(at).json);
        if self.has(name) {
            return Err(format!("field {name:?}: given twice"));
        }
        Ok(json)
    }

    /// Takes a field that may be absent or null.
    fn optional<T: Deserialize<'a>>(
        &mut self,
        name: &str,
        wanted: &str,
    ) -> Result<Option<T>, String> {
        serde_json::from_str(self.take(name)?.unwrap_or("null"))
            .map_err(|_| format!("field {name:?}: expected {wanted}"))
    }

    fn text(&mut self, name: &str) -> Result<Option<String>, String> {
        self.optional(name, "a string")
    }

    /// Takes a number, which etcd's gateway puts in quotes, and returns whether it is set.
    fn nonzero(&mut self, name: &str) -> Result<bool, String> {
        let number = self.take(name)?.filter(|json| *json != "null");
        let number = number.unwrap_or("0").trim_matches('"').parse::<f64>();
        number
            .map(|number| number != 0.0)
            .map_err(|_| format!("field {name:?}: expected a number"))
    }

    /// The count of an export's end record, if this is one.
    pub(crate) fn end_count(&self) -> Result<Option<u64>, String> {
        match self.0.as_slice() {
            [JsonField { name, json }] if name == "end" => {
                Self::parse(json)?.optional("count", "a whole number")
            }
            _ => Ok(None),
        }
    }

    /// Detects the format from the first record.
    pub(crate) fn format(&self) -> Format {
        if self.has("mod_revision") {
            Format::Etcd
        } else if self.has_number("flags") && !self.has("encoding") {
            Format::Consul
        } else {
            Format::Json
        }
    }

    /// Whether the record would be Consul's if its `flags` were a number.
    pub(crate) fn resembles_consul(&self) -> bool {
        let text_or_null = |name| serde_json::from_str::<Option<String>>(self.peek(name)?).ok();
        let is_base64 = |text: Option<String>| base64("value", &text.unwrap_or_default()).is_ok();
        self.format() == Format::Json
            && !self.has("encoding")
            && text_or_null("flags").is_some()
            && text_or_null("value").is_some_and(is_base64)
    }

    /// `advice` is for an object without a key.
    pub(crate) fn decode(mut self, format: Format, advice: &str, note: Notes<'_>) -> Parsed {
        let key = self.text("key")?;
        let key = key.ok_or_else(|| format!("{}, {advice}", missing("key")))?;
        let hint = |cause| format!("{cause}; if this is not from {format}, pass --format json");
        let record = match format {
            Format::Consul => self.consul(key, note).map_err(hint)?,
            Format::Etcd => Some(self.etcd(&key, note).map_err(hint)?),
            _ => Some(self.native(key, note)?),
        };
        self.report_unused(note);
        Ok(record)
    }

    fn report_unused(self, note: Notes<'_>) {
        for JsonField { name, .. } in self.0 {
            note(&format!("field {} not imported", quote(&name)));
        }
    }

    fn consul(&mut self, key: String, note: Notes<'_>) -> Parsed {
        if !self.has("value") {
            return Err(missing("value"));
        }
        let bytes = base64("value", &self.text("value")?.unwrap_or_default())?;
        if self.nonzero("flags")? {
            note("Consul flags not imported");
        }
        if key.ends_with('/') && bytes.is_empty() {
            note("empty folder marker skipped");
            return Ok(None);
        }
        Ok(Some(Record::new(key, bytes)))
    }

    fn etcd(&mut self, key: &str, note: Notes<'_>) -> Result<Record, String> {
        let key = String::from_utf8(base64("key", key)?)
            .map_err(|_| "field \"key\": kvdb keys must be UTF-8")?;
        let value = self.text("value")?.unwrap_or_else(|| {
            note("empty value; check that the export did not use --keys-only");
            String::new()
        });
        if self.nonzero("lease")? {
            note("etcd lease not imported, so the key will not expire");
        }
        let revisions = [
            self.nonzero("create_revision")?,
            self.nonzero("mod_revision")?,
            self.nonzero("version")?,
        ];
        if revisions.contains(&true) {
            note("etcd revisions and version not imported");
        }
        Ok(Record::new(key, base64("value", &value)?))
    }

    fn native(&mut self, key: String, note: Notes<'_>) -> Result<Record, String> {
        let mut values = if !self.has("value") && self.has("siblings") {
            self.siblings(note)?
        } else if self.first_stored_sibling().is_some() {
            // The line of a conflict has its winner twice. A program may have changed one of the two.
            let winner = self.value(note)?;
            let mut values = self.siblings(note)?;
            if let Some(at) = values.iter().position(|value| *value == winner) {
                values.remove(at);
            }
            values.insert(0, winner);
            values
        } else {
            // `ls --json` prints a value together with the number of its siblings.
            vec![self.value(note)?]
        };
        let count = values.len();
        if count > MAX_WRITER_SIBLINGS {
            // Many writers may have stored the same value, but an import is one writer.
            let mut seen = HashSet::new();
            values.retain(|value| seen.insert((value.bytes.clone(), value.expires_ms)));
        }
        if values.len() > MAX_WRITER_SIBLINGS {
            return Err(format!(
                "{key:.100} has {count} values; the limit is {MAX_WRITER_SIBLINGS} siblings per writer"
            ));
        }
        Ok(Record { key, values })
    }

    fn siblings(&mut self, note: Notes<'_>) -> Result<Vec<Value>, String> {
        let siblings: Vec<&RawValue> = self
            .optional("siblings", "an array of values")?
            .unwrap_or_default();
        if siblings.is_empty() {
            note("key without values skipped");
        }
        let mut values = Vec::new();
        for (json, number) in siblings.iter().zip(1..) {
            let value = Self::sibling(json.get(), note);
            values.extend(value.map_err(|cause| format!("sibling {number}: {cause}"))?);
        }
        Ok(values)
    }

    /// Whether this is a sibling as kvdb writes it.
    fn is_stored(&self) -> bool {
        self.has("dot") && self.has("stamp")
    }

    fn first_stored_sibling(&self) -> Option<Self> {
        let siblings: Vec<&RawValue> = serde_json::from_str(self.peek("siblings")?).ok()?;
        let first = Self::parse(siblings.first()?.get()).ok()?;
        first.is_stored().then_some(first)
    }

    /// Identifies the file of which this is the first record, and takes an export's mark.
    pub(crate) fn identify(&mut self) -> Result<Option<Saved>, String> {
        if self.optional(EXPORT_MARK, "true")? == Some(true) {
            return Ok(Some(Saved::Export));
        }
        let sibling = self.first_stored_sibling();
        Ok(match sibling.filter(|it| it.has(SALVAGE_EXPIRY)) {
            Some(sibling) if sibling.has("expires_ms") => Some(Saved::Salvage),
            Some(_) => Some(Saved::EarlySalvage),
            None => None,
        })
    }

    /// `None` for a value that a repair could not read.
    fn sibling(json: &'a str, note: Notes<'_>) -> Result<Option<Value>, String> {
        let mut fields = Self::parse(json)?;
        if fields.is_stored() && fields.peek("value") == Some("null") {
            note("value skipped, because it was unreadable when the file was written");
            return Ok(None);
        }
        let mut value = fields.value(note)?;
        let salvaged_expiry = fields.optional(SALVAGE_EXPIRY, UNIX_MS)?;
        value.expires_ms = value.expires_ms.or(salvaged_expiry);
        // An import is a new write, with its own identity.
        for name in ["dot", "stamp", "author"] {
            fields.take(name)?;
        }
        fields.report_unused(note);
        Ok(Some(value))
    }

    fn value(&mut self, note: Notes<'_>) -> Result<Value, String> {
        let json = self.take("value")?.ok_or_else(|| missing("value"))?;
        let encoding = self.take("encoding")?.filter(|json| *json != "null");
        let encoded = is_base64(encoding.unwrap_or_default().trim_matches('"'), note)?;
        let bytes = match serde_json::from_str::<String>(json) {
            Ok(text) if encoded => base64("value", &text)?,
            Ok(text) => text.into_bytes(),
            Err(_) if json.starts_with('"') => {
                return Err("field \"value\": unpaired surrogate in a \\u escape".into());
            }
            Err(_) if encoded => return Err("field \"value\": expected a base64 string".into()),
            Err(_) => compact(json),
        };
        let expires_ms = self.optional("expires_ms", UNIX_MS)?;
        Ok(Value { bytes, expires_ms })
    }
}

fn missing(name: &str) -> String {
    format!("field {name:?}: missing; {EXPECTED}")
}

/// Other programs use the name `encoding` for unrelated things, which are ignored.
pub(crate) fn is_base64(encoding: &str, note: Notes<'_>) -> Result<bool, String> {
    const UNDECODED: [&str; 6] = ["base", "b64", "hex", "zip", "percent", "url"];
    match encoding.trim().to_ascii_lowercase().as_str() {
        "" | "utf8" | "utf-8" => Ok(false),
        "base64" => Ok(true),
        other if UNDECODED.iter().any(|name| other.contains(name)) => {
            Err("field \"encoding\": expected utf8 or base64".into())
        }
        _ => {
            note("field \"encoding\" is not utf8 or base64; the value is stored as written");
            Ok(false)
        }
    }
}

pub(crate) fn base64(name: &str, text: &str) -> Result<Vec<u8>, String> {
    STANDARD
        .decode(text)
        .map_err(|_| format!("field {name:?}: not base64 (standard alphabet, with padding)"))
}
