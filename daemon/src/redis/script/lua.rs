//! Runs each script in a new Lua state, which `sandbox.lua` prepares.

use std::cell::{Cell, OnceCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::OnceLock;

use bytes::Bytes;
use kvdb::Key;
use mlua::chunk::ChunkMode;
use mlua::{Function, HookTriggers, Lua, LuaOptions, LuaString, StdLib, Table, Value, VmState};

use super::cache::sha1;
use super::convert::{to_lua, to_reply};
use super::{Step, pattern};
use crate::problem::Problem;
use crate::redis::command::{Command, Script};
use crate::redis::errors::quote;
use crate::redis::limits::MAX_SCRIPT_MEMORY;
use crate::redis::meter::{Abort, Meter};
use crate::redis::parse::parse;
use crate::redis::reply::{Error, Reply};
use crate::redis::table::{Data, Kind, look_up};

/// One instruction can take milliseconds on a long string, so the meter must run often.
const HOOK_INSTRUCTIONS: u32 = 4;
/// Bounds what a script copies out of its state.
const BYTES_PER_STEP: usize = 4;

/// Once a script is aborted, every charge fails, so that `pcall` cannot resume it.
struct Supervisor {
    meter: Rc<Meter>,
    abort: OnceCell<Abort>,
}

impl Supervisor {
    fn stop(&self, abort: Abort) -> mlua::Error {
        self.abort.get_or_init(|| abort);
        mlua::Error::runtime("aborted")
    }

    fn charge(&self, steps: usize) -> mlua::Result<()> {
        let result = self
            .abort
            .get()
            .cloned()
            .map_or_else(|| self.meter.charge(steps), Err);
        result.map_err(|it| self.stop(it))
    }
}

fn refusal(cause: impl std::fmt::Display) -> Abort {
    Abort::Refused(Problem::bad_request(format!(
        "the script wrote nothing: {cause}"
    )))
}

fn cause(error: &mlua::Error) -> Abort {
    match error {
        mlua::Error::CallbackError { cause: inner, .. } => cause(inner),
        mlua::Error::MemoryError(_) => out_of_memory(),
        mlua::Error::RuntimeError(text) => refusal(text.lines().next().unwrap_or_default()),
        other => refusal(other),
    }
}

fn out_of_memory() -> Abort {
    refusal(format!(
        "it needs more than {MAX_SCRIPT_MEMORY} bytes of memory"
    ))
}

fn compile(source: &[u8]) -> Result<(Lua, Function), Error> {
    let compiled = Lua::new_with(
        StdLib::STRING | StdLib::TABLE | StdLib::MATH,
        LuaOptions::new(),
    )
    .and_then(|lua| {
        lua.set_memory_limit(MAX_SCRIPT_MEMORY)?;
        // Lua 5.1 does not protect the chunk's name from the collector while it parses, and does not verify bytecode.
        lua.gc_stop();
        let body = lua
            .load(source)
            .set_name("@user_script")
            .set_mode(ChunkMode::Text)
            .into_function()?;
        Ok((lua, body))
    });
    compiled.map_err(|error| {
        let text = match error {
            mlua::Error::SyntaxError { message, .. } => message,
            other => other.to_string(),
        };
        Error::new(format!("ERR Error compiling script (new function): {text}"))
    })
}

pub(in crate::redis) fn check(source: &[u8]) -> Result<(), Error> {
    compile(source).map(drop)
}

fn sandbox(lua: &Lua) -> mlua::Result<Function> {
    static COMPILED: OnceLock<Vec<u8>> = OnceLock::new();
    if let Some(code) = COMPILED.get() {
        return lua.load(code).set_mode(ChunkMode::Binary).into_function();
    }
    let function = lua
        .load(include_str!("sandbox.lua"))
        .set_name("@sandbox")
        .into_function()?;
    COMPILED.get_or_init(|| function.dump(false));
    Ok(function)
}

/// As in Redis, a script's own error is its reply, and its earlier writes stay.
pub(in crate::redis) fn run(
    script: &Script,
    meter: &Rc<Meter>,
    step: &mut Step<'_>,
) -> Result<Reply, Abort> {
    let (lua, body) = match compile(&script.source) {
        Ok(compiled) => compiled,
        Err(error) => return Ok(Reply::Error(error)),
    };
    let supervisor = Rc::new(Supervisor {
        meter: Rc::clone(meter),
        abort: OnceCell::new(),
    });
    let declared: BTreeSet<_> = script.keys.iter().collect();
    let result = lua.scope(|scope| {
        let strings = |words: &[Bytes]| {
            to_lua(
                &lua,
                &Reply::Array(words.iter().cloned().map(Reply::Bulk).collect()),
            )
        };
        let command = scope.create_function_mut(|lua, arguments: Table| {
            let words = arguments
                .sequence_values()
                .map(|word: mlua::Result<LuaString>| {
                    let word = word?;
                    supervisor.charge(word.as_bytes().len() / BYTES_PER_STEP)?;
                    Ok(Bytes::copy_from_slice(&word.as_bytes()))
                });
            let words: Vec<_> = words.collect::<mlua::Result<_>>()?;
            let reply = prepare(&words, &declared)
                .and_then(|it| step(&it))
                .map_err(|it| supervisor.stop(it))?;
            supervisor.charge(reply.size() / BYTES_PER_STEP)?;
            to_lua(lua, &reply)
        })?;
        let rehearse =
            scope.create_function(
                |_,
                 (text, pattern, start, limit, mode): (
                    LuaString,
                    LuaString,
                    usize,
                    usize,
                    String,
                )| {
                    let mode = mode.parse().map_err(mlua::Error::external)?;
                    let mut charge = |steps| supervisor.charge(steps).is_ok();
                    let matches = pattern::rehearse(
                        &text.as_bytes(),
                        &pattern.as_bytes(),
                        (start, limit, mode),
                        &mut charge,
                    );
                    matches.ok_or_else(|| supervisor.stop(refusal("a pattern is too complex")))
                },
            )?;
        let charge = scope.create_function(|_, steps| supervisor.charge(steps))?;
        let abort = scope.create_function(|_, why: Value| -> mlua::Result<()> {
            Err(supervisor.stop(match why {
                Value::Error(error) => cause(&error),
                Value::String(text) => refusal(text.to_string_lossy()),
                _ => out_of_memory(),
            }))
        })?;
        let digest = scope.create_function(|_, text: LuaString| {
            supervisor.charge(text.as_bytes().len() / BYTES_PER_STEP)?;
            Ok(sha1(&text.as_bytes()))
        })?;
        let random = scope.create_function(|_, ()| Ok(rand::random::<f64>()))?;
        let main: Function =
            sandbox(&lua)?.call((command, rehearse, charge, abort, digest, random))?;
        lua.gc_restart();
        let (hook, live) = (Rc::clone(&supervisor), Cell::new(0));
        lua.set_hook(
            HookTriggers::new().every_nth_instruction(HOOK_INSTRUCTIONS),
            move |lua, _| {
                // Lua 5.1 does not collect garbage when an allocation fails.
                if lua.used_memory() > MAX_SCRIPT_MEMORY.midpoint(live.get()) {
                    lua.gc_collect()?;
                    live.set(lua.used_memory());
                }
                hook.charge(HOOK_INSTRUCTIONS as usize)
                    .map(|()| VmState::Continue)
            },
        )?;
        to_reply(
            &main.call((body, strings(&script.names)?, strings(&script.arguments)?))?,
            0,
            &mut 0,
            &|| supervisor.charge(1),
        )
    });
    supervisor
        .abort
        .get()
        .cloned()
        .map_or_else(|| result.map_err(|it| cause(&it)), Err)
}

/// A command that only kvdb refuses aborts the script, which cannot expect that.
fn prepare(words: &[Bytes], declared: &BTreeSet<&Key>) -> Result<Command, Abort> {
    let name = || quote(words.first().map_or(&[][..], |it| it));
    let parsed = match look_up(words).map(|spec| (spec.name, spec.kind)) {
        Ok((_, Kind::Control(_) | Kind::Write(Data::Eval | Data::EvalSha))) => {
            return Err(refusal(format!("'{}' is unsupported in scripts", name())));
        }
        Ok((name, Kind::Read(data) | Kind::Write(data))) => {
            parse(name, data, words.get(1..).unwrap_or_default())
        }
        Err(error) => Err(error),
    };
    match parsed {
        Ok(command) if command.keys().iter().all(|it| declared.contains(it)) => Ok(command),
        Ok(_) => Err(refusal(format!(
            "'{}' names a key that is not in KEYS",
            name()
        ))),
        Err(error) if error.is_native() => Ok(Command::Constant(Reply::Error(error))),
        Err(error) => Err(refusal(error.text)),
    }
}
