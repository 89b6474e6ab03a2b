-- Gives the sandbox of version 2 an `unpack` that can't crash, without moving the point at which a script is stopped.
--
-- Lua's count hook also counts the instructions of `guarded`. So they are kept as a debt, and the sandbox's own hook is
-- called that many instructions later. The constants are numbers of instructions, here and in version2.lua.
local start = ...
local GUARDED, PERIOD, TAIL = 12, 977, 1
local error, getfenv, pcall, select, sethook, tonumber, type, unpack
    = error, getfenv, pcall, select, debug.sethook, tonumber, type, unpack
local yield = coroutine.yield

local function upvalue(f, wanted)
    for index = 1, 60 do
        local name, value = debug.getupvalue(f, index)
        if name == wanted then return value, index end
    end
end

-- The sandbox has replaced `string.gsub` by a function that counts work.
local gsub = upvalue(string.gsub, "f")
local hook, hook_index = upvalue(start, "hook")
local debt, report = 0, {has_overflowed = false}

local function late_hook()
    local wait = debt
    debt = 0
    if wait == 0 then
        hook()
        wait = PERIOD
    end
    sethook(late_hook, "", wait + TAIL)
end

-- Return a number as C's int, which has its low 32 bits.
local function int(number)
    if not (number > -2^63 and number < 2^63) then return 0 end
    number = (number < 0 and number + -number % 1 or number - number % 1) % 2^32
    return number < 2^31 and number or number - 2^32
end

local function problem_of(...)
    local t, first, last = ...
    first = first == nil and 1 or tonumber(first)
    last = type(t) == "table" and (last == nil and #t or tonumber(last))
    if first and last then
        -- Trying it would let the stack of this coroutine grow, which counts as the script's memory.
        local count = int(last) - int(first) + 1
        if count >= 2^31 then report.has_overflowed = true end
        return count > 0 and count + select("#", ...) > 8000 and "too many results to unpack"
    end
    local is_ok, problem = pcall(unpack, ...)
    return not is_ok and gsub(problem, "'%?'", "'unpack'")
end

-- A tail call of a C function takes one instruction more than one of `guarded`.
local function account(is_plain_call, ...)
    local problem = problem_of(...)
    debt = debt + ((problem or is_plain_call) and GUARDED or GUARDED - 1)
    return problem
end

-- A coroutine has its own count. So `guarded` has the same length, whatever the check does.
local check = coroutine.wrap(function()
    local problem
    while true do problem = account(yield(problem)) end
end)
check()

local function guarded(...)
    -- This fails if a tail call has replaced the caller.
    local problem = check(pcall(getfenv, 3), ...)
    if problem then error(problem, 2) end
    return unpack(...)
end

-- Make the error of getfenv now, before the script's memory is counted.
local function tail_call() return guarded({}) end
tail_call()
debt = 0

debug.setupvalue(start, hook_index, late_hook)
local globals = upvalue(start, "globals")
globals.unpack = guarded
return report
