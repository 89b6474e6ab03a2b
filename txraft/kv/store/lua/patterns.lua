-- string.find, match, gmatch and gsub, with the results of Lua 5.1.
--
-- Lua's own matcher may backtrack for hours, and no hook can interrupt it. So here the backtracking is in Lua, where
-- each step counts. C only does what takes linear time: it matches a run of one class, or searches for the next byte
-- of a class.
local core = ...
local error, type, unpack = error, type, unpack
local concat, find, gsub, match, sub = core.concat, core.find, core.gsub, core.match, core.sub
local built, charge, made = core.built, core.charge, core.made
local integer_argument, string_argument = core.integer_argument, core.string_argument

local CALL = 25
local MAX_CAPTURES = 32
-- A call of C is paid for afterwards, when its length is known. This bounds its worst case, in comparisons of bytes.
local MAX_SCAN = 2^29

-- Parsing

-- Return the class at `at` as a pattern, where it ends, and its byte if it has only one. Or return nil and the error.
local function parse_class(pattern, at)
    local first = sub(pattern, at, at)
    if first == "%" then
        local escaped = sub(pattern, at + 1, at + 1)
        if escaped == "" then return nil, "malformed pattern (ends with '%')" end
        return "%" .. escaped, at + 2, find(escaped, "%W") and escaped
    elseif first == "[" then
        local last = sub(pattern, at + 1, at + 1) == "^" and at + 2 or at + 1
        repeat
            if last > #pattern then return nil, "malformed pattern (missing ']')" end
            last = last + (sub(pattern, last, last) == "%" and 2 or 1)
        until sub(pattern, last, last) == "]"
        return sub(pattern, at, last), last + 1
    elseif first == "." then
        return first, at + 1
    end
    return find(first, "%w") and first or "%" .. first, at + 1, first
end

local IS_QUANTIFIER = {["*"] = true, ["+"] = true, ["-"] = true, ["?"] = true}

