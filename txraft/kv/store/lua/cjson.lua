-- The library cjson, with the results and errors of the one in Redis.
local core = ...
local error, rawget, select, tonumber, type = error, rawget, select, tonumber, type
local byte, char, concat, find, floor, format = core.byte, core.char, core.concat, core.find, core.floor, core.format
local gsub, match, sub = core.gsub, core.match, core.sub
local bad_argument, built, charge, keys_of, made = core.bad_argument, core.built, core.charge, core.keys_of, core.made

local null = newproxy()

-- Encoding

local ESCAPES = {
    ['"'] = '\\"', ["\\"] = "\\\\", ["/"] = "\\/", ["\b"] = "\\b", ["\f"] = "\\f", ["\n"] = "\\n", ["\r"] = "\\r",
    ["\t"] = "\\t", ["\127"] = "\\u007f",
}
for code = 0, 31 do ESCAPES[char(code)] = ESCAPES[char(code)] or format("\\u%04x", code) end

local function escaped(text)
    charge(40 + #text)
    local _, last = find(text, '^[^%c"\\/]*')
    if last == #text then return text end
    charge(4 * #text)
    local result, count = gsub(text, '[%c"\\/]', ESCAPES)
    charge(15 * count)
    return made(result)
end

local function number_text(settings, number)
    charge(100)
    if number - number ~= 0 then
        local allowed = settings.encode_invalid_numbers[1]
        if not allowed then error("Cannot serialise number: must not be NaN or Inf") end
        if allowed == "null" then return "null" end
        if number ~= number then return "nan" end
    end
    return format("%." .. settings.encode_number_precision[1] .. "g", number)
end

-- Return the length of an array, or nil if the table with these keys is an object.
local function array_length(settings, keys, count)
    local last = 0
    for i = 1, count do
        local key = keys[i]
        if type(key) ~= "number" or key < 1 or key % 1 ~= 0 then return nil end
        if key > last then last = key end
    end
    local sparse = settings.encode_sparse_array
    if sparse[2] > 0 and last > count * sparse[2] and last > sparse[3] then
        if not sparse[1] then error("Cannot serialise table: excessively sparse array") end
        return nil
    end
    return count > 0 and last or nil
end

-- Put the parts of the text into `out` after the place `at`. Return the last place.
local function encode(settings, value, out, at, depth)
    local kind = type(value)
    if kind == "string" then
        out[at + 1], out[at + 2], out[at + 3] = '"', escaped(value), '"'
        return at + 3
    elseif kind == "number" then
        out[at + 1] = number_text(settings, value)
    elseif kind == "boolean" then
        out[at + 1] = value and "true" or "false"
    elseif value == nil or value == null then
        out[at + 1] = "null"
    elseif kind ~= "table" then
        error("Cannot serialise " .. kind .. ": type not supported")
    elseif depth > settings.encode_max_depth[1] then
        error("Cannot serialise, excessive nesting (" .. depth .. ")")
    else
        local keys, count = keys_of(value)
        local length = array_length(settings, keys, count)
        out[at + 1], at = length and "[" or "{", at + 1
        for i = 1, length or count do
            if i > 1 then out[at + 1], at = ",", at + 1 end
            local key = length and i or keys[i]
            if not length then
                kind = type(key)
                if kind ~= "string" and kind ~= "number" then
                    error("Cannot serialise " .. kind .. ": table key must be a number or string")
                end
                local name = kind == "string" and escaped(key) or number_text(settings, key)
                out[at + 1], out[at + 2], out[at + 3], at = '"', name, '":', at + 3
            end
            at = encode(settings, rawget(value, key), out, at, depth + 1)
        end
        out[at + 1] = length and "]" or "}"
    end
    return at + 1
end

-- Decoding

local function utf8(code)
    if code < 0x80 then return char(code) end
    local last, middle = 0x80 + code % 64, 0x80 + floor(code / 64) % 64
    if code < 0x800 then return char(0xC0 + floor(code / 64), last) end
    if code < 0x10000 then return char(0xE0 + floor(code / 4096), middle, last) end
    return char(0xF0 + floor(code / 262144), 0x80 + floor(code / 4096) % 64, middle, last)
end

-- Return the character of the escape \u at `at`, and where it ends. Or return nil.
local function unicode_escape(text, at)
    local code = tonumber(match(text, "^\\u(%x%x%x%x)", at) or "", 16)
    if not code or code < 0xD800 or code > 0xDFFF then return code and utf8(code), at + 6 end
    local low = code < 0xDC00 and match(text, "^\\u([dD][c-fC-F]%x%x)", at + 6)
    return low and utf8(0x10000 + (code - 0xD800) * 1024 + tonumber(low, 16) - 0xDC00), at + 12
end

local UNESCAPED = {b = "\b", f = "\f", n = "\n", r = "\r", t = "\t", ['"'] = '"', ["\\"] = "\\", ["/"] = "/"}

-- The functions for tokens return the kind, the value, the position, and the position after it. The kind of a wrong
-- token is the problem.

local function string_token(text, start)
    local at, parts, count = start + 1, nil, 0
    while true do
        local _, last = find(text, '^[^"\\%z]*', at)
        charge(40 + last - at)
        local part, following = made(sub(text, at, last)), byte(text, last + 1)
        if following == 34 and not parts then return "T_STRING", part, start, last + 2 end
        parts, count = parts or {}, count + 2
        parts[count - 1] = part
        if following == 34 then return "T_STRING", built(concat(parts)), start, last + 2 end
        if following ~= 92 then return "unexpected end of string", nil, last + 1 end
        local escape = sub(text, last + 2, last + 2)
        part, at = UNESCAPED[escape], last + 3
        if escape == "u" then part, at = unicode_escape(text, last + 1) end
        if not part then return "invalid " .. (escape == "u" and "unicode " or "") .. "escape code", nil, last + 1 end
        parts[count] = part
    end
end

-- What C's strtod reads: a mantissa, then perhaps an exponent. These are tried in this order.
local NUMBERS = {
    {"^[+-]?0[xX]%x+%.?%x*", "^[pP][+-]?%d+"}, {"^[+-]?0[xX]%.%x+", "^[pP][+-]?%d+"},
    {"^[+-]?%d+%.?%d*", "^[eE][+-]?%d+"}, {"^[+-]%.%d+", "^[eE][+-]?%d+"},
    {"^[+-]?[iI][nN][fF][iI][nN][iI][tT][yY]"}, {"^[+-]?[iI][nN][fF]"}, {"^[+-]?[nN][aA][nN]"},
}

local function number_end(text, at)
    for i = 1, #NUMBERS do
        local _, last = find(text, NUMBERS[i][1], at)
        if last then return NUMBERS[i][2] and select(2, find(text, NUMBERS[i][2], last + 1)) or last end
    end
end

local function number_token(settings, text, at)
    local is_strict = not settings.decode_invalid_numbers[1]
    if is_strict and (find(text, "^-?0[%dxX]", at) or find(text, "^-?[+iInN]", at)) then
        return "invalid number", nil, at
    end
    -- Most numbers are integers.
    local _, last = find(text, "^-?%d+[],}]", at)
    last = last and last - 1 or number_end(text, at)
    if not last then return "invalid number", nil, at end
    charge(80 + 4 * (last - at))
    return "T_NUMBER", tonumber(made(sub(text, at, last))), at, last + 1
end

local MARKS = {
    [0] = "T_END", [44] = "T_COMMA", [58] = "T_COLON", [91] = "T_ARR_BEGIN", [93] = "T_ARR_END", [123] = "T_OBJ_BEGIN",
    [125] = "T_OBJ_END",
}
local IS_SPACE = {[9] = true, [10] = true, [13] = true, [32] = true}

local function token(settings, text, at)
    local first = byte(text, at) or 0
    if IS_SPACE[first] then
        local _, last = find(text, "^[ \t\r\n]*", at)
        charge(20 + last - at)
        at, first = last + 1, byte(text, last + 1) or 0
    end
    if MARKS[first] then return MARKS[first], nil, at, at + 1 end
    if first == 34 then return string_token(text, at) end
    if first == 45 or first >= 48 and first <= 57 then return number_token(settings, text, at) end
    local word = sub(text, at, at + 3)
    if word == "true" then return "T_BOOLEAN", true, at, at + 4 end
    if word == "null" then return "T_NULL", null, at, at + 4 end
    if word == "fals" and byte(text, at + 4) == 101 then return "T_BOOLEAN", false, at, at + 5 end
    local is_number = first == 43 or find(word, "^[iI][nN][fF]") or find(word, "^[nN][aA][nN]")
    if is_number and settings.decode_invalid_numbers[1] then return number_token(settings, text, at) end
    return "invalid token", nil, at
end

local function expected(wanted, kind, start)
    error("Expected " .. wanted .. " but found " .. kind .. " at character " .. start)
end

-- Return the value that begins with this token, and the position after it.
local function decode(settings, text, depth, kind, value, start, at)
    if value ~= nil then return value, at end
    local is_object = kind == "T_OBJ_BEGIN"
    if not is_object and kind ~= "T_ARR_BEGIN" then expected("value", kind, start) end
    if depth > settings.decode_max_depth[1] then
        error("Found too many nested data structures (" .. depth .. ") at character " .. start)
    end
    local result, closing, key = {}, is_object and "T_OBJ_END" or "T_ARR_END", 0
    kind, value, start, at = token(settings, text, at)
    if kind == closing then return result, at end
    while true do
        if is_object then
            if kind ~= "T_STRING" then expected("object key string", kind, start) end
            key = value
            kind, value, start, at = token(settings, text, at)
            if kind ~= "T_COLON" then expected("colon", kind, start) end
            kind, value, start, at = token(settings, text, at)
        else
            key = key + 1
        end
        if value == nil then value, at = decode(settings, text, depth + 1, kind, value, start, at) end
        result[key] = value
        kind, value, start, at = token(settings, text, at)
        if kind == closing then return result, at end
        if kind ~= "T_COMMA" then expected("comma or " .. (is_object and "object" or "array") .. " end", kind, start) end
        kind, value, start, at = token(settings, text, at)
    end
end

-- Settings. Each has a list of its defaults. An integer may be between `least` and `most`.

local SETTINGS = {
    decode_invalid_numbers = {true},
    decode_max_depth = {1000, least = 1},
    encode_invalid_numbers = {false, allows_null = true},
    encode_keep_buffer = {true},
    encode_max_depth = {1000, least = 1},
    encode_number_precision = {14, least = 1, most = 14},
    encode_sparse_array = {false, 2, 10, least = 0},
}

local function setting_of(name, position, value)
    local rules = SETTINGS[name]
    if type(rules[position]) == "number" then
        local number, most = core.integer_argument(position, name, value), rules.most or 2^31 - 1
        if number >= rules.least and number <= most then return number end
        bad_argument(1, name, "expected integer between " .. rules.least .. " and " .. most)
    end
    if type(value) == "boolean" then return value end
    value = core.string_argument(position, name, value)
    if value == "null" and rules.allows_null then return value end
    if value ~= "on" and value ~= "off" then bad_argument(position, name, "invalid option '" .. value .. "'") end
    return value == "on"
end

local function new()
    local cjson, settings = {_NAME = "cjson", _VERSION = "2.1.0", new = new, null = null}, {}
    for name, defaults in next, SETTINGS do
        local values = {unpack(defaults)}
        settings[name] = values
        cjson[name] = function(...)
            if select("#", ...) > #values then bad_argument(#values + 1, name, "found too many arguments") end
            for position = 1, select("#", ...) do
                local value = select(position, ...)
                if value ~= nil then values[position] = setting_of(name, position, value) end
            end
            return unpack(values)
        end
    end

    function cjson.encode(...)
        if select("#", ...) ~= 1 then bad_argument(1, "encode", "expected 1 argument") end
        local out = {}
        charge(10 * encode(settings, (...), out, 0, 1))
        return built(concat(out))
    end

    function cjson.decode(...)
        if select("#", ...) ~= 1 then bad_argument(1, "decode", "expected 1 argument") end
        local text = core.string_argument(1, "decode", (...))
        if #text >= 2 and (byte(text, 1) == 0 or byte(text, 2) == 0) then
            error("JSON parser does not support UTF-16 or UTF-32")
        end
        local value, at = decode(settings, text, 1, token(settings, text, 1))
        local kind, _, start = token(settings, text, at)
        if kind ~= "T_END" then expected("the end", kind, start) end
        return value
    end

    return cjson
end

return new()
