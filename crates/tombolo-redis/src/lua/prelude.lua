-- Builds the global environment of scripts, with the functions and tables that Redis gives them.
--
-- `engine.rs` runs this file once for each Lua state, and passes its Rust functions in `host`. It gets
-- back the environment, and the functions that run a script, call a function and load a library.
-- Many scripts run in the same environment, one after the other, so it is read-only. Library
-- functions that could run for long without a check of the time limit are replaced.
local host = ...

-- Scripts see replacements of these functions.
local concat, select, type, tostring = table.concat, select, type, tostring
local error, pcall_raw, xpcall_raw, resume_raw = error, pcall, xpcall, coroutine.resume
local setfenv, set_raw, set_meta, collect = setfenv, rawset, setmetatable, collectgarbage

-- Tables that scripts can only read, each with the table that has its content.
local protected = set_meta({}, { __mode = 'k' })

local modified = 'Attempt to modify a readonly table'

-- Guards the functions that write to a table without consulting its metatable, such as `rawset`.
local function check_writable(of)
  if protected[of] then
    error({ err = 'ERR ' .. modified })
  end
end

-- Converts an error to the form that a script sees. Rust functions raise userdata, not strings.
local function plain(failure)
  if type(failure) ~= 'userdata' then
    return failure
  end
  local text, is_reply = host.text(failure)
  return is_reply and { err = text } or text
end

-- Returns the text of an error reply, or nil for any other error.
local function reply_text(failure)
  return type(failure) == 'table' and type(failure.err) == 'string' and failure.err
end

-- Passes on the results of a protected call. A script whose time is over must not catch the error
-- that ends it.
local function pass(succeeded, ...)
  if succeeded then
    return true, ...
  end
  host.caught((...))
  local failure = plain((...))
  return false, reply_text(failure) or failure
end

function pcall(...)
  return pass(pcall_raw(...))
end

function xpcall(run, handle)
  return pass(xpcall_raw(run, function(failure)
    -- Skip the handler of a stopped script: it would run inside the hook, without any limit.
    if host.is_stopped() then
      return failure
    end
    return handle(plain(failure))
  end))
end

function coroutine.resume(...)
  return pass(resume_raw(...))
end

-- The `gmatch` in Rust finds only one match. This turns it into an iterator.
local next_match = string.gmatch

function string.gmatch(text, pattern)
  local offset = 0
  local function advance(next_offset, ...)
    offset = next_offset
    return ...
  end
  return function()
    return advance(next_match(text, pattern, offset))
  end
end

string.gfind = string.gmatch

-- The time limit is checked only while Lua code runs. These C functions could run for minutes.
local sort, rep, foreach = table.sort, string.rep, table.foreach

-- Wraps a function that may be written in C, so that each call runs Lua code and checks the limits.
local function watched(visit)
  return type(visit) == 'function' and function(one, other)
    return (visit(one, other))
  end or visit
end

function table.foreach(list, visit)
  return foreach(list, watched(visit))
end

local function is_less(one, other)
  return one < other
end

function table.sort(list, order)
  return sort(list, watched(order) or is_less)
end

function string.rep(text, count)
  return text == '' and '' or rep(text, count)
end

-- Lua's library does not validate ranges of indices. It computes their length in a C `int`, whose
-- overflow crashes the process in `unpack`, and it walks them without checking the time. The length
-- of a table is no upper bound: about thirty well-chosen keys make `#t` a billion.
local unpack_raw, insert, remove, tonumber = unpack, table.insert, table.remove, tonumber

local function check_range(first, last, problem)
  first, last = tonumber(first), tonumber(last)
  -- Lua's library itself refuses arguments that are not numbers. NaN fails the comparisons below.
  if first and last then
    if not (last - first < 2^24 and first^2 < 2^62 and last^2 < 2^62) then
      error(problem, 3)
    elseif last - first > 64 then
      host.spend(last - first)
    end
  end
end

local function length(list)
  return type(list) == 'table' and #list or nil
end

-- Passes on only the arguments that were given, because they count against the limit of results.
function unpack(list, ...)
  local first, last = ...
  check_range(first or 1, last or length(list), 'too many results to unpack')
  return unpack_raw(list, ...)
end

local get_meta, get_raw, truncate = getmetatable, rawget, math.modf

-- Moving one element can rehash the entire table, so Lua's library is only allowed to move a few.
-- Longer moves are done by this function, in which the time limit is checked. Each index from
-- `first` to `last` gets the element at index + `step`.
local function move(list, first, last, step)
  check_range(math.min(first, last), math.max(first, last), 'too many elements to move')
  if get_meta(list) == nil then
    for at = first, last, step do
      list[at] = list[at + step]
    end
  else
    for at = first, last, step do
      set_raw(list, at, get_raw(list, at + step))
    end
  end
end

