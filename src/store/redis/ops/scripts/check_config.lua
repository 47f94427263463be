#!lua flags=allow-oom
-- Reads or replaces the digest (hash) of the settings that affect record IDs.
--
-- A node with a lower generation (count of configuration changes) takes the caller's digest. After any change, KEYS[2]
-- has no TTL until a caller confirms that all primaries are updated, which starts the grace period.
--
-- KEYS[1]  the metadata, created by check_epoch.lua. Its first 32 bytes are the digest, or zero if none is set.
-- KEYS[2]  exists from a configuration change until the end of its grace period
-- KEYS[3]  the generation
--
-- ARGV[1]  the caller's digest
-- ARGV[2]  the latest generation known to the caller
-- ARGV[3]  1 to store the digest if none is set, else 0
-- ARGV[4]  'compare', 'propagate', 'accept' or 'complete'; see ConfigAction in monitor/config_check.rs
-- ARGV[5]  grace period in ms
--
-- Returns {digest, generation, PTTL of KEYS[2]}, or nil if no digest is set.
local metadata = redis.call('GET', KEYS[1])
if not metadata then return nil end
local digest = string.sub(metadata, 1, 32)
local stored_generation = tonumber(redis.call('GET', KEYS[3]) or '0')
local generation = math.max(stored_generation, tonumber(ARGV[2]))

local function store_digest()
  digest = ARGV[1]
  redis.call('SET', KEYS[1], digest .. string.sub(metadata, 33))
end

if digest == string.rep('\0', 32) then
  if ARGV[3] ~= '1' then return nil end
  store_digest()
elseif digest ~= ARGV[1] and ARGV[4] == 'compare' then
  -- The caller's generation may be from before a flush, so it must read all primaries before it overrides one.
  generation = stored_generation
elseif digest ~= ARGV[1] and (ARGV[4] == 'accept' or generation > stored_generation) then
  store_digest()
  redis.call('SET', KEYS[2], '1')
  if ARGV[4] == 'accept' then generation = generation + 1 end
end
if generation ~= stored_generation then redis.call('SET', KEYS[3], generation) end
if ARGV[4] == 'complete' and redis.call('PTTL', KEYS[2]) == -1 then redis.call('SET', KEYS[2], '1', 'PX', ARGV[5]) end

return {digest, generation, redis.call('PTTL', KEYS[2])}
