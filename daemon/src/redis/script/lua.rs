//! Runs each script in a new Lua state, which `sandbox.lua` prepares.

use std::cell::{Cell, OnceCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::OnceLock;

use bytes::Bytes;
use kvdb::Key;
use mlua::chunk::ChunkMode;
use mlua::debug::DebugEvent;
use mlua::{Function, HookTriggers, Lua, LuaOptions, LuaString, StdLib, Table, Value, VmState};

use super::cache::sha1;
use super::convert::{to_lua, to_reply};
use super::{Step, pattern};
use crate::redis::command::{Command, Script};
use crate::redis::errors::quote;
use crate::redis::info::{REDIS_VERSION, echo};
use crate::redis::limits::MAX_SCRIPT_MEMORY;
use crate::redis::meter::{Abort, Meter, stopped};
use crate::redis::parse::parse;
use crate::redis::reply::{Error, Reply};
use crate::redis::table::{Control, Data, Kind, look_up};

/// One instruction can take milliseconds on a long string, so the meter must run often.
const HOOK_INSTRUCTIONS: u32 = 4;
/// Bounds what a script copies out of its state.
const BYTES_PER_STEP: usize = 4;
const CHUNK_NAME: &str = "@user_script";

/// Once a script is aborted, every charge fails, so that `pcall` cannot resume it.
struct Supervisor {
    meter: Rc<Meter>,
    abort: OnceCell<Abort>,
    /// The script's line that made the last call. The stack cannot tell, because `return redis.call(…)` replaces its frame.
    line: Cell<usize>,
}

impl Supervisor {
    fn note_call(&self, lua: &Lua) {
        lua.inspect_stack(1, |caller| {
            if caller.source().source.as_deref() == Some(CHUNK_NAME) {
                self.line.set(caller.current_line().unwrap_or_default());
            }
        });
    }

    fn position(&self) -> String {
        format!("user_script:{}", self.line.get())
    }

    fn refuse(&self, cause: &str) -> mlua::Error {
        self.stop(refusal(format!("{}: {cause}", self.position())))
    }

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

/// The generator of Redis, so that a seed gives the same numbers.
struct Rand48(u64);

impl Rand48 {
    /// Takes a seed, or else returns a number in `0..1`.
    fn call(&mut self, seed: Option<i32>) -> Option<f64> {
        if let Some(seed) = seed {
            self.0 = u64::from(seed.cast_unsigned()) << 16 | 0x330e;
            return None;
        }
        self.0 = self.0.wrapping_mul(0x5_deec_e66d).wrapping_add(0xb) % (1 << 48);
        let number = i32::try_from(self.0 >> 17).ok()? % i32::MAX;
        Some(f64::from(number) / f64::from(i32::MAX))
    }
}

fn refusal(cause: impl std::fmt::Display) -> Abort {
    Abort::Refused(stopped(format!("the script wrote nothing: {cause}")))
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
            .set_name(CHUNK_NAME)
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

fn supervise(lua: &Lua, supervisor: Rc<Supervisor>) -> mlua::Result<()> {
    let live = Cell::new(0);
    let triggers = HookTriggers::ON_CALLS.every_nth_instruction(HOOK_INSTRUCTIONS);
    // Unlike `set_hook`, this needs no space on a stack that `unpack` has filled.
    lua.set_global_hook(triggers, move |lua, debug| {
        if debug.event() == DebugEvent::Call {
            supervisor.note_call(lua);
            return Ok(VmState::Continue);
        }
        // Lua 5.1 does not collect garbage when an allocation fails.
        if lua.used_memory() > MAX_SCRIPT_MEMORY.midpoint(live.get()) {
            lua.gc_collect()?;
            live.set(lua.used_memory());
        }
        supervisor.charge(HOOK_INSTRUCTIONS as usize)?;
        Ok(VmState::Continue)
    })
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
        line: Cell::new(0),
    });
    let declared: BTreeSet<_> = script.keys.iter().collect();
    let mut generator = Rand48(rand::random());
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
            let command = prepare(&words, &declared).map_err(|it| supervisor.refuse(&it))?;
            let reply = step(&command).map_err(|it| supervisor.stop(it))?;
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
                        pattern::PatternCall {
                            text: &text.as_bytes(),
                            pattern: &pattern.as_bytes(),
                            start,
                            limit,
                            mode,
                        },
                        &mut charge,
                    );
                    matches.ok_or_else(|| supervisor.refuse("a pattern is too complex"))
                },
            )?;
        let charge = scope.create_function(|_, steps| supervisor.charge(steps))?;
        let abort = scope.create_function(|_, why: Value| -> mlua::Result<()> {
            Err(match why {
                Value::Error(error) => supervisor.stop(cause(&error)),
                Value::String(text) => supervisor.refuse(&text.to_string_lossy()),
                _ => supervisor.stop(out_of_memory()),
            })
        })?;
        let digest = scope.create_function(|_, text: LuaString| {
            supervisor.charge(text.as_bytes().len() / BYTES_PER_STEP)?;
            Ok(sha1(&text.as_bytes()))
        })?;
        let random = scope.create_function_mut(|_, seed| Ok(generator.call(seed)))?;
        let position = scope.create_function(|_, ()| Ok(supervisor.position()))?;
        let main: Function = sandbox(&lua)?.call((
            command,
            rehearse,
            charge,
            abort,
            digest,
            random,
            position,
            REDIS_VERSION,
        ))?;
        lua.gc_restart();
        supervise(&lua, Rc::clone(&supervisor))?;
        let (result, is_raised): (Value, bool) =
            main.call((body, strings(&script.names)?, strings(&script.arguments)?))?;
        let mut reply = to_reply(&result, 0, &mut 0, &|| supervisor.charge(1))?;
        if let (Reply::Error(error), true) = (&mut reply, is_raised) {
            let name = sha1(&script.source);
            let position = supervisor.position();
            error.text = format!("{} script: {name}, on @{position}.", error.text);
        }
        Ok(reply)
    });
    supervisor
        .abort
        .get()
        .cloned()
        .map_or_else(|| result.map_err(|it| cause(&it)), Err)
}

/// A command that only kvdb refuses aborts the script, which cannot expect that.
fn prepare(words: &[Bytes], declared: &BTreeSet<&Key>) -> Result<Command, String> {
    let name = || quote(words.first().map_or(&[][..], |it| it));
    let parsed = match look_up(words).map(|spec| (spec.name, spec.kind)) {
        Ok((_, Kind::Control(Control::Ping | Control::Echo))) => {
            echo(words.get(1..).unwrap_or_default()).map(Command::Constant)
        }
        Ok((_, Kind::Control(_) | Kind::Write(Data::Eval | Data::EvalSha))) => {
            return Err(format!("'{}' is unsupported in scripts", name()));
        }
        Ok((name, Kind::Read(data) | Kind::Write(data))) => {
            parse(name, data, words.get(1..).unwrap_or_default())
        }
        Err(error) => Err(error),
    };
    match parsed {
        Ok(command) if command.keys().iter().all(|it| declared.contains(it)) => Ok(command),
        Ok(_) => Err(format!("'{}' names a key that is not in KEYS", name())),
        Err(error) if error.is_native() => Ok(Command::Constant(Reply::Error(error))),
        Err(error) => Err(error.text),
    }
}
