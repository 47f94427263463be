#!lua flags=no-writes
-- Reads the record at KEYS[1] and its TTL atomically. The no-writes flag keeps replays working when Redis rejects
-- writes.
--
-- Returns {} if there is no record, otherwise {prefix, pttl, length}. The prefix is at most 16 KiB (MAX_INLINE_LEN in
-- scripts.rs).
local pttl = redis.call('PTTL', KEYS[1])
if pttl == -2 then return {} end
return {redis.call('GETRANGE', KEYS[1], 0, 16383), pttl, redis.call('STRLEN', KEYS[1])}
