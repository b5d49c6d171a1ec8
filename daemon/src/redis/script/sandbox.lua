-- Builds a script's environment, and returns the function that runs it.
--
-- The instruction hook cannot interrupt C. A C function is therefore exposed directly only if its time is linear
-- in the script's memory. The others are charged beforehand, or call back into Lua.

---@type fun(words: string[]): any
---@type fun(text: string, pattern: string, start: integer, limit: integer, mode: string): integer
---@type fun(steps: number), fun(cause: any), (fun(text: string): string), (fun(seed: integer?): number?)
---@type (fun(): string), string
local command, rehearse, charge, abort, sha1, random, position, version = ...

local MAX_INT = 2 ^ 31 - 1

---@type fun(value: any, at: integer, name: string, expected: string)
local function reject(value, at, name, expected)
  error(string.format("bad argument #%d to '%s' (%s expected, got %s)", at, name, expected, type(value)))
end

--- Converts an argument once, so that C cannot read it as another number than the one that was charged.
---@type fun(value: any, at: integer, name: string, default: integer?): integer
local function integer(value, at, name, default)
  local number = value == nil and default or tonumber(value)
  if not number or number ~= number then reject(value, at, name, "number") end
  return (math.modf(math.max(-MAX_INT, math.min(number, MAX_INT))))
end

---@type fun(value: any, at: integer, name: string): string
local function text(value, at, name)
  if type(value) ~= "string" and type(value) ~= "number" then reject(value, at, name, "string") end
  return value .. ""
end

---@type fun(list: any, name: string): integer
local function length(list, name)
  if type(list) ~= "table" then reject(list, 1, name, "table") end
  return #list
end

--- Redis may have what is missing here, so the script must not end half done.
---@type fun(library: table, name: any)
local function unsupported(_, name)
  abort("'" .. string.sub(tostring(name), 1, 32) .. "' is undefined or unsupported")
end

--- A script may test for such a function, and is aborted only if it calls it.
---@type fun(name: string): function
local function stub(name)
  return function() unsupported(nil, name) end
end

---@type fun(library: table, names: string): table
local function pick(library, names)
  local picked = {}
  for name in string.gmatch(names, "%S+") do picked[name] = library[name] end
  return setmetatable(picked, { __index = function(_, name) return library[name] and stub(name) end })
end

