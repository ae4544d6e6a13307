-- Trims the stream towards ARGV[1] entries, but no entry that a group still needs.
local ENTRIES_PER_CALL = 100000

local excess = math.min(redis.call('XLEN', stream) - tonumber(ARGV[1]), ENTRIES_PER_CALL)
if excess <= 0 then return 0 end
local keep
for _, group in ipairs(records('GROUPS', stream)) do
  -- The last delivered entry stays too. It proves to its reader that no later entry was trimmed.
  local needed = oldest_pending(group.name) or group['last-delivered-id']
  if is_before(group['last-delivered-id'], needed) then needed = group['last-delivered-id'] end
  if not keep or is_before(needed, keep) then keep = needed end
end
if keep then return redis.call('XTRIM', stream, 'MINID', '~', keep, 'LIMIT', excess) end
return redis.call('XTRIM', stream, 'MAXLEN', '~', ARGV[1], 'LIMIT', excess)
