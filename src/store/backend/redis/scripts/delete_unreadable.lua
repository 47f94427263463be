#!lua flags=allow-oom
-- Deletes a value that is not a valid record, provided that it still has the same head. The reply
-- is like that of write.lua.
local key = KEYS[1]
local expected_head = ARGV[1] -- '' for a value that is not a string

local pttl = redis.call('PTTL', key)
if pttl == -2 then return 'absent' end
local head = redis.pcall('GETRANGE', key, 0, 16383) -- HEAD_LEN in backend.rs
if type(head) == 'table' then
  if not string.find(head.err, 'WRONGTYPE', 1, true) then return head end
  head = ''
end
if head ~= expected_head then return {head, pttl, #head} end
redis.call('DEL', key)
return 'changed'
