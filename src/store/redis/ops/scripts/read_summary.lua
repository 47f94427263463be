#!lua flags=no-writes
-- Reads bytes 0 to ARGV[1] of the record at KEYS[1], for listings.
--
-- Returns {} if there is no record, {pttl} if the value is not a string, otherwise {prefix, pttl}.
local pttl = redis.call('PTTL', KEYS[1])
if pttl == -2 then return {} end
local prefix = redis.pcall('GETRANGE', KEYS[1], 0, ARGV[1])
if type(prefix) == 'table' then
  if string.find(prefix.err, 'WRONGTYPE', 1, true) then return {pttl} end
  return prefix
end
return {prefix, pttl}