-- Return the item at `at`, and where it ends. `captures` says of each capture whether it is "open" or a "position".
local function parse_item(pattern, at, captures)
    local first, pair = sub(pattern, at, at), sub(pattern, at, at + 1)
    if first == "(" then
        if #captures == MAX_CAPTURES then return {kind = "error", text = "too many captures"} end
        captures[#captures + 1] = pair == "()" and "position" or "open"
        return {kind = "open", index = #captures}, at + (pair == "()" and 2 or 1)
    elseif first == ")" then
        local index = #captures
        while index > 0 and captures[index] ~= "open" do index = index - 1 end
        if index == 0 then return {kind = "error", text = "invalid pattern capture"} end
        captures[index] = "closed"
        return {kind = "close", index = index}, at + 1
    elseif pair == "$" then
        return {kind = "end"}, at + 1
    elseif pair == "%b" then
        if at + 3 > #pattern then return {kind = "error", text = "unbalanced pattern"} end
        return {kind = "balance", text = sub(pattern, at, at + 3)}, at + 4
    elseif pair == "%f" then
        if sub(pattern, at + 2, at + 2) ~= "[" then
            return {kind = "error", text = "missing '[' after '%f' in pattern"}
        end
        local class, stop = parse_class(pattern, at + 2)
        if not class then return {kind = "error", text = stop} end
        return {kind = "fixed", text = pair .. class}, stop
    elseif find(pair, "^%%%d") then
        local index = sub(pair, 2) + 0
        if (captures[index] or "open") == "open" then return {kind = "error", text = "invalid capture index"} end
        return {kind = "again", index = index, is_position = captures[index] == "position"}, at + 2
    end
    local class, stop, literal = parse_class(pattern, at)
    if not class then return {kind = "error", text = stop} end
    local quantifier = sub(pattern, stop, stop)
    local item = {kind = IS_QUANTIFIER[quantifier] and quantifier or "fixed", text = class, class = class}
    item.literal = literal
    return item, IS_QUANTIFIER[quantifier] and stop + 1 or stop
end

local function parse(pattern)
    local items, captures, at = {}, {}, 1
    while at and at <= #pattern do
        local item, previous
        item, at = parse_item(pattern, at, captures)
        previous = items[#items]
        if item.kind == "fixed" and previous and previous.kind == "fixed" and #previous.text < 24 then
            previous.text = previous.text .. item.text
        else
            items[#items + 1] = item
        end
    end
    return items, captures
end

-- Searching

-- Return the first position from `at` on that has a byte of the item's class, or nil. The last answer is reused.
local function seek(item, text, at)
    if item.subject == text and item.from <= at and at <= (item.found or at) then return item.found end
    local found = find(text, item.literal or item.class, at, item.literal)
    item.subject, item.from, item.found = text, at, found
    charge(CALL + ((found or #text + 1) - at) * (item.literal and 1 / 16 or 3 + #item.class / 4))
    return found
end

-- Return a function that skips the positions at which the items from `first` on can't match. It may return nil.
local function skipper(items, first)
    local classes, can_end = {}, false
    for index = first, first + 8 do
        local item = items[index]
        local kind = item and item.kind
        if kind == "end" then
            can_end = true
        elseif kind ~= "open" and kind ~= "close" then
            if not item or not item.class or item.class == "." then break end
            classes[#classes + 1] = item
        end
        if can_end or kind == "fixed" or kind == "+" then
            return function(text, at)
                local nearest = can_end and #text + 1 or nil
                for i = 1, #classes do
                    local found = seek(classes[i], text, at)
                    if found and not (nearest and nearest < found) then nearest = found end
                end
                return nearest
            end
        end
    end
    return function(_, at) return at end
end

-- Matching. Each item becomes a function of the text and a position. It returns where the match ends, or nil.

local MATCHERS = {}

function MATCHERS.fixed(item, rest)
    local anchored = "^" .. item.text
    local work = CALL + #anchored
    return function(text, at)
        charge(work)
        local first, last = find(text, anchored, at)
        return first and rest(text, last + 1)
    end
end

MATCHERS["?"] = function(item, rest)
    local one = MATCHERS.fixed(item, rest)
    return function(text, at) return one(text, at) or rest(text, at) end
end

MATCHERS["*"] = function(item, rest, program, index)
    local run, weight, least = "^" .. item.class .. "*", 0.5 + #item.class / 4, item.kind == "+" and 1 or 0
    local is_last = program.items[index + 1] and program.items[index + 1].kind == "end"
    return function(text, at)
        local _, last = find(text, run, at)
        charge(CALL + (last + 2 - at) * weight)
        for stop = last + 1, at + least, -1 do
            local found = rest(text, stop)
            if found or is_last then return found end
        end
    end
end
MATCHERS["+"] = MATCHERS["*"]

MATCHERS["-"] = function(item, rest, program, index)
    local one = MATCHERS.fixed(item, function(_, at) return at end)
    local skip = item.class == "." and skipper(program.items, index + 1)
    return function(text, at)
        while true do
            if skip then at = skip(text, at) end
            local found = at and rest(text, at)
            if found or not at or at > #text then return found end
            at = skip and at + 1 or one(text, at)
            if not at then return nil end
        end
    end
end

function MATCHERS.open(item, rest, program)
    local positions, index = item.kind == "open" and program.starts or program.stops, item.index
    return function(text, at)
        positions[index] = at
        return rest(text, at)
    end
end
MATCHERS.close = MATCHERS.open

MATCHERS["end"] = function()
    return function(text, at) return at > #text and at or nil end
end

function MATCHERS.balance(item, rest)
    local anchored, opening = "^" .. item.text, sub(item.text, 3, 3)
    return function(text, at)
        if sub(text, at, at) ~= opening then return nil end
        local _, last = find(text, anchored, at)
        charge(CALL + (last or #text) - at)
        return last and rest(text, last + 1)
    end
end

function MATCHERS.again(item, rest, program)
    return function(text, at)
        if item.is_position then return nil end
        local capture = made(sub(text, program.starts[item.index], program.stops[item.index] - 1))
        return made(sub(text, at, at + #capture - 1)) == capture and rest(text, at + #capture) or nil
    end
end

function MATCHERS.error(item)
    return function() error(item.text) end
end

-- Return the pattern if it is one item that C can search for in linear time, perhaps within one capture. Or nil.
local function linear(items)
    local is_captured = #items == 3 and items[1].kind == "open" and items[3].kind == "close"
    local item = is_captured and items[2] or #items == 1 and items[1]
    if item and item.kind == "fixed" then return item.text end
    if item and (item.kind == "+" or item.kind == "*") then return item.text .. item.kind end
end

local programs = {}

local function program_of(pattern)
    if programs[pattern] then return programs[pattern] end
    charge(100 * #pattern)
    -- A pattern ends at its first zero byte.
    local items, captures = parse(match(pattern, "^%Z*"))
    local program = {items = items, captures = captures, starts = {}, stops = {}, widest = 1}
    local rest, is_valid = function(_, at) return at end, not items[1] or items[#items].kind ~= "error"
    for index = #items, 1, -1 do
        local item = items[index]
        rest = MATCHERS[item.kind](item, rest, program, index)
        if item.text and #item.text > program.widest then program.widest = #item.text end
        if is_valid and item.kind == "fixed" and item.literal then program.needed = program.needed or item end
    end
    program.run, program.skip, program.linear = rest, skipper(items, 1), #captures <= 1 and linear(items)
    programs[pattern] = program
    return program
end

-- Return where the first match from `at` on begins, and the position after it. Or return nil.
local function search(program, text, at, is_anchored)
    if #text * program.widest > MAX_SCAN then core.stop("work") end
    if program.linear and not is_anchored and at <= #text + 1 then
        local first, last = find(text, program.linear, at)
        charge(CALL + ((last or #text) + 1 - at) * (2 + program.widest / 4))
        program.starts[1], program.stops[1] = first, last and last + 1
        return first, last and last + 1
    end
    local run, skip, needed = program.run, program.skip, program.needed
    while at and at <= #text + 1 do
        local stop = run(text, at)
        if stop then return at, stop end
        -- Without this, a pattern such as "(.-);" would look for the missing byte from each position.
        if is_anchored or at > #text or needed and not seek(needed, text, at) then return nil end
        at = skip(text, at + 1)
    end
end

local function capture(program, text, index, start, stop)
    local kind = program.captures[index]
    if kind == "position" then return program.starts[index] end
    if kind == "open" then error("unfinished capture") end
    if kind then
        start, stop = program.starts[index], program.stops[index]
    elseif index > 1 then
        error("invalid capture index")
    end
    charge(CALL)
    return made(sub(text, start, stop - 1))
end

-- Return all captures, or the whole match if the pattern has none.
local function captures(program, text, start, stop)
    local count = #program.captures
    if count <= 1 then return capture(program, text, 1, start, stop) end
    local values = {}
    for index = 1, count do values[index] = capture(program, text, index) end
    return unpack(values)
end

local function anchored_program(pattern)
    local is_anchored = sub(pattern, 1, 1) == "^"
    return program_of(is_anchored and made(sub(pattern, 2)) or pattern), is_anchored
end

local function arguments_of(name, text, pattern, start)
    text, pattern = string_argument(1, name, text), string_argument(2, name, pattern)
    start = integer_argument(3, name, start, 1)
    if start < 0 then start = #text + start + 1 end
    return text, pattern, start < 1 and 1 or start > #text and #text + 1 or start
end

local function find_plain(text, part, start)
    if (#text - start) * #part > MAX_SCAN * 32 then core.stop("work") end
    local first, last = find(text, part, start, true)
    charge(CALL + #part / 8 + ((first or #text + 1) - start) * (#part > 1 and 0.25 + #part / 256 or 1 / 16))
    if not first then return nil end
    return first, last
end

local patterns = {}

function patterns.find(text, pattern, start, is_plain)
    text, pattern, start = arguments_of("find", text, pattern, start)
    if is_plain then return find_plain(text, pattern, start) end
    charge(CALL + 4 * #pattern)
    if not find(match(pattern, "^%Z*"), "[$%%(*+%-.?[^]") then return find_plain(text, pattern, start) end
    local program, is_anchored = anchored_program(pattern)
    local first, stop = search(program, text, start, is_anchored)
    if not first then return nil end
    if not program.captures[1] then return first, stop - 1 end
    return first, stop - 1, captures(program, text, first, stop)
end

function patterns.match(text, pattern, start)
    text, pattern, start = arguments_of("match", text, pattern, start)
    local program, is_anchored = anchored_program(pattern)
    local first, stop = search(program, text, start, is_anchored)
    if not first then return nil end
    return captures(program, text, first, stop)
end

function patterns.gmatch(text, pattern)
    text, pattern = arguments_of("gmatch", text, pattern)
    local program, at = program_of(pattern), 1
    return function()
        local first, stop = search(program, text, at)
        if not first then return end
        at = stop > first and stop or stop + 1
        return captures(program, text, first, stop)
    end
end

-- Return a function of a match that returns its replacement.
local function replacer(program, text, replacement)
    local kind = type(replacement)
    if kind == "function" then
        return function(first, stop) return (replacement(captures(program, text, first, stop))) end
    elseif kind == "table" then
        return function(first, stop) return replacement[capture(program, text, 1, first, stop)] end
    elseif kind ~= "string" and kind ~= "number" then
        core.bad_argument(3, "gsub", "string/function/table expected")
    end
    replacement = replacement .. ""
    if not find_plain(replacement, "%", 1) then return function() return replacement end end
    return function(first, stop)
        charge(4 * #replacement)
        return built((gsub(replacement, "%%(.?)", function(escaped)
            charge(CALL)
            if escaped == "0" then return made(sub(text, first, stop - 1)) end
            if find(escaped, "%d") then return capture(program, text, escaped + 0, first, stop) end
            return escaped == "" and "\0" or escaped
        end)))
    end
end

function patterns.gsub(text, pattern, replacement, most)
    text, pattern = arguments_of("gsub", text, pattern)
    most = integer_argument(4, "gsub", most, #text + 1)
    local program, is_anchored = anchored_program(pattern)
    local is_short = type(replacement) == "string" and #replacement <= 8 and not find(replacement, "%", 1, true)
    if is_short and program.linear and not is_anchored then
        charge(CALL + #text * (4 + program.widest / 4))
        local result, count = gsub(text, program.linear, replacement, most)
        return built(result), count
    end
    local replace = replacer(program, text, replacement)
    local parts, length, count, copied, at = {}, 0, 0, 1, 1
    while count < most do
        local first, stop = search(program, text, at, is_anchored)
        if not first then break end
        count = count + 1
        local value = replace(first, stop)
        if value then
            local kind = type(value)
            if kind ~= "string" and kind ~= "number" then error("invalid replacement value (a " .. kind .. ")") end
            charge(2 * CALL + (kind == "string" and #value / 2 or 80))
            parts[length + 1], parts[length + 2] = made(sub(text, copied, first - 1)), value
            length, copied = length + 2, stop
        end
        if is_anchored then break end
        at = stop > first and stop or stop + 1
    end
    if length == 0 then return text, count end
    parts[length + 1] = made(sub(text, copied))
    return built(concat(parts)), count
end

return patterns
