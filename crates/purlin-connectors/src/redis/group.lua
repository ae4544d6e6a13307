-- Inspects and repairs a consumer group atomically. `group.rs` describes the operations and their answers.
--
-- Two kinds of notes are stored as the names of consumers, so that they need no key of their own:
--   purlin-lost CAUSE AFTER BEFORE COUNT   the entries between two ids are lost, and the ledger may lack that
--   purlin-closed CONSUMER                 this consumer has stopped, so its entries can be claimed at once
local operation, group, me, claim_after = ARGV[1], ARGV[2], ARGV[3], tonumber(ARGV[4])
local LOST, CLOSED, NONE = 'purlin-lost ', 'purlin-closed ', '0-0'

local function starts_with(text, start) return text:sub(1, #start) == start end

local function successor(id)
  local time, sequence = parts(id)
  return string.format('%.0f-%.0f', time, sequence + 1)
end

-- Creates a consumer, or resets its idle time. Unlike CREATECONSUMER, this works when memory is full.
local function touch(name)
  redis.call('XREADGROUP', 'GROUP', group, name, 'NOACK', 'STREAMS', stream, '18446744073709551615-0')
end

local function note_loss(cause, after, before, count)
  touch(string.format('%s%s %s %s %.0f', LOST, cause, after, before, count))
end

-- Returns the newest entry between two ids, or else the lower id.
local function predecessor(id, lower)
  local entry = redis.call('XREVRANGE', stream, '(' .. id, '(' .. lower, 'COUNT', 1)[1]
  return entry and entry[1] or lower
end

-- Returns the stopped consumers that have pending entries, and the losses. Deletes other stopped consumers.
local function consumers()
  local all, exists, stopped, losses = records('CONSUMERS', stream, group), {}, {}, {}
  for _, consumer in ipairs(all) do exists[consumer.name] = true end
  local node = me:match('.*/')
  for _, consumer in ipairs(all) do
    local name, is_unused = consumer.name, false
    if starts_with(name, LOST) then
      losses[#losses + 1] = name
    elseif starts_with(name, CLOSED) then
      is_unused = not exists[name:sub(#CLOSED + 1)]
    elseif name ~= me and (consumer.idle >= claim_after or exists[CLOSED .. name] or starts_with(name, node)) then
      is_unused = consumer.pending == 0
      stopped[name] = not is_unused or nil
    end
    if is_unused then redis.call('XGROUP', 'DELCONSUMER', stream, group, name) end
  end
  return stopped, losses
end

local function find_group()
  if redis.call('EXISTS', stream) == 0 then return end
  for _, it in ipairs(records('GROUPS', stream)) do
    if it.name == group then return it end
  end
end

local function survey(start, count)
  local state = find_group()
  local is_new = not state
  if is_new then
    redis.call('XGROUP', 'CREATE', stream, group, start == 'end' and '$' or NONE, 'MKSTREAM')
    state = find_group()
  end
  local info = record(redis.call('XINFO', 'STREAM', stream))
  local added, newest = info['entries-added'], info['last-generated-id']
  if not added then return redis.error_reply('ERR a pipeline needs Redis 7.0 or later') end
  local first = info['first-entry'] and info['first-entry'][1]
  local delivered, read, removed = state['last-delivered-id'], state['entries-read'], added - info.length
  local deleted = info['max-deleted-entry-id']
  if not first or is_before(deleted, first) then deleted = NONE end
  if is_new and start == 'again' then
    local now = redis.call('TIME')
    note_loss('group', NONE, first or string.format('%.0f-0', now[1] * 1000 + math.floor(now[2] / 1000)), 0)
  end

  -- The group counts the entries that it has passed. If more have been removed, it has missed the others.
  -- Redis does not always know that count, and does not correct it after a loss.
  local counted = read
  if delivered == newest then
    counted = added
  elseif is_before(delivered, newest) and (not first or is_before(delivered, first)) then
    local is_exact = deleted == NONE
    local missed = removed - (read or 0) - (is_exact and 0 or 1)
    if missed > 0 and (read or delivered ~= NONE) then
      note_loss('unread', delivered, first or successor(newest), is_exact and read and missed or 0)
    end
    if is_exact then counted = removed end
  end
  if counted ~= read then
    redis.call('XGROUP', 'SETID', stream, group, delivered, 'ENTRIESREAD', counted)
    state = find_group()
  end

  touch(me)
  local stopped, losses = consumers()
  local pending = oldest_pending(group)
  local settled = pending and predecessor(pending, NONE) or delivered
  local entries = count > 0
    and redis.call('XREADGROUP', 'GROUP', group, me, 'COUNT', count, 'STREAMS', stream, '>')
  return { { delivered, settled, newest, deleted, state.lag, next(stopped) and 1 or 0, losses }, entries }
end

local function claim(cursor, count, bytes)
  local stopped = consumers()
  local page = redis.call('XPENDING', stream, group, '(' .. cursor, '+', count)
  local claimed, run = {}, nil
  local function end_run()
    if run then note_loss('pending', run.after, successor(run.last), run.count) end
  end
  for _, pending in ipairs(page) do
    local id = pending[1]
    if stopped[pending[2]] then
      local after = predecessor(id, cursor)
      local entry = redis.call('XCLAIM', stream, group, me, 0, id)[1]
      if entry then
        claimed[#claimed + 1] = { after, entry }
        for _, field in ipairs(entry[2]) do bytes = bytes - #field end
      elseif run and run.last == after then
        run.last, run.count = id, run.count + 1
      else
        -- The entry was deleted, and XCLAIM has just removed the last trace of it.
        end_run()
        run = { after = after, last = id, count = 1 }
      end
    end
    cursor = id
    if bytes <= 0 then break end
  end
  end_run()
  local _, losses = consumers()
  return { #page > 0 and cursor, claimed, losses }
end

if operation == 'survey' then return survey(ARGV[5], tonumber(ARGV[6])) end
if operation == 'claim' then return claim(ARGV[5], tonumber(ARGV[6]), tonumber(ARGV[7])) end
touch(CLOSED .. me)