--- For a function that may scan the same long string in thousands of arguments.
---@type fun(...: any): ...
local function scanned(...)
  local bytes = 0
  for _, value in ipairs({ ... }) do bytes = bytes + (type(value) == "string" and #value or 0) end
  if bytes > 1024 then charge(bytes / 4) end
  return ...
end

local env = pick(_G, "_VERSION assert error getmetatable ipairs next pairs rawequal rawget rawset select "
  .. "setmetatable tonumber tostring type")
local strings, tables = pick(string, "byte len lower reverse sub upper"), pick(table, "getn maxn")
local maths = pick(math, "abs acos asin atan atan2 ceil cos cosh deg exp floor fmod frexp huge ldexp log log10 mod "
  .. "modf pi pow rad sin sinh sqrt tan tanh")
env._G, env.string, env.table, env.math = env, strings, tables, maths
getmetatable("").__index, getmetatable("").__metatable = strings, false

-- Lua takes a function's name in an error from the expression that calls it.
function strings.char(...) return string.char(scanned(...)) end
function strings.format(...) return string.format(scanned(...)) end
function maths.max(...) return math.max(scanned(...)) end
function maths.min(...) return math.min(scanned(...)) end

--- C's generator is shared by all scripts.
---@type fun(low: integer?, high: integer?): number
function maths.random(low, high)
  if not low then return random() end
  local last = high and 2 or 1
  low, high = high and integer(low, 1, "random") or 1, integer(high or low, last, "random")
  if low > high then error("bad argument #" .. last .. " to 'random' (interval is empty)") end
  return low + math.floor(random() * (high - low + 1))
end

---@type fun(seed: integer)
function maths.randomseed(seed)
  random(integer(seed, 1, "randomseed"))
end

--- The host decides when to collect.
---@type fun(option: string?): number|boolean
function env.collectgarbage(option)
  return option == "count" and collectgarbage("count") or option == "step" or 0
end

---@type fun(subject: string, count: integer): string
function strings.rep(subject, count)
  return string.rep(subject, subject == "" and 0 or count)
end

---@type fun(name: string, subject: string, pattern: string, start: integer?, plain: any): ...
local function search(name, subject, pattern, start, plain)
  subject, pattern, start = text(subject, 1, name), text(pattern, 2, name), integer(start, 3, name, 1)
  start = math.max(1, math.min(start < 0 and #subject + start + 1 or start, #subject + 1))
  rehearse(subject, pattern, start - 1, 1, plain and "Plain" or name == "find" and "Find" or "Match")
  return string[name](subject, pattern, start, plain)
end

---@type fun(subject: string, pattern: string, start: integer?, plain: any): ...
function strings.find(subject, pattern, start, plain)
  return search("find", subject, pattern, start, plain)
end

---@type fun(subject: string, pattern: string, start: integer?): ...
function strings.match(subject, pattern, start)
  return search("match", subject, pattern, start)
end

---@type fun(subject: string, pattern: string): function
function strings.gmatch(subject, pattern)
  rehearse(text(subject, 1, "gmatch"), text(pattern, 2, "gmatch"), 0, MAX_INT, "Unanchored")
  return string.gmatch(subject, pattern)
end

---@type fun(subject: string, pattern: string, with: string|table|function, limit: integer?): string, integer
function strings.gsub(subject, pattern, with, limit)
  limit = math.max(0, integer(limit, 4, "gsub", MAX_INT))
  local matches, replace = rehearse(text(subject, 1, "gsub"), text(pattern, 2, "gsub"), 0, limit, "Match"), with
  if type(with) == "function" then
    replace = function(...) return (with(...)) end
  elseif type(with) == "table" then
    replace = function(key) return with[key] end
  else
    charge(matches * #text(with, 3, "gsub") / 4)
  end
  return string.gsub(subject, pattern, replace, limit)
end

---@type fun(list: table, less: function?)
function tables.sort(list, less)
  table.sort(list, less and function(a, b) return (less(a, b)) end or function(a, b) return a < b end)
end

--- A table with a few entries can have a length of billions.
---@type fun(list: table, at: any, name: string): integer
local function shifted(list, at, name)
  at = integer(at, 2, name)
  charge(math.max(0, math.abs(length(list, name)) - at) / 4)
  return at
end

---@type fun(list: table, ...: any)
function tables.insert(list, ...)
  if select("#", ...) ~= 2 then return table.insert(list, ...) end
  table.insert(list, shifted(list, (...), "insert"), (select(2, ...)))
end

---@type fun(list: table, at: integer?): any
function tables.remove(list, at)
  return table.remove(list, at and shifted(list, at, "remove"))
end

---@type fun(list: table, separator: string?, first: integer?, last: integer?): string
function tables.concat(list, separator, first, last)
  first, last = integer(first, 3, "concat", 1), integer(last, 4, "concat", length(list, "concat"))
  charge(math.max(0, last - first) * 16)
  return table.concat(list, separator, first, last)
end

--- The count can overflow in C.
---@type fun(list: table, first: integer?, last: integer?): ...
function env.unpack(list, first, last)
  first, last = integer(first, 2, "unpack", 1), integer(last, 3, "unpack", length(list, "unpack"))
  if last - first >= 8000 or last == MAX_INT then error("too many results to unpack") end
  -- Each argument takes the stack space of a result.
  if first == 1 and last == #list then return unpack(list) end
  return unpack(list, first, last)
end

--- A script catches only its own errors. Those of the host are userdata.
---@type fun(ok: boolean, ...: any): boolean, ...
local function checked(ok, ...)
  if not ok then
    if type((...)) == "userdata" then abort((...)) elseif (...) == "not enough memory" then abort() end
    charge(0)
  end
  return ok, ...
end

---@type fun(value: any): string?
local function failure(value)
  local message = type(value) == "table" and rawget(value, "err")
  return type(message) == "string" and message or nil
end

--- Moves an error from this file to the script's line.
---@type fun(problem: any): any
local function located(problem)
  if type(problem) ~= "string" then return problem end
  return (string.gsub(problem, "^sandbox:%d+", position()))
end

---@type fun(ok: boolean, ...: any): boolean, ...
local function unwrapped(ok, ...)
  if ok then return ok, ... end
  return ok, failure((...)) or located((...))
end

---@type fun(...: any): boolean, ...
function env.pcall(...)
  return unwrapped(checked(pcall(...)))
end

---@type fun(...: string|number): any
local function try(...)
  local words = { ... }
  for at = 1, math.max(1, select("#", ...)) do
    if type(words[at]) == "number" then
      words[at] = string.format("%.17g", words[at])
    elseif type(words[at]) ~= "string" then
      return { err = "ERR Lua redis lib command arguments must be strings or integers" }
    end
  end
  return command(words)
end

local major, minor, patch = string.match(version, "(%d+)%.(%d+)%.(%d+)")

env.redis = {
  pcall = try,
  call = function(...)
    local reply = try(...)
    if failure(reply) then error(reply) end
    return reply
  end,
  error_reply = function(message)
    message = string.gsub(text(message, 1, "error_reply"), "^%-", "")
    return { err = string.find(message, " ", 1, true) and message or "ERR " .. message }
  end,
  status_reply = function(message) return { ok = text(message, 1, "status_reply") } end,
  sha1hex = function(value) return sha1(text(value, 1, "sha1hex")) end,
  replicate_commands = function() return true end,
  -- Values never appear in logs.
  log = function() end,
  LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
  REDIS_VERSION = version, REDIS_VERSION_NUM = major * 65536 + minor * 256 + patch,
  setresp = function(protocol) if tonumber(protocol) ~= 2 then abort("RESP3 is unsupported in scripts") end end,
  set_repl = stub("set_repl"), acl_check_cmd = stub("acl_check_cmd"),
  breakpoint = stub("breakpoint"), debug = stub("debug"),
}

local strict = {
  __index = unsupported,
  __newindex = function() error("Attempt to modify a readonly table", 2) end,
  __metatable = false,
}

--- Returns the reply, and whether it is an error that the script raised.
---@type fun(body: function, keys: string[], arguments: string[]): any, boolean?
return function(body, keys, arguments)
  env.KEYS, env.ARGV = keys, arguments
  setmetatable(env.redis, { __newindex = strict.__newindex, __metatable = false })
  -- Calling a handler makes the host note the position of the error.
  local ok, result = checked(xpcall(setfenv(body, setmetatable(env, strict)), function(problem) return problem end))
  if ok then return result end
  local message = type(result) == "table" and "unknown error" or tostring(located(result))
  return { err = failure(result) or "ERR " .. message }, true
end
