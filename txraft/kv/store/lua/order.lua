-- Iterates tables in an order that is the same on all servers.
--
-- Lua hashes strings and numbers without a random seed. So its own order is the same everywhere, and is that of Redis.
-- But it hashes *objects* (tables, functions, cjson.null) by their address. One such key moves the other keys, even
-- after it is removed. So once an object has been a key of any table, all iterations sort the keys.
local core = ...
local error, next, pcall, rawget, type = error, next, pcall, rawget, type
local sort, min = table.sort, math.min
local charge = core.charge

-- The objects that have been keys, in the order of their first use, and the place of each in that list.
local objects, places = {}, {}

local function append_sorted(keys, count, list, values)
    charge(#list * 15 * core.bits(#list))
    -- A comparison in Lua would count instructions, whose number depends on the order before.
    sort(list)
    for i = 1, #list do keys[count + i] = values and values[list[i]] or list[i] end
    return count + #list
end

local function sorted_keys(t)
    local numbers, strings, others, work = {}, {}, {}, 0
    for key in next, t do
        local kind = type(key)
        if kind == "number" then
            numbers[#numbers + 1] = key
        elseif kind == "string" then
            strings[#strings + 1], work = key, work + core.comparing(key)
        elseif kind ~= "boolean" then
            others[#others + 1] = places[key]
        end
    end
    charge(work * core.bits(#strings))
    local keys = {}
    local count = append_sorted(keys, 0, numbers)
    count = append_sorted(keys, count, strings)
    count = append_sorted(keys, count, others, objects)
    if rawget(t, false) ~= nil then keys[count + 1], count = false, count + 1 end
    if rawget(t, true) ~= nil then keys[count + 1], count = true, count + 1 end
    return keys, count
end

local function keys_after(t, last)
    local keys, count = {}, 0
    for key in next, t, last do
        count = count + 1
        keys[count] = key
    end
    charge(8 * count)
    return keys, count
end

-- Return the keys of a table, and their number.
local function keys_of(t)
    if objects[1] then return sorted_keys(t) end
    return keys_after(t)
end

-- For `next`: the key that it has returned last for each table. After the first object, the successor of each key.
local last_keys, successors, FIRST, LAST = {}, {}, {}, {}

local function link(t, previous, keys, count)
    local after = successors[t] or {}
    for i = 1, count do after[previous], previous = keys[i], keys[i] end
    successors[t], after[previous] = after, LAST
end

-- Let the loops that have begun keep their order. The tables come in the order of their addresses, so charge only once:
-- the sum would depend on that order if the hook interrupted `charge`.
local function link_begun_loops()
    local work = 0
    for t, last in next, last_keys do
        if pcall(next, t, last) then
            local keys = {}
            for key in next, t, last do keys[#keys + 1] = key end
            link(t, last, keys, #keys)
            work = work + 8 * #keys
        end
    end
    charge(work)
end

local function add_object(key)
    if not objects[1] then link_begun_loops() end
    objects[#objects + 1] = key
    places[key] = #objects
end

local IS_OBJECT = {table = true, ["function"] = true, userdata = true}

local stores = 0

-- Call this with each key before a table gets it.
function core.key(key)
    stores = stores + 1
    if IS_OBJECT[type(key)] and not places[key] then add_object(key) end
    return key
end

local function sorted_next(t, key)
    if key == nil then
        key = FIRST
        link(t, key, sorted_keys(t))
    end
    local after = successors[t]
    if not after or after[key] == nil then error("invalid key to 'next'; begin with next(t), or use pairs") end
    while true do
        key = after[key]
        if key == LAST then return nil end
        local value = rawget(t, key)
        if value ~= nil then return key, value end
    end
end

local begun, repeats = nil, 0

function core.next(t, key)
    if objects[1] then return sorted_next(t, key) end
    if key == nil then
        -- Lua searches through the slots of removed keys, which takes long in a table that is being emptied.
        begun, repeats = t, t == begun and repeats + 1 or 0
        charge(4 * min(repeats, stores / 16))
    end
    local found, value = next(t, key)
    if found == nil then return nil end
    last_keys[t] = found
    return found, value
end

function core.pairs(t)
    local keys, count = keys_of(t)
    local at = 0
    return function()
        while at < count do
            at = at + 1
            local key = keys[at]
            local value = rawget(t, key)
            if value ~= nil then return key, value end
        end
    end, t, nil
end

core.keys_of = keys_of
