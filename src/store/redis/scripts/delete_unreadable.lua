#!lua flags=allow-oom
-- Deletes a value that is not a valid record, provided that it still has the same head. Replies like write.lua.
local key = KEYS[1]
local expected_head = ARGV[1] -- '' for a value that is not a string
local tombstone_key, min_ttl_ms = ARGV[2], tonumber(ARGV[3])

local pttl = redis.call('PTTL', key)
if pttl == -2 then return 'absent' end
local head = redis.pcall('GETRANGE', key, 0, 16383) -- HEAD_LEN in backend.rs
if type(head) == 'table' then
  if not string.find(head.err, 'WRONGTYPE', 1, true) then return head end
  head = ''
end
if head ~= expected_head then return {head, pttl, #head} end

-- The token is unknown, so this only shows that the deletion was deliberate.
local earlier = redis.pcall('GET', tombstone_key)
local ttl_ms = string.format('%.0f', math.max(pttl, min_ttl_ms))
redis.pcall('SET', tombstone_key, type(earlier) == 'string' and earlier or '', 'PX', ttl_ms)
redis.call('DEL', key)
return 'changed'
