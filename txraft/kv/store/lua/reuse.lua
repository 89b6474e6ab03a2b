-- Prepares a state for the scripts of many entries, and returns `prepare` and `reset`. See ../reuse.py.
--
-- The other files can't change, because their instructions count. So this file sets their local variables from outside.
-- It runs only between two scripts, and is no part of a version of the machine.
local run, max_bytes, retire_bytes = ...
local collectgarbage, getupvalue, rawset, setupvalue = collectgarbage, debug.getupvalue, rawset, debug.setupvalue

-- Return the value of the upvalue `name` of `f`, and a function that sets it.
local function variable(f, name)
    for place = 1, math.huge do
        local found, value = getupvalue(f, place)
        if assert(found, name) == name then return value, function(new) setupvalue(f, place, new) end end
    end
end

local function setter(f, name)
    return (select(2, variable(f, name)))
end

local core = variable(run, "core")
local set_chunks, set_patterns = setter(run, "chunks"), setter(string.find, "patterns")
local set_made_by_length, set_stores = setter(core.made, "made_by_length"), setter(core.key, "stores")

-- Where `check` would collect garbage, it now charges infinite work, and so stops the script.
setter(core.check, "collect_at")(max_bytes)
setter(core.check, "paid")(-math.huge)

-- Once an object is a key, addresses may matter, so that a second run could differ from the first.
setter(core.key, "add_object")(function() core.stop("work") end)

-- In place of `loadstring`, the other files call this table. It looks the text up in C, so no instruction is added.
local loadstring, compiled = loadstring, setmetatable({}, {__call = rawget})
_G.loadstring = compiled
setter(core.compile, "loadstring")(compiled)
for _, name in ipairs({"cjson", "patterns"}) do
    local code = variable(core.load, "code_of")(name)
    compiled[code] = assert(loadstring(code))
end

-- Compile a script and its metered form. Return whether both are valid.
local function prepare(source, metered)
    if source:sub(1, 1) == "\27" then return false end
    compiled[source] = loadstring(source, "@user_script")
    compiled[metered] = compiled[source] and loadstring(metered, "@user_script")
    return compiled[metered] ~= nil
end

local retire_kb = collectgarbage("count") + retire_bytes / 1024

-- Return false if the state can't be used again. Each script sets the other variables before it reads them. Only
-- `begun` and `last_keys` in order.lua stay. They name tables that no later script has.
local function reset()
    set_chunks({})
    set_made_by_length({})
    set_stores(0)
    -- A script pays for loading these.
    set_patterns(nil)
    rawset(core.globals, "cjson", nil)
    return collectgarbage("count") < retire_kb
end

return prepare, reset
