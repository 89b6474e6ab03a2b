-- Counts the work and the memory of scripts, and stops them at the limits of the budget. See ../budget.py.
--
-- The instructions in the files of this directory count, too. So their code is part of a version of the machine, and
-- only comments may change. `core` is what these files share, and `host` has the functions of Python.
local core, host = ...
local error, type, collectgarbage, sethook = error, type, collectgarbage, debug.sethook
local clock, find, frexp = os.clock, string.find, math.frexp

local STEP = 1000
local MIB = 2^20
local max_memory = core.max_memory

-- Garbage is collected only in `check`. So that happens at the same point on all servers, and never in the compiler.
collectgarbage("stop")

local left, deadline, why = 0, nil, nil
-- What was there before the first script isn't the same in all versions of lupa.
local initial_kb
-- `paid` is the heap after the last collection, and the long strings since then.
local paid, collect_at = 0, 16 * MIB

-- From now on, each instruction raises an error, so `pcall` can't keep the script alive.
local function stop(reason)
    why = why or reason
    sethook(stop, "", 1)
    error(why, 0)
end

-- Count work that the hook doesn't see.
local function charge(work)
    left = left - work
    -- This is true for NaN, too.
    if not (left >= 0) then stop("work") end
end

local function check()
    local heap = (collectgarbage("count") - initial_kb) * 1024
    if heap <= collect_at then return end
    -- Small objects take much longer to allocate and free than their instructions.
    if heap > paid then charge((heap - paid) / 2) end
    collectgarbage("collect")
    collectgarbage("stop")
    heap = (collectgarbage("count") - initial_kb) * 1024
    if heap > max_memory then stop("memory") end
    paid, collect_at = heap, heap + 16 * MIB
    charge(100000 + heap / 32)
end

local function hook()
    charge(STEP)
    check()
    if deadline and clock() > deadline then stop("time") end
end

-- `max_s` limits the processor time, if it isn't nil. Only a query may have such a limit.
function core.begin(work, max_s)
    left, deadline = work, max_s and clock() + max_s
    initial_kb = initial_kb or collectgarbage("count")
    sethook(hook, "", STEP)
end

-- Return the work that is left.
function core.finish()
    sethook()
    return left
end

local function settle(work, ...)
    if not work then stop("host") end
    left = work
    return ...
end

-- Call a function of Python, which takes the work that is left and returns it, or nil to stop the script.
local function ask(f, ...)
    return settle(f(left, ...))
end

local made_by_length, note = {}, host.note

-- Count a new string, and return it. Lua has compared it with all strings that have the same hash, see `_Strings`.
local function made(text)
    local length = #text
    if length < 32 then return text end
    local count = (made_by_length[length] or 0) + 1
    made_by_length[length] = count
    if count > 8 and count * length > 16384 then ask(note, text) end
    charge(length / 16)
    paid = paid + length
    if length > 1024 then check() end
    return text
end

-- Note that long strings of so many bytes were allocated, and that their work is paid for.
function core.allocated(bytes)
    paid = paid + bytes
    if bytes > 1024 then check() end
end

-- Return the work of one comparison with `text`. Lua calls C once more for each zero byte.
local function comparing(text)
    return #text > 16 and find(text, "\0", 1, true) and 2 * #text or #text / 8
end

-- Return about the binary logarithm. The result of math.log may depend on the processor.
function core.bits(count)
    local _, exponent = frexp(count)
    return exponent
end

core.ask, core.charge, core.check, core.comparing, core.made, core.stop = ask, charge, check, comparing, made, stop

-- What ../metering.py inserts

core.joined = setmetatable({}, {
    __concat = function(_, text)
        -- A part may have been a number, which is slow to format.
        left = left - 60
        return type(text) == "string" and made(text) or text
    end,
})

core.compared = setmetatable({}, {
    __concat = function(_, value)
        if type(value) == "string" then charge(comparing(value)) end
        return value
    end,
})
