#!lua flags=allow-oom
-- Detects data loss, and reports it to other instances by starting a new epoch and a quarantine.
--
-- The metadata value never expires. It holds the current epoch (16 bytes) and up to seven previous epochs. An epoch is
-- a random ID that is replaced after each data loss. If the epoch that the caller last read is not listed, data was
-- lost and the loss is not yet reported.
--
-- KEYS[1]  the metadata
-- KEYS[2]  holds the cause of the loss during a quarantine
-- KEYS[3]  the caller's poll counter; a lower value than expected reveals a rollback
--
-- ARGV[1]  a random epoch, used if a new one is needed
-- ARGV[2]  the epoch that the caller last read, or ''
-- ARGV[3]  the caller's last confirmed counter value, or 0
-- ARGV[4]  1 if ARGV[2] and ARGV[3] were read on the slot's previous node, else 0
-- ARGV[5]  the new counter value
-- ARGV[6]  a loss that the caller detected, or ''
-- ARGV[7]  quarantine in ms
--
-- Returns {epoch, 1 if the store is new, 1 if this call started a quarantine, its cause or '', quarantine ms left}.
local known_epoch, expected_count, loss = ARGV[2], tonumber(ARGV[3]), ARGV[6]
local metadata = redis.call('GET', KEYS[1]) or ''
local count = tonumber(redis.call('GET', KEYS[3]) or '0')
local epoch, history = string.sub(metadata, 1, 16), metadata
local is_missing = #epoch < 16

local function is_listed(wanted)
  for offset = 1, #history, 16 do
    if string.sub(history, offset, offset + 15) == wanted then return true end
  end
  return false
end

-- A slot that moved here without its keys does not mean that this node lost data. slot_markers.rs detects the loss of
-- that one slot.
if ARGV[4] == '1' and epoch ~= known_epoch then known_epoch = '' end

if known_epoch ~= '' and not is_listed(known_epoch) then
  -- If the metadata exists, it was recreated by an instance that could not detect the loss.
  loss = is_missing and 'gone' or 'replaced'
  history = known_epoch .. history
elseif known_epoch ~= '' and epoch == known_epoch and count < expected_count then
  loss = 'reverted'
end

if is_missing or loss ~= '' then
  epoch = ARGV[1]
  redis.call('SET', KEYS[1], epoch .. string.sub(history, 1, 7 * 16))
end
if loss ~= '' then redis.call('SET', KEYS[2], loss, 'PX', ARGV[7]) end
-- A delayed poll must not lower the counter.
redis.call('SET', KEYS[3], string.format('%.0f', math.max(count, tonumber(ARGV[5]))), 'PX', 3600000)

return {epoch, (is_missing and loss == '') and 1 or 0, loss ~= '' and 1 or 0, redis.call('GET', KEYS[2]) or '',
  math.max(redis.call('PTTL', KEYS[2]), 0)}
