-- Removes everything from the environment of conflict functions that could differ between two nodes:
-- the data, clocks, random numbers, memory usage and addresses. The prelude calls this file before it
-- makes the environment read-only.
local error, type, raw_pairs, raw_next, raw_tostring = error, type, pairs, next, tostring
local sort, get_meta = table.sort, getmetatable

local function refuse(owner, prefix, names)
  for name in names:gmatch('%S+') do
    owner[name] = function()
      error('a conflict function cannot use ' .. prefix .. name, 2)
    end
  end
end

refuse(redis, 'redis.', 'call pcall acl_check_cmd')
refuse(math, 'math.', 'random randomseed')
refuse(os, 'os.', 'clock')
refuse(table, 'table.', 'foreach')
refuse(_G, '', 'collectgarbage gcinfo')

local with_address = { table = true, ['function'] = true, userdata = true, thread = true }

function tostring(value)
  local meta = get_meta(value)
  local has_text = type(meta) == 'table' and meta.__tostring
  return with_address[type(value)] and not has_text and type(value) or raw_tostring(value)
end

local ranks = { boolean = 1, number = 2, string = 3 }

local function is_before(one, other)
  local kind, other_kind = type(one), type(other)
  if kind ~= other_kind then
    return ranks[kind] < ranks[other_kind]
  end
  return kind == 'boolean' and other and not one or kind ~= 'boolean' and one < other
end

local function checked(key)
  if not ranks[type(key)] then
    error('a conflict function cannot walk a table whose keys are of the type ' .. type(key), 3)
  end
  return key
end

function pairs(of)
  local keys, at = {}, 0
  for key in raw_pairs(of) do
    keys[#keys + 1] = checked(key)
  end
  sort(keys, is_before)
  return function()
    -- Skip the keys that the loop's body has removed in the meantime.
    repeat
      at = at + 1
    until keys[at] == nil or of[keys[at]] ~= nil
    if keys[at] ~= nil then
      return keys[at], of[keys[at]]
    end
  end, of, nil
end

function next(of, before)
  local found, value
  for key, its_value in raw_next, of do
    checked(key)
    if (before == nil or is_before(before, key)) and (found == nil or is_before(key, found)) then
      found, value = key, its_value
    end
  end
  if found == nil then
    return nil
  end
  return found, value
end
