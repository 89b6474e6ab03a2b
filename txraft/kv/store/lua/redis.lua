-- The library `redis`, and the function that runs a script. See ../interpreter.py for the other side.
--
-- Values cross the border to Python as a flat list of *tokens*, in pieces. A string, a number, nil or false stands for
-- itself. `true` is followed by a kind, such as "map", and then by its value or by the number of its elements.
local core, host = ...
local error, rawget, select, tonumber, tostring, type = error, rawget, select, tonumber, tostring, type
local unpack, xpcall = unpack, xpcall
local find, format, sub = core.find, core.format, core.sub
local ask, charge, globals, made = core.ask, core.charge, core.globals, core.made

local PIECE = core.piece
local MAX_DEPTH = 100

local protocol

-- From Python

local piece, taken

local function new_piece(long_bytes, ...)
    core.allocated(long_bytes + 16 * PIECE)
    return {...}
end

local function take()
    if taken == PIECE then
        piece, taken = new_piece(ask(host.next_piece)), 0
    end
    taken = taken + 1
    return piece[taken]
end

local function take_value()
    local value = take()
    if value ~= true then return value end
    local kind, content, t = take(), take(), {}
    if kind == "double" then content = tonumber(content) end
    if kind == "array" then
        for i = 1, content do
            value = taken < PIECE and piece[taken + 1]
            if value and value ~= true then taken = taken + 1 else value = take_value() end
            t[i] = value
        end
        return t
    elseif kind == "map" or kind == "set" then
        for _ = 1, content do
            local key = take_value()
            t[key] = kind == "set" or take_value()
        end
        content = t
    end
    return {[kind] = content}
end

-- Return the value that Python has announced with `true`.
local function receive()
    taken = PIECE
    local value = take_value()
    piece = nil
    return value
end

-- To Python

local function send(tokens, count)
    for first = 1, count, PIECE do
        ask(host.take_piece, unpack(tokens, first, first + PIECE > count and count or first + PIECE - 1))
    end
end

local function field(t, name, kind)
    local value = rawget(t, name)
    return type(value) == kind and value
end

local result_bytes

