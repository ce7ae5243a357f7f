-- Precedes every script, and replaces its `redis`. Where a reply would depend on the server's hash seed or random
-- numbers, it sorts, or picks with the request's seed, which is the last argument. A direct command of that kind runs as
-- a script too.
--
-- The relay removes the comments and joins the lines, so that an error has the script's own line number. A comment must
-- therefore have a line to itself. The relay also fills in REFUSED and its message.
local redis = (function(real)
  math.randomseed(tonumber(table.remove(ARGV)))
  local call, ordered = real.call, {}

  local function fail(message) error({err = 'ERR ' .. message}) end

  -- Whether a set is one that the server would keep as an array of integers. Lua holds 15 digits exactly.
  local function are_numbers(items)
    for _, item in ipairs(items) do
      if #items > 512 or #item > 15 or not (item == '0' or string.match(item, '^%-?[1-9]%d*$')) then return false end
    end
    return true
  end

  -- A small hash has the order of its insertions; see hashes.py.
  local function sort(items, name, key)
    if string.match(name, '^H') and call('OBJECT', 'ENCODING', key) == 'listpack' then return items end
    local is_numeric = string.match(name, '^S') and are_numbers(items)
    table.sort(items, is_numeric and function(one, other) return tonumber(one) < tonumber(other) end or nil)
    return items
  end

  local function sorted(name, ...) return sort(call(name, ...), name, ...) end
  for _, name in ipairs({'SMEMBERS', 'SINTER', 'SUNION', 'SDIFF', 'KEYS', 'HKEYS'}) do ordered[name] = sorted end

  -- Puts after each item what the command `getter` returns for it.
  local function with_values(items, getter, key)
    local both = {}
    for index, item in ipairs(items) do both[2 * index - 1], both[2 * index] = item, call(getter, key, item) end
    return both
  end

  function ordered.HGETALL(_, key) return with_values(sorted('HKEYS', key), 'HGET', key) end

  function ordered.HVALS(_, key)
    local items = sorted('HKEYS', key)
    for index, field in ipairs(items) do items[index] = call('HGET', key, field) end
    return items
  end

  -- A scan returns everything in its first step. Unlike SCAN, KEYS removes no expired key.
  function ordered.SCAN(_, cursor, ...)
    local words, options, found = {...}, {}, {}
    for index = 1, #words, 2 do
      local option = string.upper(words[index])
      if not words[index + 1] or not (option == 'MATCH' or option == 'COUNT' or option == 'TYPE') then
        fail('syntax error')
      end
      options[option] = words[index + 1]
    end
    for _, key in ipairs(sorted('KEYS', options.MATCH or '*')) do
      if not options.TYPE or call('TYPE', key).ok == string.lower(options.TYPE) then found[#found + 1] = key end
    end
    return {'0', found}
  end

  local function scan_key(name, key, _, ...)
    local words, cursor, seen, items = {...}, '0', {}, {}
    local getter = #words % 2 == 0 and ({HSCAN = 'HGET', ZSCAN = 'ZSCORE'})[name]
    repeat
      local step = call(name, key, cursor, ...)
      for index = 1, #step[2], getter and 2 or 1 do
        local item = step[2][index]
        if not seen[item] then seen[item], items[#items + 1] = true, item end
      end
      cursor = step[1]
    until cursor == '0'
    sort(items, name, key)
    return {'0', getter and with_values(items, getter, key) or items}
  end
  ordered.SSCAN, ordered.HSCAN, ordered.ZSCAN = scan_key, scan_key, scan_key

  -- Returns one item without a count, different ones for a positive count, and any for a negative one.
  local function pick(items, count)
    if not count then return #items > 0 and items[math.random(#items)] end
    count = string.match(count, '^%-?%d+$') and tonumber(count)
    if not count or count < -1000000 then fail('value is not an integer or out of range') end
    local picked = {}
    for index = 1, math.min(count, #items) do
      local other = math.random(index, #items)
      picked[index], items[other] = items[other], items[index]
    end
    for index = 1, #items > 0 and -count or 0 do picked[index] = items[math.random(#items)] end
    return picked
  end

  local function pick_with(option, getter, items, key, count, given, more)
    if more or (given and string.upper(given) ~= option) then fail('syntax error') end
    return given and with_values(pick(items, count), getter, key) or pick(items, count)
  end

  function ordered.RANDOMKEY() return pick(sorted('KEYS', '*')) end
  function ordered.SRANDMEMBER(_, key, ...) return pick_with(nil, nil, sorted('SMEMBERS', key), key, ...) end
  function ordered.HRANDFIELD(_, key, ...) return pick_with('WITHVALUES', 'HGET', sorted('HKEYS', key), key, ...) end
  function ordered.ZRANDMEMBER(_, key, ...)
    return pick_with('WITHSCORES', 'ZSCORE', call('ZRANGE', key, 0, -1), key, ...)
  end

  function ordered.SPOP(name, key, count, more)
    if (tonumber(count) or 0) < 0 then fail('value is out of range, must be positive') end
    local picked = ordered.SRANDMEMBER(name, key, count, more)
    for _, member in ipairs(count and picked or {picked or nil}) do call('SREM', key, member) end
    return picked
  end

  -- In a script, the server itself orders a set that is not to be sorted. It leaves only these ties open.
  function ordered.SORT(name, key, ...)
    local words = ' ' .. string.upper(table.concat({...}, ' ')) .. ' '
    if string.find(words, ' BY %S*%*') and string.find(words, ' ALPHA ') and string.find(call('TYPE', key).ok, 'set$') then
      fail('SORT of a set cannot combine BY and ALPHA in a SPARE cell, because ties have no order; use a list')
    end
    return call(name, key, ...)
  end
  ordered.SORT_RO = ordered.SORT

  function ordered.PUBSUB(name, ...)
    local items = call(name, ...)
    if string.find(string.upper((...)), 'CHANNELS$') then table.sort(items) end
    return items
  end

  local function refuse(name) fail(string.format('$MESSAGE', name)) end
  local function find(name) return ordered[name] or (string.find(' $REFUSED ', ' ' .. name .. ' ', 1, true) and refuse) end

  return setmetatable({
    call = function(name, ...)
      name = string.upper(name)
      return (find(name) or call)(name, ...)
    end,
    pcall = function(name, ...)
      name = string.upper(name)
      if not find(name) then return real.pcall(name, ...) end
      local has_worked, reply = pcall(find(name), name, ...)
      return (has_worked or type(reply) == 'table') and reply or not has_worked and {err = reply}
    end,
    -- The append-only file must get every change.
    set_repl = function() end,
    setresp = function(version) if version ~= 2 then refuse('redis.setresp(3)') end end,
  }, {__index = real})
end)(redis)
local server = redis;
