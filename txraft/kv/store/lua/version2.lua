-- The sandbox of version 2. Never edit it: its line numbers, instructions and allocations decide what old entries do.
local max_instructions, max_memory, max_depth = ...
local STEP = 1000
local assert, error, getmetatable, ipairs, loadstring, pcall, rawget, select, setfenv, setmetatable, tonumber, tostring
    = assert, error, getmetatable, ipairs, loadstring, pcall, rawget, select, setfenv, setmetatable, tonumber, tostring
local next, type, unpack, xpcall = next, type, unpack, xpcall
local sethook, getinfo, memory_kb = debug.sethook, debug.getinfo, collectgarbage
local concat, insert, remove, sort, maxn = table.concat, table.insert, table.remove, table.sort, table.maxn
local find, format, gmatch, gsub, match = string.find, string.format, string.gmatch, string.gsub, string.match
local byte, char, rep, sub = string.byte, string.char, string.rep, string.sub
local ceil, floor, max = math.ceil, math.floor, math.max
collectgarbage("stop")

-- Limits

local spent, initial_kb = 0, 0
local environment, globals

local why = "stopped"

local function stop(err)
    if err == "not enough memory" then why = err end
    sethook(stop, "", 1)
    error(why, 0)
end

-- Count work that a C function does, which the hook doesn't see.
local function charge(work)
    spent = spent + work
    -- This is true for NaN, too.
    if not (spent <= max_instructions) then stop() end
end

-- Return how many bytes the script may still allocate. What was there before it isn't the same in all versions of lupa.
local function free_bytes()
    local free = max_memory - (memory_kb("count") - initial_kb) * 1024
    if free < 0 then stop() end
    return free
end

local function hook()
    charge(STEP)
    free_bytes()
end

-- Errors

local function text_of(err)
    if type(err) == "table" then err = rawget(err, "err") end
    local kind = type(err)
    return (kind == "string" or kind == "number") and tostring(err) or nil
end

local function after_pcall(is_ok, err, ...)
    if is_ok then return true, err, ... end
    if err == "not enough memory" then stop(err) end
    return false, type(err) == "table" and text_of(err) or err, ...
end

local function safe_pcall(f, ...)
    return after_pcall(pcall(f, ...))
end

-- In a handler of Lua's xpcall, the hook isn't called.
local function safe_xpcall(f, handler)
    local results = {pcall(f)}
    if results[1] then return unpack(results, 1, maxn(results)) end
    if results[2] == "not enough memory" then stop(results[2]) end
    return false, handler(results[2])
end

-- Functions that need a check, or work that the hook doesn't see

local function check_keys(t)
    for key in next, t do
        local kind = type(key)
        if kind == "table" or kind == "function" or kind == "userdata" then
            error("a table with a " .. kind .. " as a key can't be iterated, as its order differs between servers", 3)
        end
    end
end

local function safe_pairs(t)
    if t == environment then t = globals end
    check_keys(t)
    return next, t, nil
end

local function safe_next(t, key)
    if key == nil then check_keys(t) end
    return next(t, key)
end

local function safe_tostring(...)
    local value = ...
    local kind = type(value)
    if kind ~= "table" and kind ~= "function" and kind ~= "userdata" then return tostring(...) end
    local meta = getmetatable(value)
    if type(meta) == "table" and rawget(meta, "__tostring") then return tostring(value) end
    return kind .. ": 0x0"
end

local function safe_loadstring(text, name)
    if type(text) == "string" and sub(text, 1, 1) == "\27" then return nil, "compiled scripts aren't supported" end
    local chunk, err = loadstring(text, name)
    return chunk and setfenv(chunk, environment), err
end

