#!lua flags=allow-oom
-- Writes or deletes a record if a predicate holds by the Redis clock. It must agree with Predicate
-- in core/src/idempotency/protocol/swap.rs.
--
-- The record is written last, so an error means that it did not change. The allow-oom flag lets
-- running executions store their outcomes when Redis is full. New claims use a plain SET, which
-- Redis then rejects.
--
-- The tombstone is not in KEYS, because Redis refuses a multi-key script while the partition moves
-- to another node.
--
-- Returns 'created', 'changed', 'absent' or, for a conflict with a record, {head, pttl, length}.
local key = KEYS[1]
local phases = ARGV[1]          -- the names of the allowed phases, separated by commas
local token = ARGV[2]           -- the token that an existing record must have, or '' for any
local id_prefix = ARGV[3]       -- identifies the record ID in the header
local min_unknown_ms = tonumber(ARGV[4])
local row = ARGV[5]             -- the new record, or '' to delete it
local retention_ms = ARGV[6]
local tombstone_key = ARGV[7]
local leaves_tombstone = ARGV[8] == '1'

local pttl = redis.call('PTTL', key)
if pttl == -2 then
  local released = redis.pcall('GET', tombstone_key)
  local is_released = token ~= '' and type(released) == 'string' and string.find(released, token, 1, true)
  if not string.find(phases, is_released and 'released' or 'absent', 1, true) then return 'absent' end
  redis.call('SET', key, row, 'PX', retention_ms)
  return 'created'
end

-- core/src/idempotency/record/codec.rs describes the header. A record with an invalid header, or
-- without a TTL, has no phase.
local header, phase, unknown_ms = redis.call('GETRANGE', key, 0, 122), nil, 0
if pttl >= 0 and #header == 123 then
  local version, state, holder, lease_ms, kept_ms, found_prefix = struct.unpack('>Bc1c16I8I8c16', header)
  local idle_ms = kept_ms - pttl
  if version ~= 1 or found_prefix ~= id_prefix or (token ~= '' and token ~= holder) then
    phase = nil
  elseif state == 'I' and idle_ms <= lease_ms then
    phase = 'running'
  elseif state == 'I' then
    phase, unknown_ms = 'lease_expired', idle_ms - lease_ms
  elseif state == 'U' then
    phase, unknown_ms = 'unknown', math.max(idle_ms, 0)
  elseif state == 'C' then
    phase = 'completed'
  end
end
if not phase or not string.find(phases, phase, 1, true) or unknown_ms < min_unknown_ms then
  -- The length of the head is HEAD_LEN in backend.rs.
  return {redis.call('GETRANGE', key, 0, 16383), pttl, redis.call('STRLEN', key)}
end

if leaves_tombstone then
  -- A tombstone holds the last 16 tokens. While the partition moves, the read can fail, and the
  -- caller then writes the tombstone.
  local earlier = redis.pcall('GET', tombstone_key)
  if type(earlier) ~= 'table' then
    local ttl_ms = math.max(pttl, redis.call('PTTL', tombstone_key), 1)
    redis.call('SET', tombstone_key, string.sub(earlier or '', -15 * 16) .. token, 'PX', string.format('%.0f', ttl_ms))
  end
end
if row == '' then redis.call('DEL', key) else redis.call('SET', key, row, 'PX', retention_ms) end
return 'changed'
