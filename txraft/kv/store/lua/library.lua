-- Lua's standard library as scripts get it: without addresses, and with a price for the work that C functions do.
local core, host = ...
local assert, error, getmetatable, loadstring, rawget, rawset, select, setfenv, tonumber, tostring, type
    = assert, error, getmetatable, loadstring, rawget, rawset, select, setfenv, tonumber, tostring, type
local unpack, xpcall, getinfo = unpack, xpcall, debug.getinfo
local concat, insert, remove, sort = table.concat, table.insert, table.remove, table.sort
local byte, char, find, format, lower = string.byte, string.char, string.find, string.format, string.lower
local rep, reverse, sub, upper = string.rep, string.reverse, string.sub, string.upper
local abs, ceil, floor, max = math.abs, math.ceil, math.floor, math.max
local ask, charge, made, stop = core.ask, core.charge, core.made, core.stop

-- The patterns and cjson need these, but are loaded only when a script uses them, after it may have changed `string`.
core.byte, core.char, core.concat, core.find, core.format = byte, char, concat, find, format
core.floor, core.gsub, core.match, core.sub = floor, string.gsub, string.match, sub

local globals = {
    _VERSION = _VERSION, getmetatable = getmetatable, ipairs = ipairs, math = math, rawequal = rawequal,
    rawget = rawget, select = select, setmetatable = setmetatable, string = string, table = table, type = type,
    assert = assert, error = error,
}
local environment = setmetatable({}, {
    __index = globals,
    __newindex = function() error("Attempt to modify a readonly table") end,
    __metatable = false,
})
globals._G, core.globals = environment, globals
-- With the real metatable of strings, a script could change what these files compute.
getmetatable("").__metatable = {__index = string}

-- Arguments

local function bad_argument(position, name, problem)
    error("bad argument #" .. position .. " to '" .. name .. "' (" .. problem .. ")")
end

local function wrong_type(position, name, wanted, value)
    bad_argument(position, name, wanted .. " expected, got " .. type(value))
end

local function table_argument(name, value)
    if type(value) ~= "table" then wrong_type(1, name, "table", value) end
    return value == environment and globals or value
end

local function string_argument(position, name, value)
    local kind = type(value)
    if kind == "string" then return value end
    if kind ~= "number" then wrong_type(position, name, "string", value) end
    return tostring(value)
end

