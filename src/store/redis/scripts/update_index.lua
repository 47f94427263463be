#!lua flags=allow-oom,allow-cross-slot-keys
-- Adds each member to the index if its record is unresolved, and removes it otherwise. Never writes a record.
--
-- Returns nothing, or the error if the index could not be updated.
local index = KEYS[1]
local remote_records = ARGV[1] -- 'add' or 'remove': what to do if the record is on another cluster node
local first_member = 2         -- each further argument is a member, which starts with a record ID in hex
local failure

local function is_unresolved(record)
  local state = redis.pcall('GETRANGE', record, 1, 1)
  if type(state) == 'string' then return state == 'I' or state == 'U' end
  if string.find(state.err, 'non.local key') then return remote_records == 'add' end
  if not string.find(state.err, 'WRONGTYPE', 1, true) then failure = state.err end
  return false
end

local function write(...)
  local reply = redis.pcall(...)
  if type(reply) == 'table' then failure = reply.err end
end

for at = first_member, #ARGV do
  local member = ARGV[at]
  local record = string.match(index, '^[^{]*') .. string.sub(member, 1, 64)
  if is_unresolved(record) then write('ZADD', index, '0', member) else write('ZREM', index, member) end
end

-- Deleting the index also deletes its marker, so no instance relies on an index that lacks an entry.
if failure then redis.pcall('DEL', index) end
return failure