-- Returns `position` as an integer if it is so far from the list's end that `move` is needed.
local function distant_position(list, position)
  position = type(list) == 'table' and tonumber(position)
  return position and not (#list - position <= 64 and position < 2^31) and (truncate(position))
end

function table.insert(list, ...)
  check_writable(list)
  local position = select('#', ...) == 2 and distant_position(list, (...))
  if not position then
    return insert(list, ...)
  end
  move(list, #list + 1, position + 1, -1)
  set_raw(list, position, (select(2, ...)))
end

function table.remove(list, at)
  local position = distant_position(list, at)
  if not position then
    return remove(list, at)
  elseif position >= 1 and position <= #list then
    local last, removed = #list, get_raw(list, position)
    move(list, position, last - 1, 1)
    set_raw(list, last, nil)
    return removed
  end
end

local foreachi = table.foreachi

function table.foreachi(list, visit)
  check_range(1, length(list), 'too many elements to visit')
  return foreachi(list, watched(visit))
end

-- A thread's scripts share the garbage collector, so none may tune it or see others' garbage.
local tunings = { stop = 0, restart = 0, setpause = 200, setstepmul = 200 }

function collectgarbage(option)
  if option == 'count' then
    return host.kibibytes()
  elseif tunings[option] then
    return tunings[option]
  elseif option ~= nil and option ~= 'collect' and option ~= 'step' then
    error("bad argument #1 to 'collectgarbage' (invalid option)", 2)
  end
  host.spend(2^14)
  collect()
  return option == 'step' or 0
end

function gcinfo()
  return math.floor(host.kibibytes())
end

local function has_one_text(...)
  return select('#', ...) == 1 and type((...)) == 'string'
end

local wrong_arguments = 'ERR wrong number or type of arguments'

redis = {
  call = host.call, pcall = host.pcall, acl_check_cmd = host.acl_check_cmd,
  LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
  REPL_NONE = 0, REPL_AOF = 1, REPL_SLAVE = 2, REPL_REPLICA = 2, REPL_ALL = 3,
  REDIS_VERSION = host.version, REDIS_VERSION_NUM = host.version_number,
}

function redis.error_reply(...)
  if not has_one_text(...) then
    return { err = wrong_arguments }
  end
  local text = (...):gsub('^%-', '')
  return { err = text:find(' ', 1, true) and text or 'ERR ' .. text }
end

function redis.status_reply(...)
  return has_one_text(...) and { ok = (...) } or { err = wrong_arguments }
end

function redis.sha1hex(...)
  if select('#', ...) ~= 1 then
    error({ err = 'ERR wrong number of arguments' })
  end
  return host.sha1hex((...))
end

function redis.log(level, ...)
  if select('#', ...) == 0 then
    error({ err = 'ERR redis.log() requires two arguments or more.' })
  end
  level = tonumber(level)
  if not level then
    error({ err = 'ERR First argument must be a number (log level).' })
  elseif not (level > -1 and level < 4) then
    error({ err = 'ERR Invalid log level.' })
  end
  -- As in Redis, arguments that are neither strings nor numbers are left out.
  local given, words = { ... }, {}
  for at = 1, select('#', ...) do
    local kind = type(given[at])
    words[#words + 1] = (kind == 'string' or kind == 'number') and given[at] or nil
  end
  host.log((truncate(level)), concat(words, ' '))
end

function redis.setresp(version)
  if version ~= 2 and version ~= 3 then
    error({ err = 'ERR RESP version must be 2 or 3.' })
  end
  host.set_protocol(version)
end

-- In Redis this chooses how a script is replicated. Tombolo always replicates the effects.
function redis.replicate_commands()
  return true
end

function redis.set_repl(flags)
  if type(flags) ~= 'number' or flags < 0 or flags > 3 then
    error({ err = 'ERR Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.' })
  end
end

-- There is no debugger.
function redis.breakpoint()
  return false
end

function redis.debug() end

os = { clock = host.clock }

local function refuse()
  error(modified, 2)
end

-- Returns a view of a table that cannot be changed, and the metatable that makes it one.
local function readonly(content)
  local view = {}
  protected[view] = content
  local meta = { __index = content, __newindex = refuse, __metatable = protected.meta or false }
  return set_meta(view, meta), meta
end

-- `getmetatable` returns this empty table for a read-only view, instead of the real metatable.
protected.meta = readonly({})

function setmetatable(of, meta)
  check_writable(of)
  return set_meta(of, meta)
end

local next = next

function pairs(of)
  if type(of) ~= 'table' then
    error("bad argument #1 to 'pairs' (table expected, got " .. type(of) .. ')', 2)
  end
  -- Never return the content of a read-only view, because the script could then change it.
  local content = protected[of]
  return content and function(_, key)
    return next(content, key)
  end or next, of, nil
end

function rawset(of, name, value)
  check_writable(of)
  return set_raw(of, name, value)
end

if host.restrict then
  host.restrict()
end

host.redis = redis
local globals = _G
local environment = readonly(globals)

function loadstring(text, name)
  local compiled, failure = host.compile(text, name or text)
  return compiled and setfenv(compiled, environment), failure
end

function load(read, name)
  local parts = {}
  for part in read do
    if part == '' then
      break
    end
    parts[#parts + 1] = part
  end
  return globals.loadstring(concat(parts), name or '=(load)')
end

for _, name in ipairs({ 'dofile', 'getfenv', 'loadfile', 'module', 'newproxy', 'package', 'print', 'require', 'setfenv' }) do
  globals[name] = nil
end
for name, value in pairs(globals) do
  if type(value) == 'table' then
    globals[name] = readonly(value)
  end
end
globals._G = environment
-- Valkey's name for the same table.
globals.server = globals.redis
getmetatable('').__metatable = protected.meta

-- As in Redis, using an undeclared global variable is an error, which catches a forgotten `local`.
local strict = {
  __index = function(_, name)
    error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
  end,
}
set_meta(globals, strict)

local function describe(failure)
  failure = plain(failure)
  local text = type(failure) == 'table' and 'unknown error' or tostring(failure)
  return { reply_text(failure) or 'ERR ' .. text, host.line() }
end

-- `engine.rs` has already made `environment` the script's global table.
local function run(script, keys, arguments)
  globals.KEYS, globals.ARGV = keys, arguments
  return xpcall_raw(script, describe)
end

-- Libraries of functions. A library registers its functions while it is loaded, and can do nothing
-- else then.

-- The functions of the library that is being loaded: in their order, and by their names.
local registered

local function check(is_right, text)
  if not is_right then
    error({ err = 'ERR ' .. text })
  end
end

local types_of_arguments = {
  function_name = 'string', description = 'string', callback = 'function', flags = 'table',
}

-- Checks the arguments of `redis.register_function` that come as a table.
local function named(arguments)
  local single = 'calling redis.register_function with a single argument is only applicable to Lua '
    .. 'table (representing named arguments).'
  check(type(arguments) == 'table', single)
  local found = {}
  for name, value in pairs(arguments) do
    name = type(name) == 'string' and name:lower()
    local wanted = types_of_arguments[name]
    check(wanted, 'unknown argument given to redis.register_function')
    local text = name .. ' argument given to redis.register_function must be a ' .. wanted
    if wanted == 'table' then
      text = 'flags argument to redis.register_function must be a table representing function flags'
    end
    check(type(value) == wanted, text)
    found[name] = value
  end
  check(found.function_name, 'redis.register_function must get a function name argument')
  check(found.callback, 'redis.register_function must get a callback argument')
  return found
end

local function register_function(...)
  check(registered, 'redis.register_function can only be called on FUNCTION LOAD command')
  local count = select('#', ...)
  check(count == 1 or count == 2, 'wrong number of arguments to redis.register_function')
  local name, callback = ...
  local new = count == 1 and named(name) or { function_name = name, callback = callback }
  check(type(new.function_name) == 'string', 'first argument to redis.register_function must be a string')
  check(type(new.callback) == 'function', 'second argument to redis.register_function must be a function')
  check(new.function_name:find('^[%w_]+$'), host.wrong_name)
  local key = new.function_name:lower()
  check(not registered[key], 'Function already exists in the library')
  registered[#registered + 1] = new
  registered[key] = new
end

local for_libraries = { register_function = register_function }
for _, name in ipairs({ 'log', 'LOG_DEBUG', 'LOG_VERBOSE', 'LOG_NOTICE', 'LOG_WARNING', 'REDIS_VERSION', 'REDIS_VERSION_NUM' }) do
  for_libraries[name] = host.redis[name]
end
for_libraries = readonly(set_meta(for_libraries, strict))
local while_loading = set_meta({ redis = for_libraries, server = for_libraries }, strict)

-- Returns true and the functions of a library, or false and its failure.
local function load_library(library)
  local view, meta = readonly(while_loading)
  registered = {}
  local succeeded, failure = xpcall_raw(setfenv(library, view), describe)
  local functions = registered
  registered = nil
  -- Once loaded, the functions get the full environment of scripts.
  meta.__index = environment
  return succeeded, succeeded and functions or failure
end

-- The functions of each library that was called, for as long as the server keeps its code.
local loaded = set_meta({}, { __mode = 'k' })

local function run_function(library, name, keys, arguments, stays)
  local functions = loaded[library]
  if not functions then
    local succeeded, result = load_library(library)
    if not succeeded then
      return false, result
    end
    functions = result
  end
  globals.KEYS, globals.ARGV = nil, nil
  -- Uncache the library for now: a call that is stopped may leave its variables half changed.
  loaded[library] = nil
  local succeeded, result = xpcall_raw(function()
    return functions[name:lower()].callback(keys, arguments)
  end, describe)
  loaded[library] = stays and succeeded and functions or nil
  return succeeded, result
end

return environment, run, run_function, load_library
