#!lua flags=allow-oom
-- Compare-and-swap on the marker of the index at KEYS[1]. See index.rs.
--
-- ARGV[1]  the expected marker: '' for none, or '*' for any
-- ARGV[2]  the new marker, or '' for none
--
-- A key that is not a sorted set is deleted first.
local found = redis.pcall('ZRANGE', KEYS[1], '[~', '+', 'BYLEX')
if found.err then
  if not string.find(found.err, 'WRONGTYPE', 1, true) then return found end
  redis.call('DEL', KEYS[1])
  found = {}
end
if ARGV[1] ~= '*' and ARGV[1] ~= (found[1] or '') then return end
for _, marker in ipairs(found) do redis.call('ZREM', KEYS[1], marker) end
if ARGV[2] ~= '' then redis.call('ZADD', KEYS[1], '0', ARGV[2]) end