-- Matching can take as many steps as the length to the power of the repetitions.
local function check_pattern(text, pattern)
    if type(pattern) ~= "string" or type(text) ~= "string" then return end
    if #pattern > 1000 then error("pattern too long", 3) end
    local plain = gsub(gsub(pattern, "%%.", "x"), "%[%^?%]?[^%]]*%]", "x")
    local _, count = gsub(plain, "[^()][*+?-]", "")
    if count > 1 and (#text) ^ count > 1e10 then error("pattern too complex for a string of this length", 3) end
    charge((#pattern) ^ 2 / 10 + #text / 10)
end

local function checked(f)
    return function(text, pattern, ...)
        check_pattern(text, pattern)
        return f(text, pattern, ...)
    end
end

string.gsub, string.match, string.gmatch = checked(gsub), checked(match), checked(gmatch)
string.gfind, string.dump = string.gmatch, nil
function string.find(text, pattern, start, is_plain)
    if not is_plain then
        check_pattern(text, pattern)
    elseif type(text) == "string" and type(pattern) == "string" then
        charge(#text * #pattern / 1000)
    end
    return find(text, pattern, start, is_plain)
end
function string.rep(text, count)
    if text == "" then return "" end
    if type(text) == "string" and tonumber(count) then charge(max(#text * tonumber(count) / 10, 0)) end
    return rep(text, count)
end
for _, name in ipairs({"lower", "reverse", "sub", "upper"}) do
    local f = string[name]
    string[name] = function(text, ...)
        if type(text) == "string" then charge(#text / 10) end
        return f(text, ...)
    end
end
-- Lua moves all elements from this position on.
local function charge_moves(t, position)
    if type(t) == "table" and tonumber(position) then charge(math.abs(#t - tonumber(position))) end
end
function table.insert(t, ...)
    if select("#", ...) == 2 then charge_moves(t, (...)) end
    return insert(t, ...)
end
function table.remove(t, ...)
    if select("#", ...) > 0 then charge_moves(t, (...)) end
    return remove(t, ...)
end
function table.sort(t, compare)
    if type(t) == "table" then charge(#t * 10) end
    return sort(t, compare)
end
table.foreach, table.foreachi = nil, nil

-- math.random: Redis's own generator, which begins at the same place for each script

local high, low = 0, 0x330E

function math.randomseed(seed)
    seed = floor(seed) % 2^32
    high, low = floor(seed / 256), seed % 256 * 65536 + 0x330E
end

function math.random(...)
    local sum = low * 0xECE66D + 0xB
    high = (high * 0xECE66D + low * 0x5DE + floor(sum / 2^24)) % 2^24
    low = sum % 2^24
    local r = floor((high * 2^24 + low) / 2^17) % (2^31 - 1) / (2^31 - 1)
    local count, first, last = select("#", ...), ...
    if count == 0 then return r end
    if count == 1 then first, last = 1, first end
    if count > 2 then error("wrong number of arguments", 2) end
    if first > last then error("bad argument #" .. count .. " to 'random' (interval is empty)", 2) end
    return floor(r * (last - first + 1)) + first
end


local cjson = {null = newproxy()}
local ESCAPES = {
    ['"'] = '\\"', ["\\"] = "\\\\", ["/"] = "\\/", ["\b"] = "\\b", ["\f"] = "\\f", ["\n"] = "\\n", ["\r"] = "\\r",
    ["\t"] = "\\t",
}

local function json_string(text)
    return '"' .. gsub(text, '[%c"\\/\127]', function(char)
        return ESCAPES[char] or format("\\u%04x", byte(char))
    end) .. '"'
end

-- Return the length of an array, or nil if `t` is an object.
local function json_length(t)
    local count, last = 0, 0
    for key in next, t do
        if type(key) ~= "number" or key < 1 or key ~= floor(key) then return nil end
        count, last = count + 1, max(last, key)
    end
    if last > count * 2 and last > 10 then error("Cannot serialise table: excessively sparse array", 0) end
    return count > 0 and last or nil
end

local function json_encode(value, out, depth)
    local kind = type(value)
    if kind == "string" then
        out[#out + 1] = json_string(value)
    elseif kind == "number" then
        if value ~= value or value == 1 / 0 or value == -1 / 0 then
            error("Cannot serialise number: must not be NaN or Inf", 0)
        end
        out[#out + 1] = format("%.14g", value)
    elseif kind == "boolean" then
        out[#out + 1] = value and "true" or "false"
    elseif value == nil or value == cjson.null then
        out[#out + 1] = "null"
    elseif kind ~= "table" then
        error("Cannot serialise " .. kind .. ": type not supported", 0)
    elseif depth == 100 then
        error("Cannot serialise, excessive depth (101)", 0)
    else
        local length = json_length(value)
        out[#out + 1] = length and "[" or "{"
        if length then
            for i = 1, length do
                if i > 1 then out[#out + 1] = "," end
                json_encode(rawget(value, i), out, depth + 1)
            end
        else
            local comma = ""
            for key, item in next, value do
                local kind = type(key)
                if kind ~= "string" and kind ~= "number" then
                    error("Cannot serialise table: table key must be a number or string", 0)
                end
                out[#out + 1] = comma .. (kind == "string" and json_string(key) or format('"%.14g"', key)) .. ":"
                json_encode(item, out, depth + 1)
                comma = ","
            end
        end
        out[#out + 1] = length and "]" or "}"
    end
end

local function json_expected(what, text, at)
    local found = at > #text and "T_END" or "invalid token"
    error("Expected " .. what .. " but found " .. found .. " at character " .. at, 0)
end

local function json_space(text, at)
    return match(text, "^[ \t\r\n]*()", at)
end

local function utf8(code)
    if code < 0x80 then return char(code) end
    if code < 0x800 then return char(0xC0 + floor(code / 64), 0x80 + code % 64) end
    if code < 0x10000 then return char(0xE0 + floor(code / 4096), 0x80 + floor(code / 64) % 64, 0x80 + code % 64) end
    return char(0xF0 + floor(code / 262144), 0x80 + floor(code / 4096) % 64, 0x80 + floor(code / 64) % 64,
        0x80 + code % 64)
end

local UNESCAPED = {b = "\b", f = "\f", n = "\n", r = "\r", t = "\t", ['"'] = '"', ["\\"] = "\\", ["/"] = "/"}

-- Return the string that begins after the quote before `at`, and where it ends.
local function json_text(text, at)
    local parts = {}
    while true do
        local stop = find(text, '["\\%c]', at)
        if not stop then json_expected("the end of a string", text, #text + 1) end
        parts[#parts + 1] = sub(text, at, stop - 1)
        local found = sub(text, stop, stop)
        if found == '"' then return concat(parts), stop + 1 end
        local escape = found == "\\" and sub(text, stop + 1, stop + 1)
        at = stop + 2
        if escape == "u" then
            local code = tonumber(match(text, "^%x%x%x%x", at) or "", 16)
            if not code then json_expected("four digits", text, at) end
            at = at + 4
            local low = tonumber(match(text, "^\\u([dD][c-fC-F]%x%x)", at) or "", 16)
            if low and code >= 0xD800 and code < 0xDC00 then
                code, at = 0x10000 + (code - 0xD800) * 1024 + low - 0xDC00, at + 6
            end
            parts[#parts + 1] = utf8(code)
        elseif UNESCAPED[escape] then
            parts[#parts + 1] = UNESCAPED[escape]
        else
            json_expected("a character of a string", text, stop)
        end
    end
end

local JSON_WORDS = {["true"] = true, ["false"] = false, null = cjson.null}

local function json_decode(text, at, depth)
    if depth > 100 then error("Found too many nested data structures (101)", 0) end
    at = json_space(text, at)
    local first = sub(text, at, at)
    if first == '"' then return json_text(text, at + 1) end
    if first == "[" or first == "{" then
        local result, close, count = {}, first == "[" and "]" or "}", 0
        at = json_space(text, at + 1)
        if sub(text, at, at) == close then return result, at + 1 end
        while true do
            count = count + 1
            local key = count
            if first == "{" then
                at = json_space(text, at)
                if sub(text, at, at) ~= '"' then json_expected("object key string", text, at) end
                key, at = json_text(text, at + 1)
                at = json_space(text, at)
                if sub(text, at, at) ~= ":" then json_expected("colon", text, at) end
                at = at + 1
            end
            result[key], at = json_decode(text, at, depth + 1)
            at = json_space(text, at)
            local mark = sub(text, at, at)
            at = at + 1
            if mark == close then return result, at end
            if mark ~= "," then
                json_expected(first == "[" and "comma or array end" or "comma or object end", text, at - 1)
            end
        end
    end
    local word = match(text, "^%a+", at)
    if word and JSON_WORDS[word] ~= nil then return JSON_WORDS[word], at + #word end
    local digits = match(text, "^-?%d[%d.eE+-]*", at)
    if not digits or not tonumber(digits) then json_expected("value", text, at) end
    return tonumber(digits), at + #digits
end

function cjson.encode(...)
    if select("#", ...) ~= 1 then error("bad argument #1 to 'encode' (expected 1 argument)", 2) end
    local out = {}
    local is_ok, err = safe_pcall(json_encode, (...), out, 0)
    if not is_ok then error(err, 2) end
    return concat(out)
end

function cjson.decode(text)
    if type(text) ~= "string" and type(text) ~= "number" then
        error("bad argument #1 to 'decode' (string expected, got " .. type(text) .. ")", 2)
    end
    text = tostring(text)
    local is_ok, value, at = safe_pcall(json_decode, text, 1, 1)
    if is_ok and json_space(text, at) <= #text then
        is_ok, value = safe_pcall(json_expected, "the end", text, json_space(text, at))
    end
    if not is_ok then error(value, 2) end
    return value
end

-- redis

local function parse(text, at)
    local stop = find(text, "\r\n", at, true)
    local kind, rest = sub(text, at, at), sub(text, at + 1, stop - 1)
    at = stop + 2
    if kind == ":" then return tonumber(rest), at end
    if kind == "+" then return {ok = rest}, at end
    if kind == "-" then return {err = rest}, at end
    if rest == "-1" then return false, at end
    local size = tonumber(rest)
    if kind == "$" then return sub(text, at, at + size - 1), at + size + 2 end
    local array = {}
    for i = 1, size do array[i], at = parse(text, at) end
    return array, at
end

local function error_table(text)
    text = gsub(gsub(text, "^%-", ""), "[\r\n]+$", "")
    return {err = find(text, " ", 1, true) and text or "ERR " .. text}
end

local redis = {
    LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
    REPL_NONE = 0, REPL_AOF = 1, REPL_SLAVE = 2, REPL_REPLICA = 2, REPL_ALL = 3,
    REDIS_VERSION = "7.0.0", REDIS_VERSION_NUM = 0x70000,
}

local function redis_functions(call, sha1hex)
    local function ask(...)
        local arguments = {...}
        local count = select("#", ...)
        if count == 0 then return error_table("ERR Please specify at least one argument for this redis lib call") end
        for i = 1, count do
            local kind = type(arguments[i])
            if kind ~= "string" and kind ~= "number" then
                return error_table("ERR Lua redis lib command arguments must be strings or integers")
            end
        end
        local reply = call(free_bytes(), ...)
        if not reply then stop() end
        return (parse(reply, 1))
    end

    function redis.pcall(...) return ask(...) end

    function redis.call(...)
        local value = ask(...)
        if type(value) == "table" and value.err then error(value) end
        return value
    end

    function redis.sha1hex(...)
        if select("#", ...) ~= 1 then error(error_table("ERR wrong number of arguments")) end
        local text = tostring((...))
        free_bytes()
        charge(#text / 10)
        return sha1hex(text)
    end
end

local function single(field)
    return function(...)
        local text = ...
        if select("#", ...) ~= 1 or type(text) ~= "string" then
            return error_table("ERR wrong number or type of arguments")
        end
        return field == "err" and error_table(text) or {[field] = text}
    end
end

redis.error_reply, redis.status_reply = single("err"), single("ok")
function redis.log(...)
    if select("#", ...) < 2 then error(error_table("ERR redis.log() requires two arguments or more.")) end
end
function redis.replicate_commands() return true end
function redis.set_repl() end
function redis.setresp(version)
    if version ~= 2 then error(error_table("ERR only RESP version 2 is supported in scripts")) end
end

-- The globals of the script

globals = {
    _VERSION = _VERSION, assert = assert, cjson = cjson, error = error, getmetatable = getmetatable, ipairs = ipairs,
    loadstring = safe_loadstring, math = math, next = safe_next, pairs = safe_pairs, pcall = safe_pcall,
    rawequal = rawequal, rawget = rawget, rawset = rawset, redis = redis, select = select, setmetatable = setmetatable,
    string = string, table = table, tonumber = tonumber, tostring = safe_tostring, type = type, unpack = unpack,
    xpcall = safe_xpcall,
}
environment = setmetatable({}, {
    __index = function(_, name)
        local value = globals[name]
        if value == nil then
            error("Script attempted to access nonexistent global variable '" .. safe_tostring(name) .. "'", 2)
        end
        return value
    end,
    __newindex = function() error("Attempt to modify a readonly table", 2) end,
    __metatable = false,
})
globals._G = environment

-- The result, see `_decode_at`

local function encode(value, out, depth)
    local kind = type(value)
    if kind == "table" then
        if depth == max_depth then error({err = "ERR reached lua stack limit"}) end
        local err, ok, double = rawget(value, "err"), rawget(value, "ok"), rawget(value, "double")
        if type(err) == "string" then
            out[#out + 1] = "-" .. #err .. "\n" .. err
        elseif type(ok) == "string" then
            out[#out + 1] = "+" .. #ok .. "\n" .. ok
        elseif type(double) == "number" then
            out[#out + 1] = "," .. format("%.17g", double) .. "\n"
        else
            local head, count = #out + 1, 0
            out[head] = ""
            while true do
                local item = value[count + 1]
                if item == nil then break end
                encode(item, out, depth + 1)
                count = count + 1
            end
            out[head] = "*" .. count .. "\n"
        end
    elseif kind == "string" then
        out[#out + 1] = "$" .. #value .. "\n"
        out[#out + 1] = value
    elseif kind == "number" then
        -- Other numbers have no integer. This is what processors of Redis's servers make of them.
        if not (value >= -2^63 and value < 2^63) then value = -2^63 end
        out[#out + 1] = ":" .. format("%.0f", value < 0 and ceil(value) or floor(value)) .. "\n"
    else
        out[#out + 1] = value == true and ":1\n" or "_\n"
    end
end

local function handle(err)
    local text = text_of(err)
    if not text or type(err) ~= "table" then text = "ERR " .. (text or type(err)) end
    for level = 2, 100 do
        local info = getinfo(level, "Sl")
        if not info then break end
        if info.source == "@user_script" then
            return {err = text, place = ", on @user_script:" .. info.currentline .. "."}
        end
    end
    return {err = text, place = "."}
end

return function(source, sha, call, sha1hex, arguments)
    local chunk, problem = safe_loadstring(source, "@user_script")
    if not chunk then
        problem = "ERR Error compiling script (new function): " .. problem
        return "-" .. #problem .. "\n" .. problem
    end
    if not call then return "_\n" end
    redis_functions(call, sha1hex)
    globals.KEYS, globals.ARGV = unpack((parse(arguments, 1)))
    local out = {}
    initial_kb = memory_kb("count")
    sethook(hook, "", STEP)
    local is_ok, err = xpcall(function() encode(chunk(), out, 0) end, handle)
    if not is_ok then
        if type(err) ~= "table" then stop(err) end
        local text = err.err .. " script: " .. sha .. err.place
        return "-" .. #text .. "\n" .. text
    end
    local fields = concat(out)
    free_bytes()
    return fields
end
