-- Runs before a write, at a time at which no key has expired. For each of KEYS, returns how to restore it: {1, commands} restores the
-- whole key, {0, commands} reverts only this write, and {} means that the key is too large to copy.
--
-- ARGV has the time of the write in milliseconds, and the size limit. If the write may have a cheap inverse, the whole
-- command follows. An inverse must also be right if the write fails, and then changes nothing.
local now_ms, bytes_max, name = tonumber(ARGV[1]), tonumber(ARGV[2]), ARGV[3]
local KEY, FIRST, TRIMMED_MAX = 4, 5, 16
local call = redis.call

-- Every `step`th argument is taken for a member. It does no harm to restore one that the write does not change.
local function members(step, restore)
  local commands = {}
  for index = FIRST, #ARGV, step do commands[#commands + 1] = restore(ARGV[index]) end
  return commands
end

local function integer(text) return #text < 16 and (text == '0' or string.match(text, '^%-?[1-9]%d*$')) and tonumber(text) end

-- Removes whatever is added to one end of a list after this call.
local function without_pushed(key, is_left)
  local length = call('LLEN', key)
  return is_left and {'LTRIM', key, tostring(-length), '-1'} or {'LTRIM', key, '0', tostring(length - 1)}
end

local function before_move(key, from, to)
  from, to = string.upper(from), string.upper(to)
  if ARGV[KEY] == ARGV[FIRST] or (from ~= 'LEFT' and from ~= 'RIGHT') or (to ~= 'LEFT' and to ~= 'RIGHT') then return end
  if key ~= ARGV[KEY] then return {without_pushed(key, to == 'LEFT')} end
  local is_left = from == 'LEFT'
  return {{is_left and 'LPUSH' or 'RPUSH', key, call('LINDEX', key, is_left and 0 or -1)}, without_pushed(key, is_left)}
end

local function before_trim(key, first, last)
  if not (first and last) then return end
  local length, commands = call('LLEN', key), {}
  first, last = math.max(first < 0 and first + length or first, 0), math.min(last < 0 and last + length or last, length - 1)
  if first > last or length - (last - first + 1) > TRIMMED_MAX then return end
  for index = first - 1, 0, -1 do commands[#commands + 1] = {'LPUSH', key, call('LINDEX', key, index)} end
  for index = last + 1, length - 1 do commands[#commands + 1] = {'RPUSH', key, call('LINDEX', key, index)} end
  return commands
end

local function inverse(key, kind)
  if name == 'PERSIST' or ((name == 'EXPIRE' or name == 'PEXPIRE') and (tonumber(ARGV[FIRST]) or 0) > 0) then
    return {}
  elseif kind == 'list' and (name == 'LPUSH' or name == 'RPUSH') then
    return {without_pushed(key, name == 'LPUSH')}
  elseif kind == 'list' and (name == 'RPOPLPUSH' or name == 'BRPOPLPUSH') then
    return before_move(key, 'RIGHT', 'LEFT')
  elseif kind == 'list' and (name == 'LMOVE' or name == 'BLMOVE') then
    return before_move(key, ARGV[FIRST + 1], ARGV[FIRST + 2])
  elseif kind == 'list' and name == 'LTRIM' then
    return before_trim(key, integer(ARGV[FIRST]), integer(ARGV[FIRST + 1]))
  elseif kind == 'list' and name == 'LSET' and integer(ARGV[FIRST]) then
    local element = call('LINDEX', key, ARGV[FIRST])
    return {element and {'LSET', key, ARGV[FIRST], element} or nil}
  elseif kind == 'list' and (name == 'LPOP' or name == 'RPOP') and not ARGV[FIRST] then
    return {{name == 'LPOP' and 'LPUSH' or 'RPUSH', key, call('LINDEX', key, name == 'LPOP' and 0 or -1)}}
  elseif kind == 'set' and (name == 'SADD' or name == 'SREM') then
    return members(1, function(member) return {call('SISMEMBER', key, member) == 1 and 'SADD' or 'SREM', key, member} end)
  elseif kind == 'hash' and call('OBJECT', 'ENCODING', key) == 'listpack' then
    return -- Only a copy restores the order of its fields.
  elseif kind == 'hash' and (name == 'HSET' or name == 'HMSET' or name == 'HSETNX' or name == 'HDEL'
      or name == 'HINCRBY' or name == 'HINCRBYFLOAT') then
    return members(name == 'HDEL' and 1 or 2, function(field)
      local value = call('HGET', key, field)
      return value and {'HSET', key, field, value} or {'HDEL', key, field}
    end)
  elseif kind == 'zset' and (name == 'ZADD' or name == 'ZINCRBY' or name == 'ZREM') then
    return members(1, function(member)
      local score = call('ZSCORE', key, member)
      return score and {'ZADD', key, score, member} or {'ZREM', key, member}
    end)
  end
end

local function save(key)
  local kind = call('TYPE', key).ok
  if kind == 'none' then return {1, {{'DEL', key}}} end
  local expiry_ms = call('PEXPIRETIME', key)
  if expiry_ms >= 2 ^ 53 then return {} end -- Lua's numbers cannot hold it.
  local expiry = string.format('%.0f', math.max(expiry_ms, 0))
  local commands = (expiry_ms < 0 or expiry_ms > now_ms) and inverse(key, kind)
  if commands then
    commands[#commands + 1] = expiry_ms < 0 and {'PERSIST', key} or {'PEXPIREAT', key, expiry}
    return {0, commands}
  end
  if call('MEMORY', 'USAGE', key) > bytes_max then return {} end
  return {1, {{'RESTORE', key, expiry, call('DUMP', key), 'REPLACE', 'ABSTTL'}}}
end

local saved = {}
for index, key in ipairs(KEYS) do saved[index] = save(key) end
return saved
