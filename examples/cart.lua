#!lua name=carts
-- A cart is JSON such as {"tea":[2,1]}: each item has a count and a version. A removed item stays
-- in the cart with the count 0, because a merge would otherwise bring it back.

-- FCALL put_item 1 USER ITEM COUNT
redis.register_function('put_item', function(keys, args)
  local cart = cjson.decode(redis.call('GET', keys[1]) or '{}')
  local version = cart[args[1]] and cart[args[1]][2] or 0
  cart[args[1]] = { tonumber(args[2]), version + 1 }
  return redis.call('SET', keys[1], cjson.encode(cart))
end)

-- The conflict function. It gets the carts of both sides of a network partition. For each item the
-- higher version wins, and then the higher count.
redis.register_function('merge_carts', function(_, carts)
  local merged = {}
  for _, cart in ipairs(carts) do
    for item, line in pairs(cjson.decode(cart)) do
      local kept = merged[item]
      if not kept or line[2] > kept[2] or line[2] == kept[2] and line[1] > kept[1] then
        merged[item] = line
      end
    end
  end
  return cjson.encode(merged)
end)