-- Add a token after the place `at`. Return its place. Python copies a string each time.
local function put(tokens, at, token)
    if type(token) == "string" then
        result_bytes = result_bytes + #token
        if result_bytes > core.max_memory then core.stop("memory") end
        charge(#token / 16)
    end
    tokens[at + 1] = token
    return at + 1
end

local function put_kind(tokens, at, kind, content)
    tokens[at + 1], tokens[at + 2] = true, kind
    return put(tokens, at + 2, content)
end

local put_value

local function put_table(tokens, at, t, depth)
    if depth == MAX_DEPTH then error({err = "ERR reached lua stack limit"}) end
    local verbatim = field(t, "verbatim_string", "table")
    if field(t, "err", "string") then
        return put_kind(tokens, at, "err", rawget(t, "err"))
    elseif field(t, "ok", "string") then
        return put_kind(tokens, at, "ok", rawget(t, "ok"))
    elseif field(t, "double", "number") then
        return put_kind(tokens, at, "double", format("%.17g", rawget(t, "double")))
    elseif field(t, "big_number", "string") then
        return put_kind(tokens, at, "big_number", rawget(t, "big_number"))
    elseif verbatim and field(verbatim, "format", "string") and field(verbatim, "string", "string") then
        return put(tokens, put_kind(tokens, at, "verbatim", rawget(verbatim, "format")), rawget(verbatim, "string"))
    end
    local map = field(t, "map", "table")
    local keyed, head, count = map or field(t, "set", "table"), at + 3, 0
    at = put_kind(tokens, at, map and "map" or keyed and "set" or "array", 0)
    if keyed then
        for key, value in core.pairs(keyed) do
            at, count = put_value(tokens, at, key, depth + 1), count + 1
            if map then at = put_value(tokens, at, value, depth + 1) end
        end
    else
        local value = rawget(t, 1)
        while value ~= nil do
            at, count = put_value(tokens, at, value, depth + 1), count + 1
            value = rawget(t, count + 1)
        end
    end
    tokens[head] = count
    return at
end

function put_value(tokens, at, value, depth)
    local kind = type(value)
    if kind == "string" or kind == "number" then return put(tokens, at, value) end
    if kind == "table" then return put_table(tokens, at, value, depth) end
    if kind == "boolean" and protocol == 3 then return put_kind(tokens, at, "boolean", value and 1 or 0) end
    return put(tokens, at, value == true and 1 or false)
end

-- redis

local function error_table(text)
    local first, last = sub(text, 1, 1) == "-" and 2 or 1, #text
    while last >= first and find(text, "^[\r\n]", last) do last = last - 1 end
    text = sub(text, first, last)
    return {err = made(find(text, " ", 1, true) and text or "ERR " .. text)}
end

local function fail(text)
    error({err = "ERR " .. text})
end

-- Give a command to a function of Python, and return the reply.
local function request(f, ...)
    local arguments, count, bytes = {...}, select("#", ...), 0
    if count == 0 then return {err = "ERR Please specify at least one argument for this redis lib call"} end
    for i = 1, count do
        local argument = arguments[i]
        local kind = type(argument)
        if kind == "number" then
            argument = format("%.17g", argument)
            arguments[i] = argument
        elseif kind ~= "string" then
            return {err = "ERR Lua redis lib command arguments must be strings or integers"}
        end
        bytes = bytes + #argument
    end
    if bytes > core.max_memory then core.stop("memory") end
    -- Lua's stack may be too small for all arguments twice.
    if count > PIECE then send(arguments, count) count = 0 end
    local value, kind = ask(f, protocol, unpack(arguments, 1, count))
    if kind then return {[kind] = value} end
    if value == true then return receive() end
    if type(value) == "string" then core.allocated(#value) end
    return value
end

local redis = {
    LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
    REPL_NONE = 0, REPL_AOF = 1, REPL_SLAVE = 2, REPL_REPLICA = 2, REPL_ALL = 3,
    REDIS_VERSION = "7.0.0", REDIS_VERSION_NUM = 0x70000,
}
globals.redis = redis

local function checked(value)
    if type(value) == "table" and value.err then error(value) end
    return value
end

function redis.call(...) return checked(request(host.execute, ...)) end
function redis.pcall(...) return request(host.execute, ...) end
function redis.acl_check_cmd(...) return checked(request(host.permits, ...)) == 1 end

function redis.sha1hex(...)
    if select("#", ...) ~= 1 then fail("wrong number of arguments") end
    local kind = type((...))
    return made(ask(host.sha1hex, (kind == "string" or kind == "number") and tostring((...)) or ""))
end

local function reply_of(make)
    return function(...)
        if select("#", ...) == 1 and type((...)) == "string" then return make((...)) end
        return {err = "ERR wrong number or type of arguments"}
    end
end

redis.error_reply, redis.status_reply = reply_of(error_table), reply_of(function(text) return {ok = text} end)

function redis.log(...)
    if select("#", ...) < 2 then fail("redis.log() requires two arguments or more.") end
    local level = tonumber((...))
    if not level then fail("First argument must be a number (log level).") end
    if level <= -1 or level >= 4 then fail("Invalid debug level.") end
end

function redis.setresp(...)
    if select("#", ...) ~= 1 then fail("redis.setresp() requires one argument.") end
    local version = tonumber((...))
    if version ~= 2 and version ~= 3 then fail("RESP version must be 2 or 3.") end
    protocol = version
end

function redis.replicate_commands() return true end
function redis.set_repl() end
function redis.breakpoint() return false end
function redis.debug() end

-- Running

local failed_line

local function handle(err)
    err, failed_line = core.located(err)
    return err
end

local function error_text(err, sha)
    local kind, text = type(err), "ERR unknown error"
    if kind == "table" then
        err = rawget(err, "err")
        if type(err) == "string" or type(err) == "number" then text = err end
    else
        text = "ERR " .. ((kind == "function" or kind == "userdata") and kind or tostring(err))
    end
    return text .. " script: " .. sha .. (failed_line and ", on @user_script:" .. failed_line .. "." or ".")
end

local chunks = {}

local function execute(sha)
    local tokens, count = {}, 0
    local given = receive()
    rawset(globals, "KEYS", given[1])
    rawset(globals, "ARGV", given[2])
    protocol, failed_line = 2, nil
    core.seed(0)
    local is_ok, err = xpcall(function()
        local value = chunks[sha]()
        result_bytes = 0
        count = put_value(tokens, 0, value, 0)
    end, handle)
    if not is_ok then
        result_bytes = 0
        count = put_kind(tokens, 0, "err", error_text(core.after_error(err), sha))
    end
    send(tokens, count)
end

-- Compile a script unless this state has done so, and execute it if asked to. Return the work that is left, and the
-- error of the compiler. Raise the reason if the script is stopped.
return function(work, max_s, sha, must_execute)
    core.begin(work, max_s)
    local problem
    if not chunks[sha] then chunks[sha], problem = core.compile(ask(host.get_source), "@user_script") end
    if must_execute and not problem then execute(sha) end
    return core.finish(), problem
end