-- C converts a number that doesn't fit into an int in a way that depends on the processor. This takes the nearest int.
local function integer_argument(position, name, value, default)
    if value == nil and default then return default end
    if type(value) == "string" then charge(#value) end
    local number = tonumber(value)
    if not number then wrong_type(position, name, "number", value) end
    if not (number > -2^31) then return 1 - 2^31 end
    if number >= 2^31 then return 2^31 - 1 end
    return number < 0 and ceil(number) or number - number % 1
end

core.bad_argument, core.string_argument, core.integer_argument = bad_argument, string_argument, integer_argument

-- Errors

-- Return the line of the script that has caused an error, or nil. Call this from the handler of the error.
local function line_of_error()
    for level = 3, 1100 do
        charge(10 + level / 4)
        local info = getinfo(level, "Slf")
        if not info or info.func == xpcall then return nil end
        if info.source == "@user_script" then return info.currentline end
    end
end

-- The handler of all errors. It replaces a position in these files by that in the script. It returns the line, too.
local function located(err)
    local line = line_of_error()
    if type(err) ~= "string" then return err, line end
    local _, last = find(err, "^txraft:%d+: ")
    if last then err = (line and "user_script:" .. line .. ": " or "") .. sub(err, last + 1) end
    return err, line
end

local function after_error(err)
    -- Lua calls no handler for this error.
    if err == "not enough memory" then stop("allocation") end
    charge(1000)
    return type(err) == "string" and made(err) or err
end

local function after_pcall(is_ok, ...)
    if is_ok then return true, ... end
    local err = after_error((...))
    local text = type(err) == "table" and rawget(err, "err")
    return false, (type(text) == "string" or type(text) == "number") and tostring(text) or err
end

function globals.pcall(...)
    local arguments, count = {...}, select("#", ...)
    if count == 0 then bad_argument(1, "pcall", "value expected") end
    charge(60 + count)
    return after_pcall(xpcall(function() return arguments[1](unpack(arguments, 2, count)) end, located))
end

local function after_xpcall(handler, is_ok, ...)
    if is_ok then return true, ... end
    return false, (handler(after_error((...))))
end

-- Within a handler of Lua's own xpcall, the hook may be off.
function globals.xpcall(f, handler)
    charge(60)
    return after_xpcall(handler, xpcall(f, located))
end

core.located, core.after_error = located, after_error

-- Basic functions

local function safe_tostring(...)
    local value = ...
    local kind = type(value)
    if kind == "number" then charge(80) end
    if kind ~= "table" and kind ~= "function" and kind ~= "userdata" then return (tostring(...)) end
    local meta = debug.getmetatable(value)
    if meta and rawget(meta, "__tostring") ~= nil then return (tostring(value)) end
    return kind .. ": 0x0"
end

globals.tostring = safe_tostring
setmetatable(globals, {
    __index = function(_, name)
        if name == "cjson" then
            rawset(globals, name, core.load("cjson"))
            return globals.cjson
        end
        error("Script attempted to access nonexistent global variable '" .. safe_tostring(name) .. "'")
    end,
})

function globals.tonumber(...)
    local value = ...
    charge(type(value) == "string" and 20 + #value or 0)
    return (tonumber(...))
end

function globals.next(t, key) return core.next(table_argument("next", t), key) end
function globals.pairs(t) return core.pairs(table_argument("pairs", t)) end

function globals.rawset(t, key, value)
    if t == environment then error({err = "ERR Attempt to modify a readonly table"}) end
    return (rawset(t, core.key(key), value))
end

function globals.unpack(t, first, last)
    if type(t) ~= "table" then wrong_type(1, "unpack", "table", t) end
    first, last = integer_argument(2, "unpack", first, 1), integer_argument(3, "unpack", last, #t)
    -- Lua's own check overflows.
    if last - first >= 8000 or last == 2^31 - 1 and first <= last then error("too many results to unpack") end
    charge(2 * max(last - first, 0))
    return unpack(t, first, last)
end

local function pad(least, ...)
    if select("#", ...) >= least then return ... end
    return unpack({...}, 1, least)
end

-- Return a script as a function, or nil and the error.
function core.compile(source, name)
    if sub(source, 1, 1) == "\27" then return nil, "compiled scripts aren't supported" end
    local metered = ask(host.meter, source)
    local chunk, problem = loadstring(source, name)
    if chunk then chunk, problem = loadstring(metered, name) end
    if not chunk then return nil, after_error(problem) end
    core.check()
    return setfenv(chunk, environment)(core.joined, core.compared, core.key, pad)
end

function globals.loadstring(source, name)
    source = string_argument(1, "loadstring", source)
    return core.compile(source, name == nil and source or string_argument(2, "loadstring", name))
end

-- string

-- Count a string that Lua has built byte by byte.
local function built(text)
    charge(20 + #text / 2)
    -- It has joined ever longer parts.
    if #text > 8192 then core.allocated(4 * #text) end
    return made(text)
end

core.built = built
string.dump = nil
function string.char(...) return built(char(...)) end
function string.lower(...) return built(lower(...)) end
function string.reverse(...) return built(reverse(...)) end
function string.sub(...) return made(sub(...)) end
function string.upper(...) return built(upper(...)) end

local function counted(...)
    charge(select("#", ...))
    return ...
end

function string.byte(text, first, last)
    if last == nil then return byte(text, first) end
    return counted(byte(text, first, last))
end

function string.format(...)
    charge(80 * select("#", ...))
    return built(format(...))
end

function string.rep(text, count)
    text, count = string_argument(1, "rep", text), integer_argument(2, "rep", count)
    if text == "" or count <= 0 then return "" end
    if #text * count > core.max_memory / 2 then stop("memory") end
    charge(count)
    return built(rep(text, count))
end

local patterns
for _, name in ipairs({"find", "gmatch", "gsub", "match"}) do
    string[name] = function(...)
        patterns = patterns or core.load("patterns")
        return patterns[name](...)
    end
end
string.gfind = string.gmatch

-- table

function table.concat(t, separator, first, last)
    local text = concat(t, separator, first, last)
    first, last = integer_argument(3, "concat", first, 1), integer_argument(4, "concat", last, #t)
    charge(20 * max(last - first, 0))
    return built(text)
end

function table.insert(t, ...)
    if select("#", ...) ~= 2 then return insert(t, ...) end
    local position, value = ...
    position = integer_argument(2, "insert", position)
    charge(2 * max(#table_argument("insert", t) - position, 0))
    return insert(t, position, value)
end

function table.remove(t, position)
    if position == nil then return remove(t) end
    position = integer_argument(2, "remove", position)
    if position > 0 then charge(2 * max(#table_argument("remove", t) - position, 0)) end
    return remove(t, position)
end

local function is_less(a, b) return a < b end

function table.sort(t, compare)
    local count, work = #table_argument("sort", t), 0
    charge(count * 10 * core.bits(count))
    if compare == nil then
        for i = 1, count do
            local value = rawget(t, i)
            if type(value) == "string" then work = work + core.comparing(value) end
        end
        charge(work * core.bits(count))
    end
    -- With a comparison in Lua, the hook also sees the inputs for which quicksort takes quadratic time.
    sort(t, compare == nil and is_less or compare)
end

function table.maxn(t)
    local keys, count = core.keys_of(table_argument("maxn", t))
    local most = 0
    for i = 1, count do
        if type(keys[i]) == "number" then most = max(most, keys[i]) end
    end
    return most
end

function table.foreach(t, f)
    for key, value in core.pairs(table_argument("foreach", t)) do
        local result = f(key, value)
        if result ~= nil then return result end
    end
end

function table.foreachi(t, f)
    for i = 1, #table_argument("foreachi", t) do
        local result = f(i, rawget(t, i))
        if result ~= nil then return result end
    end
end

-- math.random: Redis's own generator, which begins at the same place for each script

local high, low

function core.seed(seed)
    seed = seed % 2^32
    high, low = floor(seed / 256), seed % 256 * 65536 + 0x330E
end

function math.randomseed(seed)
    integer_argument(1, "randomseed", seed)
    seed = tonumber(seed)
    core.seed(abs(seed) < 2^63 and (seed < 0 and ceil(seed) or floor(seed)) or 0)
end

function math.random(...)
    local sum = low * 0xECE66D + 0xB
    high = (high * 0xECE66D + low * 0x5DE + floor(sum / 2^24)) % 2^24
    low = sum % 2^24
    local fraction = floor((high * 2^24 + low) / 2^17) % (2^31 - 1) / (2^31 - 1)
    local count, first, last = select("#", ...), ...
    if count == 0 then return fraction end
    if count > 2 then error("wrong number of arguments") end
    first, last = tonumber(first) or wrong_type(1, "random", "number", first), count == 2 and last
    if count == 1 then first, last = 1, first end
    last = tonumber(last) or wrong_type(2, "random", "number", last)
    first, last = first < 0 and ceil(first) or floor(first), last < 0 and ceil(last) or floor(last)
    if first > last then bad_argument(count, "random", "interval is empty") end
    return floor(fraction * (last - first + 1)) + first
end
