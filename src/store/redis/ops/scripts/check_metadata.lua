#!lua flags=allow-oom
-- Compares digests (hashes) of the settings that affect record IDs, like StoredConfig::compare, and detects data loss.
--
-- The metadata value never expires. It holds the digest (32 bytes), the current epoch (16 bytes) and recent previous
-- epochs. An epoch is a random ID that is replaced after each data loss. If the epoch that the caller last read is not
-- listed, data was lost and no instance has reported it yet.
--
-- In a cluster, a node with a lower generation (count of configuration changes) takes the caller's digest. KEYS[2] then
-- has no TTL until a caller confirms that all nodes are updated (ARGV[11]), which starts the grace period.
--
-- KEYS[1]     the metadata
-- KEYS[2]     exists during the grace period after a configuration change
-- KEYS[3]     exists during a quarantine
-- KEYS[4]     the caller's poll counter; a lower value than expected reveals a rollback
-- KEYS[5]     the configuration generation (cluster only)
--
-- Flags are '1' or ''. Absent values are ''.
-- ARGV[1]     a random epoch, used if a new one is needed
-- ARGV[2]     the epoch that the caller last read
-- ARGV[3]     the caller's last confirmed counter value
-- ARGV[4]     the new counter value
-- ARGV[5]     a loss that the caller detected
-- ARGV[6]     flag: replace the stored digest
-- ARGV[7]     flag: create the metadata if it is missing
-- ARGV[8]     grace period in ms
-- ARGV[9]     quarantine in ms
-- ARGV[10]    the latest generation known to the caller
-- ARGV[11]    flag: the latest change has reached all nodes
-- ARGV[12]    flag: ARGV[2] and ARGV[3] were read on the slot's previous node
-- ARGV[13..]  the acceptable digests, preferred first
--
-- Returns {1-based position of the stored digest or 0, metadata, grace ms left, quarantine ms left, loss,
--          1 if the store is new, generation, 1 if a change is waiting for other nodes}.
local metadata, loss, is_new = redis.call('GET', KEYS[1]), '', 0
local known_epoch, expected_count, suspected_loss, preferred = ARGV[2], ARGV[3], ARGV[5], ARGV[13]
local stored_generation = tonumber(KEYS[5] and redis.call('GET', KEYS[5]) or '0')
local generation = stored_generation

local function is_previous_epoch(epoch)
  for offset = 49, #metadata - 15, 16 do
    if string.sub(metadata, offset, offset + 15) == epoch then return true end
  end
  return false
end

-- Replaces the dataset's random ID. Other instances read it on their next claim, and treat a change as data loss.
local function start_epoch(previous)
  metadata = string.sub(metadata, 1, 32) .. ARGV[1] .. previous
  redis.call('SET', KEYS[1], metadata)
end

-- A slot that moved here without its keys does not mean that this node lost data. slot_markers.rs detects the loss of
-- that one slot.
if ARGV[12] == '1' and (not metadata or string.sub(metadata, 33, 48) ~= known_epoch) then
  known_epoch, expected_count = '', ''
end

if not metadata then
  if known_epoch == '' then is_new = 1 else loss = 'gone' end
  if ARGV[7] ~= '1' then return {0, '', 0, 0, loss, 0, 0, 0} end
  metadata = preferred
  start_epoch(known_epoch)
elseif known_epoch ~= '' and string.sub(metadata, 33, 48) ~= known_epoch then
  if not is_previous_epoch(known_epoch) then
    -- The metadata was recreated by an instance that could not detect the loss.
    loss = 'replaced'
    start_epoch(known_epoch .. string.sub(metadata, 33, 128))
  end
elseif expected_count ~= '' then
  local count = redis.call('GET', KEYS[4])
  if not count or tonumber(count) < tonumber(expected_count) then loss = 'reverted' end
end
if loss == '' and suspected_loss ~= '' then loss = suspected_loss end
if loss ~= '' and loss ~= 'gone' and loss ~= 'replaced' then start_epoch(string.sub(metadata, 33, 144)) end
if loss ~= '' then redis.call('SET', KEYS[3], loss, 'PX', ARGV[9]) end

local digest, epochs = string.sub(metadata, 1, 32), string.sub(metadata, 33)
local outdated = KEYS[5] and generation < tonumber(ARGV[10])
if outdated then generation = tonumber(ARGV[10]) end
if (ARGV[6] == '1' or outdated) and digest ~= preferred then
  if #epochs < 16 then epochs = ARGV[1] end
  digest = preferred
  metadata = digest .. epochs
  redis.call('SET', KEYS[1], metadata)
  if KEYS[5] then
    if ARGV[6] == '1' then generation = generation + 1 end
    redis.call('SET', KEYS[2], '1')
  else
    redis.call('SET', KEYS[2], '1', 'PX', ARGV[8])
  end
end
if generation ~= stored_generation then redis.call('SET', KEYS[5], generation) end
-- A delayed poll must not lower the counter.
local count = math.max(tonumber(redis.call('GET', KEYS[4]) or '0'), tonumber(ARGV[4]))
redis.call('SET', KEYS[4], string.format('%.0f', count), 'PX', 3600000)

local grace = redis.call('PTTL', KEYS[2])
local pending = KEYS[5] and grace == -1
if pending then
  grace = ARGV[8]
  if ARGV[11] == '1' then
    redis.call('SET', KEYS[2], '1', 'PX', grace)
    pending = false
  end
  grace = tonumber(grace)
end

local position = 0
for index = 13, #ARGV do
  if position == 0 and ARGV[index] == digest then position = index - 12 end
end
return {position, metadata, math.max(grace, 0), math.max(redis.call('PTTL', KEYS[3]), 0), loss, is_new, generation,
  pending and 1 or 0}
