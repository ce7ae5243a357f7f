-- Runs before a write, at a time at which no key has expired. For each of KEYS, returns how to restore it: {1, commands} restores the
-- whole key, {0, commands} reverts only this write, and {} means that the key is too large to copy.
--
-- ARGV has the time of the write in milliseconds, and the size limit. If the write may have a cheap inverse, its name
-- and the arguments after its key follow.
local now_ms, bytes_max, name = tonumber(ARGV[1]), tonumber(ARGV[2]), ARGV[3]
local FIRST = 4
local call = redis.call

-- Every `step`th argument is taken for a member. It does no harm to restore one that the write does not change.
local function members(step, restore)
  local commands = {}
  for index = FIRST, #ARGV, step do commands[#commands + 1] = restore(ARGV[index]) end
  return commands
end

local function inverse(key, kind)
  if name == 'PERSIST' or ((name == 'EXPIRE' or name == 'PEXPIRE') and (tonumber(ARGV[FIRST]) or 0) > 0) then
    return {}
  elseif kind == 'list' and (name == 'LPUSH' or name == 'RPUSH') then
    local length = call('LLEN', key)
    return {name == 'LPUSH' and {'LTRIM', key, tostring(-length), '-1'} or {'LTRIM', key, '0', tostring(length - 1)}}
  elseif kind == 'list' and (name == 'LPOP' or name == 'RPOP') and not ARGV[FIRST] then
    return {{name == 'LPOP' and 'LPUSH' or 'RPUSH', key, call('LINDEX', key, name == 'LPOP' and 0 or -1)}}
  elseif kind == 'set' and (name == 'SADD' or name == 'SREM') then
    return members(1, function(member) return {call('SISMEMBER', key, member) == 1 and 'SADD' or 'SREM', key, member} end)
  elseif kind == 'hash' and (name == 'HSET' or name == 'HMSET' or name == 'HINCRBY' or name == 'HDEL') then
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
