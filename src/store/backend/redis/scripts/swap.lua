#!lua flags=allow-oom
-- Replaces the value of KEYS[1] if it is the expected one, and returns the value afterwards.
--
-- ARGV[1]  'absent', or 'equal' to expect ARGV[2]
-- ARGV[3]  the new value, followed by any options of SET
local expected = ARGV[1] == 'equal' and ARGV[2]
local stored = redis.call('GET', KEYS[1])
if stored ~= expected then return stored end
redis.call('SET', KEYS[1], unpack(ARGV, 3))
return ARGV[3]
