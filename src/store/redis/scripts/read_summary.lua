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
-- Versions above 3 include request details (MAX_SUMMARY_LEN in idempotency/codec.rs).
if #prefix > tonumber(ARGV[1]) and string.byte(prefix, 1) > 3 then
  prefix = redis.call('GETRANGE', KEYS[1], 0, 4095)
end
return {prefix, pttl}
