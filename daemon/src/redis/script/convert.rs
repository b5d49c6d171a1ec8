//! Converts between Lua values and replies, as Redis does for RESP2.

use bytes::Bytes;
use mlua::{Lua, Value};

use crate::redis::reply::{Error, Reply};

const MAX_BYTES: usize = 4 << 20;
const MAX_DEPTH: usize = 32;

pub(super) fn to_lua(lua: &Lua, reply: &Reply) -> mlua::Result<Value> {
    let field = |name: &str, text: &str| lua.create_table_from([(name, text)]).map(Value::Table);
    match reply {
        Reply::Status(text) => field("ok", text),
        Reply::Error(error) => field("err", &error.text),
        #[expect(clippy::cast_precision_loss, reason = "Lua 5.1 has only doubles")]
        Reply::Integer(number) => Ok(Value::Number(*number as f64)),
        Reply::Bulk(bytes) | Reply::Encoded(bytes, _) => {
            lua.create_string(bytes).map(Value::String)
        }
        Reply::Nil | Reply::NilArray => Ok(Value::Boolean(false)),
        Reply::Array(items) | Reply::Map(items) | Reply::Push(items) => {
            let table = lua.create_table()?;
            for (at, item) in (1..).zip(items) {
                table.raw_seti(at, to_lua(lua, item)?)?;
            }
            Ok(Value::Table(table))
        }
    }
}

/// `size` counts the result, which tables that share their items can make much larger than the script's memory.
pub(super) fn to_reply(
    value: &Value,
    depth: usize,
    size: &mut usize,
    charge: &dyn Fn() -> mlua::Result<()>,
) -> mlua::Result<Reply> {
    let mut count = |bytes| {
        *size += bytes;
        if depth > MAX_DEPTH || *size > MAX_BYTES {
            return Err(mlua::Error::runtime(format!(
                "its result exceeds {MAX_BYTES} bytes or {MAX_DEPTH} levels"
            )));
        }
        charge()
    };
    let reply = match value {
        Value::Boolean(true) => Reply::Integer(1),
        Value::Integer(number) => Reply::number(*number),
        #[expect(clippy::cast_possible_truncation, reason = "as in Redis")]
        Value::Number(number) => Reply::Integer(*number as i64),
        Value::String(text) => Reply::Bulk(Bytes::copy_from_slice(&text.as_bytes())),
        Value::Table(table) => match (table.raw_get("err")?, table.raw_get("ok")?) {
            (Value::String(text), _) => Reply::Error(Error::new(text.to_string_lossy())),
            (_, Value::String(text)) => {
                Reply::Status(text.to_string_lossy().replace(char::is_control, " ").into())
            }
            _ => {
                count(size_of::<Reply>())?;
                for kind in ["map", "set", "double", "big_number", "verbatim_string"] {
                    if !table.raw_get::<Value>(kind)?.is_nil() {
                        return Err(mlua::Error::runtime(format!(
                            "the result type '{kind}' is unsupported"
                        )));
                    }
                }
                let items = table
                    .sequence_values()
                    .map(|it| to_reply(&it?, depth + 1, size, charge));
                return items.collect::<Result<_, _>>().map(Reply::Array);
            }
        },
        _ => Reply::Nil,
    };
    count(reply.size()).map(|()| reply)
}
