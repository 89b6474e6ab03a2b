-- Turns bytecode into a function. The memory that this takes counts for scripts, so only comments may change.
return loadstring(...)
