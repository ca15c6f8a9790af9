-- Rejects a shard that another region or cluster secret has claimed (claim.rs). ARGV[1] is the node's claim.
-- Only the step claims an empty shard, and reports a damaged marker (step/epoch.lua).
local stored_claim = redis.pcall('HGET', KEYS[1], 'claim')
if type(stored_claim) == 'string' and stored_claim ~= ARGV[1] then
  return redis.error_reply('WRONGSTORE ' .. ARGV[1] .. '/' .. stored_claim)
end
