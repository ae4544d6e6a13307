-- The start of both scripts.
local stream = KEYS[1]

-- Converts an answer of XINFO, in which names and values alternate, to a table.
local function record(list)
  local fields = {}
  for at = 1, #list, 2 do fields[list[at]] = list[at + 1] end
  return fields
end

local function records(...)
  local all = redis.call('XINFO', ...)
  for at, list in ipairs(all) do all[at] = record(list) end
  return all
end

local function parts(id)
  local time, sequence = id:match('(%d+)%-(%d+)')
  return tonumber(time), tonumber(sequence)
end

local function is_before(first, second)
  local time, sequence = parts(first)
  local other_time, other_sequence = parts(second)
  return time < other_time or (time == other_time and sequence < other_sequence)
end

local function oldest_pending(group)
  local pending = redis.call('XPENDING', stream, group, '-', '+', 1)[1]
  return pending and pending[1]
end

