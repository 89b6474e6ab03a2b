-- Loads the other files into a new state, and returns the function that runs a script. See ../interpreter.py.
local code_of, max_memory, piece, execute, meter, next_piece, note, permits, sha1hex, take_piece, get_source = ...
local host = {
    execute = execute, get_source = get_source, meter = meter, next_piece = next_piece, note = note, permits = permits,
    sha1hex = sha1hex, take_piece = take_piece,
}
local core = {max_memory = max_memory, piece = piece}

function core.load(name)
    return assert(loadstring(code_of(name)))(core, host)
end

core.load("limits")
core.load("order")
core.load("library")
return core.load("redis")
