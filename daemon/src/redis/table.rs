//! The supported commands.

use bytes::Bytes;

use super::errors;
use super::reply::Error;

/// Commands on named keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Data {
    Get,
    MGet,
    Exists,
    Type,
    StrLen,
    Ttl,
    PTtl,
    ExpireTime,
    PExpireTime,
    Set,
    SetEx,
    PSetEx,
    SetNx,
    MSet,
    MSetNx,
    GetSet,
    GetDel,
    GetEx,
    Del,
    Incr,
    Decr,
    IncrBy,
    DecrBy,
    Expire,
    PExpire,
    ExpireAt,
    PExpireAt,
    Persist,
    GetRange,
    Rename,
    RenameNx,
    Time,
    Eval,
    EvalSha,
    HGet,
    HMGet,
    HGetAll,
    HExists,
    HLen,
    HKeys,
    HVals,
    HSet,
    HMSet,
    HSetNx,
    HDel,
    HIncrBy,
}

/// Commands on a connection or a whole database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Control {
    Hello,
    Auth,
    Ping,
    Echo,
    Quit,
    Select,
    Client,
    Command,
    Info,
    Multi,
    Exec,
    Discard,
    Watch,
    Unwatch,
    Script,
    Config,
    Reset,
    Scan,
    Keys,
    DbSize,
    FlushDb,
    Subscribe,
    PSubscribe,
    Unsubscribe,
    PUnsubscribe,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Read(Data),
    Write(Data),
    Control(Control),
}

#[derive(Debug)]
pub(super) struct Spec {
    pub(super) name: &'static str,
    /// The label in metrics.
    pub(super) route: &'static str,
    /// The number of words with the name; if negative, their minimum.
    pub(super) arity: isize,
    pub(super) kind: Kind,
}

macro_rules! commands {
    ($($kind:ident($group:ident) { $($name:literal $arity:literal $variant:ident),+ })+) => {
        &[$($(Spec { name: $name, route: concat!("redis_", $name), arity: $arity, kind: Kind::$kind($group::$variant) },)+)+]
    };
}

pub(super) const COMMANDS: &[Spec] = commands! {
    Read(Data) {
        "get" 2 Get, "mget" -2 MGet, "exists" -2 Exists, "type" 2 Type, "strlen" 2 StrLen,
        "ttl" 2 Ttl, "pttl" 2 PTtl, "expiretime" 2 ExpireTime, "pexpiretime" 2 PExpireTime,
        "getrange" 4 GetRange, "time" 1 Time, "hget" 3 HGet, "hmget" -3 HMGet, "hgetall" 2 HGetAll,
        "hexists" 3 HExists, "hlen" 2 HLen, "hkeys" 2 HKeys, "hvals" 2 HVals
    }
    Write(Data) {
        "set" -3 Set, "setex" 4 SetEx, "psetex" 4 PSetEx, "setnx" 3 SetNx, "mset" -3 MSet, "msetnx" -3 MSetNx,
        "getset" 3 GetSet, "getdel" 2 GetDel, "getex" -2 GetEx, "del" -2 Del, "unlink" -2 Del,
        "incr" 2 Incr, "decr" 2 Decr, "incrby" 3 IncrBy, "decrby" 3 DecrBy,
        "expire" -3 Expire, "pexpire" -3 PExpire, "expireat" -3 ExpireAt, "pexpireat" -3 PExpireAt, "persist" 2 Persist,
        "rename" 3 Rename, "renamenx" 3 RenameNx, "eval" -3 Eval, "evalsha" -3 EvalSha,
        "hset" -4 HSet, "hmset" -4 HMSet, "hsetnx" 4 HSetNx, "hdel" -3 HDel, "hincrby" 4 HIncrBy
    }
    Control(Control) {
        "hello" -1 Hello, "auth" -2 Auth, "ping" -1 Ping, "echo" 2 Echo, "quit" -1 Quit, "select" 2 Select,
        "client" -2 Client, "command" -1 Command, "info" -1 Info, "multi" 1 Multi, "exec" 1 Exec, "discard" 1 Discard,
        "watch" -2 Watch, "unwatch" 1 Unwatch, "script" -2 Script, "config" -2 Config, "reset" 1 Reset,
        "scan" -2 Scan, "keys" 2 Keys, "dbsize" 1 DbSize, "flushdb" -1 FlushDb,
        "subscribe" -2 Subscribe, "psubscribe" -2 PSubscribe, "unsubscribe" -1 Unsubscribe, "punsubscribe" -1 PUnsubscribe
    }
};

/// Finds a request's command and checks the number of its arguments.
pub(super) fn look_up(request: &[Bytes]) -> Result<&'static Spec, Error> {
    let name = request.first().map_or(&[][..], |name| name);
    let spec = COMMANDS
        .iter()
        .find(|spec| name.eq_ignore_ascii_case(spec.name.as_bytes()));
    let spec = spec.ok_or_else(|| errors::unsupported(&[name]))?;
    let words = spec.arity.unsigned_abs();
    if request.len() == words || (spec.arity < 0 && request.len() > words) {
        return Ok(spec);
    }
    Err(errors::arity(spec.name))
}
