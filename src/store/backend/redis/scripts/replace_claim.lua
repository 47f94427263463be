#!lua flags=allow-oom
-- Replaces a claim, whether or not its lease has expired. Returns 1, or 0 if the key holds anything
-- else.
--
-- Every first execution ends with such a write, and this costs Redis half as much as write.lua.
local key, state_and_token, row, retention_ms = KEYS[1], ARGV[1], ARGV[2], ARGV[3]
-- Bytes 1 to 17 of a record are its state and its token.
if redis.call('GETRANGE', key, '1', '17') ~= state_and_token then return 0 end
redis.call('SET', key, row, 'PX', retention_ms)
return 1
