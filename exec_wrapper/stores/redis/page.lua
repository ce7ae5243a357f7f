-- Reads about `size` bytes of a collection, or of the keys, each with the memory that it takes. The server's commands
-- limit only the number of elements. Returns the next cursor and the elements. The first and the last cursor are '0'.
local kind, key, cursor, size = ARGV[1], ARGV[2], ARGV[3], tonumber(ARGV[4])
local scans = {set = 'SSCAN', hash = 'HSCAN', zset = 'ZSCAN'}
local found = {}

local function add(element)
  found[#found + 1] = element
  for _, field in ipairs(element) do size = size - #field - 64 end
end

repeat
  if kind == 'keys' then
    local step = redis.call('SCAN', cursor, 'COUNT', 1)
    for _, name in ipairs(step[2]) do add({name, tostring(redis.call('MEMORY', 'USAGE', name, 'SAMPLES', 0))}) end
    cursor = step[1]
  elseif kind == 'list' then
    -- Finding a position takes time in proportion to the length.
    local items = redis.call('LRANGE', key, cursor, cursor + math.floor(redis.call('LLEN', key) / 100000))
    for _, item in ipairs(items) do add({item}) end
    cursor = #items > 0 and tostring(cursor + #items) or '0'
  elseif kind == 'stream' then
    local entry = redis.call('XRANGE', key, cursor, '+', 'COUNT', 1)[1]
    if entry then
      table.insert(entry[2], 1, entry[1])
      add(entry[2])
    end
    -- No range can start after the highest id.
    cursor = entry and entry[1] ~= '18446744073709551615-18446744073709551615' and '(' .. entry[1] or '0'
  else
    local step, width = redis.call(scans[kind], key, cursor, 'COUNT', 1), kind == 'set' and 1 or 2
    for at = 1, #step[2], width do
      -- ZSCORE prints a score as ZRANGE does, which ZSCAN need not.
      if kind == 'zset' then step[2][at + 1] = redis.call('ZSCORE', key, step[2][at]) end
      add({unpack(step[2], at, at + width - 1)})
    end
    cursor = step[1]
  end
until cursor == '0' or size <= 0
return {cursor, found}
