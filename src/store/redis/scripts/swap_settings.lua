#!lua flags=allow-oom
-- Replaces the settings in KEYS[1] if they have the expected value, and returns the value afterwards.
--
-- ARGV[1]  the new value
-- ARGV[2]  the expected value; omitted if the key must be absent
local new, expected = ARGV[1], ARGV[2] or false
local stored = redis.call('GET', KEYS[1])
if stored ~= expected then return stored end
redis.call('SET', KEYS[1], new)
return new
